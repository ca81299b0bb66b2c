"""Diverts the files that a script writes with `torch.save`, so that the user's own files stay."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, Protocol

import torch


class FileListener(Protocol):
    """Is told which diverted files a script writes and reads."""

    def saved(self, file: str, name: str) -> None:
        """The script writes `name`, which is diverted to `file`."""

    def loaded(self, file: str) -> None:
        """The script reads a diverted file."""


def instead(owner: Any, name: str, make: Callable[[Any], Any]) -> None:
    """Replace a function by the one that `make` builds from it. Local."""
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(make(original)))


def divert_files(seen: FileListener, folder: Path) -> None:
    """Save into `folder`, and load, rename, copy and remove such files there. Local."""
    folder.mkdir(exist_ok=True)

    def aside(file: Any) -> str:
        return str(folder / hashlib.sha256(os.path.abspath(file).encode()).hexdigest()[:16])

    def has(file: Any) -> bool:
        return isinstance(file, str | os.PathLike) and os.access(aside(file), os.R_OK)

    def target(file: Any) -> str:
        seen.saved(aside(file), os.path.basename(file))
        return aside(file)

    def saving(save: Any) -> Any:
        def function(obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
            return save(obj, target(f) if isinstance(f, str | os.PathLike) else f, *args, **kwargs)

        return function

    def loading(load: Any) -> Any:
        def function(f: Any, *args: Any, **kwargs: Any) -> Any:
            if has(f):
                seen.loaded(f := aside(f))
            return load(f, *args, **kwargs)

        return function

    def moving(move: Any) -> Any:
        def function(src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
            if not has(src):
                return move(src, dst, *args, **kwargs)
            if os.path.isdir(dst):
                dst = os.path.join(dst, os.path.basename(src))
            return move(aside(src), target(dst), *args, **kwargs) and dst

        return function

    def using(use: Any) -> Any:
        return lambda path, *args, **how: use(aside(path) if has(path) else path, *args, **how)

    instead(torch, "save", saving)
    instead(torch, "load", loading)
    for name in ("rename", "replace"):
        instead(os, name, moving)
    for name in ("move", "copy", "copy2", "copyfile"):
        instead(shutil, name, moving)
    for name in ("remove", "unlink"):
        instead(os, name, using)
    instead(os.path, "getsize", using)
    asked: Any = ((os.path, "exists"), (os.path, "isfile"), (Path, "exists"), (Path, "is_file"))
    for owner, name in asked:
        instead(owner, name, lambda f: lambda file, **how: has(file) or f(file, **how))
