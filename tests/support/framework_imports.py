"""Shortens the start of the scripts that tests launch with Lightning, Transformers or Accelerate.

These libraries import every optional package that they find, and the development environment has
many. The scripts therefore see an environment without them. Tests that use a library in pytest's
own process see all packages.
"""

from __future__ import annotations

import gc
import importlib.metadata
import sys
from pathlib import Path

SCRIPT_ENV = {"ACCELERATE_USE_CPU": "true", "PYTHONPATH": str(Path(__file__).resolve().parents[2])}
"""The environment variables for a script that imports this module."""
MODULES = {
    "accelerate": "accelerate",
    "lightning": "lightning",
    "transformers": "transformers.trainer",
}
OPTIONAL_PACKAGES = {"matplotlib", "pandas", "peft", "scipy", "sklearn", "transformers"}


def import_frameworks(*entry_points: str) -> None:
    """Import the libraries that these entry points need, unseen by the garbage collector."""
    modules = [MODULES[name] for name in entry_points if name in MODULES]
    if modules:
        hide_packages(OPTIONAL_PACKAGES - {*entry_points, *sys.modules})
    gc.disable()
    for module in ("torch._dynamo", *modules):  # the first optimizer would import the compiler
        importlib.import_module(module)
    gc.freeze()
    gc.enable()


def hide_packages(names: set[str]) -> None:
    """Make packages look as if they were not installed, for the rest of this process."""
    find = importlib.metadata.Distribution.from_name

    def find_unless_hidden(name: str) -> importlib.metadata.Distribution:
        if name in names:
            raise importlib.metadata.PackageNotFoundError(name)
        return find(name)

    importlib.metadata.Distribution.from_name = staticmethod(find_unless_hidden)
    sys.modules.update(dict.fromkeys(names))
