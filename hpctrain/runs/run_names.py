"""Derives a run's name, which is also its folder name, from arbitrary text."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from pathlib import Path

RUN_NAME_RE = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$"
"""The regular expression that a run name given by the user must match."""
_MAX_SLUG_LENGTH = 50
"""Leaves room for "run-" and the hash within the 64 characters of a name."""
_HASH_LENGTH = 6


def make_run_name(stem: str, runs: Path = Path("runs")) -> str:
    """Derive an ASCII run name from any text, such as the stem of the configuration file.

    A name that had to change much ends in a hash of the whole text, so that different texts make
    different folders. Both Unicode forms of an accent give the same name, except where `runs`
    already has a folder that is named after the decomposed form.
    """
    name = _to_ascii_slug(unicodedata.normalize("NFC", stem))
    as_written = _to_ascii_slug(stem)
    if name != as_written:
        for path in runs.glob(f"{as_written}*"):
            rest = path.name.removeprefix(as_written)
            is_same_name = rest == "" or rest.startswith(("-", "."))  # NAME-001 or NAME.job
            if is_same_name and not path.name.startswith(name):
                return as_written
    return name


def _to_ascii_slug(stem: str) -> str:
    name = "".join(c if c.isalnum() or c in "._-" else "-" for c in stem)
    if re.match(RUN_NAME_RE, name):
        return name
    plain = unicodedata.normalize("NFKD", stem).encode("ascii", "ignore").decode()
    slug = re.sub(r"[^A-Za-z0-9._-]+", "-", plain).strip("._-")[:_MAX_SLUG_LENGTH]
    try:
        encoded = os.fsencode(stem)
    except UnicodeEncodeError:  # a name from a TOML file, under an ASCII locale
        encoded = stem.encode("utf-8", "surrogatepass")
    digest = hashlib.sha256(encoded).hexdigest()[:_HASH_LENGTH]
    if not slug:
        return f"run-{digest}"
    if slug[0].isalpha():
        return f"{slug}-{digest}"
    return f"run-{slug}-{digest}"
