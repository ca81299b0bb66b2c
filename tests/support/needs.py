"""Skip markers for optional dependencies; a skipped test says why the dependency is missing."""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path

import pytest


def why_no_horovod() -> str:
    """Return "" if Horovod is installed, else the reason that `make setup` recorded."""
    if importlib.util.find_spec("horovod") is not None:
        return ""
    try:
        why = json.loads(Path(sys.prefix, "hpctrain-setup.json").read_text())["no horovod"]
    except (OSError, ValueError, KeyError):
        why = "hpctrain horovod"  # an environment of somebody's own
    return f"Horovod is not installed: {why}"


def framework_params(*names: str) -> list:
    """Return the names of optional frameworks as parameters, each marked as needing its own."""
    return [pytest.param(name, marks=pytest.mark.frameworks(name)) for name in names]


needs_horovod = pytest.mark.skipif(bool(why_no_horovod()), reason=why_no_horovod())
HOROVOD = pytest.param("horovod", marks=needs_horovod)
"""For parameters that name a transport."""
