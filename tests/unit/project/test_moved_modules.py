"""An import by the path of an earlier release leaves the real module intact."""

from __future__ import annotations

import importlib
import importlib.resources
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.compat.moved_names import MOVED

PATHS = {
    f"hpctrain.{old}": f"hpctrain.{new}"
    for old, new in (MOVED | {"stats.glm": "research.noise.glm"}).items()
    if ":" not in old
}
"""The current path by the old one, also for a module inside a moved package."""


def marks_of(module):
    return [pytest.mark.frameworks("triton")] if module.endswith("_triton") else []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"), [pytest.param(old, new, marks=marks_of(new)) for old, new in PATHS.items()]
)
def test_an_old_import_path_gives_the_new_module_with_its_own_spec(old, new):
    module = importlib.import_module(old)
    assert module is sys.modules[new]
    assert (module.__name__, module.__spec__.name) == (new, new)
    assert module.__spec__.origin == module.__file__


def test_the_files_of_a_moved_package_can_be_read():
    importlib.import_module("hpctrain.stats")
    assert (importlib.resources.files("hpctrain.noise") / "noise_scale_estimate.py").is_file()


@pytest.mark.cold
def test_a_moved_module_can_be_reloaded():
    code = (
        "import importlib, hpctrain.runs.signals as module\n"
        "before = module.StopRequestWatcher\n"
        "assert importlib.reload(module).StopRequestWatcher is not before\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.parametrize("old", [old for old in MOVED if ":" in old])
def test_a_moved_name_is_the_same_object_and_other_names_are_still_missing(old):
    assert pkgutil.resolve_name(f"hpctrain.{old}") is pkgutil.resolve_name(f"hpctrain.{MOVED[old]}")
    with pytest.raises(AttributeError, match="has no attribute"):
        pkgutil.resolve_name(f"hpctrain.{old}Misspelled")


def test_no_old_import_path_shadows_a_current_module():
    paths = [Path(__file__).parents[3].joinpath(*old.split(".")) for old in PATHS]
    files = [file for path in paths for file in (path.with_suffix(".py"), path / "__init__.py")]
    assert not list(filter(Path.exists, files))
