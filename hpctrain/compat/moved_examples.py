"""Keeps the paths working that the research examples had up to 0.9.0, directly in configs/."""

from __future__ import annotations

import os
from pathlib import Path

_NEW_FOLDERS = ("research", "research/superseded")
_EXAMPLES_IN_CHECKOUT = "hpctrain/config/examples"
"""A link to configs/, by which a checkout differs from a user's folder of the same name."""


def follow_moved_example(path: Path) -> Path:
    """Return the new path of an example that has left a checkout's configs/, or else `path`."""
    if os.path.lexists(path):
        return path
    folder = os.path.realpath(path.parent)
    in_checkout = os.path.join(os.path.dirname(folder), _EXAMPLES_IN_CHECKOUT)
    is_installed = folder.endswith(f"/{_EXAMPLES_IN_CHECKOUT}")
    if not is_installed and folder != os.path.realpath(in_checkout):
        return path
    moved = (path.parent / name / path.name for name in _NEW_FOLDERS)
    return next(filter(os.path.isfile, moved), path)
