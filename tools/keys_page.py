"""Generates docs/reference/configuration-keys.md.

python tools/keys_page.py
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hpctrain.config.loader import config_json_schema
from hpctrain.runs.metrics.metrics_file import FIELDS

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/configuration-keys.md"
START = """# All keys

Every key of every table with its default. What the tables are for, and which kind to take:
[configuration](configuration.md). At the end: the fields of [the record](#the-record).
`python tools/keys_page.py` writes this page from the code.
"""

Schema = Mapping[str, Any]


def make_page(schema: Schema) -> str:
    """Render the page as Markdown. Keys that all kinds of a section share are listed once."""
    tables = {name: _section_schemas(key, schema) for name, key in schema["properties"].items()}
    top = {name: schema["properties"][name] for name, kinds in tables.items() if not kinds}
    lines = [
        START,
        "## At the top of the file\n",
        *_render_key_table({"properties": top, "required": []}),
    ]
    for name, kinds in tables.items():
        if kinds:
            is_list = schema["properties"][name].get("type") == "array"
            lines += [f"## [[{name}]]\n" if is_list else f"## [{name}]\n"]
            lines += _render_section(name, kinds, schema)
    return "\n".join([*lines, *_render_metrics_fields()]).rstrip() + "\n"


def _render_metrics_fields() -> list[str]:
    """Render the fields of metrics.jsonl, starting with those that all rows share."""
    first, *others = FIELDS.values()
    shared = [name for name in first if all(fields.get(name) == first[name] for fields in others)]
    groups = {"Every line": {name: first[name] for name in shared}}
    for kind, fields in FIELDS.items():
        groups[f'kind = "{kind}"'] = {k: v for k, v in fields.items() if k not in shared}
    lines = ["## The record", "", "Lines of `metrics.jsonl`: [more](operations.md#the-record).", ""]
    for title, fields in groups.items():
        lines += [f"| {title} | unit | |", "|---|---|---|"]
        lines += [f"| `{name}` | {unit} | {text} |" for name, (unit, text) in fields.items()]
        lines.append("")
    return lines


def _render_section(name: str, kinds: list[Schema], schema: Schema) -> list[str]:
    """Render a configuration section: its shared keys, then its kinds and subsections."""
    if len(kinds) == 1:
        return _render_key_table(kinds[0])
    first = kinds[0]["properties"]
    shared = [
        key
        for key in first
        if key != "kind" and all(kind["properties"].get(key) == first[key] for kind in kinds)
    ]
    lines = ["Keys of every kind:\n", *_render_key_table(kinds[0], shared)] if shared else []
    rendered: list[tuple[str, dict[str, Any]]] = []
    for kind in kinds:
        kind_keys = {k: v for k, v in kind["properties"].items() if k != "kind" and k not in shared}
        named = "function" if "args" in kind_keys else "Class"
        kind_name = kind["properties"]["kind"].get("const", f"package.module:{named}")
        lines.append(f'### {name}: kind = "{kind_name}"\n')
        for earlier, keys in rendered:
            if len(keys) > 5 and keys.items() <= kind_keys.items():
                lines.append(f'The keys of "{earlier}", and:\n')
                kind_keys = {key: value for key, value in kind_keys.items() if key not in keys}
        rendered.append((kind_name, kind_keys))
        rows = _render_key_table(kind, list(kind_keys)) if kind_keys else []
        if kind.get("additionalProperties"):
            rows.append(f"{'A' if named == 'function' else 'Your'} class has keys of its own.\n")
        lines += rows or ["No more keys.\n"]
        for key in kind_keys:
            if inner := _section_schemas(kind["properties"][key], schema):
                many = kind["properties"][key].get("type") == "array"
                heading = f"[[{name}.{key}]]" if many else f"[{name}.{key}]"
                lines += [f"#### {heading}\n", *_render_section(f"{name}.{key}", inner, schema)]
    return lines


def _section_schemas(key: Schema, schema: Schema) -> list[Schema]:
    """Return the schemas of the sections that a key may hold; none for a plain value."""
    if "$ref" in key:
        return [schema["$defs"][key["$ref"].rpartition("/")[2]]]
    choices = key.get("oneOf", key.get("anyOf", [key["items"]] if "items" in key else []))
    return [table for choice in choices for table in _section_schemas(choice, schema)]


def _render_key_table(table: Schema, keys: list[str] | None = None) -> list[str]:
    """Render the given keys of a section, or all of them, as a Markdown table."""
    lines = ["| key | default | |", "|---|---|---|"]
    for name in table["properties"] if keys is None else keys:
        key = table["properties"][name]
        value = key.get("default")
        default = "" if value is None else f"`{json.dumps(value)}`"
        if name in table.get("required", []):
            default = "required"
        others = [f"`{json.dumps(choice)}`" for choice in key.get("enum", []) if choice != value]
        text = " ".join(key.get("description", "").split()).replace("|", "\\|")
        either = f" Or {', '.join(others)}." if others else ""
        lines.append(f"| `{name}` | {default} | {text}{either} |")
    return [*lines, ""]


if __name__ == "__main__":
    PAGE.write_text(make_page(config_json_schema()))
