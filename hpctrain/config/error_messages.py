"""Turn pydantic validation errors into one-line messages with file, key and a suggested fix."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, get_origin
from unicodedata import normalize

from pydantic import BaseModel, ValidationError

from hpctrain.config.aliases import printed_spelling
from hpctrain.config.key_synonyms import KEY_SYNONYMS, LAUNCHER_KEYS, VALUE_SYNONYMS
from hpctrain.config.size_limits import MAX_LISTED_MISTAKES, truncate_for_message
from hpctrain.config.toml_read import find_key_line, read_config_text
from hpctrain.config.toml_write import format_toml_value
from hpctrain.config_base import IMPORT_PATH_RE, SECTION_ALIASES, find_user_config_class
from hpctrain.errors import ConfigError

ConfigTree = dict[str, Any]
KeyPath = tuple[str | int, ...]
Origins = Mapping[KeyPath, str]
"""Maps each key to the name of the layer that set it."""
ModelType = type[BaseModel]

_TYPE_ERROR_MESSAGES = {
    "bool_type": "must be true or false",
    "int_type": "must be an integer",
    "float_type": "must be a number, such as 0.5",
    "string_type": 'must be text, such as "a"',
    "list_type": "must be a list, such as [16, 32]",
}
"""Messages by pydantic error type, for errors whose own text does not say what to write."""
_CUSTOM_KIND = "MODULE:NAME"
"""The placeholder tag for every user-defined `kind`."""
_EXAMPLE_KEYS = {
    "data": 'kind = "images"',
    "model": 'kind = "cnn"',
    "lr": "base = 0.1",
    "train": "epochs = 10",
    "batch": "batch_global = 128",
}
"""An example first line for some sections; the others begin with their `kind`."""


def format_validation_errors(
    error: ValidationError, root: ModelType, tree: ConfigTree, label: str, origins: Origins
) -> str:
    """Format a configuration's validation errors, one per line and up to a limit.

    The arguments are those of `format_validation_error`.
    """
    by_path: dict[KeyPath, Any] = {}
    overflow = []
    for entry in error.errors(include_url=False):
        path = resolve_error_location(root, tree, entry["loc"])[0]
        if len(by_path) == MAX_LISTED_MISTAKES and path not in by_path:
            overflow = [f"{label}: has more mistakes; only the first {len(by_path)} are listed"]
            break
        first = by_path.setdefault(path, entry)
        if first is not entry and entry["type"] == "string_pattern_mismatch":
            # The key takes fixed names or a custom function, so both errors become one.
            first["ctx"]["expected"] += ", package.module:function"
    # If the user wrote another framework's name for a key, report only the unknown key, and do not
    # also report the intended key as missing.
    suggested: set[KeyPath] = set()
    for path, entry in by_path.items():
        if entry["type"] == "extra_forbidden" and (match := suggest_config_key(path, root, tree)):
            meant_key, _ = match
            suggested.add(meant_key)
    lines = [
        format_validation_error(entry, root, tree, label, origins)
        for path, entry in by_path.items()
        if not (entry["type"] == "missing" and path in suggested)
    ]
    return "\n".join(dict.fromkeys(lines + overflow))


def format_validation_error(
    error: Any, root: ModelType, tree: ConfigTree, label: str, origins: Origins
) -> str:
    """Format one pydantic error as a line for the author of the configuration.

    Args:
        error: An entry of `ValidationError.errors()`.
        root: The pydantic model that was validated.
        tree: The configuration that was validated.
        label: The configuration's name, used if no layer set the key.
        origins: The layer that set each key.
    """
    path, owner = resolve_error_location(root, tree, error["loc"])
    key_and_sections = [path[:length] for length in range(len(path), 0, -1)]
    set_by = [origins[prefix] for prefix in key_and_sections if prefix in origins]
    faulty_key = path
    # The error type "own" means that a user-defined `kind` is unusable.
    if error["type"] in ("union_tag_invalid", "own"):
        faulty_key = (*path, "kind")
        if faulty_key in origins:
            set_by = [origins[faulty_key]]
    elif error["type"] == "extra_forbidden":
        # An unknown section has no entry in `origins`, so use the origins of its keys.
        set_by += [layer for key, layer in origins.items() if key[: len(path)] == path]
    origin = _format_key_source(set_by[0] if set_by else label, faulty_key)
    dotted = truncate_for_message(printed_spelling(".".join(map(str, path))))
    value = error["input"]
    message = error["msg"].removeprefix("Value error, ")
    match error["type"]:
        case "extra_forbidden":
            hint = _unknown_key_hint(path, owner, root, tree, origin)
            return f"{origin}: unknown key {dotted}{hint}"
        case "missing" if dotted in _EXAMPLE_KEYS:
            example = f"[{dotted}] with {_EXAMPLE_KEYS[dotted]}"
            return f"{origin}: table {dotted} is missing, such as {example}"
        case "missing":
            return f"{origin}: key {dotted} is missing"
        case "literal_error":
            expected = str(error["ctx"]["expected"]).replace(" or ", ", ").replace("'", "")
            hint = format_did_you_mean(value, expected.split(", "))
            return f"{origin}: {dotted} = {_toml_excerpt(value)}{hint}"
        case "union_tag_not_found" | "model_type" if not isinstance(value, Mapping):
            first_key = _EXAMPLE_KEYS.get(dotted, "kind = ").partition(" =")[0]
            literal = _toml_excerpt(value)
            fix = f"write {dotted}.{first_key} = {literal}"
            return f"{origin}: {dotted} = {literal}: must be a table, [{dotted}]; {fix}"
        case "list_type" if isinstance(value, Mapping):
            return f"{origin}: {dotted} may be repeated: write [[{dotted}]], not [{dotted}]"
        case "union_tag_not_found":
            # The path of a repeated section ends in its number, which names no field.
            name_index = max(index for index, part in enumerate(path) if isinstance(part, str))
            parent = resolve_error_location(root, tree, path[: name_index + 1])[1] or root
            models = _iter_pydantic_models(parent.model_fields[str(path[name_index])].annotation)
            kinds = [_model_discriminator(model) for model in models]
            return f"{origin}: {dotted}.kind is missing (allowed: {', '.join(kinds)})"
        case "union_tag_invalid":
            tags = str(error["ctx"]["expected_tags"]).replace("'", "").split(", ")
            tag = value["kind"]
            return f"{origin}: {dotted}.kind = {_toml_excerpt(tag)}{format_did_you_mean(tag, tags)}"
        case "own":
            return f"{origin}: {message}"
        case "value_error" if isinstance(value, dict | BaseModel):
            section = f"[{dotted}] " if dotted else ""
            return f"{origin}: {section}{message}"
    return f"{origin}: {dotted} = {_toml_excerpt(value)}: {_bad_value_hint(error, value, message)}"


def _respell_as_import_path(name: str) -> str:
    """Respell a dotted name as "module:function" or "module:Class.method"; "" if it is neither."""
    spelling = re.sub(r"\.py:+|:+", ":", name.removesuffix("()"))
    if ":" not in spelling:
        parts = spelling.split(".")
        # The colon goes before the first class name, or else before the last part.
        classes = [n for n, part in enumerate(parts) if n > 0 and part[:1].isupper()]
        split = classes[0] if classes else -1
        spelling = f"{'.'.join(parts[:split])}:{'.'.join(parts[split:])}"
    return spelling if re.fullmatch(IMPORT_PATH_RE, spelling) and not name.endswith(".py") else ""


def format_did_you_mean(value: object, allowed: Sequence[str]) -> str:
    """Return the "did you mean ...? (allowed: ...)" suffix for an invalid name."""
    value = normalize("NFKC", truncate_for_message(str(value))).strip(" .,;")
    allowed = [printed_spelling(name) for name in allowed]
    by_casefold = {name.casefold(): name for name in allowed}
    word = value.casefold()
    spelling = _respell_as_import_path(value)
    synonym, _, note = VALUE_SYNONYMS.get(word, "").partition(": ")
    if synonym and synonym in by_casefold:
        remark = f" {note}" if note else ""
        return f'; did you mean "{synonym}"?{remark} (allowed: {", ".join(allowed)})'
    if spelling and any(":" in name for name in allowed):
        matches = [spelling]
    else:
        matches = [by_casefold[name] for name in difflib.get_close_matches(word, by_casefold, n=1)]
    hint = f'; did you mean "{matches[0]}"?' if matches else ""
    return f"{hint} (allowed: {', '.join(allowed)})"


def suggest_config_key(
    path: KeyPath, root: ModelType, tree: ConfigTree
) -> tuple[KeyPath, str] | None:
    """Guess which config key the user meant by an unknown one.

    It recognizes other frameworks' names, such as `learning_rate`, and keys in the wrong section.

    Returns:
        The key's path and a note on how it differs; None if there is no match.
    """
    *section, key = path
    word = str(key).casefold().replace("-", "_")
    known = KEY_SYNONYMS.get(f"{path[0]}.{word}") or KEY_SYNONYMS.get(word, "")
    other, _, note = known.partition(": ")
    kinds = {name: field.annotation for name, field in root.model_fields.items()}
    single = {name: kind for name, kind in kinds.items() if get_origin(kind) is not list}
    sections = [name for name, kind in single.items() if any(_iter_pydantic_models(kind))]
    # Try the respelled key and its synonym first, and then the same key in other sections.
    named = [(*section, word), (*section, other), tuple(other.split("."))]
    elsewhere = [(word,), *((name, word) for name in sections)]

    def exists(candidate: KeyPath) -> bool:
        owner = resolve_error_location(root, tree, candidate)[1]
        return candidate != path and owner is not None and candidate[-1] in owner.model_fields

    if match := next(filter(exists, named), None):
        return match, note
    same = [candidate for candidate in elsewhere if exists(candidate)]
    return (same[0], "") if len(same) == 1 else None


def _unknown_key_hint(
    path: KeyPath, owner: ModelType | None, root: ModelType, tree: ConfigTree, origin: str
) -> str:
    """Return the advice, such as "did you mean ...?", for an error about an unknown config key."""
    *section, name = path
    # This hint applies only to a run configuration, not to a site profile.
    if name in LAUNCHER_KEYS and root.__name__ == "Run":
        return ": the launcher says how many there are, as in mpirun -n 4; each rank takes one GPU"
    if "." in truncate_for_message(str(name)).strip("."):
        outer, _, inner = truncate_for_message(str(name)).partition(".")
        return f'; did you mean {{"{outer}": {{"{inner}": ...}}}}?'
    if not (match := suggest_config_key(path, root, tree)):
        return format_did_you_mean(name, sorted(owner.model_fields) if owner else [])
    suggested, note = match
    is_elsewhere = list(suggested[:-1]) != section
    suggested = (printed_spelling(str(suggested[0])), *suggested[1:])
    hint = f'"{suggested[-1]}"'
    if is_elsewhere:
        place = f"in [{suggested[0]}]" if len(suggested) > 1 else "above all tables"
        hint = f'"{".".join(map(str, suggested))}"' if origin == "--set" else f"{hint} {place}"
    return f"; did you mean {hint}?" + (f" It is {note}" if note else "")


def _format_key_source(origin: str, path: KeyPath) -> str:
    """Return where a config key was set, for an error message: a file and line, or `--set`."""
    aliases = [(alias, *path[1:]) for alias, name in SECTION_ALIASES.items() if name in path[:1]]
    with suppress(OSError, ConfigError):  # a pipe cannot be read a second time
        text = read_config_text(Path(origin)) if Path(origin).is_file() else ""
        for spelling in (path, *aliases):
            if line := find_key_line(text, spelling):
                return f"{origin}, line {line}"
    return origin


def _bad_value_hint(error: Any, value: Any, message: str) -> str:
    """Return error text that says what a config value must be, with a correction if possible."""
    kind = error["type"]
    rule = _TYPE_ERROR_MESSAGES.get(kind) or message.replace("Input should", "must", 1)
    if kind == "string_pattern_mismatch":
        if not error["ctx"]["pattern"].startswith(IMPORT_PATH_RE):
            return "has a character that is not allowed here"
        spelling = _respell_as_import_path(str(value))
        rule = 'must name a function of yours, as "module:function"'
        return f'{rule}; write "{spelling}"' if spelling else rule
    text = str(value).strip().casefold() if isinstance(value, str) else ""
    corrected: Any = None
    with suppress(ValueError, OverflowError):
        if kind == "int_type" and (text or isinstance(value, float)):
            number = float(text or value)
            corrected = int(number) if number == int(number) else None
        elif kind == "float_type" and text:
            corrected = float(text.replace(",", "."))
        elif kind == "bool_type" and text in ("true", "yes", "on", "false", "no", "off"):
            corrected = text in ("true", "yes", "on")
        elif kind == "list_type" and not isinstance(value, str | dict):
            corrected = [value]
    return rule if corrected is None else f"{rule}; write {format_toml_value(corrected)}"


def _toml_excerpt(value: Any) -> str:
    """Format a config value as TOML, truncated to fit into an error message."""
    return truncate_for_message(format_toml_value(value))


def resolve_error_location(
    root: ModelType, tree: ConfigTree, loc: Sequence[str | int]
) -> tuple[KeyPath, ModelType | None]:
    """Convert a pydantic error's `loc` to the config key's path and its section's model class."""
    owner: ModelType | None = root
    models: list[ModelType] = []
    node: Any = tree
    path: list[str | int] = []
    for position, part in enumerate(loc):
        if isinstance(node, str | int | float):
            break  # The rest of `loc` names the types that pydantic tried for this value, not keys.
        is_section = position < len(loc) - 1  # the last part is the key itself
        path.append(part)
        # An integer indexes a list of sections; `models` was already set from the list's field.
        if isinstance(part, int):
            node = node[part] if isinstance(node, list) and part < len(node) else None
        else:
            node = node.get(part) if isinstance(node, Mapping) else None
            if is_section and owner is not None and part in owner.model_fields:
                models = list(_iter_pydantic_models(owner.model_fields[part].annotation))
        if is_section and models and not isinstance(node, list):
            # Of the classes that the section allows, its `kind` selects one.
            kind = node.get("kind") if isinstance(node, Mapping) else None
            tag = _CUSTOM_KIND if ":" in str(kind) else kind
            chosen = [m for m in models if _model_discriminator(m) == tag] or models[:1]
            owner = find_user_config_class(kind) or (chosen[0] if chosen else None)
            models = []
    return tuple(path), owner


def _model_discriminator(model: ModelType) -> str:
    """Return the value of the config key `kind` that selects this pydantic model from a union."""
    field = model.model_fields.get("kind")
    if field is None:
        return ""
    # Only the built-in classes have their name as the field's default.
    return _CUSTOM_KIND if field.is_required() else str(field.default or _CUSTOM_KIND)


def _iter_pydantic_models(annotation: Any) -> Iterator[ModelType]:
    """Yield the pydantic models that a type annotation contains, at any depth."""
    # On Python 3.10, `isinstance(list[int], type)` is True, so exclude generic aliases.
    is_class = isinstance(annotation, type) and get_origin(annotation) is None
    if is_class and issubclass(annotation, BaseModel):
        yield annotation
    for part in getattr(annotation, "__args__", ()):
        yield from _iter_pydantic_models(part)
