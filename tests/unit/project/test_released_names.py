"""Programs written for released commits still find what their documentation names."""

from __future__ import annotations

import importlib
import pkgutil
import re
import sys
from pathlib import Path

import pytest

from hpctrain.compat.released_constructors import RENAMED_FIELDS_OF_DATA_SETS
from tests.released.signatures import incompatibilities, parameters_of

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


@pytest.mark.slow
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


def test_old_import_paths_load_no_module_twice():
    """Otherwise `State` from the old path and from the new one would be different classes."""
    for module in documented():
        if module not in LIBRARIES:
            importlib.import_module(module)
    loaded: dict[str, set[int]] = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "hpctrain" and getattr(module, "__file__", None):
            loaded.setdefault(module.__file__, set()).add(id(module))
    assert [file for file, copies in loaded.items() if len(copies) > 1] == []


def released_signatures() -> dict[str, list[tuple[str, str, list[str]]]]:
    """(release, name, parameters) by module."""
    found: dict[str, list[tuple[str, str, list[str]]]] = {}
    for file in sorted(RELEASED.glob("*/signatures.txt")):
        for module, name, words in re.findall(r"(.+):(.+)\((.*)\)", file.read_text()):
            if name == "DataSets":  # it takes the old keywords, but its signature has the new ones
                for old, new in RENAMED_FIELDS_OF_DATA_SETS.items():
                    words = words.replace(f" {old}=", f" {new}=")
            parameters = words.replace(",", "").split()
            found.setdefault(module, []).append((file.parent.name, name, parameters))
    return found


@pytest.mark.parametrize(
    ("module", "signatures"),
    [
        pytest.param(module, signatures, marks=marks_of(module), id=module)
        for module, signatures in released_signatures().items()
    ],
)
def test_released_signatures_stay_compatible(module, signatures):
    # These take the calls of 0.4.0, although their signatures do not show it. The constructors
    # are tested in test_released_constructors.py, and the methods take their bounds like `range`.
    translated = {"DataSets", "Parts", "LoopHandle.epochs", "LoopHandle.steps"}
    faults = []
    for release, name, old in signatures:
        if release != "0.4.0" or name not in translated:
            new = parameters_of(pkgutil.resolve_name(f"{module}:{name}"))
            faults += [f"{name} of {release}: {fault}" for fault in incompatibilities(old, new)]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("new", "faults"),
    [
        (lambda a, b=1, d=1, *, e=1, c=1: None, []),
        (lambda a=1, b=1, c=1: None, []),
        (lambda a, d=1, b=1, *, c=1: None, ["b has moved"]),
        (lambda a, *, b=1, c=1: None, ["b has moved"]),
        (lambda a, /, b=1, *, c=1: None, ["a is gone"]),
        (lambda a, b=1, **others: None, ["c is gone"]),
        (lambda a, b, *, c=1, d: None, ["b is now required", "d is now required"]),
    ],
)
def test_the_signature_comparison_detects_an_incompatible_change(new, faults):
    assert incompatibilities(["a", "b=", "*", "c="], parameters_of(new)) == faults
