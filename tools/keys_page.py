"""Writes docs/keys.md, every key of a configuration and field of the record.

python tools/keys_page.py
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hpctrain.config.loader import file_schema
from hpctrain.runs.metrics.metrics_file import FIELDS

PAGE = Path(__file__).resolve().parents[1] / "docs" / "keys.md"
START = """# All keys

Every key of every table with its default. What the tables are for, and which kind to take:
[configuration](configuration.md). At the end: the fields of [the record](#the-record).
`python tools/keys_page.py` writes this page from the code.
"""

Schema = Mapping[str, Any]


def make_page(schema: Schema) -> str:
    """The whole page. Keys that all kinds of a table have stand once, before the kinds."""
    tables = {name: _tables(key, schema) for name, key in schema["properties"].items()}
    top = {name: schema["properties"][name] for name, kinds in tables.items() if not kinds}
    lines = [START, "## At the top of the file\n", *_rows({"properties": top, "required": []})]
    for name, kinds in tables.items():
        if kinds:
            is_list = schema["properties"][name].get("type") == "array"
            lines += [f"## [[{name}]]\n" if is_list else f"## [{name}]\n"]
            lines += _table(name, kinds, schema)
    return "\n".join([*lines, *_record()]).rstrip() + "\n"


def _record() -> list[str]:
    """The fields of metrics.jsonl. Those that all lines have stand once, before the others."""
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


def _table(name: str, kinds: list[Schema], schema: Schema) -> list[str]:
    """The keys of a table, then those of its kinds and of the tables inside it."""
    if len(kinds) == 1:
        return _rows(kinds[0])
    first = kinds[0]["properties"]
    shared = [
        key
        for key in first
        if key != "kind" and all(kind["properties"].get(key) == first[key] for kind in kinds)
    ]
    lines = ["Keys of every kind:\n", *_rows(kinds[0], shared)] if shared else []
    seen: list[tuple[str, dict[str, Any]]] = []
    for kind in kinds:
        own = {k: v for k, v in kind["properties"].items() if k != "kind" and k not in shared}
        named = "function" if "args" in own else "Class"
        word = kind["properties"]["kind"].get("const", f"package.module:{named}")
        lines.append(f'### {name}: kind = "{word}"\n')
        for earlier, keys in seen:
            if len(keys) > 5 and keys.items() <= own.items():
                lines.append(f'The keys of "{earlier}", and:\n')
                own = {key: value for key, value in own.items() if key not in keys}
        seen.append((word, own))
        rows = _rows(kind, list(own)) if own else []
        if kind.get("additionalProperties"):
            rows.append(f"{'A' if named == 'function' else 'Your'} class has keys of its own.\n")
        lines += rows or ["No more keys.\n"]
        for key in own:
            if inner := _tables(kind["properties"][key], schema):
                many = kind["properties"][key].get("type") == "array"
                heading = f"[[{name}.{key}]]" if many else f"[{name}.{key}]"
                lines += [f"#### {heading}\n", *_table(f"{name}.{key}", inner, schema)]
    return lines


def _tables(key: Schema, schema: Schema) -> list[Schema]:
    """The tables that a key may hold; none where it is a plain value."""
    if "$ref" in key:
        return [schema["$defs"][key["$ref"].rpartition("/")[2]]]
    choices = key.get("oneOf", key.get("anyOf", [key["items"]] if "items" in key else []))
    return [table for choice in choices for table in _tables(choice, schema)]


def _rows(table: Schema, keys: list[str] | None = None) -> list[str]:
    """A Markdown table of these keys, or of all."""
    lines = ["| key | default | |", "|---|---|---|"]
    for name in table["properties"] if keys is None else keys:
        key = table["properties"][name]
        value = key.get("default")
        default = "" if value is None else f"`{json.dumps(value)}`"
        if name in table.get("required", []):
            default = "required"
        others = [f"`{json.dumps(word)}`" for word in key.get("enum", []) if word != value]
        text = " ".join(key.get("description", "").split()).replace("|", "\\|")
        either = f" Or {', '.join(others)}." if others else ""
        lines.append(f"| `{name}` | {default} | {text}{either} |")
    return [*lines, ""]


if __name__ == "__main__":
    PAGE.write_text(make_page(file_schema()))
