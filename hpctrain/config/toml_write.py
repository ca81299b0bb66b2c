"""Serialize configurations as TOML, which the standard library can only read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.config_base import Table


def format_toml_value(value: Any) -> str:
    """Format a Python value as a TOML literal."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        escaped = value.replace("\\", "\\\\").replace('"', '\\"')
        return '"' + "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in escaped) + '"'
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(format_toml_value(v) for v in value) + "]"
    if isinstance(value, dict):
        return "{" + ", ".join(_format_key_value_pairs(value)) + "}"
    return str(value)


def format_toml_key(key: str) -> str:
    """Format a TOML key: bare where that is legal, else quoted."""
    bare = key.replace("-", "").replace("_", "").isalnum() and key.isascii()
    return key if bare else format_toml_value(key)


def config_to_toml(run: Table) -> str:
    """Serialize a validated configuration as TOML text that loads back unchanged."""
    return dict_to_toml(run.model_dump(mode="python", exclude_none=True))


def dict_to_toml(tree: Mapping[str, Any]) -> str:
    """Serialize a nested configuration dictionary as TOML text."""
    top: list[str] = []
    tables: list[str] = []
    for key, value in tree.items():
        if isinstance(value, dict):
            tables.append("\n".join([f"[{key}]", *_format_key_value_pairs(value)]))
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            tables += ["\n".join([f"[[{key}]]", *_format_key_value_pairs(item)]) for item in value]
        else:
            top += _format_key_value_pairs({key: value})
    return "\n\n".join(["\n".join(top), *tables]) + "\n"


def _format_key_value_pairs(table: Mapping[str, Any]) -> list[str]:
    """Return one TOML `key = value` string for each entry of a mapping."""
    return [f"{format_toml_key(key)} = {format_toml_value(value)}" for key, value in table.items()]
