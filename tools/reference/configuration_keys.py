"""Generates configuration-keys.md from the JSON schema of the configuration."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from hpctrain.config.aliases import printed_spelling
from hpctrain.config.loader import config_json_schema
from reference import markdown as md

Schema = Mapping[str, Any]

INTRODUCTION = """# Configuration keys

The [configuration guide](../guides/configuration.md) shows how to write a configuration file.

In many sections, the key `kind` selects a method, and each kind has its own additional keys. If
the default column is empty, the key is unset by default. `hpctrain config my.toml` prints a
configuration with all defaults filled in.

The spellings `[optimiser]`, `[[regulariser]]` and `"quantise"` are equivalent to `[optimizer]`,
`[[regularizer]]` and `"quantize"`. A run's saved `config.toml` has the British spellings."""

SECTIONS = {
    "data": ("The training and validation data", "guides/data-and-models"),
    "model": ("The model architecture and its initial weights", "guides/data-and-models"),
    "lora": ("Low-rank adapters for a pretrained model", "guides/fine-tuning"),
    "optimiser": ("The optimizer and gradient clipping", "guides/configuration"),
    "lr": ("The learning rate, its warm-up and its schedule", "guides/configuration"),
    "batch": ("The batch size and gradient accumulation", "methods/adaptive-batch-size"),
    "exchange": ("The gradient all-reduce and gradient compression", "methods/choosing"),
    "sync": ("Local SGD and other synchronization methods", "methods/local-sgd-and-diloco"),
    "topology": ("The assignment of ranks to groups", "methods/multi-leader-groups"),
    "regulariser": ("Regularizers that act on gradients or parameters", "guides/configuration"),
    "train": ("The length of the run, the device and mixed precision", "guides/configuration"),
    "evaluate": ("Validation and early stopping", "guides/configuration"),
    "checkpoint": ("The checkpoint schedule", "guides/checkpointing-and-fault-tolerance"),
    "record": ("The metrics log and the progress display", "guides/monitoring"),
    "watchdog": ("The detection of hangs", "guides/troubleshooting"),
}
"""The subject of each section, and the page that explains it."""
_RESEARCH_KINDS = {
    *("Leader", "Elastic", "Downpour", "Gossip", "FedAware", "Qsparse", "SparseLoCo"),
    *("PowerSgd", "Quantize", "Delayed"),
    *("AdaBatch", "Seesaw", "DiveBatch", "NormTest", "Cosine", "Goodput", "Replay", "CustomBatch"),
    *("Sam", "Spectral", "Wasserstein", "Noise"),
}
"""The configuration classes of the kinds that are implemented in hpctrain/research/."""
_SELECTOR = r'\[+[\w.]+\]+ kind = "[^"]+"'
_load_schema = cache(config_json_schema)


def render() -> list[str]:
    """Return the blocks of the page. Keys that all kinds of a section share are listed once."""
    properties = _load_schema()["properties"]
    top = [name for name, key in properties.items() if not _kinds(key)]
    index, blocks = [], ["## Top-level keys", _key_table({"properties": properties}, top)]
    for name, key in properties.items():
        if name in top:
            continue
        label, (subject, page) = _label(name, key), SECTIONS[name]
        guide = f"[{page}.md](../{page}.md)"
        index.append((f"[`{label}`](#{md.anchor(label)})", subject, guide))
        about = f"The `{label}` section configures {subject[0].lower()}{subject[1:]}."
        blocks += [f"## {label}", about, *_section(label, key)]
        for inner_label, inner in _subsections(name, key):
            blocks += [f"## {inner_label}", *_section(inner_label, inner)]
    return [INTRODUCTION, md.table(("Section", "Subject", "Guide"), index), *blocks]


def heading_of(cls: type) -> str | None:
    """Return the heading above the keys of a configuration class; None for a base class."""
    for name, key in _load_schema()["properties"].items():
        for label, section in [(_label(name, key), key), *_subsections(name, key)]:
            for kind in _kinds(section):
                if kind["title"] == cls.__name__:
                    return _kind_heading(label, kind)
    return None


def describe_kind(docstring: str) -> str:
    """Return the summary in the docstring of a configuration class, without its `kind`."""
    summary = " ".join(docstring.partition("\n\n")[0].split())
    summary = re.sub(rf"^{_SELECTOR}: |: {_SELECTOR}", "", summary)
    return md.sentence(re.sub(r"^Configuration (of|for) ", "", summary))


def _label(name: str, key: Schema) -> str:
    """Return a section's header in TOML, such as [[sync]]."""
    spelled = ".".join(map(printed_spelling, name.split(".")))
    return f"[[{spelled}]]" if key.get("type") == "array" else f"[{spelled}]"


def _kind_heading(label: str, kind: Schema) -> str:
    is_function = "args" in kind["properties"] and not label.strip("[").startswith("optimizer")
    custom = f"package.module:{'function' if is_function else 'Class'}"
    name = kind["properties"]["kind"].get("const", custom)
    return f'{label} kind = "{printed_spelling(name)}"'


def _kinds(key: Schema) -> list[Schema]:
    """Return the schemas of the sections that a key may hold; none for a plain value."""
    if "$ref" in key:
        return [_load_schema()["$defs"][key["$ref"].rpartition("/")[2]]]
    choices = key.get("oneOf", key.get("anyOf", [key["items"]] if "items" in key else []))
    return list({kind["title"]: kind for choice in choices for kind in _kinds(choice)}.values())


def _subsections(name: str, key: Schema) -> Iterator[tuple[str, Schema]]:
    """Yield the header and the schema of each subsection, merged over the section's kinds."""
    variants: dict[str, list[Schema]] = {}
    for kind in _kinds(key):
        for inner_name, inner in kind["properties"].items():
            if _kinds(inner):
                variants.setdefault(_label(f"{name}.{inner_name}", inner), []).append(inner)
    for label, choices in variants.items():
        yield label, {"oneOf": choices}


def _section(label: str, key: Schema) -> list[str]:
    """Render the keys that a section's kinds share, and then the keys of each kind."""
    kinds = _kinds(key)
    first = kinds[0]["properties"]
    if len(kinds) == 1:
        return [_key_table(kinds[0], list(first))]
    shared = [
        name
        for name in first
        if name != "kind" and all(kind["properties"].get(name) == first[name] for kind in kinds)
    ]
    blocks = [f"The following keys apply to every kind of `{label}`."] if shared else []
    blocks.append(_key_table(kinds[0], shared))
    for kind in kinds:
        names = [name for name in kind["properties"] if name not in ("kind", *shared)]
        summary = describe_kind(kind["description"])
        if summary.startswith("Base class"):
            summary = "A custom method (docs/development/add-a-method.md)."
        if kind.get("additionalProperties"):
            summary += " A custom class can define additional keys."
        if kind["title"] in _RESEARCH_KINDS:
            summary += " This is a research feature."
        blocks += [f"### {_kind_heading(label, kind)}", md.paragraph(summary)]
        blocks += _kind_keys(label, kind, names, kinds)
    return blocks


def _kind_keys(label: str, kind: Schema, names: list[str], kinds: list[Schema]) -> list[str]:
    """Render a kind's keys, with a link in place of those that an earlier kind describes."""
    links = []
    for earlier in kinds[: kinds.index(kind)]:
        same = [key for key in names if earlier["properties"].get(key) == kind["properties"][key]]
        if same:
            heading = _kind_heading(label, earlier)
            keys = ", ".join(f"`{key}`" for key in same)
            text = md.paragraph(f"This kind also accepts {keys}, as described under")
            links.append(f"{text}\n[`{heading}`](#{md.anchor(heading)}).")
            names = [key for key in names if key not in same]
    return [_key_table(kind, names), *links]


def _key_table(section: Schema, names: list[str]) -> str:
    rows = []
    for name in names:
        key = section["properties"][name]
        default = "" if key.get("default") is None else f"`{json.dumps(key['default'])}`"
        if name in section.get("required", []):
            default = "required"
        text = md.inline(key["description"])
        options = [key, *key.get("anyOf", [])]
        values = [f"`{json.dumps(value)}`" for part in options for value in part.get("enum", [])]
        is_closed = all("enum" in part or part.get("type") == "null" for part in options[1:])
        if len(values) > 1:  # sorted, because typing caches equal Literals in any order
            text += (
                f" {'Values' if is_closed else 'Predefined values'}: {', '.join(sorted(values))}."
            )
        rows.append((f"`{name}`", default, text))
    return md.table(("Key", "Default", "Description"), rows)
