"""Keeps the tokens of a text table in the run folder, so that a resume need not make them again."""

from __future__ import annotations

import hashlib
import json
import logging
import zipfile
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain import __version__
from hpctrain.atomic_file import replace_atomically
from hpctrain.data.config import TextTable
from hpctrain.data.file_io import DecompressingReader
from hpctrain.data.text_table.text_format import TextFormat
from hpctrain.errors import warn_user

Arrays = dict[str, np.ndarray]
_log = logging.getLogger(__name__)
_OTHER_KEYS = {
    "root", "train", "test", "tokenizer", "max_tokens", "partition", "alpha", "drop_last",
    "prefetch", "changed_after_step", "classes",
}  # fmt: skip
"""Keys of [data] that do not change the tokens, or whose effect is compared instead."""


def compute_key(
    config: TextTable, files: Mapping[str, Path], tokenizer: Any, form: TextFormat
) -> str:
    """Hash everything on which the tokens depend: the files' content, settings and tokenizer."""
    rules: Any = sorted(tokenizer.get_vocab().items())
    if tokenizer.is_fast:
        rules = json.loads(tokenizer.backend_tokenizer.to_str())
        del rules["truncation"], rules["padding"]  # Each call sets these two.
    settings = (
        __version__,
        config.model_dump(exclude=_OTHER_KEYS),
        asdict(form) | {"answer_tokens": []},  # They are a result of tokenizing.
        (rules, tokenizer.chat_template, tokenizer.special_tokens_map, tokenizer.truncation_side),
    )
    digest = hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode())
    for key, path in files.items():
        parts = sorted(path.rglob("*")) if path.is_dir() else [path]
        for file in parts:
            if file.is_file():
                # In a Parquet folder, the names of the subfolders can be values of a column.
                digest.update(f"\0{key} {file.relative_to(path)!a}\0".encode())
                with DecompressingReader(file) as stream:
                    for chunk in stream.iter_chunks():
                        digest.update(chunk)
    return digest.hexdigest()


def read_tokens(file: Path, key: str, classes: list[str]) -> tuple[Arrays, dict[str, Any]] | None:
    """Return what `write_tokens` has stored under this key; None if it is missing or damaged.

    The `classes` are no part of the key, because a run adds those that it finds to its config.toml.
    """
    try:
        with open(file, "rb") as stream, np.load(stream, allow_pickle=False) as stored:
            if str(stored["key"]) != key:
                return None
            arrays = {name: stored[name] for name in stored.files if name != "key"}
        facts = json.loads(str(arrays.pop("facts")))
        return (arrays, facts) if classes in ([], facts["classes"]) else None
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile) as error:
        _log.info("%s is not used: %s", file, error)
        return None


def write_tokens(file: Path, key: str, arrays: Arrays, facts: dict[str, Any]) -> None:
    """Store the tokens. A failure is only a warning, because the run does not need the file."""
    content: dict[str, Any] = {"key": key, "facts": json.dumps(facts), **arrays}
    # The run's lock admits one writer, and a fixed name lets it replace what a killed one has left.
    temporary = file.with_suffix(".tmp")
    try:
        with replace_atomically(file, temporary), open(temporary, "wb") as stream:
            np.savez(stream, **content)
    except OSError as error:
        warn_user(f"warning: {file}: {error.strerror}; a resume will tokenize the texts again")
