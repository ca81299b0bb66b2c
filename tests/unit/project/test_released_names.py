"""Programs written for released commits still find what their documentation names."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

RELEASED = Path(__file__).parents[2] / "released"
NAMES = (RELEASED / "names.txt").read_text() + (RELEASED / "import_paths.txt").read_text()
LIBRARIES = {f"hpctrain.callbacks.{name}": name for name in ("lightning", "transformers")}
"""The optional library that a module imports."""


def documented() -> dict[str, list[str]]:
    """Names by module."""
    found: dict[str, list[str]] = {}
    for row in NAMES.splitlines():
        module, _, names = row.partition(":")
        if row and not row.startswith("#"):
            found.setdefault(module, []).extend(names.split())
    return found


def marks_of(module: str) -> list[pytest.MarkDecorator]:
    return [pytest.mark.frameworks(LIBRARIES[module])] if module in LIBRARIES else []


@pytest.mark.parametrize(
    ("module", "names"),
    [pytest.param(module, names, marks=marks_of(module)) for module, names in documented().items()],
)
def test_a_documented_name_can_be_imported(module, names):
    imported = importlib.import_module(module)
    missing = [name for name in names if not hasattr(imported, name)]
    assert not missing, f"{module} no longer has {', '.join(missing)}"
    parent, _, child = module.rpartition(".")
    assert not parent or getattr(sys.modules[parent], child) is imported, f"{parent} lacks {child}"


def test_an_old_name_is_not_a_second_copy():
    """Else a `State` from the old place would be no `State` at the new one."""
    for module in documented():
        if module not in LIBRARIES:
            importlib.import_module(module)
    loaded: dict[str, set[int]] = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "hpctrain" and getattr(module, "__file__", None):
            loaded.setdefault(module.__file__, set()).add(id(module))
    assert [file for file, copies in loaded.items() if len(copies) > 1] == []
