"""An import by the path of an earlier release leaves the real module intact."""

from __future__ import annotations

import importlib
import importlib.resources
import subprocess
import sys

import pytest

from hpctrain import _MOVED

PATHS = _MOVED | {"hpctrain.stats.glm": "hpctrain.noise.glm"}
"""The current path by the old one, also for a module inside a moved package."""


@pytest.mark.parametrize(("old", "new"), PATHS.items())
def test_the_module_keeps_its_own_spec(old, new):
    module = importlib.import_module(old)
    assert module is sys.modules[new]
    assert (module.__name__, module.__spec__.name) == (new, new)
    assert module.__spec__.origin == module.__file__


def test_the_files_of_a_moved_package_can_be_read():
    importlib.import_module("hpctrain.stats")
    assert (importlib.resources.files("hpctrain.noise") / "noise_scale_estimate.py").is_file()


def test_a_moved_module_can_be_reloaded():
    code = (
        "import importlib, hpctrain.runs.signals as module\n"
        "before = module.StopRequestWatcher\n"
        "assert importlib.reload(module).StopRequestWatcher is not before\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)
