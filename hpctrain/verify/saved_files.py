"""Notice when a script saves a checkpoint with `torch.save`, and when it loads one of these."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Protocol

import torch
import xxhash

from hpctrain.verify.monkeypatch import monkeypatch

_CHUNK_BYTES = 2**24


class CheckpointFileListener(Protocol):
    """Callbacks for a script's own checkpoints.

    A file is identified by its content, since a script may rename or copy it before it loads it.
    """

    def on_file_saved(self, file: str) -> None:
        """Called when the script has saved the file with the identifier `file`."""

    def on_file_loaded(self, file: str) -> None:
        """Called when the script loads a file that it has saved, also in an earlier launch."""


def watch_saved_files(listener: CheckpointFileListener, folder: Path) -> None:
    """Patch `torch.save` and `torch.load` to tell `listener`; `folder` lists the saved files."""
    folder.mkdir(exist_ok=True)

    def wrap_save(save: Any, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        save(obj, f, *args, **kwargs)
        if identifier := _identify(f):
            (folder / identifier).touch()
            listener.on_file_saved(identifier)

    def wrap_load(load: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        # Comparing the size first spares the script's data a second reading.
        if _is_file(f) and any(folder.glob(f"{os.path.getsize(f)}-*")):
            identifier = _identify(f)
            if identifier and (folder / identifier).exists():
                listener.on_file_loaded(identifier)
        return load(f, *args, **kwargs)

    monkeypatch(torch, "save", wrap_save)
    monkeypatch(torch, "load", wrap_load)


def _is_file(file: Any) -> bool:
    return isinstance(file, str | os.PathLike) and os.path.isfile(file)


def _identify(file: Any) -> str:
    """Return a file's size and hash; "" for a buffer, or a file that another rank has moved."""
    if not _is_file(file):
        return ""
    digest = xxhash.xxh3_64()
    try:
        with open(file, "rb") as stream:
            while chunk := stream.read(_CHUNK_BYTES):
                digest.update(chunk)
            return f"{stream.tell()}-{digest.hexdigest()}"
    except FileNotFoundError:
        return ""
