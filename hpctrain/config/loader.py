"""From TOML to a validated `Run`, with the origin of every value and errors that name the place.

Layers, later ones winning: defaults < base < file < --set. A layer that changes a table's `kind`
replaces that table of the layers below, because their keys belong to another method; a layer that
gives one of several alternative keys (`ALTERNATIVES`) takes the others away.
"""

from __future__ import annotations

import difflib
import importlib.resources
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

from pydantic import ValidationError

from hpctrain.config.error_messages import KeyPath, Tree, explain_all, locate
from hpctrain.config.from_python import as_toml
from hpctrain.config.run_config import OF_A_RUN, Run
from hpctrain.config.schema_docs import describe
from hpctrain.config.size_limits import (
    MAX_BASE_FILES,
    MAX_SET_CHARACTERS,
    TOO_DEEP,
    require_short_keys,
    require_within_limits,
    shortened,
)
from hpctrain.config.toml_read import parse, text_of
from hpctrain.config.toml_write import toml_value
from hpctrain.errors import ConfigError, require_format
from hpctrain.runs.file_formats import FORMATS, signed_format
from hpctrain.runs.legacy_config import drop_old_defaults
from hpctrain.runs.run_names import name_for

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

EMBEDDED = "digits.toml"
"""The packaged configuration of a run without a CONFIG argument."""
_PATH_MAX = 4096

ALTERNATIVES: dict[KeyPath, tuple[str, ...]] = {
    ("train",): ("epochs", "samples", "steps", "budget"),
    ("lr",): ("warmup_epochs", "warmup_samples"),
    ("data",): ("test", "test_fraction"),
}
"""Keys of a table of which a run has one."""
ONE_SET_OF_KEYS: tuple[KeyPath, ...] = (("lr",),)
"""Tables whose kinds have the same keys: they stay where a later layer takes another kind."""
RENAMED = {("train", "autocast"): ("precision", {"off": "float32"})}
"""Keys of release 0.1.0: what they are called now, and values that are called otherwise."""


@dataclass(frozen=True)
class Loaded:
    """A validated run, the merged TOML tree, and where each value came from."""

    run: Run
    tree: Tree
    origins: dict[KeyPath, str]
    source: str
    overrides: Sequence[str] = ()

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """(dotted key, TOML value, origin) of every resolved value, in table order."""
        for path, value in _leaves(self.run.model_dump(mode="python", exclude_none=True)):
            origin = self._origin(path)
            yield ".".join(str(p) for p in path), toml_value(value), origin

    def _origin(self, path: KeyPath) -> str:
        for end in range(len(path), 0, -1):
            if path[:end] in self.origins:
                return self.origins[path[:end]]
        return "default"


def load(source: str | os.PathLike[str] | None, overrides: Sequence[str] = ()) -> Loaded:
    """Read, merge and validate a configuration. Local; touches neither MPI nor data.

    Args:
        source: A TOML file; None for the embedded digits run.
        overrides: `table.key=value` texts, value in TOML syntax or a bare word.

    Raises:
        ConfigError: With file, table, key, what is allowed and the nearest name.
    """
    tree, origins, label = merged(source, overrides)
    typed: dict[KeyPath, str] = {
        tuple(part.strip() for part in key.split(".")): text.strip()
        for key, _, text in (override.partition("=") for override in overrides)
    }
    path = Path(source or "")
    of_a_run = path.name == "config.toml" and path.with_name("env.json").is_file()
    run = validate(tree, label, origins, typed, of_a_run=of_a_run)
    return Loaded(run, tree, origins, label, overrides)


def merged(
    source: str | os.PathLike[str] | None, overrides: Sequence[str] = ()
) -> tuple[Tree, dict[KeyPath, str], str]:
    """What all layers come to, not validated; which one set each key; the source's name. Local.

    Raises:
        ConfigError: A file cannot be read, or an override is none.
    """
    if source is None:
        text = importlib.resources.files("hpctrain").joinpath(EMBEDDED).read_text("utf-8")
        label, layers = f"embedded {EMBEDDED}", [(f"embedded {EMBEDDED}", parse(text, EMBEDDED))]
        stem = Path(EMBEDDED).stem
    else:
        label, layers = str(source), _read_layers(Path(source), [])
        stem = Path(source).stem
    if overrides:
        layers.append(("--set", parse_overrides(overrides)))
    tree: Tree = {}
    origins: dict[KeyPath, str] = {}
    for layer_name, layer in layers:
        _merge(tree, _with_new_names(layer), (), layer_name, origins)
    if "name" not in tree:
        tree["name"] = name_for(stem)
    return tree, origins, label


def from_mapping(given: Mapping[str, Any]) -> Loaded:
    """Validate a dictionary, as `hpctrain.train({...})` takes it, with functions in it. Local.

    Raises:
        ConfigError: As `load`.
    """
    require_within_limits(given, "the given dictionary")
    tree = _with_new_names(as_toml(given))
    return Loaded(validate(tree, "the given dictionary", {}), tree, {}, "the given dictionary")


def validate(
    tree: Tree,
    label: str,
    origins: dict[KeyPath, str],
    typed: Mapping[KeyPath, str] = MappingProxyType({}),
    *,
    of_a_run: bool = False,
) -> Run:
    """The tree as a `Run`. Local.

    Args:
        tree: What all layers come to.
        label: The configuration's name.
        origins: The layer that set each key.
        typed: What --set gave, letter by letter: a key for text takes it, as in name=4711.
        of_a_run: Whether a run folder keeps these settings: an older release may have allowed more.

    Raises:
        ConfigError: One line per mistake: file, table, key, what is allowed, nearest name.
    """
    try:
        return Run.model_validate(tree, context={OF_A_RUN: of_a_run})
    except ValidationError as error:
        wrong = [(e["type"], locate(Run, tree, e["loc"])[0]) for e in error.errors()]
        texts = [where for kind, where in wrong if kind == "string_type" and where in typed]
        for where in texts:
            table: Any = tree
            for key in where[:-1]:
                table = table[key]
            table[where[-1]] = typed[where]
        if texts:
            return validate(tree, label, origins, of_a_run=of_a_run)
        raise ConfigError(explain_all(error, Run, tree, label, origins)) from None


def parse_overrides(overrides: Sequence[str]) -> Tree:
    """`table.key=value` texts as one tree. Local.

    Raises:
        ConfigError: A text is not of that form or is beyond a limit, or one key is given below a
            plain value.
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
        parts = [part.strip() for part in key.split(".")]
        if not equals or not all(parts):
            raise ConfigError(f'{label}: write table.key=value, as in "--set lr.base=0.1"')
        value = _override_value(raw.strip(), label)
        require_within_limits(value, label, len(parts))
        node = tree
        for part in parts[:-1]:
            node = node.setdefault(part, {})
            if not isinstance(node, dict):
                raise ConfigError(f"{label}: {part} was already given as a plain value")
        node[parts[-1]] = value
    return tree


def file_schema() -> dict[str, Any]:
    """JSON schema of a configuration file: the tables of `Run`, and `base`. Local."""
    schema = Run.model_json_schema()
    describe(schema, Run)
    base = {"type": "string", "description": "Another file whose values this one starts from."}
    schema["properties"] = {"base": base, **schema["properties"]}
    schema.pop("required", None)
    for (table, old), (new, values) in RENAMED.items():
        name = schema["properties"][table]["$ref"].rpartition("/")[2]
        keys = schema["$defs"][name]["properties"]
        allowed = [*values, *(value for value in keys[new]["enum"] if value not in values.values())]
        keys[old] = {"enum": allowed, "deprecated": True, "description": f"Now `{new}`."}
    return schema


def _override_value(raw: str, label: str) -> Any:
    require_short_keys(raw, label)
    try:
        return tomllib.loads(f"value = {raw}")["value"]
    except RecursionError:
        raise ConfigError(f"{label}: {TOO_DEEP}") from None
    except ValueError:
        return raw


def _read_layers(path: Path, above: list[Path]) -> list[tuple[str, Tree]]:
    if len(above) > MAX_BASE_FILES:
        raise ConfigError(
            f"{above[0]}: its chain of base files is longer than {MAX_BASE_FILES}, the limit; "
            "merge some of them"
        )
    try:
        path = Path(os.path.expanduser(path))
        resolved = Path(os.path.realpath(path))
    except ValueError as error:  # a NUL, or a character that the locale cannot encode
        raise ConfigError(f"{path}: cannot be used as a file name here: {error}") from None
    if path.suffix in (".py", ".yaml", ".yml", ".json"):
        own = "`mpirun -n 4 python ...` and `hpctrain submit ... -- python ...` start your program"
        raise ConfigError(
            f"{path}: a configuration is a TOML file; `hpctrain config > my.toml` writes one"
            + (f". {own}" if path.suffix == ".py" else "")
        )
    if resolved in above:
        chain = " -> ".join(str(p.name) for p in [*above, resolved])
        raise ConfigError(f"{path}: base files form a circle: {chain}")
    try:
        text = text_of(path)
    except FileNotFoundError:
        wanted = f" (base of {above[-1].name})" if above else ""
        near = difflib.get_close_matches(path.name, _neighbours(path), n=1)
        hint = f"; did you mean {path.parent / near[0]}?" if near else ""
        raise ConfigError(f"{path}: no such file{wanted}{hint}") from None
    require_format(signed_format(text), FORMATS["config.toml"], path)
    tree = parse(text, str(path))
    drop_old_defaults(path, text, tree)
    base = tree.pop("base", None)
    if base is None:
        return [(str(path), tree)]
    if not isinstance(base, str) or "\0" in base or len(base) > _PATH_MAX:
        raise ConfigError(f'{path}: base must be one file name, as in base = "common.toml"')
    return [
        *_read_layers(path.parent / os.path.expanduser(base), [*above, resolved]),
        (str(path), tree),
    ]


def _neighbours(path: Path) -> list[str]:
    try:
        return [p.name for p in path.parent.iterdir() if p.suffix == ".toml"]
    except OSError:
        return []


def _with_new_names(layer: Tree) -> Tree:
    for (table, old), (new, values) in RENAMED.items():
        keys = layer.get(table)
        if isinstance(keys, dict) and old in keys:
            given = keys[old]
            renamed = {new: values.get(given, given) if isinstance(given, str) else given}
            rest = {key: value for key, value in keys.items() if key != old}
            layer = layer | {table: renamed | rest}
    return layer


def _merge(tree: Tree, layer: Tree, at: KeyPath, name: str, origins: dict[KeyPath, str]) -> None:
    alternatives = ALTERNATIVES.get(at, ())
    if any(key in layer for key in alternatives):
        for key in alternatives:
            tree.pop(key, None)
            origins.pop((*at, key), None)
    for key, value in layer.items():
        path = (*at, key)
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


def _leaves(tree: Any, at: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    if isinstance(tree, dict) and (tree or not at):
        for key, value in tree.items():
            yield from _leaves(value, (*at, key))
    else:
        yield at, tree
