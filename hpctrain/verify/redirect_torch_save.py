"""Redirect a script's `torch.save` files to a scratch directory, to protect the user's files."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, Protocol

import torch


class CheckpointFileListener(Protocol):
    """Callbacks for when a script saves or loads a file that is redirected to a scratch directory.

    `hpctrain verify` redirects `torch.save` so that it does not overwrite the user's checkpoints.
    """

    def on_file_saved(self, file: str, name: str) -> None:
        """Called when the script saves the file `name`, which goes to the scratch path `file`."""

    def on_file_loaded(self, file: str) -> None:
        """Called when the script loads a file that it saved earlier; `file` is its scratch path."""


def monkeypatch(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Patch `owner.name` so that a call runs `wrapper(original, *args, **kwargs)`."""
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *args, **kw: wrapper(original, *args, **kw)))


def redirect_saved_files(listener: CheckpointFileListener, folder: Path) -> None:
    """Patch `torch.save` to write into `folder`, and other file calls to look there.

    This covers loading, renaming, copying and removing such files, and asking for their existence
    or size.
    """
    folder.mkdir(exist_ok=True)

    def redirect(file: Any) -> str:
        return str(folder / hashlib.sha256(os.path.abspath(file).encode()).hexdigest()[:16])

    def was_saved(file: Any) -> bool:
        return isinstance(file, str | os.PathLike) and os.access(redirect(file), os.R_OK)

    def target(file: Any) -> str:
        listener.on_file_saved(redirect(file), os.path.basename(file))
        return redirect(file)

    def wrap_save(save: Any, obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        return save(obj, target(f) if isinstance(f, str | os.PathLike) else f, *args, **kwargs)

    def wrap_load(load: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        if was_saved(f):
            f = redirect(f)
            listener.on_file_loaded(f)
        return load(f, *args, **kwargs)

    def wrap_move(move: Any, src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
        if not was_saved(src):
            return move(src, dst, *args, **kwargs)
        if os.path.isdir(dst):
            dst = os.path.join(dst, os.path.basename(src))
        result = move(redirect(src), target(dst), *args, **kwargs)
        # shutil returns the destination, which must be the script's path. os returns None.
        return dst if result else result

    def wrap_path(use: Any, path: Any, *args: Any, **kwargs: Any) -> Any:
        return use(redirect(path) if was_saved(path) else path, *args, **kwargs)

    monkeypatch(torch, "save", wrap_save)
    monkeypatch(torch, "load", wrap_load)
    for name in ("rename", "replace"):
        monkeypatch(os, name, wrap_move)
    for name in ("move", "copy", "copy2", "copyfile"):
        monkeypatch(shutil, name, wrap_move)
    for name in ("remove", "unlink"):
        monkeypatch(os, name, wrap_path)
    monkeypatch(os.path, "getsize", wrap_path)
    queries: Any = ((os.path, "exists"), (os.path, "isfile"), (Path, "exists"), (Path, "is_file"))
    for owner, name in queries:
        monkeypatch(owner, name, lambda f, file, **kw: was_saved(file) or f(file, **kw))
