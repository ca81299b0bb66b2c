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

from hpctrain.config import error_messages, size_limits
from hpctrain.config.aliases import add_aliases_to_schema, resolve_config_aliases, split_config_key
from hpctrain.config.dict_conversion import to_toml_types
from hpctrain.config.error_messages import ConfigTree, KeyPath, resolve_error_location
from hpctrain.config.run_config import IS_SAVED_CONFIG, Run
from hpctrain.config.schema_docs import add_field_descriptions
from hpctrain.config.secrets import omit_withheld_secrets, redact_config, restore_secrets
from hpctrain.config.size_limits import MAX_BASE_FILES, MAX_SET_CHARACTERS, check_depth_and_int_size
from hpctrain.config.toml_read import parse_override_value, parse_toml, read_config_text
from hpctrain.config.toml_write import format_toml_value
from hpctrain.errors import ConfigError, check_format_version
from hpctrain.migrations.stored_config import drop_horovod_default
from hpctrain.redaction import remember_secrets
from hpctrain.runs.file_formats import FORMATS, parse_version_header
from hpctrain.runs.run_names import make_run_name

DEFAULT_CONFIG_FILE = "digits.toml"
"""The packaged configuration that is used when no CONFIG argument is given."""
_PATH_MAX = 4096
ConfigPath = str | os.PathLike[str]

EXCLUSIVE_KEYS: dict[KeyPath, tuple[str, ...]] = {
    ("train",): ("epochs", "samples", "steps", "tokens", "budget"),
    ("lr",): ("warmup_epochs", "warmup_samples", "warmup_steps"),
    ("data",): ("test", "test_fraction"),
}
"""Maps a section to its mutually exclusive keys, of which a run has only one."""
SECTIONS_WITH_SHARED_KEYS: tuple[KeyPath, ...] = (("lr",),)
"""Sections whose kinds all have the same keys, which are kept if a later layer changes the kind."""


@dataclass(frozen=True)
class LoadedConfig:
    """A validated training configuration, with the file or override from which each value came.

    It also keeps the merged TOML data from before validation.
    """

    run: Run
    tree: ConfigTree
    origins: dict[KeyPath, str]
    source: str
    overrides: Sequence[str] = ()

    def iter_values_with_sources(self) -> Iterator[tuple[str, str, str]]:
        """Yield (dotted key, TOML value, source) for every setting, in section order.

        The source is where the value was set, such as a file, "--set" or "default". Secrets are
        masked.
        """
        for path, value in _iter_leaf_values(redact_config(self.run.model_dump(exclude_none=True))):
            yield ".".join(map(str, path)), format_toml_value(value), self._source_of_key(path)

    def _source_of_key(self, path: KeyPath) -> str:
        for end in range(len(path), 0, -1):
            if path[:end] in self.origins:
                return self.origins[path[:end]]
        return "default"


def load_config(
    source: ConfigPath | None, overrides: Sequence[str] = (), *, needs_secrets: bool = True
) -> LoadedConfig:
    """Read, merge and validate a configuration. It touches neither MPI nor data.

    Args:
        source: A TOML file; None for the built-in digits run.
        overrides: `section.key=value` strings; the value is in TOML syntax or a bare word.
        needs_secrets: False to use a trained run, whose secrets may belong to another user.

    Raises:
        ConfigError: The message names file, section, key, allowed values and the nearest name.
    """
    tree, origins, label = merge_config_layers(source, overrides)
    if not needs_secrets:
        omit_withheld_secrets(tree)
    pairs = (override.partition("=") for override in overrides)
    raw_values: dict[KeyPath, str] = {split_config_key(key): text.strip() for key, _, text in pairs}
    is_saved = _is_saved_by_run(Path(source or ""))
    run = validate_config(tree, label, origins, raw_values, is_saved=is_saved)
    return LoadedConfig(run, tree, origins, label, overrides)


def _is_saved_by_run(path: Path) -> bool:
    """Return True for the config.toml of a run folder, which env.json marks."""
    return path.name == "config.toml" and path.with_name("env.json").is_file()


def merge_config_layers(
    source: ConfigPath | None, overrides: Sequence[str] = ()
) -> tuple[ConfigTree, dict[KeyPath, str], str]:
    """Merge a config file, the files that it inherits from and the `--set` overrides.

    The result is not validated.

    Returns:
        The merged tree, the layer that set each key, and the source's name.

    Raises:
        ConfigError: A file cannot be read, or an override is malformed.
    """
    if source is None:
        text = (importlib.resources.files("hpctrain") / DEFAULT_CONFIG_FILE).read_text("utf-8")
        label = f"embedded {DEFAULT_CONFIG_FILE}"
        layers = [(label, parse_toml(text, DEFAULT_CONFIG_FILE))]
    else:
        label = str(source)
        layers = _read_inheritance_chain(Path(source), [])
    if overrides:
        layers.append(("--set", parse_cli_overrides(overrides)))
    tree: ConfigTree = {}
    origins: dict[KeyPath, str] = {}
    for name, layer in layers:
        _merge_config_layer(tree, resolve_config_aliases(layer, name), (), name, origins)
    if "name" not in tree:
        tree["name"] = make_run_name(Path(DEFAULT_CONFIG_FILE if source is None else source).stem)
    return tree, origins, label


def load_config_from_dict(mapping: Mapping[str, Any]) -> LoadedConfig:
    """Validate a configuration dictionary, as `hpctrain.train({...})` takes it.

    It may contain functions and classes.

    Raises:
        ConfigError: The message names section, key, allowed values and the nearest name.
    """
    label = "the given dictionary"
    check_depth_and_int_size(mapping, label)
    tree = resolve_config_aliases(to_toml_types(mapping), label)
    return LoadedConfig(validate_config(tree, label, {}), tree, {}, label)


def validate_config(
    tree: ConfigTree,
    label: str,
    origins: dict[KeyPath, str],
    raw_overrides: Mapping[KeyPath, str] = MappingProxyType({}),
    *,
    is_saved: bool = False,
) -> Run:
    """Validate a configuration dictionary, and return it as the pydantic model `Run`.

    Args:
        tree: The merged layers.
        label: The configuration's name.
        origins: The layer that set each key.
        raw_overrides: The unparsed --set values, used for string keys as in name=4711.
        is_saved: True for a run directory's saved settings, which skip some checks.

    Raises:
        ConfigError: One line per error, with file, section, key, allowed values and nearest name.
    """
    remember_secrets(tree, redact_config(tree))
    try:
        return Run.model_validate(tree, context={IS_SAVED_CONFIG: is_saved})
    except ValidationError as error:
        # --set name=4711 was parsed as a number. Where text is expected, retry with the raw value.
        locations = [entry["loc"] for entry in error.errors() if entry["type"] == "string_type"]
        paths = [resolve_error_location(Run, tree, location)[0] for location in locations]
        string_paths = [path for path in paths if path in raw_overrides]
        for path in string_paths:
            section: Any = tree
            for key in path[:-1]:
                section = section[key]
            section[path[-1]] = raw_overrides[path]
        if string_paths:
            return validate_config(tree, label, origins, is_saved=is_saved)
        message = error_messages.format_validation_errors(error, Run, tree, label, origins)
        raise ConfigError(message) from None


def parse_cli_overrides(overrides: Sequence[str]) -> ConfigTree:
    """Parse `section.key=value` strings from `--set` into one configuration tree.

    Raises:
        ConfigError: A string is malformed or exceeds a limit, or a key is given below a plain
            value.
    """
    tree: ConfigTree = {}
    for text in overrides:
        label = f"--set {size_limits.truncate_for_message(text)}"
        if len(text) > MAX_SET_CHARACTERS:
            problem = f"is longer than {MAX_SET_CHARACTERS:,} characters, the limit"
            raise ConfigError(f"{label}: {problem}; put the value into the configuration file")
        key, equals, raw = text.partition("=")
        parts = split_config_key(key)
        if not equals or not all(parts):
            raise ConfigError(f'{label}: write table.key=value, as in "--set lr.base=0.1"')
        value = parse_override_value(raw.strip(), label)
        check_depth_and_int_size(value, label, len(parts))
        node = tree
        for part in parts[:-1]:
            node = node.setdefault(part, {})
            if not isinstance(node, dict):
                raise ConfigError(f"{label}: {part} was already given as a plain value")
        node[parts[-1]] = value
    return tree


def config_json_schema() -> dict[str, Any]:
    """Return the JSON schema of a TOML configuration file.

    It includes alternative spellings, and the key `base`, which names a file to inherit from.
    """
    schema = Run.model_json_schema()
    add_field_descriptions(schema, Run)
    base = {
        "type": "string",
        "description": "Path of another configuration file whose values this file inherits.",
    }
    schema["properties"] = {"base": base, **schema["properties"]}
    schema.pop("required", None)
    add_aliases_to_schema(schema)
    return schema


def _read_inheritance_chain(path: Path, includers: list[Path]) -> list[tuple[str, ConfigTree]]:
    """Read a config file and the chain of files that it inherits from through its `base` key.

    Returns (name, parsed TOML) for each, the most distant ancestor first.
    """
    if len(includers) > MAX_BASE_FILES:
        problem = f"its chain of base files is longer than {MAX_BASE_FILES}, the limit"
        raise ConfigError(f"{includers[0]}: {problem}; merge some of them")
    try:
        path = Path(os.path.expanduser(path))
        resolved = Path(os.path.realpath(path))
    except ValueError as error:  # a NUL, or a character that the locale cannot encode
        raise ConfigError(f"{path}: cannot be used as a file name here: {error}") from None
    if path.suffix in (".py", ".yaml", ".yml", ".json"):
        tip = "`mpirun -n 4 python ...` and `hpctrain submit ... -- python ...` start your program"
        raise ConfigError(
            f"{path}: a configuration is a TOML file; `hpctrain config > my.toml` writes one"
            + (f". {tip}" if path.suffix == ".py" else "")
        )
    if resolved in includers:
        chain = " -> ".join(str(p.name) for p in [*includers, resolved])
        raise ConfigError(f"{path}: base files inherit from each other in a circle: {chain}")
    try:
        text = read_config_text(path)
    except FileNotFoundError:
        context = f" (base of {includers[-1].name})" if includers else ""
        matches = difflib.get_close_matches(path.name, _sibling_toml_files(path), n=1)
        hint = f"; did you mean {path.parent / matches[0]}?" if matches else ""
        raise ConfigError(f"{path}: no such file{context}{hint}") from None
    version = parse_version_header(text)
    check_format_version(version, FORMATS["config.toml"], path)
    tree = parse_toml(text, str(path))
    if _is_saved_by_run(path):
        tree = drop_horovod_default(tree, has_header=version is not None)
    restore_secrets(tree, path)
    base = tree.pop("base", None)
    if base is None:
        return [(str(path), tree)]
    if not isinstance(base, str) or "\0" in base or len(base) > _PATH_MAX:
        raise ConfigError(f'{path}: base must be one file name, as in base = "common.toml"')
    base_path = path.parent / os.path.expanduser(base)
    return [*_read_inheritance_chain(base_path, [*includers, resolved]), (str(path), tree)]


def _sibling_toml_files(path: Path) -> list[str]:
    try:
        return [p.name for p in path.parent.iterdir() if p.suffix == ".toml"]
    except OSError:
        return []


def _merge_config_layer(
    tree: ConfigTree, layer: ConfigTree, prefix: KeyPath, name: str, origins: dict[KeyPath, str]
) -> None:
    """Merge the settings of one config file or of `--set` into `tree`, in place.

    `origins` records `name` as the source of each key that they set.
    """
    alternatives = EXCLUSIVE_KEYS.get(prefix, ())
    if any(key in layer for key in alternatives):
        for key in alternatives:
            tree.pop(key, None)
            origins.pop((*prefix, key), None)
    for key, value in layer.items():
        path = (*prefix, key)
        old = tree.get(key)
        if isinstance(value, dict) and isinstance(old, dict):
            other_kind = "kind" in value and "kind" in old and value["kind"] != old["kind"]
            if other_kind and path not in SECTIONS_WITH_SHARED_KEYS:
                old.clear()
                for stale in [key for key in origins if key[: len(path)] == path]:
                    del origins[stale]
            _merge_config_layer(old, value, path, name, origins)
        elif isinstance(value, dict):
            tree[key] = {}
            _merge_config_layer(tree[key], value, path, name, origins)
        else:
            tree[key] = value
            origins[path] = name


def _iter_leaf_values(tree: Any, prefix: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    # An empty table counts as a value, unless it is the whole configuration.
    if isinstance(tree, dict) and (tree or not prefix):
        for key, value in tree.items():
            yield from _iter_leaf_values(value, (*prefix, key))
    else:
        yield prefix, tree
