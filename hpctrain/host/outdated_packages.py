"""Finds packages that are older than hpctrain requires, as in a cluster's environment modules.

This module imports none of those packages, so it works even if they break the command line.
"""

from __future__ import annotations

import re
from contextlib import suppress
from importlib import metadata

_REMEDY = (
    "upgrade it with pip; if its folder is on PYTHONPATH, which hides the environment's packages, "
    "unload its module or put a newer version first on PYTHONPATH"
)


def describe_outdated_packages() -> str:
    """Return the version, folder and remedy of each outdated requirement; "" for none."""
    lines = []
    for name, minimum in _read_minimum_versions():
        # A missing package is skipped here, because importing it gives a clear error.
        with suppress(metadata.PackageNotFoundError):
            found = metadata.distribution(name)
            if _version_numbers(found.version) < _version_numbers(minimum):
                lines.append(
                    f"{name} {found.version} is loaded from {found.locate_file('')}, but hpctrain "
                    f"needs {minimum} or newer: {_REMEDY}"
                )
    return "\n".join(lines)


def _read_minimum_versions() -> list[tuple[str, str]]:
    try:
        requirements = metadata.requires("hpctrain") or []
    except metadata.PackageNotFoundError:  # a source folder that is not installed
        return []
    # A requirement with a semicolon, which marks an extra or a Python version, does not match.
    matches = (re.fullmatch(r"([\w-]+)(?:<[\d.]+,)?>=([\d.]+)", text) for text in requirements)
    return [(found[1], found[2]) for found in matches if found]


def _version_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
