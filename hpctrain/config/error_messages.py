"""Configuration mistakes in one line each: file, table, key, what is allowed, the nearest name."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, get_origin
from unicodedata import normalize

from pydantic import BaseModel, ValidationError

from hpctrain.config.key_synonyms import KEYS, TOLD_TO_THE_LAUNCHER, VALUES
from hpctrain.config.size_limits import MAX_LISTED_MISTAKES, shortened
from hpctrain.config.toml_read import line_of, text_of
from hpctrain.config.toml_write import toml_value
from hpctrain.config_base import PATTERN, own_class
from hpctrain.errors import ConfigError

Tree = dict[str, Any]
KeyPath = tuple[str | int, ...]

_RULES = {
    "bool_type": "must be true or false",
    "int_type": "must be an integer",
    "float_type": "must be a number, such as 0.5",
    "string_type": 'must be text, such as "a"',
    "list_type": "must be a list, such as [16, 32]",
}
"""By type of pydantic's error, where its own words do not say what to write."""
_OWN = "MODULE:NAME"
"""Stands for every `kind` of the user's own."""
_FIRST = {
    "data": 'kind = "images"',
    "model": 'kind = "cnn"',
    "lr": "base = 0.1",
    "train": "epochs = 10",
    "batch": "batch_global = 128",
}
"""What a table may begin with; the others with their kind."""


def explain_all(
    error: ValidationError,
    root: type[BaseModel],
    tree: Tree,
    label: str,
    origins: Mapping[KeyPath, str],
) -> str:
    """List the mistakes, one per line and up to a limit; arguments as for `explain`. Local."""
    wrong: dict[KeyPath, Any] = {}
    more = []
    for one in error.errors(include_url=False):
        where = locate(root, tree, one["loc"])[0]
        if len(wrong) == MAX_LISTED_MISTAKES and where not in wrong:
            more = [f"{label}: has more mistakes; only the first {MAX_LISTED_MISTAKES} are listed"]
            break
        before = wrong.setdefault(where, one)
        if before is not one and one["type"] == "string_pattern_mismatch":  # or one's own function
            before["ctx"]["expected"] += ", package.module:function"
    # A key under another program's name is one mistake, not a missing and an unknown key.
    named = {
        meant[0]
        for where, one in wrong.items()
        if one["type"] == "extra_forbidden" and (meant := key_meant(where, root, tree))
    }
    lines = [
        explain(one, root, tree, label, origins)
        for where, one in wrong.items()
        if not (one["type"] == "missing" and where in named)
    ]
    return "\n".join(dict.fromkeys(lines + more))


def explain(
    error: Any, root: type[BaseModel], tree: Tree, label: str, origins: Mapping[KeyPath, str]
) -> str:
    """One pydantic error as a line for the person who wrote the file. Local.

    Args:
        error: An entry of `ValidationError.errors()`.
        root: The model that was validated.
        tree: What was validated.
        label: The configuration's name, where no layer set the key.
        origins: The layer that set each key.
    """
    where, owner = locate(root, tree, error["loc"])
    set_by = [origins[where[:n]] for n in range(len(where), 0, -1) if where[:n] in origins]
    if error["type"] in ("union_tag_invalid", "own"):
        kind = (*where, "kind")
        set_by = [origins[kind]] if kind in origins else set_by
    elif error["type"] == "extra_forbidden":  # of an unknown table only its keys have one
        set_by += [layer for key, layer in origins.items() if key[: len(where)] == where]
    at = (*where, "kind") if error["type"] in ("union_tag_invalid", "own") else where
    origin = _with_line(next(iter(set_by), label), at)
    dotted = shortened(".".join(str(part) for part in where))
    given = error["input"]
    message = error["msg"].removeprefix("Value error, ")
    match error["type"]:
        case "extra_forbidden":
            return f"{origin}: unknown key {dotted}" + _other_key(where, owner, root, tree, origin)
        case "missing" if len(where) == 1 and dotted in root.model_fields:
            such = f", such as [{dotted}] with {_FIRST[dotted]}" if dotted in _FIRST else ""
            return f"{origin}: table {dotted} is missing{such}"
        case "missing":
            return f"{origin}: key {dotted} is missing"
        case "literal_error":
            expected = str(error["ctx"]["expected"]).replace(" or ", ", ").replace("'", "")
            return f"{origin}: {dotted} = {_shown(given)}{nearest(given, expected.split(', '))}"
        case "union_tag_not_found" | "model_type" if not isinstance(given, Mapping):
            begins = _FIRST.get(dotted, "kind = ").partition(" =")[0]
            value = _shown(given)
            return (
                f"{origin}: {dotted} = {value}: must be a table, [{dotted}]; write "
                f"{dotted}.{begins} = {value}"
            )
        case "list_type" if isinstance(given, Mapping):
            return f"{origin}: {dotted} may stand several times: write [[{dotted}]], not [{dotted}]"
        case "union_tag_not_found":
            key = max(at for at, part in enumerate(where) if isinstance(part, str))
            holder = locate(root, tree, where[: key + 1])[1] or root
            models = _models(holder.model_fields[str(where[key])].annotation)
            kinds = [_tag(model) for model in models]
            return f"{origin}: {dotted}.kind is missing (allowed: {', '.join(kinds)})"
        case "union_tag_invalid":
            tags = str(error["ctx"]["expected_tags"]).replace("'", "").split(", ")
            return f"{origin}: {dotted}.kind = {_shown(given['kind'])}" + nearest(
                given["kind"], tags
            )
        case "own":
            return f"{origin}: {message}"
        case "value_error" if isinstance(given, dict | BaseModel):
            return f"{origin}: {f'[{dotted}] ' if dotted else ''}{message}"
    return f"{origin}: {dotted} = {_shown(given)}: {_rule(error, given, message)}"


def _as_function(given: str) -> str:
    """Respell a dotted name as "module:function" or "module:Class.method"; "" if it is neither."""
    spelling = re.sub(r"\.py:+|:+", ":", given.removesuffix("()"))
    if ":" not in spelling:
        parts = spelling.split(".")
        classes = [n for n, part in enumerate(parts) if n and part[:1].isupper()]
        split = classes[0] if classes else -1
        spelling = f"{'.'.join(parts[:split])}:{'.'.join(parts[split:])}"
    return spelling if re.fullmatch(PATTERN, spelling) and not given.endswith(".py") else ""


def nearest(given: object, allowed: Sequence[str]) -> str:
    """The end of a message about a name that is not among `allowed`. Local."""
    given = normalize("NFKC", shortened(str(given))).strip(" .,;")
    plain = {name.casefold(): name for name in allowed}
    word = str(given).casefold()
    spelling = _as_function(str(given))
    if VALUES.get(word) in plain:
        near = [VALUES[word]]
    elif spelling and any(":" in one for one in allowed):
        near = [spelling]
    else:
        near = [plain[one] for one in difflib.get_close_matches(word, plain, n=1)]
    hint = f'; did you mean "{near[0]}"?' if near else ""
    return f"{hint} (allowed: {', '.join(allowed)})"


def key_meant(where: KeyPath, root: type[BaseModel], tree: Tree) -> tuple[KeyPath, str] | None:
    """The key that somebody knows by another name, or looks for in another table. Local.

    Returns:
        The key, and what is different about it; None where none is known.
    """
    *table, given = where
    word = str(given).casefold().replace("-", "_")
    known = KEYS.get(f"{where[0]}.{word}") or KEYS.get(word, "")
    other, _, remark = known.partition(": ")
    kinds = {name: field.annotation for name, field in root.model_fields.items()}
    tables = [
        one for one, kind in kinds.items() if get_origin(kind) is not list and [*_models(kind)]
    ]
    named = [(*table, word), (*table, other), tuple(other.split("."))]
    elsewhere = [(word,), *((name, word) for name in tables)]

    def exists(way: KeyPath) -> bool:
        owner = locate(root, tree, way)[1]
        return way != where and owner is not None and way[-1] in owner.model_fields

    if found := next(filter(exists, named), None):
        return found, remark
    same = [way for way in elsewhere if exists(way)]
    return (same[0], "") if len(same) == 1 else None


def _other_key(
    where: KeyPath, owner: type[BaseModel] | None, root: type[BaseModel], tree: Tree, origin: str
) -> str:
    """The end of a message about a key that there is not."""
    *table, name = where
    if name in TOLD_TO_THE_LAUNCHER and root.__name__ == "Run":
        return ": the launcher says how many there are, as in mpirun -n 4; each rank takes one GPU"
    if "." in shortened(str(name)).strip("."):
        outer, _, inner = shortened(str(name)).partition(".")
        return f'; did you mean {{"{outer}": {{"{inner}": ...}}}}?'
    if not (meant := key_meant(where, root, tree)):
        return nearest(name, sorted(owner.model_fields) if owner else [])
    way, remark = meant
    hint = f'"{way[-1]}"'
    if list(way[:-1]) != table:
        place = f"in [{way[0]}]" if way[1:] else "above all tables"
        hint = f'"{".".join(map(str, way))}"' if origin == "--set" else f"{hint} {place}"
    return f"; did you mean {hint}?" + (f" It is {remark}" if remark else "")


def _with_line(origin: str, where: KeyPath) -> str:
    """The layer that set a key, with its line where that is a file."""
    with suppress(OSError, ConfigError):  # a pipe cannot be read a second time
        if Path(origin).is_file() and (line := line_of(text_of(Path(origin)), where)):
            return f"{origin}, line {line}"
    return origin


def _rule(error: Any, given: Any, message: str) -> str:
    """What a value must be, and how to write this one where that is clear."""
    kind = error["type"]
    rule = _RULES.get(kind) or message.replace("Input should", "must", 1)
    if kind == "string_pattern_mismatch":
        if not error["ctx"]["pattern"].startswith(PATTERN):
            return "has a character that is not allowed here"
        spelling = _as_function(str(given))
        rule = 'must name a function of yours, as "module:function"'
        return f'{rule}; write "{spelling}"' if spelling else rule
    text = str(given).strip().casefold() if isinstance(given, str) else ""
    better: Any = None
    with suppress(ValueError, OverflowError):
        if kind == "int_type" and (text or isinstance(given, float)):
            number = float(text or given)
            better = int(number) if number == int(number) else None
        elif kind == "float_type" and text:
            better = float(text.replace(",", "."))
        elif kind == "bool_type" and text in ("true", "yes", "on", "false", "no", "off"):
            better = text in ("true", "yes", "on")
        elif kind == "list_type" and not isinstance(given, str | dict):
            better = [given]
    return rule if better is None else f"{rule}; write {toml_value(better)}"


def _shown(value: Any) -> str:
    return shortened(toml_value(value))


def locate(
    root: type[BaseModel], tree: Tree, loc: Sequence[str | int]
) -> tuple[KeyPath, type[BaseModel] | None]:
    """The key path of a pydantic location, and the model that owns its key."""
    owner: type[BaseModel] | None = root
    models: list[type[BaseModel]] = []
    node: Any = tree
    path: list[str | int] = []
    for position, part in enumerate(loc):
        if isinstance(node, str | int | float):
            break  # what follows says how pydantic tried to read it
        path.append(part)
        if isinstance(part, int):  # one of a list of tables, whose models are known
            node = node[part] if isinstance(node, list) and part < len(node) else None
        else:
            node = node.get(part) if isinstance(node, Mapping) else None
            if position < len(loc) - 1 and owner is not None and part in owner.model_fields:
                models = list(_models(owner.model_fields[part].annotation))
        if position < len(loc) - 1 and models and not isinstance(node, list):
            kind = node.get("kind") if isinstance(node, Mapping) else None
            tag = _OWN if ":" in str(kind) else kind
            chosen = [m for m in models if _tag(m) == tag] or models[:1]
            owner = own_class(kind) or (chosen[0] if chosen else None)
            models = []
    return tuple(path), owner


def _tag(model: type[BaseModel]) -> str:
    """The `kind` by which a member of a union is chosen."""
    field = model.model_fields.get("kind")
    if field is None:
        return ""
    return _OWN if field.is_required() else str(field.default or _OWN)


def _models(annotation: Any) -> Iterator[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for part in getattr(annotation, "__args__", ()):
        yield from _models(part)
