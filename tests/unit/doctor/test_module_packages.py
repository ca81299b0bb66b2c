"""Builds, checks and training all see the packages that a site's module puts on PYTHONPATH."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from hpctrain.host.outdated_packages import describe_outdated_packages
from hpctrain.launch.install import horovod_build, mpi_detection
from tests.conftest import outside_any_launch


def add_package(module: Path, name: str, version: str) -> None:
    """Write an empty package with its metadata."""
    (module / f"{name}.py").touch()
    info = module / f"{name}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")


def python(module: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    env = {**outside_any_launch(), "PYTHONPATH": str(module)}
    return subprocess.run([sys.executable, *argv], env=env, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("name", "version", "outdated"),
    [
        ("safetensors", "0.5.3", True),
        ("safetensors", "0.10.0", False),
        ("mpi4py", "3.1.6", True),
        ("torch", "2.3.1+cu121", True),
        ("torch", "2.4.0a0+git1234", False),
        ("h5py", "1.0", False),
    ],
)
def test_only_a_required_package_below_its_minimum_is_outdated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, version: str, outdated: bool
) -> None:
    add_package(tmp_path, name, version)
    monkeypatch.syspath_prepend(tmp_path)
    assert (f"{version} is loaded from {tmp_path}" in describe_outdated_packages()) == outdated


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(
    ("name", "argv", "code"),
    [
        ("safetensors", ["-m", "hpctrain", "train"], 69),
        ("safetensors", ["-c", "import hpctrain.runs.checkpoint.tensor_writer"], 1),
        ("pydantic", ["-m", "hpctrain", "doctor"], 69),
    ],
)
def test_a_failed_import_names_the_old_package_and_pythonpath(
    tmp_path: Path, name: str, argv: list[str], code: int
) -> None:
    add_package(tmp_path, name, "0.5.3")
    done = python(tmp_path, *argv)
    assert done.returncode == code, done.stderr
    assert done.stderr.count(f"{name} 0.5.3 is loaded from {tmp_path}") == 1
    assert "PYTHONPATH" in done.stderr


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(("version", "reason"), [("0.5.3", "PYTHONPATH"), ("9.0", "ImportError")])
def test_doctor_fails_if_a_required_package_is_old_or_broken(
    tmp_path: Path, version: str, reason: str
) -> None:
    add_package(tmp_path, "safetensors", version)
    # An empty module would fail with another error, depending on what is imported from it first.
    (tmp_path / "safetensors.py").write_text("raise ImportError(f'{__file__}: undefined symbol')")
    done = python(tmp_path, "-m", "hpctrain", "doctor", "--json")
    (fault,) = [row for row in json.loads(done.stdout)["findings"] if row["level"] == "fault"]
    assert done.returncode != 0
    assert "safetensors" in fault["text"]
    assert reason in fault["text"]


def test_the_horovod_build_sees_the_packages_on_pythonpath(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", "module")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("PYTHONNOUSERSITE", raising=False)
    query = Mock(return_value="MPICH")
    monkeypatch.setattr(mpi_detection, "query_mpicxx_mpi_version", query)
    monkeypatch.setattr(mpi_detection, "query_mpi4py_mpi_version", query)
    monkeypatch.setattr(horovod_build, "find_executable", Mock(return_value="mpicxx"))
    monkeypatch.setattr(horovod_build, "check_cxx_compiler", Mock())
    # The first command installs cmake, and the second is the first to run Horovod's setup.py.
    spawn = Mock(side_effect=[0, InterruptedError])
    monkeypatch.setattr(horovod_build.CommandRunner, "_spawn_and_wait", spawn)
    with pytest.raises(InterruptedError):
        horovod_build.install_horovod()
    for call in (query.call_args, spawn.call_args):
        env = call.args[1]
        assert env["PYTHONPATH"].split(os.pathsep)[-1] == str(Path.cwd() / "module")
        assert "PYTHONNOUSERSITE" not in env
