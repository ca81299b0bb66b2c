"""What the config.toml of a run folder means where an earlier release wrote it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from hpctrain.runs.bounded_read import read_small


def drop_old_defaults(path: Path, text: str, tree: dict[str, Any]) -> None:
    """Take out what release 0.1.0 wrote as a default and what is none today. Local.

    That release wrote every default into a run's config.toml, `dense_backend = "horovod"` among
    them. Its files hold no comment, and the env.json beside them names it.

    Args:
        path: The configuration file.
        text: Its content.
        tree: The same, parsed; changed in place.
    """
    exchange = tree.get("exchange")
    if not isinstance(exchange, dict) or exchange.get("dense_backend") != "horovod":
        return
    if not any(line.startswith("#") for line in text.splitlines()) and _is_of(path, "0.1.0"):
        del exchange["dense_backend"]


def _is_of(path: Path, release: str) -> bool:
    """Whether the run folder around a file was written by a release of hpctrain."""
    try:
        written = json.loads(read_small(path.with_name("env.json")))
        return bool(written["versions"]["hpctrain"] == release)
    except (OSError, ValueError, KeyError, TypeError):
        return False
