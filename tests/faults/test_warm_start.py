"""A process that starts warm behaves as one that starts cold, and its server ends with the run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests import warm_start
from tests.faults.conftest import HANGS_S, ROOT

IMPORTS = "import os, signal, sys, time\n"


@pytest.fixture(params=["warm", pytest.param("cold", marks=pytest.mark.cold)])
def is_warm(request):
    """Run a test both ways. Where all starts are cold, both cases are."""
    return "WARM_START" in os.environ


def python(code, *arguments, **options):
    command = [sys.executable, "-c", IMPORTS + code, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)


def wait_until_gone(pid):
    deadline_s = time.monotonic() + HANGS_S
    while True:
        try:
            if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z":
                return
        except OSError:
            return
        assert time.monotonic() < deadline_s, f"process {pid} is still running"
        time.sleep(0.02)


def test_torch_is_preloaded_but_hpctrain_and_mpi4py_are_not_visible(is_warm):
    process = python("print([name in sys.modules for name in ('torch', 'hpctrain', 'mpi4py')])")
    assert process.communicate()[0] == f"[{is_warm}, False, False]\n"


def test_importing_hpctrain_has_its_usual_effects(is_warm, tmp_path):
    code = """
plain_exit = sys.exit
os.chdir(sys.argv[1])
from hpctrain.custom_loop.core import env_vars
from hpctrain.runs.environment_info import ARGV
lacks_patch = sys.exit is plain_exit and sys.version_info < (3, 12)
print(lacks_patch, env_vars._AT_IMPORT, ARGV[1], "hpctrain.trainer" in sys.modules)
"""
    assert python(code, tmp_path).communicate()[0] == f"False {tmp_path} {tmp_path} {is_warm}\n"


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("", 0),
        ("sys.exit(75)", 75),
        ("sys.exit('a message')", 1),
        ("1 / 0", 1),
        ("import atexit; atexit.register(os._exit, 70)", 70),
        ("os.kill(os.getpid(), signal.SIGKILL)", -9),
        ("os.kill(os.getpid(), signal.SIGTERM); time.sleep(60)", -15),
        ("os.execvp('sh', ['sh', '-c', 'exit 3'])", 3),
    ],
)
def test_the_caller_gets_the_exit_status_of_the_fork(is_warm, code, status):
    with python(code) as process:
        assert process.wait() == status


def test_arguments_variables_directory_umask_and_files_are_inherited(is_warm, tmp_path):
    read, write = os.pipe()
    code = f"os.write({write}, b'x'); left_open = open('file', 'w'); left_open.write(input())\n"
    code += "print(sys.argv, os.environ['A'], os.getcwd(), os.umask(0))"
    options = {"env": os.environ | {"A": "b"}, "cwd": tmp_path, "stdin": subprocess.PIPE}
    output, _ = python(code, "one", pass_fds=[write], umask=7, **options).communicate("typed\n")
    os.close(write)
    with open(read) as pipe:
        assert pipe.read() == "x"
    assert output == f"['-c', 'one'] b {tmp_path} 7\n"
    assert (tmp_path / "file").read_text() == "typed"


def test_a_module_on_the_path_replaces_a_preloaded_one(is_warm, tmp_path):
    (tmp_path / "torch.py").write_text("name = 'planted'")
    process = python("import torch; print(torch.name)", env=os.environ | {"PYTHONPATH": tmp_path})
    assert process.communicate()[0] == "planted\n"


def test_sitecustomize_runs(is_warm, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('first')")
    process = python("print('second')", env=os.environ | {"PYTHONPATH": tmp_path})
    assert process.communicate()[0] == "first\nsecond\n"


def test_a_signal_reaches_the_handler(is_warm):
    code = "signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75)); print(flush=True)"
    with python(f"{code}\nwhile True: time.sleep(0.1)") as process:
        process.stdout.readline()
        process.send_signal(signal.SIGUSR1)
        assert process.wait() == 75


def test_sigkill_ends_even_a_stopped_process(is_warm):
    with python("print(os.getpid(), flush=True); os.kill(os.getpid(), signal.SIGSTOP)") as process:
        worker = int(process.stdout.readline())
        process.kill()
    wait_until_gone(worker)


def test_ranks_share_no_seed(run_ranks):
    code = (
        "import random, numpy, torch\n"
        "from mpi4py import MPI\n"
        "mine = hash('a'), random.random(), numpy.random.rand(), torch.rand(4).sum().item()\n"
        "for draws in zip(*MPI.COMM_WORLD.allgather(mine)):\n"
        "    assert len(set(draws)) == 3, draws\n"
    )
    done = run_ranks(3, "-c", code)
    assert done.returncode == 0, done.stderr


def test_the_cold_start_variable_disables_the_fork_servers(monkeypatch):
    monkeypatch.setenv(warm_start.COLD_VAR, "1")
    with pytest.raises(warm_start.CannotStartWarm, match="COLD_START=1"), warm_start.fork_servers():
        pass


OWNER = """
import subprocess
from tests import warm_start
warm_start.PRELOADED = ()
with warm_start.fork_servers() as folder:
    worker = "import os, time; print(os.getpid(), os.getppid(), flush=True); time.sleep(600)"
    print(folder, flush=True)
    variables = os.environ | warm_start.warm_environment(folder)
    subprocess.Popen([sys.executable, "-c", worker], env=variables)
    time.sleep(600)
"""


@pytest.mark.cold
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_servers_and_workers_end_with_their_owner(ending, monkeypatch):
    monkeypatch.delenv(warm_start.COLD_VAR, raising=False)
    try:
        with warm_start.fork_servers():
            pass
    except warm_start.CannotStartWarm as reason:
        pytest.skip(str(reason))
    # A test run in the background of a shell ignores Ctrl-C, and its children inherit that.
    code = "signal.signal(signal.SIGINT, signal.default_int_handler)" + OWNER
    with python(code, cwd=ROOT) as owner:
        folder = Path(owner.stdout.readline().strip())
        worker, server = map(int, owner.stdout.readline().split())
        owner.send_signal(ending)
    assert server != owner.pid, "the worker has started cold"
    wait_until_gone(worker)
    wait_until_gone(server)
    assert not folder.exists()
