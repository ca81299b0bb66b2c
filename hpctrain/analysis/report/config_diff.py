"""Reads the settings of each attempt of a run, and finds those that differ between runs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any

from hpctrain.config.diff import flatten_config, iter_dotted_items, key_affects_training
from hpctrain.config.resume_check import load_checkpoint_config
from hpctrain.config.secrets import redact_config
from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.config.toml_write import format_toml_value
from hpctrain.config_base import IMPORT_PATH_RE
from hpctrain.errors import ConfigError
from hpctrain.redaction import MASK, redact_arguments
from hpctrain.runs.file_formats import add_version_header
from hpctrain.units import UNKNOWN

Settings = dict[str, Any]


def read_settings_per_restart(run: Path, attempts: Sequence[int]) -> dict[int, Settings]:
    """Return the settings of each attempt of a training run: its first start and each resume.

    These are its config keys, such as "lr.base", or for a custom training loop its command-line
    options, such as "--lr"; and "ranks".

    Args:
        run: The run folder.
        attempts: The attempt numbers to look up.
    """
    configs = _iter_file_versions(run / "config.toml")
    envs = list(_iter_file_versions(run / "env.json"))
    known = {last: _parse_saved_config(path, text) for last, path, text in configs}
    if not known:  # a custom training loop has no config.toml
        known = {last: _parse_script_options(text) for last, _, text in envs}
    ranks = {last: _parse_world_size(text) for last, _, text in envs}
    return {
        number: _settings_for_restart(number, known) | _settings_for_restart(number, ranks)
        for number in attempts
    }


def differing_config_keys(configs: Sequence[Settings]) -> list[str]:
    """Return the training settings whose values differ among several configurations. Pure.

    The keys come in config order. A key that only some have counts only if its section selects the
    same method (`kind`) in the others; otherwise it belongs to another method.
    """
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if key_affects_training(key) and _config_key_differs(key, configs)]


def format_setting(value: object) -> str:
    """Format a setting for a table cell: 6 for 6.0, and text without quotes. Pure."""
    if value is None or isinstance(value, str):
        return value or UNKNOWN
    return format_toml_value(value).removesuffix(".0")


def _config_key_differs(key: str, configs: Sequence[Settings]) -> bool:
    """Return True if a setting has different values in several runs' configurations.

    A missing key counts too, if that run uses the same method (`kind`) as one that has it.
    """
    if len({format_setting(config[key]) for config in configs if key in config}) > 1:
        return True
    section, _, name = key.rpartition(".")

    def method(config: Settings) -> tuple[bool, object]:
        configured = "seed" in config  # false for a custom training loop
        return configured, None if name == "kind" else config.get(f"{section}.kind")

    methods_with_key = {method(config) for config in configs if key in config}
    return any(key not in config and method(config) in methods_with_key for config in configs)


def _iter_file_versions(path: Path) -> Iterator[tuple[float, Path, str]]:
    """Yield the archived versions of a run's file from earlier restarts, then the current one.

    Each comes as (number of the last attempt that used it, path, text), oldest first.
    """
    archived: dict[int, Path] = {}
    for other in path.parent.glob(f"{path.stem}.attempt-*{path.suffix}"):
        _, _, number = other.stem.rpartition("-")
        if number.isdecimal():
            archived[int(number)] = other
    for last, file in [*sorted(archived.items()), (inf, path)]:
        try:
            yield last, file, read_config_text(file)
        except (FileNotFoundError, ConfigError):  # another user's env.json is not readable
            continue


def _settings_for_restart(attempt: int, known: Mapping[float, Settings]) -> Settings:
    return next((values for last, values in known.items() if attempt <= last), {})


def _parse_saved_config(path: Path, text: str) -> Settings:
    """Parse a run's config.toml into dotted keys, with the defaults of the version that wrote it.

    The folder may be another user's, so functions that the configuration names are not imported.
    """
    try:
        flat = dict(iter_dotted_items(redact_config(parse_toml(text, str(path)))))
    except ConfigError:
        return {}
    names_code = any(isinstance(v, str) and re.match(IMPORT_PATH_RE, v) for v in flat.values())
    has_all_keys = text.startswith(add_version_header(""))
    if names_code or has_all_keys:
        return flat
    # An empty text stands for the folder's current config.toml.
    run = load_checkpoint_config(path.parent, "" if path.name == "config.toml" else text)
    return flat if run is None else flatten_config(run)


def _parse_env_json(text: str) -> Settings:
    try:
        content = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return content if isinstance(content, dict) else {}


def _parse_world_size(text: str) -> Settings:
    ranks = _parse_env_json(text).get("ranks")
    return {"ranks": ranks} if isinstance(ranks, int) else {}


def _parse_script_options(text: str) -> Settings:
    """Parse the script's command line: `--lr 0.1 --fast x` gives {"--lr": 0.1, "--fast": "x"}.

    Positional arguments are numbered, and secrets are left out.
    """
    argv = _parse_env_json(text).get("command")
    parsed: Settings = {}
    name = ""
    arguments = argv[1:] if isinstance(argv, list) else []
    for arg in redact_arguments([*map(str, arguments)]):
        option, equals, value = arg.partition("=")
        if arg.startswith("-") and not isinstance(_parse_number(arg), float | int):
            parsed[option] = value if equals else True
            name = "" if equals else option
        elif name:
            parsed[name] = arg
            name = ""
        else:
            n_positional = sum(key.startswith("argument") for key in parsed)
            parsed[f"argument {n_positional + 1}"] = arg
    return {key: _parse_number(value) for key, value in parsed.items() if value != MASK}


def _parse_number(value: object) -> object:
    """Convert a value to int or float if it parses as one; else return it unchanged."""
    for kind in (int, float):
        try:
            return value if isinstance(value, bool) else kind(str(value))
        except ValueError:
            continue
    return value
