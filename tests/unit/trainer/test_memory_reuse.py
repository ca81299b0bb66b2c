"""A CPU run of `hpctrain train` reuses freed memory, and all other processes are left alone."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import sys
from unittest.mock import Mock

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import EXAMPLES_DIR
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import UsageError
from hpctrain.trainer import entrypoint
from hpctrain.trainer.memory_reuse import REUSE_MEMORY_ENV, may_reuse_memory
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc"),
]

PROBE = """
import json, os, sys
from hpctrain.trainer.memory_reuse import start_reusing_memory

# A process inherits the peak memory of the program that started it, but a fork does not.
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))

SIZE = 40 * 2**20

def resident_bytes():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

def is_returned(block):
    before = resident_bytes()
    block.clear()
    return before - resident_bytes() > SIZE / 2

environment = dict(os.environ)
data = bytearray(SIZE)
found = {"loading": is_returned(bytearray(SIZE))}
trimmer = start_reusing_memory()
for _ in range(20):  # the steps in which the heap settles
    trimmer.trim_if_grown()
found["data"] = is_returned(data)
if os.fork() == 0:
    os._exit(0 if is_returned(bytearray(SIZE)) else 1)
found["worker"] = os.wait()[1] == 0
found["step"] = is_returned(bytearray(SIZE))
for heap in ("grown heap", "steady heap"):
    bytearray(SIZE)
    before = resident_bytes()
    trimmer.trim_if_grown()
    found[heap] = before - resident_bytes() > SIZE / 2
found["same environment"] = environment == os.environ
found["heavy imports"] = sorted({"numpy", "torch"} & sys.modules.keys())
print(json.dumps(found))
"""


def plain_environment() -> dict[str, str]:
    settings = ("MALLOC_", "GLIBC_TUNABLES", "LD_PRELOAD", REUSE_MEMORY_ENV)
    return {name: value for name, value in os.environ.items() if not name.startswith(settings)}


def run_python(code: str, **variables: str) -> str:
    env = plain_environment() | variables
    # With an option such as -s, the process is new and no fork of the server that holds torch.
    command = [sys.executable, "-s", "-c", code]
    return subprocess.check_output(command, env=env, text=True).strip()


@pytest.fixture(autouse=True)
def no_user_settings(monkeypatch):
    for name in os.environ.keys() - plain_environment().keys():
        monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def probe():
    """Which freed blocks a process has returned to the system, and what else it has changed."""
    return json.loads(run_python(PROBE))


def test_the_memory_of_a_step_is_kept(probe):
    assert not probe["step"]


def test_the_memory_of_loading_and_of_the_data_is_returned(probe):
    assert probe["loading"]
    assert probe["data"]


def test_free_memory_is_returned_only_after_the_heap_has_grown(probe):
    assert probe["grown heap"]
    assert not probe["steady heap"]


def test_child_processes_are_left_alone(probe):
    assert probe["worker"]
    assert probe["same environment"]


def test_the_start_imports_no_large_library_for_it(probe):
    assert probe["heavy imports"] == []


@pytest.mark.parametrize(
    ("name", "value", "reuses"),
    [
        (REUSE_MEMORY_ENV, "0", False),
        (REUSE_MEMORY_ENV, "1", True),
        (REUSE_MEMORY_ENV, "", True),
        ("MALLOC_TRIM_THRESHOLD_", "1000000", False),
        ("GLIBC_TUNABLES", "glibc.malloc.mmap_max=8", False),
        ("GLIBC_TUNABLES", "glibc.pthread.rseq=0", True),
    ],
)
def test_the_settings_of_the_user_win(name, value, reuses, monkeypatch):
    monkeypatch.setenv(name, value)
    assert may_reuse_memory() is reuses


def test_an_unknown_value_is_refused(monkeypatch):
    monkeypatch.setenv(REUSE_MEMORY_ENV, "no")
    with pytest.raises(UsageError, match=f"{REUSE_MEMORY_ENV}=no: write 0"):
        may_reuse_memory()


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize(("function", "reuses"), [("posix_memalign", False), ("monitor", True)])
def test_a_preloaded_library_wins_if_it_is_an_allocator(function, reuses, tmp_path):
    library = str(tmp_path / "library.so")
    source = f"int {function}(void **block, unsigned long a, unsigned long n) {{ return 12; }}"
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(command, input=source, text=True, check=True)
    code = "from hpctrain.trainer.memory_reuse import may_reuse_memory; print(may_reuse_memory())"
    assert run_python(code, LD_PRELOAD=library) == str(reuses)


@pytest.mark.parametrize(("value", "reuses"), [("", True), ("0", False)])
def test_the_train_command_asks_for_the_reuse(value, reuses, monkeypatch):
    train = Mock(return_value=0)
    monkeypatch.setattr(entrypoint, "train_and_get_exit_code", train)
    monkeypatch.setenv(REUSE_MEMORY_ENV, value)
    config = EXAMPLES_DIR / "digits.toml"
    assert run_command_line(["train", str(config)]) == 0
    assert train.call_args.args[1].reuse_memory is reuses


@pytest.mark.parametrize(
    ("given", "calls"),
    [({}, ["build"]), ({"reuse_memory": True}, ["build", "reuse", "reuse().trim_if_grown"])],
)
def test_the_reuse_starts_after_loading_and_only_on_request(given, calls, tmp_path, monkeypatch):
    """A script's `hpctrain.train` makes no such request."""
    spy = Mock()
    spy.build.side_effect = entrypoint.build_or_resume_trainer
    monkeypatch.setattr(entrypoint, "build_or_resume_trainer", spy.build)
    monkeypatch.setattr(entrypoint, "start_reusing_memory", spy.reuse)
    config = load_config_from_dict(
        {
            "data": {"kind": "synthetic"},
            "model": {"kind": "logistic"},
            "lr": {"base": 0.1},
            "train": {"steps": 1, "device": "cpu"},
        }
    )
    options = TrainCommandOptions(out=tmp_path / "run", **given)
    run_threads(1, lambda comm: entrypoint.run_training(ProcessGroupInfo(comm), config, options))
    assert [name for name, _, _ in spy.mock_calls] == calls
