"""Translate alternative spellings and renamed keys of a configuration to their canonical names.

Each layer (a file, its bases, `--set`, a dictionary) is translated before it is merged, so layers
may use different spellings, and a run's saved config.toml always has the canonical ones. What
hpctrain prints for the user has the American spelling.
"""

from __future__ import annotations

from typing import Any

from hpctrain.config_base import SECTION_ALIASES
from hpctrain.errors import ConfigError

RENAMED_KEYS = {("train", "autocast"): ("precision", {"off": "float32"})}
"""Maps a deprecated (section, key) to its canonical key and to its renamed values."""
_PRINTED = {name: alias for alias, name in SECTION_ALIASES.items()} | {"quantise": "quantize"}


def printed_spelling(dotted: str) -> str:
    """Return a section, a dotted key or a kind as hpctrain prints it: "optimizer.kind"."""
    first, dot, rest = dotted.partition(".")
    return _PRINTED.get(first, first) + dot + rest


def with_printed_spelling(tree: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a complete configuration, spelled as hpctrain prints it."""
    printed = {printed_spelling(name): section for name, section in tree.items()}
    if tree["exchange"]["kind"] == "quantise":
        printed["exchange"] = tree["exchange"] | {"kind": "quantize"}
    return printed


def split_config_key(dotted: str) -> tuple[str, ...]:
    """Split a config key such as "optimizer.kind" at its dots.

    An alternative spelling of the section is replaced by the canonical one, here "optimiser".
    """
    section, *rest = (part.strip() for part in dotted.split("."))
    return SECTION_ALIASES.get(section, section), *rest


def resolve_config_aliases(layer: dict[str, Any], label: str) -> dict[str, Any]:
    """Return a copy of a config dictionary with alternative and outdated names replaced.

    For example, the section "optimizer" becomes "optimiser".

    Raises:
        ConfigError: The layer, which messages call `label`, has both spellings of a section.
    """
    for alias, name in SECTION_ALIASES.items():
        if alias in layer and name in layer:
            raise ConfigError(
                f'{label}: "{alias}" and "{name}" are two spellings of the same section, and both '
                "are given; use one spelling throughout"
            )
    layer = {SECTION_ALIASES.get(name, name): section for name, section in layer.items()}
    if isinstance(exchange := layer.get("exchange"), dict) and exchange.get("kind") == "quantize":
        layer["exchange"] = exchange | {"kind": "quantise"}
    for (name, old), (new, values) in RENAMED_KEYS.items():
        if isinstance(section := layer.get(name), dict) and old in section:
            rest = dict(section)
            value = rest.pop(old)
            value = values.get(value, value) if isinstance(value, str) else value
            layer[name] = {new: value} | rest
    return layer


def add_aliases_to_schema(schema: dict[str, Any]) -> None:
    """Make a configuration's JSON schema accept the aliases and renamed keys, in place."""
    properties = schema["properties"]
    definitions = schema["$defs"]
    schema["patternProperties"] = {f"^{a}$": properties[n] for a, n in SECTION_ALIASES.items()}
    quantize = definitions["Quantize"]
    keys = quantize["properties"] | {"kind": {"const": "quantize"}}
    properties["exchange"]["oneOf"].append(quantize | {"properties": keys, "required": ["kind"]})
    for (name, old), (new, values) in RENAMED_KEYS.items():
        class_name = properties[name]["$ref"].rpartition("/")[2]
        keys = definitions[class_name]["properties"]
        not_renamed = [value for value in keys[new]["enum"] if value not in values.values()]
        allowed = [*values, *not_renamed]
        description = f"Deprecated name of `{new}`."
        keys[old] = {"enum": allowed, "deprecated": True, "description": description}
