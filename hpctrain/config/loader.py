"""Load a run configuration: merge its layers, validate it, and track each value's origin.

Later layers win: defaults < base < file < --set. A layer that changes a section's `kind` replaces
that section of the earlier layers, because their keys belong to another method. A layer that gives
one of several mutually exclusive keys removes the others.
"""

from __future__ import annotations

import difflib
import importlib.resources
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

from pydantic import ValidationError

from hpctrain.config.aliases import add_aliases_to_schema, canonical_key, resolve_aliases
from hpctrain.config.error_messages import KeyPath, Tree, explain_all, locate
from hpctrain.config.from_python import as_toml
from hpctrain.config.run_config import OF_A_RUN, Run
from hpctrain.config.schema_docs import describe
from hpctrain.config.size_limits import (
    MAX_BASE_FILES,
    MAX_SET_CHARACTERS,
    require_within_limits,
    shortened,
)
from hpctrain.config.toml_read import parse, parse_override_value, text_of
from hpctrain.config.toml_write import toml_value
from hpctrain.errors import ConfigError, require_format
from hpctrain.runs.file_formats import FORMATS, signed_format
from hpctrain.runs.legacy_config import drop_old_defaults
from hpctrain.runs.run_names import name_for

EMBEDDED = "digits.toml"
"""The packaged configuration that is used when no CONFIG argument is given."""
_PATH_MAX = 4096

ALTERNATIVES: dict[KeyPath, tuple[str, ...]] = {
    ("train",): ("epochs", "samples", "steps", "budget"),
    ("lr",): ("warmup_epochs", "warmup_samples"),
    ("data",): ("test", "test_fraction"),
}
"""For each section, the mutually exclusive keys of which a run has only one."""
ONE_SET_OF_KEYS: tuple[KeyPath, ...] = (("lr",),)
"""Sections whose kinds all have the same keys, which are kept if a later layer changes the kind."""


@dataclass(frozen=True)
class Loaded:
    """A validated run configuration, its merged TOML tree, and the origin of each value."""

    run: Run
    tree: Tree
    origins: dict[KeyPath, str]
    source: str
    overrides: Sequence[str] = ()

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield (dotted key, TOML value, origin) for every resolved setting, in section order."""
        for path, value in _leaves(self.run.model_dump(mode="python", exclude_none=True)):
            yield ".".join(map(str, path)), toml_value(value), self._origin(path)

    def _origin(self, path: KeyPath) -> str:
        for end in range(len(path), 0, -1):
            if path[:end] in self.origins:
                return self.origins[path[:end]]
        return "default"


def load(source: str | os.PathLike[str] | None, overrides: Sequence[str] = ()) -> Loaded:
    """Read, merge and validate a configuration. Local; touches neither MPI nor data.

    Args:
        source: A TOML file; None for the built-in digits run.
        overrides: `section.key=value` strings; the value is in TOML syntax or a bare word.

    Raises:
        ConfigError: The message names file, section, key, allowed values and the nearest name.
    """
    tree, origins, label = merged(source, overrides)
    raw_overrides: dict[KeyPath, str] = {
        canonical_key(key): text.strip()
        for key, _, text in (override.partition("=") for override in overrides)
    }
    path = Path(source or "")
    is_saved = path.name == "config.toml" and path.with_name("env.json").is_file()
    run = validate(tree, label, origins, raw_overrides, of_a_run=is_saved)
    return Loaded(run, tree, origins, label, overrides)


def merged(
    source: str | os.PathLike[str] | None, overrides: Sequence[str] = ()
) -> tuple[Tree, dict[KeyPath, str], str]:
    """Merge a file, its bases and the overrides, without validating the result. Local.

    Returns:
        The merged tree, the layer that set each key, and the source's name.

    Raises:
        ConfigError: A file cannot be read, or an override is malformed.
    """
    if source is None:
        text = importlib.resources.files("hpctrain").joinpath(EMBEDDED).read_text("utf-8")
        label = f"embedded {EMBEDDED}"
        layers = [(label, parse(text, EMBEDDED))]
    else:
        label, layers = str(source), _read_layers(Path(source), [])
    if overrides:
        layers.append(("--set", parse_overrides(overrides)))
    tree: Tree = {}
    origins: dict[KeyPath, str] = {}
    for layer_name, layer in layers:
        _merge(tree, resolve_aliases(layer, layer_name), (), layer_name, origins)
    if "name" not in tree:
        tree["name"] = name_for(Path(EMBEDDED if source is None else source).stem)
    return tree, origins, label


def from_mapping(mapping: Mapping[str, Any]) -> Loaded:
    """Validate a configuration dictionary, as `hpctrain.train({...})` takes it. Local.

    It may contain functions and classes.

    Raises:
        ConfigError: The message names section, key, allowed values and the nearest name.
    """
    label = "the given dictionary"
    require_within_limits(mapping, label)
    tree = resolve_aliases(as_toml(mapping), label)
    return Loaded(validate(tree, label, {}), tree, {}, label)


def validate(
    tree: Tree,
    label: str,
    origins: dict[KeyPath, str],
    raw_overrides: Mapping[KeyPath, str] = MappingProxyType({}),
    *,
    of_a_run: bool = False,
) -> Run:
    """Validate a merged configuration tree, and return it as a `Run`. Local.

    Args:
        tree: The merged layers.
        label: The configuration's name.
        origins: The layer that set each key.
        raw_overrides: The unparsed --set values, used for string keys as in name=4711.
        is_saved: True for a run directory's saved settings; an older release may have allowed more.

    Raises:
        ConfigError: One line per error, with file, section, key, allowed values and nearest name.
    """
    try:
        return Run.model_validate(tree, context={OF_A_RUN: of_a_run})
    except ValidationError as error:
        errors = [(e["type"], locate(Run, tree, e["loc"])[0]) for e in error.errors()]
        string_paths = [
            path for kind, path in errors if kind == "string_type" and path in raw_overrides
        ]
        for path in string_paths:
            section: Any = tree
            for key in path[:-1]:
                section = section[key]
            section[path[-1]] = raw_overrides[path]
        if string_paths:
            return validate(tree, label, origins, of_a_run=of_a_run)
        raise ConfigError(explain_all(error, Run, tree, label, origins)) from None


def parse_overrides(overrides: Sequence[str]) -> Tree:
    """Parse `section.key=value` strings from `--set` into one configuration tree. Local.

    Raises:
        ConfigError: A string is malformed or exceeds a limit, or a key is given below a plain
            value.
    """
    tree: Tree = {}
    for text in overrides:
        label = f"--set {shortened(text)}"
        if len(text) > MAX_SET_CHARACTERS:
            raise ConfigError(
                f"{label}: is longer than {MAX_SET_CHARACTERS:,} characters, the limit; put the "
                "value into the configuration file"
            )
        key, equals, raw = text.partition("=")
        parts = canonical_key(key)
        if not equals or not all(parts):
            raise ConfigError(f'{label}: write table.key=value, as in "--set lr.base=0.1"')
        value = parse_override_value(raw.strip(), label)
        require_within_limits(value, label, len(parts))
        node = tree
        for part in parts[:-1]:
            node = node.setdefault(part, {})
            if not isinstance(node, dict):
                raise ConfigError(f"{label}: {part} was already given as a plain value")
        node[parts[-1]] = value
    return tree


def file_schema() -> dict[str, Any]:
    """Return the JSON schema of a configuration file, including `base` and the aliases. Local."""
    schema = Run.model_json_schema()
    describe(schema, Run)
    base = {"type": "string", "description": "Another file whose values this one starts from."}
    schema["properties"] = {"base": base, **schema["properties"]}
    schema.pop("required", None)
    add_aliases_to_schema(schema)
    return schema


def _read_layers(path: Path, includers: list[Path]) -> list[tuple[str, Tree]]:
    """Return (name, tree) for a file and its chain of `base` files, the deepest base first."""
    if len(includers) > MAX_BASE_FILES:
        raise ConfigError(
            f"{includers[0]}: its chain of base files is longer than {MAX_BASE_FILES}, the limit; "
            "merge some of them"
        )
    try:
        path = Path(os.path.expanduser(path))
        resolved = Path(os.path.realpath(path))
    except ValueError as error:  # a NUL, or a character that the locale cannot encode
        raise ConfigError(f"{path}: cannot be used as a file name here: {error}") from None
    if path.suffix in (".py", ".yaml", ".yml", ".json"):
        advice = (
            "`mpirun -n 4 python ...` and `hpctrain submit ... -- python ...` start your program"
        )
        raise ConfigError(
            f"{path}: a configuration is a TOML file; `hpctrain config > my.toml` writes one"
            + (f". {advice}" if path.suffix == ".py" else "")
        )
    if resolved in includers:
        chain = " -> ".join(str(p.name) for p in [*includers, resolved])
        raise ConfigError(f"{path}: base files form a circle: {chain}")
    try:
        text = text_of(path)
    except FileNotFoundError:
        context = f" (base of {includers[-1].name})" if includers else ""
        matches = difflib.get_close_matches(path.name, _neighbours(path), n=1)
        hint = f"; did you mean {path.parent / matches[0]}?" if matches else ""
        raise ConfigError(f"{path}: no such file{context}{hint}") from None
    require_format(signed_format(text), FORMATS["config.toml"], path)
    tree = parse(text, str(path))
    drop_old_defaults(path, text, tree)
    base = tree.pop("base", None)
    if base is None:
        return [(str(path), tree)]
    if not isinstance(base, str) or "\0" in base or len(base) > _PATH_MAX:
        raise ConfigError(f'{path}: base must be one file name, as in base = "common.toml"')
    base_layers = _read_layers(path.parent / os.path.expanduser(base), [*includers, resolved])
    return [*base_layers, (str(path), tree)]


def _neighbours(path: Path) -> list[str]:
    try:
        return [p.name for p in path.parent.iterdir() if p.suffix == ".toml"]
    except OSError:
        return []


def _merge(
    tree: Tree, layer: Tree, prefix: KeyPath, name: str, origins: dict[KeyPath, str]
) -> None:
    """Merge one layer into the tree in place, and record it as the origin of its keys."""
    alternatives = ALTERNATIVES.get(prefix, ())
    if any(key in layer for key in alternatives):
        for key in alternatives:
            tree.pop(key, None)
            origins.pop((*prefix, key), None)
    for key, value in layer.items():
        path = (*prefix, key)
        old = tree.get(key)
        if isinstance(value, dict) and isinstance(old, dict):
            other_kind = "kind" in value and "kind" in old and value["kind"] != old["kind"]
            if other_kind and path not in ONE_SET_OF_KEYS:
                old.clear()
                for stale in [key for key in origins if key[: len(path)] == path]:
                    del origins[stale]
            _merge(old, value, path, name, origins)
        elif isinstance(value, dict):
            tree[key] = {}
            _merge(tree[key], value, path, name, origins)
        else:
            tree[key] = value
            origins[path] = name


def _leaves(tree: Any, prefix: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    if isinstance(tree, dict) and (tree or not prefix):
        for key, value in tree.items():
            yield from _leaves(value, (*prefix, key))
    else:
        yield prefix, tree
