"""The parts of set-up that need no network: tools/*.py, tools/setup, tools/launch."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from itertools import chain
from pathlib import Path

import pytest
import setup
import system_mpi

from hpctrain.cli.install_horovod import horovod
from hpctrain.launch.install import command_runner as steps
from hpctrain.launch.install import cuda_detection, horovod_build, horovod_patches, mpi_detection
from hpctrain.launch.install.command_runner import SetupError
from tests.support import needs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cold,
]  # their processes need no torch, so a fork server would not pay

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[3]
LAUNCH = ROOT / "tools" / "launch"


def program(folder: Path, name: str, text: str = "exit 0") -> Path:
    """An executable shell script."""
    folder.mkdir(exist_ok=True)
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


# Which MPI


def test_a_complete_mpi_on_the_path_is_used_as_the_system_mpi(tmp_path):
    mpirun = program(tmp_path / "bin", "mpirun")
    mpicxx = program(tmp_path / "bin", "mpicxx")
    site, note = system_mpi.find_system_mpi(tmp_path / ".venv", str(tmp_path / "bin"))
    assert site == system_mpi.SystemMpiInstallation(mpirun, mpicxx)
    assert note == ""
    before = site.installation_id()
    program(tmp_path / "bin", "mpicxx", "echo upgraded in place")
    assert site.installation_id() != before


def test_the_mpi_inside_the_venv_is_not_taken_for_the_system_mpi(tmp_path):
    for name in ("mpirun", "mpicxx"):
        program(tmp_path / "bin", name)
    assert system_mpi.find_system_mpi(tmp_path, str(tmp_path / "bin")) == (None, "")


def test_launcher_without_compiler_is_reported(tmp_path):
    program(tmp_path / "bin", "mpirun")
    site, note = system_mpi.find_system_mpi(tmp_path / ".venv", str(tmp_path / "bin"))
    assert site is None
    assert "no mpicxx beside it" in note


def test_compiler_without_launcher_is_reported(tmp_path):
    program(tmp_path / "bin", "mpicxx")
    site, note = system_mpi.find_system_mpi(tmp_path / ".venv", str(tmp_path / "bin"))
    assert site is None
    assert "neither mpirun nor mpiexec beside it" in note


def test_a_site_that_launches_only_with_srun_keeps_its_mpi(tmp_path):
    srun, mpicxx = program(tmp_path / "bin", "srun"), program(tmp_path / "bin", "mpicxx")
    site, note = system_mpi.find_system_mpi(tmp_path / ".venv", str(tmp_path / "bin"))
    assert (site, note) == (system_mpi.SystemMpiInstallation(srun, mpicxx), "")


def test_broken_mpi_compiler_is_refused(tmp_path):
    broken = program(tmp_path / "bin", "mpicxx", "echo no licence >&2; exit 3")
    with pytest.raises(SetupError, match="no licence"):
        mpi_detection.query_mpicxx_mpi_version(broken, os.environ)


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("Open MPI v5.0.11, package: Open MPI user@host Distribution\n", "Open MPI v5.0.11"),
        ("MPICH Version:      5.0.2\nMPICH Release date: today\n", "MPICH Version: 5.0.2"),
        ("", ""),
    ],
)
def test_the_mpi_library_version_is_parsed(text, version):
    assert mpi_detection.parse_library_version(text) == version


# Horovod


def nvcc(folder: Path, text: str) -> dict[str, str]:
    """An environment whose nvcc does this."""
    program(folder, "nvcc", text)
    return {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}


def test_horovod_is_built_with_nccl_if_the_cuda_toolkit_is_complete(tmp_path):
    env = nvcc(tmp_path / "bin", f"echo '#$ TOP={tmp_path}/cuda/bin/..' >&2")
    name, settings = cuda_detection.choose_horovod_gpu_build("13.0", env)
    assert name == "nccl"
    assert settings["HOROVOD_GPU_OPERATIONS"] == "NCCL"
    assert settings["HOROVOD_CUDA_HOME"] == settings["CUDA_HOME"] == str(tmp_path / "cuda")


def test_horovod_is_built_for_host_memory_if_nccl_headers_are_missing(tmp_path, capsys):
    fault = "probe.cu:2:10: fatal error: nccl.h: No such file or directory"
    env = nvcc(tmp_path, f"echo '{fault}' >&2; exit 1")
    assert cuda_detection.choose_horovod_gpu_build("13.0", env) == ("host", None)
    assert fault in capsys.readouterr().out


def test_the_toolkit_probe_checks_the_cuda_version_of_torch_and_nccl(tmp_path):
    env = nvcc(tmp_path, f'cat probe.cu > "{tmp_path}/seen"; echo "$@" >> "{tmp_path}/seen"')
    cuda_detection.find_cuda_toolkit("12.8", env | {"HOROVOD_NCCL_HOME": "/opt/nccl"})
    calls = (tmp_path / "seen").read_text()
    assert "CUDART_VERSION / 1000 != 12\n" in calls
    assert "-I/opt/nccl/include -L/opt/nccl/lib probe.cu -l:libnccl.so.2" in calls


def test_nvcc_is_not_called_for_cpu_torch_or_an_explicit_gpu_choice(tmp_path):
    env = nvcc(tmp_path, f'touch "{tmp_path}/asked"')
    assert cuda_detection.choose_horovod_gpu_build(None, env) == ("", None)
    assert cuda_detection.choose_horovod_gpu_build("13.0", env | {"HOROVOD_GPU": "ROCM"}) == (
        "",
        {},
    )
    assert not (tmp_path / "asked").exists()


def source_tree(folder: Path, standard: str) -> Path:
    for name in ("CMakeLists.txt", "horovod/torch/CMakeLists.txt"):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"project(horovod CXX)\nset(CMAKE_CXX_STANDARD {standard})\n")
    torch = folder / "cmake" / "Modules" / "FindPytorch.cmake"
    torch.parent.mkdir(parents=True, exist_ok=True)
    torch.write_text("print((torch.version.cuda is not None) or (torch.version.hip is not None))")
    torch.with_name("FindNCCL.cmake").write_text('set(NCCL_LIBNAME "nccl")')
    kernels = folder / "horovod/common/ops/cuda/CMakeLists.txt"
    kernels.parent.mkdir(parents=True, exist_ok=True)
    kernels.write_text("set(CMAKE_CUDA_STANDARD 11)")
    return folder


@pytest.mark.parametrize("gpus", [True, False])
@pytest.mark.parametrize("own_mpi", [True, False])
def test_the_horovod_patch_adapts_cmake_to_the_mpi_and_gpu_choice(tmp_path, own_mpi, gpus):
    source = source_tree(tmp_path, "14")
    horovod_patches.patch_cmake_files(source, own_mpi, gpus)
    for name in ("CMakeLists.txt", "horovod/torch/CMakeLists.txt"):
        assert "set(CMAKE_CXX_STANDARD 17)" in (source / name).read_text()
    text = (source / "CMakeLists.txt").read_text()
    assert text.startswith("project(horovod CXX)\n")
    assert ("$ORIGIN/../../../.." in text) is own_mpi
    assert f"USE_LINK_PATH {'OFF' if own_mpi else 'ON'}" in text
    assert ("set(CMAKE_CUDA_COMPILER NOTFOUND)" in text) is not gpus
    torch = (source / "cmake" / "Modules" / "FindPytorch.cmake").read_text()
    assert ("torch.version.cuda" in torch) is gpus
    kernels = (source / "horovod/common/ops/cuda/CMakeLists.txt").read_text()
    assert ("CUDA_STANDARD 17" in kernels) is gpus
    assert ("libnccl.so.2" in (source / "cmake/Modules/FindNCCL.cmake").read_text()) is gpus


@pytest.mark.parametrize("standard", [17, 20])
def test_horovod_is_compiled_with_the_standard_that_torch_demands(tmp_path, standard):
    header = tmp_path / "torch/include/torch/csrc/api/include/torch/all.h"
    header.parent.mkdir(parents=True)
    header.write_text(f"#error C++{standard} or later compatible compiler is required\n")
    source, required = (
        source_tree(tmp_path, "14"),
        horovod_patches.required_cxx_standard(tmp_path / "torch"),
    )
    horovod_patches.patch_cmake_files(source, True, False, required)
    assert f"CXX_STANDARD {standard})" in (source / "horovod/torch/CMakeLists.txt").read_text()


def test_the_patched_horovod_finds_python_h_without_distutils(tmp_path, monkeypatch):
    for name in ("patch_cmake_files", "_patch_for_new_compilers", "_add_on_demand_mode"):
        monkeypatch.setattr(horovod_patches, name, lambda *_: None)
    programs = {
        "horovod/torch/CMakeLists.txt": "from distutils.sysconfig import get_python_inc; "
        "print(get_python_inc())",
        "horovod/runner/js_run.py": "from distutils.spawn import find_executable",
    }
    for name, program in programs.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(program)
    horovod_patches.patch_horovod_source(tmp_path, venv_mpi=True, gpus=False)
    patched = "; ".join((tmp_path / name).read_text() for name in programs)
    code = f"import sys; sys.modules['distutils'] = None; {patched}; assert find_executable('sh')"
    output = subprocess.check_output([sys.executable, "-S", "-c", code], text=True)
    assert Path(output.strip()).name.startswith("python3.")


def test_patch_that_does_not_fit_is_refused(tmp_path):
    with pytest.raises(SetupError, match="0 times instead of once"):
        horovod_patches.patch_cmake_files(source_tree(tmp_path, "20"), venv_mpi=True, gpus=False)


def test_unknown_source_archive_is_refused(tmp_path):
    archive = tmp_path / "horovod-0.28.1.tar.gz"
    with tarfile.open(archive, "w:gz") as tar:
        tar.add(source_tree(tmp_path / "horovod-0.28.1", "14"), "horovod-0.28.1")
    with pytest.raises(SetupError, match="sha256"):
        horovod_build.extract_source_archive(archive, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_the_wheel_cache_key_changes_only_with_build_dependencies(tmp_path):
    def key(memory="", mpi="Open MPI v5.0.11", own=True, at="/opt/a/mpicxx", env=None, torch="2"):
        return horovod_build.wheel_cache_key(torch, memory, mpi, own, Path(at), env or {})

    keys = [
        key(),
        key(torch="2.12.0"),
        key(memory="host"),
        key(memory="nccl"),
        key(mpi="Open MPI v4.1.4"),
        key(own=False),
        key(own=False, at="/opt/b/mpicxx"),
        key(env={"HOROVOD_GPU": "CUDA"}),
    ]
    assert len(set(keys)) == len(keys)
    assert key(at="/opt/b/mpicxx") == key()  # an own MPI is found beside the packages
    assert key(env={"HOROVOD_FUSION_THRESHOLD": "0"}) == key()  # not a build setting
    assert all(set(k) <= set("abcdefghijklmnopqrstuvwxyz0123456789._-") for k in keys)


# Commands, locks, remedies


def test_a_failed_command_shows_its_last_output_and_a_remedy(tmp_path):
    commands = steps.CommandRunner(tmp_path / "log", os.environ)
    with pytest.raises(SetupError) as caught:
        commands.run_and_log("installing x", ["sh", "-c", "echo No space left on device; exit 4"])
    text = str(caught.value)
    assert "installing x failed with code 4" in text
    assert "| No space left on device" in text
    assert "The disk or the quota is full" in text
    assert str(tmp_path / "log") in text
    assert caught.value.summary.startswith("installing x failed with code 4: The disk or the quota")
    assert "\n" not in caught.value.summary


@pytest.mark.parametrize(
    ("output", "line"),
    [
        (
            "a\nCMake Error at x.cmake:5 (message):\n  no MPI\nlast",
            "CMake Error at x.cmake:5 (message): no MPI",
        ),
        ("x.cc:1:2: error:  what\nx.cc:9:2: error: more\nlast\n", "x.cc:1:2: error: what"),
        ("first\n  last \n\n", "last"),
        ("", "it printed nothing"),
    ],
)
def test_the_most_informative_line_of_a_log_is_chosen(output, line):
    assert steps.find_error_line(output) == line


def test_a_command_with_live_output_returns_its_error_on_failure(tmp_path):
    commands = steps.CommandRunner(tmp_path / "log", os.environ)
    assert commands.run_with_live_output(["sh", "-c", "echo a warning >&2"]) == ""
    assert commands.run_with_live_output(["sh", "-c", "echo no cmake >&2; exit 1"]) == "no cmake"
    assert commands.run_with_live_output(["sh", "-c", "kill -9 $$"]) == "sh ended with code -9"


def fail_to_build(monkeypatch, folder: Path, text: str) -> dict[str, str]:
    """What set-up remembers when `.venv/bin/python` is this script."""
    program(folder / "bin", "python", text)
    monkeypatch.setattr(setup, "VENV", folder)
    monkeypatch.setattr(setup, "BIN", folder / "bin")
    stamps = setup.Stamps()
    setup.add_horovod(stamps, steps.CommandRunner(folder / "log", os.environ))
    return json.loads((folder / setup.STAMPS).read_text())


def test_the_reason_for_a_failed_horovod_build_is_recorded(tmp_path, monkeypatch):
    found = fail_to_build(monkeypatch, tmp_path, "echo compiling Horovod failed >&2; exit 1")
    assert found == {"no horovod": "compiling Horovod failed"}
    monkeypatch.setattr(needs.sys, "prefix", str(tmp_path))
    monkeypatch.setattr(needs.importlib.util, "find_spec", lambda name: None)
    assert needs.why_no_horovod() == "Horovod is not installed: compiling Horovod failed"


def test_slow_command_is_ended_with_its_children(tmp_path):
    commands = steps.CommandRunner(tmp_path / "log", os.environ)
    script = f"sleep 60 & echo $! > {tmp_path}/pid; wait"
    with pytest.raises(SetupError, match="not done after 1 s"):
        commands.run_and_log("waiting", ["sh", "-c", script], limit_s=1)
    assert_gone(int((tmp_path / "pid").read_text()))


def assert_gone(pid: int) -> None:
    for _ in range(100):
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
        except FileNotFoundError:
            return
        if state == "Z":
            return
        time.sleep(0.05)
    raise AssertionError(f"process {pid} is still there")


HOLD_LOCK = """
import sys, time
from pathlib import Path
sys.path.insert(0, sys.argv[1])
from hpctrain.launch.install import command_runner as steps
with steps.hold_file_lock(Path(sys.argv[2]), "set-up"):
    print("held", flush=True)
    time.sleep(60)
"""


def test_lock_excludes_a_second_run_and_ends_with_the_process(tmp_path, capsys):
    path = tmp_path / "lock"
    command = [sys.executable, "-c", HOLD_LOCK, ROOT, path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout.readline() == "held\n"
        second = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert "waiting for it" in second.stdout.readline()
        holder.send_signal(signal.SIGKILL)
        assert second.stdout.readline() == "held\n"
        second.kill()
        second.communicate()


def test_no_compiler_is_reported_with_a_remedy(tmp_path):
    with pytest.raises(SetupError, match=r"no C\+\+ compiler found(.|\n)*install g\+\+"):
        steps.check_cxx_compiler({"PATH": str(tmp_path)})


def test_old_compiler_is_reported(tmp_path):
    program(tmp_path, "c++", "echo unknown option -std=c++17 >&2; exit 1")
    with pytest.raises(SetupError, match=r"does not compile C\+\+17(.|\n)*unknown option"):
        steps.check_cxx_compiler({"PATH": str(tmp_path)})


def test_a_compiler_without_the_standard_of_torch_is_named(tmp_path):
    script = 'case "$*" in *--version) echo g++ 8.5;; *c++20*) exit 1;; esac'
    compiler = program(tmp_path, "old-g++", script)
    env = {"PATH": str(tmp_path), "CXX": "old-g++ -O2"}
    assert steps.check_cxx_compiler(env) == f"{compiler} (g++ 8.5)"
    with pytest.raises(
        SetupError, match=r"\(g\+\+ 8.5\) does not compile C\+\+20(.|\n)*export CXX="
    ):
        steps.check_cxx_compiler(env, 20)


def test_a_failed_build_names_the_compiler_and_how_to_choose_another(tmp_path, monkeypatch):
    def spawn(self, command, env, stdout, *_):
        os.write(stdout, b"common.h:1:2: error: no such type\n")
        return int("wheel" in command)

    monkeypatch.setattr(steps.CommandRunner, "_spawn_and_wait", spawn)
    monkeypatch.setattr(horovod_build, "extract_source_archive", lambda _, folder: folder)
    monkeypatch.setattr(horovod_build, "patch_horovod_source", lambda *_: None)
    compiler = program(tmp_path / "bin", "c++", "echo g++ 99.1")
    with pytest.raises(SetupError) as caught:
        horovod_build.build_wheel(
            tmp_path / "wheel", True, None, {"PATH": str(compiler.parent)}, []
        )
    for text in (str(caught.value), caught.value.summary):
        assert "error: no such type" in text
        assert f"The compiler was {compiler} (g++ 99.1)" in text
        assert "export CXX=" in text


def test_a_cxx_library_that_is_older_than_the_compiler_gets_advice():
    error = "ImportError: libstdc++.so.6: version `GLIBCXX_3.4.32' not found"
    assert "LD_LIBRARY_PATH" in steps.suggest_install_error_fix(error)


def test_the_build_environment_drops_pythonpath_and_make_flags(monkeypatch, tmp_path):
    monkeypatch.setenv("PYTHONPATH", "/site/modules")
    monkeypatch.setenv("MAKEFLAGS", "w -- CXX=x")
    monkeypatch.setenv("MPI4PY_MPIABI", "")
    env = steps.clean_build_environment(tmp_path)
    assert not {"PYTHONPATH", "MAKEFLAGS", "MPI4PY_MPIABI"} & env.keys()
    assert env["PATH"].split(os.pathsep)[0] == str(tmp_path)


def copy_of_tools(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "tools", tmp_path / "tools")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "hpctrain").symlink_to(ROOT / "hpctrain")
    return tmp_path / "tools"


def test_setup_needs_only_the_standard_library():
    code = "import setup, hpctrain.launch.install.horovod_build"
    subprocess.run([sys.executable, "-S", "-c", code], cwd=ROOT / "tools", check=True)


def test_horovod_without_pip_is_refused_with_the_remedy(monkeypatch):
    monkeypatch.setattr(horovod_build.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(SetupError, match="has no pip(.|\n)*-m ensurepip") as caught:
        horovod()
    assert caught.value.exit_code == 69


def test_horovod_in_a_read_only_environment_is_refused_before_it_compiles(monkeypatch):
    monkeypatch.setattr(horovod_build.os, "access", lambda path, mode: False)
    with pytest.raises(SetupError, match="cannot write to(.|\n)*--system-site-packages"):
        horovod_build.install_horovod()


def test_setup_without_a_compiler_changes_nothing(tmp_path):
    tools = copy_of_tools(tmp_path)
    (tmp_path / "bin").mkdir()
    for name in ("sh", "dirname", "uname"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    done = subprocess.run(
        [tools / "setup"],
        env={"PATH": str(tmp_path / "bin"), "PYTHON": sys.executable, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.startswith("setup: no C++ compiler found")
    assert not (tmp_path / ".venv").exists()


def test_setup_does_not_touch_a_venv_that_it_did_not_create(tmp_path):
    tools = copy_of_tools(tmp_path)
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv" / "mine").touch()
    done = subprocess.run(
        [tools / "setup"],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "was not made by this set-up" in done.stderr
    assert (tmp_path / ".venv" / "mine").exists()


@pytest.mark.parametrize("said", [True, False], ids=["by its stamps", "by its place"])
@pytest.mark.parametrize("arguments", [[], ["train"]])
def test_setup_leaves_the_environment_of_another_checkout_alone(tmp_path, arguments, said):
    """As in a git worktree whose .venv is a link to that of the first checkout."""
    first, second = tmp_path / "first", tmp_path / "second"
    for checkout in (first, second):
        checkout.mkdir()
        copy_of_tools(checkout)
    shared = tmp_path / "disk" if said else first / ".venv"
    (shared / "bin").mkdir(parents=True)
    (shared / "bin" / "python").touch()
    stamps = {"environment": "of the first", **({"checkout": str(first)} if said else {})}
    (shared / "hpctrain-setup.json").write_text(json.dumps(stamps))
    (second / ".venv").symlink_to(shared)
    done = subprocess.run(
        [second / "tools" / "setup", *arguments],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert f"the environment of another checkout, {first}" in done.stderr
    assert (shared / "bin" / "python").exists()
    assert json.loads((shared / "hpctrain-setup.json").read_text()) == stamps


def test_an_environment_may_be_a_link_to_another_disk(tmp_path, monkeypatch):
    place, link = tmp_path / "disk", tmp_path / ".venv"
    place.mkdir()
    link.symlink_to(place)
    monkeypatch.setattr(setup, "VENV", link)

    class Quick(steps.CommandRunner):
        def run_and_log(self, what, command):
            super().run_and_log(what, [*command, "--without-pip"])

    setup.make_environment(Quick(tmp_path / "log", {**os.environ}))
    assert (place / "bin" / "python").exists()
    assert link.is_symlink()


def test_setup_runs_on_linux_only(tmp_path):
    program(tmp_path / "bin", "uname", "echo Darwin")
    done = subprocess.run(
        [copy_of_tools(tmp_path) / "setup"],
        env={"PATH": f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "hpctrain runs on Linux, and this is Darwin" in done.stderr


def test_setup_fails_without_a_supported_python(tmp_path):
    tools = copy_of_tools(tmp_path)
    old = program(tmp_path / "bin", "python3", "exit 1")  # what a version check would answer
    done = subprocess.run(
        [tools / "setup"],
        env={**os.environ, "PYTHON": str(old)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "no Python 3.10 to 3.14 found" in done.stderr


# tools/launch


def launch(tmp_path: Path, ranks: str, version: str, **variables: str) -> list[str]:
    """What tools/launch would start with an mpirun of this version, and with which variables."""
    tools = copy_of_tools(tmp_path)
    names = "OMP_NUM_THREADS OMPI_MCA_mpi_yield_when_idle PRTE_ALLOW_RUN_AS_ROOT"
    program(
        tmp_path / "bin",
        "mpirun",
        f"""if [ "$1" = --version ]; then echo "{version}"; exit; fi
printf '%s\\n' "$@"
for name in {names}; do eval "printf '%s=%s\\n' $name \\"\\$$name\\""; done""",
    )
    drop = ("OMP_", "OMPI_", "PRTE_", "SLURM_", "PBS_", "LSB_")
    env = {k: v for k, v in os.environ.items() if not k.startswith(drop)}
    env["PATH"] = f"{tmp_path / 'bin'}{os.pathsep}{env['PATH']}"
    done = subprocess.run(
        [tools / "launch", ranks, "--", "prog", "an argument"],
        env={**env, **variables},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout.splitlines()


def test_launch_passes_the_oversubscription_settings_to_open_mpi(tmp_path):
    lines = launch(tmp_path, "500", "mpirun (Open MPI) 5.0.11")
    assert lines[:6] == ["--oversubscribe", "--bind-to", "none", "-n", "500", "prog"]
    assert lines[6] == "an argument"
    assert "OMP_NUM_THREADS=1" in lines
    assert "OMPI_MCA_mpi_yield_when_idle=1" in lines
    assert f"PRTE_ALLOW_RUN_AS_ROOT={'1' if os.getuid() == 0 else ''}" in lines


def test_launch_keeps_the_callers_environment_variables(tmp_path):
    lines = launch(
        tmp_path,
        "1",
        "mpirun (Open MPI) 4.1.4",
        OMP_NUM_THREADS="3",
        OMPI_MCA_mpi_yield_when_idle="0",
        SLURM_JOB_ID="7",
    )
    assert lines[:4] == ["--bind-to", "none", "-n", "1"]  # a batch job's slots are respected
    assert "OMP_NUM_THREADS=3" in lines
    assert "OMPI_MCA_mpi_yield_when_idle=0" in lines


def test_launch_passes_no_open_mpi_flags_to_mpich(tmp_path):
    assert launch(tmp_path, "2", "HYDRA build details:")[:4] == ["-n", "2", "prog", "an argument"]


@pytest.mark.parametrize("arguments", [[], ["2"], ["2", "prog"], ["2", "--"]])
def test_launch_prints_its_usage_for_invalid_arguments(arguments):
    done = subprocess.run([LAUNCH, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "usage: tools/launch N -- COMMAND" in done.stderr


@pytest.mark.parametrize("script", ["setup", "launch"])
def test_scripts_are_executable(script):
    assert os.access(ROOT / "tools" / script, os.X_OK)


def test_lock_files_pin_exact_versions():
    for lock in (ROOT / "tools" / "lock").glob("*.txt"):
        for line in lock.read_text().splitlines():
            if line and not line.startswith("#"):
                assert line.count("==") == 1 or "python_version" in line, f"{lock.name}: {line}"


def test_every_package_of_the_project_is_pinned():
    """One that is not would be missing from .venv, which is made from the lock alone."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = [*project["dependencies"], *chain(*project["optional-dependencies"].values())]
    locks = "\n".join(lock.read_text() for lock in (ROOT / "tools" / "lock").glob("*.txt"))
    pinned = set(re.findall(r"^([\w-]+)==", locks, re.MULTILINE))
    assert {re.split(r"[<>=;]", requirement)[0] for requirement in named} <= pinned


def test_every_make_target_that_pages_name_exists():
    targets = set(re.findall(r"^([a-z-]+):.*##", (ROOT / "Makefile").read_text(), re.MULTILINE))
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    code = r"(?:`|^)make ([a-z-]+)"  # in a sentence, and as a line of its own
    named = {name for page in pages for name in re.findall(code, page.read_text(), re.MULTILINE)}
    assert {"demo", "setup", "test"} <= named
    assert named <= targets
