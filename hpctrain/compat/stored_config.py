"""Translates the configurations of earlier releases into current settings."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unicodedata import is_normalized

from hpctrain.runs.size_limited_read import read_json_object

RENAMED_KEYS = {("train", "autocast"): ("precision", {"off": "float32"})}
"""Maps a (section, key) of release 0.1.0 to its current key and to its renamed values."""


def complete_saved_data(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a run's saved [data] section, with its release's behavior for each missing key."""
    kind = saved.get("kind")
    implied = {
        "every_folder": kind == "images",  # 0.1.0
        "codes_as_numbers": kind == "table",  # up to 0.4.0
        "exif_orientation": kind != "images",  # up to 0.7.0
        "split_in_memory": True,  # up to 0.7.0
        "decode": False,  # up to 0.7.0
        "align": False,  # up to 0.8.0
    }
    return implied | saved


def list_verbatim_keys(saved: dict[str, Any]) -> list[str]:
    """Return the keys of a table's saved [data] section that must not be inferred again.

    Up to 0.2.0, a string with a decomposed accent was a separate category, sorted as written.
    """
    return [key for key in ("words", "classes") if _has_non_nfc_unicode(saved.get(key))]


def _has_non_nfc_unicode(value: object) -> bool:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return any(map(_has_non_nfc_unicode, value))
    return isinstance(value, str) and not is_normalized("NFC", value)


def find_example_with_replicas(
    file: dict[str, Any], changes: dict[str, Any], read_example: Callable[[str], dict[str, Any]]
) -> dict[str, Any] | None:
    """Return `full-leader` if --set divides the unchanged `full` into replicas without [[sync]].

    The manuals of earlier releases show such commands. They rely on the Leader SGD rule that the
    example had up to release 0.6.0.
    """
    exchange = changes.get("exchange")
    scope = exchange.get("scope") if isinstance(exchange, dict) else None
    # "group" is excluded because it was already the scope of the old example.
    if scope in (None, "world", "group") or "sync" in changes:
        return None
    full = read_example("full")
    with_leader = read_example("full-leader")
    if file != full:  # Releases 0.8.0 and 0.9.0 had the size that `full-leader` still has.
        full["batch"]["micro_batch"] = with_leader["batch"]["micro_batch"]
    if file != full:  # The examples of release 0.7.0 lack this key.
        del full["batch"]["micro_batch"]
        del with_leader["batch"]["micro_batch"]
    return with_leader if file == full else None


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
    versions = read_json_object(path.with_name("env.json")).get("versions")
    return isinstance(versions, dict) and versions.get("hpctrain") == release
