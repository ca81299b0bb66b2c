"""Keeps the secrets of a configuration apart from its other settings, which colleagues may read.

A run's config.toml and checkpoints hold a mask in place of each secret. The secrets are in
secrets.json beside config.toml, which only its owner can read, and which a run without any lacks.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.config.aliases import printed_spelling
from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.config.toml_write import dict_to_toml
from hpctrain.config_base import Table
from hpctrain.errors import ConfigError, check_format_version, warn_user
from hpctrain.redaction import MASK, redact_settings, redact_text
from hpctrain.runs.checkpoint.atomic_io import PRIVATE_MODE, write_atomic
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.size_limited_read import read_with_size_limit

SECRETS_FILE = "secrets.json"
_FORMAT = 1
_KEYS_FROM_DATA = ("classes", "words")
"""Keys of [data] that a run fills from its data, in which a column may well be called "token"."""


def redact_config(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a configuration's sections with the secrets masked. Pure."""
    data = tree.get("data")
    if not isinstance(data, dict):
        return dict(redact_settings(tree))
    settings = {key: value for key, value in data.items() if key not in _KEYS_FROM_DATA}
    redacted: dict[str, Any] = redact_settings({**tree, "data": settings})
    redacted["data"] = data | redacted["data"]
    return redacted


def config_to_public_toml(run: Table) -> str:
    """Serialize a validated configuration as TOML text, with its secrets masked."""
    return dict_to_toml(redact_config(run.model_dump(exclude_none=True)))


def redact_config_text(text: str) -> str:
    """Mask the secrets in the text of a configuration. A text without any stays as it is. Pure."""
    try:
        tree = parse_toml(text, "the configuration")
    except ConfigError:
        return redact_text(text)
    redacted = redact_config(tree)
    if redacted == tree:
        return text
    header = re.match(r"# hpctrain .*\n", text)
    return (header[0] if header else "") + dict_to_toml(redacted)


def store_secrets(folder: Path, run: Table) -> None:
    """Write a starting run's secrets.json, and mask the secrets in its stored configurations.

    Rank 0 only.

    Raises:
        WriteError: The folder cannot be written.
    """
    tree = run.model_dump(exclude_none=True)
    secrets = [
        {"key": key, "value": _get_value(tree, key)} for key in _find_masks(redact_config(tree))
    ]
    try:
        if secrets:
            content = json.dumps({"format": _FORMAT, "secrets": secrets}, indent=1)
            write_atomic(folder / SECRETS_FILE, content.encode(), PRIVATE_MODE)
        for file in (*folder.glob("config.toml"), *folder.glob("config.attempt-*.toml")):
            with suppress(ConfigError):  # a file that cannot be read is not copied either
                text = read_config_text(file)
                if (redacted := redact_config_text(text)) != text:
                    write_atomic(file, redacted.encode())
    except OSError as error:
        raise make_write_error(folder, error) from None


def restore_secrets(tree: dict[str, Any], path: Path) -> None:
    """Replace the masks in the file `path`, parsed as `tree`, with the secrets stored beside it.

    A mask stays if its secret is missing, or belongs to another user.

    Raises:
        ConfigError: secrets.json is damaged.
        NewerFormatError: A newer hpctrain wrote it.
    """
    masked_keys = list(_find_masks(tree))
    if not masked_keys:
        return
    file = path.with_name(SECRETS_FILE)
    try:
        content = json.loads(read_with_size_limit(file))
        check_format_version(content["format"], _FORMAT, file)
        secrets = {tuple(entry["key"]): entry["value"] for entry in content["secrets"]}
    except (FileNotFoundError, PermissionError):
        return
    except (ValueError, KeyError, TypeError):
        raise ConfigError(f"{file}: is damaged; delete it, and give the secrets again") from None
    for key in secrets.keys() & masked_keys:
        table = _get_value(tree, key[:-1])
        # If the rest of a URL has been edited, the edit counts, and the password stays out of it.
        if table[key[-1]] in (MASK, redact_settings(secrets[key])):
            table[key[-1]] = secrets[key]


def omit_withheld_secrets(tree: dict[str, Any]) -> None:
    """Replace each masked argument of a user's function with None, in place, and say so.

    A library then takes the login of the present user, which suffices to use a trained model.
    """
    for key in list(_find_masks(tree)):
        if key[-2:-1] == ("args",) and _get_value(tree, key) == MASK:
            _get_value(tree, key[:-1])[key[-1]] = None
            warn_user(f"{_format_key(key)} is a secret of the run's owner, so None is passed")


def refuse_withheld_secrets(run: Table, source: str) -> None:
    """Refuse to train with a mask in place of a secret.

    Raises:
        ConfigError: The configuration has a mask; the message names its key.
    """
    for key in _find_masks(run.model_dump(exclude_none=True)):
        name = _format_key(key)
        raise ConfigError(
            f"{source}: {name} holds {MASK}, because hpctrain leaves secrets out of what it prints "
            f"and shares. Give your own value, in a file or with --set {name}=..."
        )


def _find_masks(value: Any, key: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield the names and list indices that lead to each value with a mask."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _find_masks(item, (*key, name))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _find_masks(item, (*key, index))
    elif isinstance(value, str) and MASK in value:
        yield key


def _get_value(tree: Any, key: tuple[Any, ...]) -> Any:
    for part in key:
        tree = tree[part]
    return tree


def _format_key(key: tuple[Any, ...]) -> str:
    return printed_spelling(".".join(part for part in key if isinstance(part, str)))
