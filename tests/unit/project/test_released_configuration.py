"""Configuration files written for released commits are still accepted."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any

import pytest

from hpctrain.config.loader import config_json_schema, load_config

RELEASED = Path(__file__).parents[2] / "released"
CONFIGS = RELEASED / "configs"
OLD = json.loads((RELEASED / "schema.json").read_text())
TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}

Schema = dict[str, Any]


def choices(node: Schema, root: Schema) -> Iterator[Schema]:
    """What a part of a schema allows, each with one type or one value."""
    if "$ref" in node:
        yield from choices(root["$defs"][node["$ref"].rpartition("/")[2]], root)
    elif several := node.get("anyOf") or node.get("oneOf"):
        for variant in several:
            yield from choices(variant, root)
    elif "enum" in node:
        yield from ({"const": value} for value in node["enum"])
    else:
        yield node


def lost(old: Schema, new: Schema, root: Schema, where: str = "") -> list[str]:
    """Keys and values that `old` allows and `new`, a part of `root`, does not."""
    missing = []
    for was in choices(old, OLD):
        kind = was.get("properties", {}).get("kind")
        present = [now for now in choices(new, root) if kind is None or has_kind(now, kind, root)]
        variant = [lost_from(was, now, root, where) for now in present]
        missing += min(variant, key=len, default=[f"{where}.kind = {kind}"])
    return missing


def has_kind(now: Schema, kind: Schema, root: Schema) -> bool:
    current = now.get("properties", {}).get("kind")
    return current is not None and not lost(kind, current, root)


def lost_from(was: Schema, now: Schema, root: Schema, where: str) -> list[str]:
    """The same for two single choices."""
    if "const" in was:
        typed = now.get("type") == TYPES[type(was["const"])]
        # The table of a custom method takes only a kind such as "module:Class".
        typed = typed and bool(re.search(now.get("pattern", ""), str(was["const"])))
        kept = now["const"] == was["const"] if "const" in now else typed
        return [] if kept else [f"{where} = {was['const']}"]
    if "const" in now or not includes(now, was):
        return [f"{where}: {was}"]
    needed = {*now.get("required", [])} - {*was.get("required", [])}
    missing = [f"{where} without {key}" for key in sorted(needed)]
    for key, node in was.get("properties", {}).items():
        place = f"{where}.{key}".lstrip(".")
        current = now["properties"].get(key)
        missing += lost(node, current, root, place) if current else [place]
    if "items" in was:
        missing += lost(was["items"], now["items"], root, f"{where}[]")
    return missing


def includes(now: Schema, was: Schema) -> bool:
    """Whether type, bounds and pattern are the same or wider."""
    types = (was.get("type"), now.get("type"))
    return (
        (types[0] == types[1] or types == ("integer", "number"))
        and lowest(now) <= lowest(was)
        and highest(now) >= highest(was)
        and now.get("pattern") in (None, was.get("pattern"))
        and now.get("minItems", 0) <= was.get("minItems", 0)
        and now.get("maxItems", inf) >= was.get("maxItems", inf)
    )


def lowest(node: Schema) -> tuple[float, int]:
    return max((node.get("minimum", -inf), 0), (node.get("exclusiveMinimum", -inf), 1))


def highest(node: Schema) -> tuple[float, int]:
    return min((node.get("maximum", inf), 0), (node.get("exclusiveMaximum", inf), -1))


@pytest.mark.slow
def test_every_key_kind_and_value_is_still_allowed():
    new = config_json_schema()
    assert lost(OLD, new, new) == []


def test_the_schema_comparison_detects_a_removed_key_or_value():
    new = json.loads((RELEASED / "schema.json").read_text())
    tables = new["$defs"]
    del tables["Topk"]["properties"]["masking"]
    tables["Topk"]["properties"]["density"]["maximum"] = 0.5
    tables["Leader"]["properties"]["score"]["enum"].remove("probe")
    tables["Quantize"]["properties"]["kind"]["const"] = "round"
    tables["Gpt"]["required"] = ["depth"]
    missing = {text.split(":")[0] for text in lost(OLD, new, new)}
    assert missing == {
        "model without depth",
        "exchange.kind = {'const'",
        "exchange.density",
        "exchange.masking",
        "sync[].score = probe",
    }


@pytest.mark.parametrize("name", sorted(path.name for path in CONFIGS.glob("*.toml")))
def test_released_example_configurations_still_load(name):
    load_config(CONFIGS / name)
