"""A script ends and resumes alike with `MPI.Finalize()`, with `hvd.shutdown()` and with neither."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.errors import EXIT_INTERNAL, EXIT_STOPPED
from hpctrain.runs.checkpoint.manifest import find_checkpoint_at_path, find_newest_step
from hpctrain.runs.nested_runs import SCRIPT_UNFINISHED_FILE
from hpctrain.runs.status import read_status
from tests.support.needs import needs_horovod

HEAD = """
import atexit, os, signal, sys, hpctrain, torch

if sys.argv[1] == "shutdown":
    import horovod.torch as hvd
    hvd.init()
rank = hpctrain.rank()
from mpi4py import MPI

def finalize():
    if sys.argv[1] == "shutdown":
        hvd.shutdown()
    if sys.argv[1] != "neither" and not MPI.Is_finalized():
        MPI.Finalize()

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
is_first_launch = not os.path.exists("run")

def train(step):
    optimizer.zero_grad()
    model(torch.ones(2) + rank).sum().backward()
    optimizer.step()
    with open(f"steps-{rank}", "a") as file:
        print(step, file=file)
"""
TRACKED = """
sync = hpctrain.attach(model, optimizer)
sync.track(out="run")

def main():
    for step in sync.steps(6):
        train(step)
        if step == 2 and is_first_launch:
            {leave}

{ending}
"""
IN_FINALLY = "try: main()\nfinally: finalize()"
AFTER_MAIN = "code = main()\nfinalize()\n"
AT_EXIT = "atexit.register(finalize)\nsys.exit(main())"
IN_EXCEPT = "try: main()\nexcept ZeroDivisionError: finalize()"
STOP = "os.kill(os.getpid(), signal.SIGUSR1)"
KILL = "os.kill(os.getpid(), signal.SIGKILL)"
ALL_STEPS = [0, 1, 2, 3, 4, 5]

# How the loop is left, how the script ends, its exit code and state, and the relaunch's steps.
ENDINGS = {
    "end": ("pass", IN_FINALLY, 0, "complete", []),
    "return": ("return", IN_FINALLY, 0, "complete", []),
    "break": ("break", IN_FINALLY, 0, "complete", []),
    "exit 0": ("sys.exit(0)", IN_FINALLY, 0, "complete", []),
    "caught": ("1 / 0", IN_EXCEPT, 0, "complete", []),
    "atexit 0": ("break", AT_EXIT, 0, "complete", []),
    "stop": (STOP, IN_FINALLY, EXIT_STOPPED, "stopped", [3, 4, 5]),
    "exception": ("1 / 0", IN_FINALLY, EXIT_INTERNAL, "failed", ALL_STEPS),
    "exit 3": ("sys.exit(3)", IN_FINALLY, 3, "failed", ALL_STEPS),
    "atexit 3": ("return 3", AT_EXIT, 3, "failed", ALL_STEPS),
    "later exit": ("return 1", AFTER_MAIN + "sys.exit(code)", 1, "failed", ALL_STEPS),
    "later exception": (
        "return 1",
        AFTER_MAIN + "assert not code",
        EXIT_INTERNAL,
        "failed",
        ALL_STEPS,
    ),
    "later kill": (
        "return 1",
        AFTER_MAIN + f"if code: {KILL}",
        -signal.SIGKILL,
        "running",
        ALL_STEPS,
    ),
}
CALLS = ["neither", "Finalize", pytest.param("shutdown", marks=needs_horovod)]


def take_steps(folder: Path) -> list[int]:
    """Return the steps that rank 0 has made since the last call."""
    file = folder / "steps-0"
    steps = file.read_text().split() if file.exists() else []
    file.unlink(missing_ok=True)
    return [int(step) for step in steps]


@pytest.mark.cross_product("later exit-Finalize", "later exit-shutdown", "stop-shutdown")
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", ENDINGS)
def test_a_loop_stays_resumable_until_the_script_exits_with_0(name, call, tmp_path):
    leave, ending, code, state, later_steps = ENDINGS[name]
    (tmp_path / "train.py").write_text(HEAD + TRACKED.format(leave=leave, ending=ending))

    def launch():
        command = [sys.executable, "train.py", call]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300
        )

    first = launch()
    assert (first.returncode, read_status(tmp_path / "run").state) == (code, state), first.stderr
    assert ("Traceback" in first.stderr) == (code == EXIT_INTERNAL), first.stderr
    steps = take_steps(tmp_path)
    if code == 0:
        assert find_newest_step(tmp_path / "run/checkpoints") == len(steps)
        assert not (tmp_path / "run" / SCRIPT_UNFINISHED_FILE).exists()
    withheld = list(tmp_path.glob("run/checkpoints/*.end-1"))
    second = launch()
    assert (second.returncode, take_steps(tmp_path)) == (0, later_steps), second.stderr
    for path in withheld:
        assert find_checkpoint_at_path(path.with_suffix(".unused-1")).step == 3


def test_a_script_may_delete_its_run_folder_after_finalizing(tmp_path: Path) -> None:
    ending = AFTER_MAIN + "import shutil\nshutil.rmtree('run')"
    (tmp_path / "train.py").write_text(HEAD + TRACKED.format(leave="break", ending=ending))
    command = [sys.executable, "train.py", "Finalize"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("call", ["copytree", "move"])
def test_a_run_that_is_copied_after_finalizing_keeps_its_training(call, tmp_path):
    ending = AFTER_MAIN + f"import shutil\nif is_first_launch: shutil.{call}('run', 'home/run')"
    (tmp_path / "home").mkdir()
    (tmp_path / "train.py").write_text(HEAD + TRACKED.format(leave="break", ending=ending))
    command = [sys.executable, "train.py", "Finalize"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr
    assert find_checkpoint_at_path(tmp_path / "home/run").step == 3

    home = tmp_path / "home"
    command[1] = "../train.py"
    result = subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=300)
    assert (result.returncode, take_steps(home)) == (0, []), result.stderr
    assert read_status(home / "run").state == "complete"
    assert find_newest_step(home / "run/checkpoints") == 3


@pytest.mark.parametrize(
    "call",
    ["copytree('run', to)", "move('run', to)", "copytree('run', to); rmtree('run')"],
    ids=["copy", "rename", "move to another disk"],
)
def test_an_unfinished_run_that_is_copied_after_finalizing_can_train_on(call, tmp_path):
    ending = f"from shutil import *\nto = 'home/run'\nif is_first_launch: {call}\nsys.exit(code)"
    home = tmp_path / "home"
    home.mkdir()
    script = tmp_path / "train.py"
    script.write_text(HEAD + TRACKED.format(leave="return 1", ending=AFTER_MAIN + ending))

    def launch(folder):
        command = [sys.executable, str(script), "Finalize"]
        return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)

    assert launch(tmp_path).returncode == 1
    result = launch(home)
    assert (result.returncode, take_steps(home)) == (0, ALL_STEPS), result.stderr


def launch_two_ranks(jobs, body, call):
    (jobs.folder / "train.py").write_text(HEAD + body)
    job = jobs.run(2, sys.executable, "train.py", call)
    return job.wait(), job.text()


UNTRACKED = """
hpctrain.attach(model, optimizer)
try:
    for step in range(6):
        if step == 2 and rank == 1:
            raise ValueError("a sample is damaged")
        train(step)
"""


@pytest.mark.ci_cases("shutdown")
@pytest.mark.parametrize("call", CALLS[1:])
def test_an_error_of_one_rank_ends_the_job_at_once(call, jobs):
    code, output = launch_two_ranks(jobs, UNTRACKED + "finally: finalize()", call)
    assert (code, take_steps(jobs.folder)) == (EXIT_INTERNAL, [0, 1]), output
    assert "ValueError: a sample is damaged" in output


def test_a_rank_that_handles_its_error_joins_the_others(jobs):
    ending = """
except ValueError: finalize()
else: finalize()
assert MPI.Is_finalized()
open(f"weights-{rank}", "w").write(str(model.weight.tolist()))
"""
    code, output = launch_two_ranks(jobs, UNTRACKED + ending, "Finalize")
    assert (code, take_steps(jobs.folder)) == (0, ALL_STEPS), output
    assert (jobs.folder / "weights-0").read_text() == (jobs.folder / "weights-1").read_text()


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("sys.exit(3 * rank)", (3, "failed", 0)),
        ("os._exit(status=0)", (0, "complete", 3)),
        ("os.execlp('true', 'true')", (0, "complete", 3)),
        ("if rank == 0: os.wait() if os.fork() else sys.exit(0)", (0, "complete", 3)),
    ],
    ids=["rank 1 fails", "os._exit", "exec", "fork"],
)
def test_the_final_checkpoint_counts_only_if_all_ranks_succeed(ending, expected, jobs):
    body = TRACKED.format(leave="break", ending=AFTER_MAIN + ending)
    code, output = launch_two_ranks(jobs, body, "Finalize")
    run = jobs.folder / "run"
    assert (code, read_status(run).state, find_newest_step(run / "checkpoints")) == expected, output


@needs_horovod
def test_horovod_is_shut_down_at_once_if_that_leaves_mpi_running(jobs):
    ending = """
main()
hvd.shutdown()
if rank == 0:
    hvd.init(comm=[0])
    print("evaluating on", hvd.size(), "rank", flush=True)
"""
    body = TRACKED.format(leave="break", ending=ending)
    (jobs.folder / "train.py").write_text("from mpi4py import MPI\n" + HEAD + body)
    job = jobs.run(2, sys.executable, "train.py", "shutdown")
    assert job.wait() == 0, job.text()
    assert "evaluating on 1 rank" in job.text()
    assert find_newest_step(jobs.folder / "run/checkpoints") == 3
