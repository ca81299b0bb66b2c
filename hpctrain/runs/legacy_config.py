"""Backward compatibility for a run's config.toml that an earlier release wrote."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from hpctrain.runs.size_limited_read import read_with_size_limit


def drop_legacy_config_defaults(path: Path, text: str, tree: dict[str, Any]) -> None:
    """Remove outdated default values from a config.toml written by hpctrain 0.1.0.

    That release wrote every default into a run's config.toml, `dense_backend = "horovod"` among
    them. Its files hold no comment, and the env.json beside them names the release.

    Args:
        path: The configuration file.
        text: Its content.
        tree: The parsed content, which is changed in place.
    """
    exchange = tree.get("exchange")
    if not isinstance(exchange, dict) or exchange.get("dense_backend") != "horovod":
        return
    has_comment = any(line.startswith("#") for line in text.splitlines())
    if not has_comment and _was_written_by_release(path, "0.1.0"):
        del exchange["dense_backend"]


def _was_written_by_release(path: Path, release: str) -> bool:
    """Return True if the given hpctrain release wrote a file, going by the env.json beside it."""
    try:
        environment = json.loads(read_with_size_limit(path.with_name("env.json")))
        return bool(environment["versions"]["hpctrain"] == release)
    except (OSError, ValueError, KeyError, TypeError):
        return False
