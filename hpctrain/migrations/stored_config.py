"""Turns the configuration that a run has stored into today's settings."""

from __future__ import annotations

import re
from typing import Any
from unicodedata import is_normalized

_HEADER_WITH_OTHER_EXAMPLES = re.compile(r"# hpctrain 0\.[3-9]\.")


def complete_saved_data(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a run's saved [data] section, with its release's behavior for each missing key.

    Today's defaults would give the model other classes, inputs or validation samples.
    """
    kind = saved.get("kind")
    implied = {
        "every_folder": kind == "images",  # 0.1.0
        "codes_as_numbers": kind == "table",  # up to 0.4.0
        "exif_orientation": kind != "images",  # up to 0.7.0
        "split_in_memory": True,  # up to 0.7.0
        "decode": kind != "arrays",  # up to 0.7.0
        "align": kind != "arrays",  # up to 0.8.0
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


def drop_horovod_default(saved: dict[str, Any], *, has_header: bool) -> dict[str, Any]:
    """Return a run's parsed config.toml without a `dense_backend` that nobody has chosen.

    Release 0.1.0 saved its default, "horovod", which need not be installed today. Only its files
    have `train.autocast` and no version header.
    """
    match saved:
        case {"train": {"autocast": _}, "exchange": {"dense_backend": "horovod", **others}}:
            return saved if has_header else saved | {"exchange": others}
    return saved


def is_saved_default(key: str, value: str) -> bool:
    """Return True for a value in TOML syntax that a run has saved although nobody chose it.

    Releases up to 0.3.0 saved top-k's default bucket size, which is left unset today.
    """
    return (key, value) == ("exchange.bucket_mib", "16.0")


def predates_examples(config_text: str) -> bool:
    """Return True for a run's config.toml from a time when the examples had other methods.

    From 0.3.0 to 0.9.0, the example `full` had other methods or another micro-batch size.
    """
    return bool(_HEADER_WITH_OTHER_EXAMPLES.match(config_text))
