"""A script's exit code decides its run's state, and `hpctrain run` starts it as Python does."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.launch.frozen_code import freeze_code
from hpctrain.runs.nested_runs import SCRIPT_UNFINISHED_FILE
from hpctrain.runs.status import read_status
from hpctrain.transport.failure_detection.failure_reports import read_reports

RUN = ("-m", "hpctrain", "run")
TRAINING = """
import os, sys, torch, hpctrain

def main():
    global track
    model = torch.nn.Linear(2, 1)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    track = hpctrain.track(model, optimizer, out="run")
    for step in track.steps(4):
        if step == 2 and str(track.rank) in os.environ.get("FAILING_RANKS", ""):
            return 3
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
"""


def python(*argv: str, **variables: str) -> tuple[int, str, str]:
    env = os.environ | variables
    command = [sys.executable, *argv]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
    return done.returncode, done.stdout, done.stderr


def state() -> str:
    return read_status(Path("run")).state


@pytest.mark.parametrize(
    ("command", "ending", "expected"),
    [
        (["train.py"], "sys.exit(main())", (3, "failed")),
        (["train.py"], "main(); track.join(); exit(3)", (3, "failed")),
        (["train.py"], "main(); sys.excepthook = print; 1 / 0", (70, "failed")),
        (["train.py"], "main(); raise SystemExit('bad')", (1, "failed")),
        (["train.py"], "main(); raise SystemExit", (0, "complete")),
        ([*RUN, "train.py"], "main(); raise SystemExit('bad')", (1, "failed")),
        ([*RUN, sys.executable, "-m", "train"], "raise SystemExit(main())", (3, "failed")),
        ([*RUN, "train.py"], "try: sys.exit(main())\nexcept SystemExit: pass", (0, "complete")),
    ],
)
def test_the_run_state_matches_the_exit_code_of_the_script(command, ending, expected):
    Path("train.py").write_text(TRAINING + ending)
    code, _, errors = python(*command, FAILING_RANKS="0")
    assert (code, state()) == expected, errors


@pytest.mark.cold
@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("from sys import exit; main(); exit(3)", 3),
        ("sys.exit(main() or 'bad')", 1),
        ("main(); quit(3)", 3),
        ("main(); raise type('Failure', (SystemExit,), {})(3)", 3),
        ("import typer; typer.run(lambda: main() or typer.Context.abort(None))", 1),
        ("try: sys.exit(main() or 3)\nexcept SystemExit as error: error.code", 0),
        ("main(); atexit.register(lambda: sys.exit(3))", 0),
        ("import threading; main(); threading.Thread(target=sys.exit, args=[3]).start()", 0),
    ],
)
def test_every_exit_is_recorded_although_hpctrain_is_imported_late(script, code):
    Path("train.py").write_text(f"""import atexit, sys
def main():
    from hpctrain.custom_loop.core.exit_code_tracking import recorded_exit_code
    atexit.register(lambda: print(recorded_exit_code()))
{script}
""")
    assert python("train.py")[:2] == (code, f"{code}\n")


LEAVES_EARLY = """
import os, torch, hpctrain
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
track = hpctrain.track(model, optimizer, out="run", keep={keep})

def main():
    for step in track.steps(6):
        if step == 4 and "LEAVES" in os.environ:
            return 3
        if step == 1 and "STOPS" in os.environ:
            os.kill(os.getpid(), __import__("signal").SIGUSR1)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        track.record(loss=1.0)
        print(step, end="")
"""


@pytest.mark.parametrize(
    ("ending", "keep", "stops", "later_steps"),
    [
        ("code = main(); track.join(); raise SystemExit(code)", 2, False, "012345"),
        ("with track: code = main()\nassert not code", 2, True, "2345"),
        ("code = main(); track.join(); assert not code", 1, True, "2345"),
        ("try: raise SystemExit(main())\nfinally: track.join()", 2, False, "012345"),
        ("main(); track.join(); raise SystemExit", 1, False, ""),
        ("main(); track.join(); print(flush=True); os._exit(0)", 2, False, ""),
    ],
)
def test_a_loop_that_was_left_early_trains_on_only_after_a_failure(
    ending, keep, stops, later_steps
):
    Path("train.py").write_text(LEAVES_EARLY.format(keep=keep) + ending)
    if stops:
        assert python("train.py", STOPS="1")[0] == 75
    code, _, errors = python("train.py", LEAVES="1")
    assert (bool(code), state()) == ((True, "failed") if later_steps else (False, "complete"))
    code, output, errors = python("train.py")
    assert (code, state(), output.strip()) == (0, "complete", later_steps), errors


FRAMEWORK = """
import sys

def run(error, code=1):
    try:
        raise error
    except Exception:
        sys.exit(code)
"""


@pytest.mark.cold
@pytest.mark.parametrize(
    ("script", "kind"),
    [
        ("from framework import run; run(KeyError())", "error"),
        ("from framework import run; run(KeyError(), 3)", "exit"),
        (FRAMEWORK + "run(KeyError())", "exit"),
        (FRAMEWORK + "run(OSError(5, 'Input/output error'))", "io"),
    ],
)
def test_an_exception_hidden_by_sys_exit_is_reported_unless_the_exit_is_deliberate(script, kind):
    Path("framework.py").write_text(FRAMEWORK)
    Path("train.py").write_text(script)
    python(*RUN, "train.py", HPCTRAIN_REPORTS="reports")
    assert [report.kind for report in read_reports(Path("reports"))] == [kind]


@pytest.mark.cold
def test_an_nccl_error_hidden_by_sys_exit_gives_code_71_and_no_failure_report():
    Path("train.py").write_text(FRAMEWORK + "run(RuntimeError('NCCL error'))")
    assert python(*RUN, "train.py", HPCTRAIN_REPORTS="reports")[0] == 71
    assert not read_reports(Path("reports"))


def test_a_cuda_error_hidden_by_sys_exit_is_reported_as_a_device_failure():
    Path("train.py").write_text(TRAINING + FRAMEWORK + "main(); run(RuntimeError('CUDA error'))")
    code, _, errors = python("train.py", FAILING_RANKS="0", HPCTRAIN_REPORTS="reports")
    assert code == 71, errors
    assert [report.kind for report in read_reports(Path("reports"))] == ["device"]


def test_a_failed_kernel_names_its_likely_cause_and_not_its_node():
    ending = "main(); run(RuntimeError('CUDA error: unspecified launch failure'))"
    Path("train.py").write_text(TRAINING + FRAMEWORK + ending)
    files = {"HPCTRAIN_REPORTS": "reports", "HPCTRAIN_FAILED_NODES": "nodes"}
    code, _, errors = python("train.py", FAILING_RANKS="0", **files)
    assert code == 70, errors
    assert "such as a token id" in errors
    assert [report.kind for report in read_reports(Path("reports"))] == ["gpu"]
    assert not list(Path().glob("nodes*"))


@pytest.mark.parametrize("before", ["hpctrain.rank()", "main(); track.join()"])
def test_an_exception_hidden_by_sys_exit_ends_all_ranks_outside_training(before, jobs):
    ending = """
if hpctrain.rank() == 1:
    run(OSError(5, "Input/output error"))
import time
time.sleep(30)
print("still waiting")
"""
    (jobs.folder / "train.py").write_text(TRAINING + FRAMEWORK + before + ending)
    reports = jobs.folder / "reports"
    job = jobs.command(2, "run", "--ddp", "train.py", HPCTRAIN_REPORTS=str(reports))
    code = job.wait()
    assert "still waiting" not in job.text()
    assert code == 71, job.text()
    assert [report.kind for report in read_reports(reports)] == ["io"]


@pytest.mark.parametrize("fail", ["raise ", "run"])
def test_an_exception_after_join_leaves_the_run_and_the_script_unfinished(fail):
    ending = f"main(); track.join(); {fail}(OSError(5, 'Input/output error'))"
    Path("train.py").write_text(TRAINING + FRAMEWORK + ending)
    code, _, errors = python("train.py", HPCTRAIN_REPORTS="reports")
    assert (code, state()) == (71, "failed"), errors
    assert Path("run", SCRIPT_UNFINISHED_FILE).exists()


@pytest.mark.cold
def test_an_unset_loop_variable_hidden_by_sys_exit_does_not_fail_a_complete_run():
    Path("framework.py").write_text(FRAMEWORK.replace("raise error", "error()"))
    ending = "        unsaved = object()\n    print(unsaved)\nimport framework; framework.run(main)"
    Path("train.py").write_text(TRAINING + ending)
    for _ in range(2):
        code, _, errors = python(*RUN, "train.py", HPCTRAIN_REPORTS="reports")
        assert (code, state()) == (0, "complete"), errors
    assert errors.count("the run was complete before") == 1
    assert not read_reports(Path("reports"))


def test_the_model_can_be_freed_after_join():
    ending = """import gc, threading, weakref
main()
weight = weakref.ref(track.called_model.weight)
track.join()
del track
for thread in set(threading.enumerate()) - {threading.main_thread()}:
    thread.join(60)
gc.collect()
assert weight() is None
"""
    code, _, errors = python("-c", TRAINING + ending)
    assert code == 0, errors


def test_checkpoint_buffers_live_only_during_loops_and_a_dropped_handle_still_saves():
    script = """import gc, torch, hpctrain

def count_copies():
    gc.collect()
    tensors = [obj for obj in gc.get_objects() if type(obj) is torch.Tensor]
    addresses = {tensor.data_ptr() for tensor in tensors if tensor.shape == (3, 7)}
    return len(addresses - {model.weight.data_ptr()})

def update():
    model(torch.ones(7)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()

model = torch.nn.Linear(7, 3)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
track = hpctrain.track(model, optimizer, out="run")
print(model.weight.mean().item())
for stage in range(2):
    for step in track.steps(2):
        assert count_copies() == step  # the first update of each loop reserves the buffers
        update()
    assert count_copies() == 0
del track
gc.collect()
update()
del model, optimizer
"""
    for restored_weight in (0, -5):
        code, output, errors = python("-c", script)
        assert (code, state()) == (0, "complete"), errors
        assert float(output) == restored_weight


def test_ddp_ranks_that_failed_train_again_until_the_run_is_complete(run_ranks, monkeypatch):
    for ending, failing_ranks, expected in (
        ("sys.exit(main())", "01", (3, "failed")),
        ("raise SystemExit(main())", "01", (3, "failed")),
        ("raise SystemExit(main())", "", (0, "complete")),
        ("raise SystemExit(main())", "01", (0, "complete")),
    ):
        Path("train.py").write_text(TRAINING + ending)
        monkeypatch.setenv("FAILING_RANKS", failing_ranks)
        done = run_ranks(2, *RUN, "--ddp", "train.py")
        assert (done.returncode, state()) == expected, done.stderr
        monkeypatch.setenv("HPCTRAIN_CONTINUE", "run")  # the ending is edited
    assert read_status(Path("run")).step == 4


@pytest.mark.cold
@pytest.mark.parametrize("is_frozen", [False, True])
def test_run_sees_a_raised_exit_in_a_fresh_interpreter(is_frozen):
    Path("train.py").write_text("""import atexit
from hpctrain.custom_loop.core.exit_code_tracking import recorded_exit_code
atexit.register(lambda: print(recorded_exit_code()))
raise SystemExit(3)
""")
    archive = str(freeze_code(Path("job"), ["train.py"])) if is_frozen else ""
    assert python(*RUN, "train.py", HPCTRAIN_CODE=archive) == (3, "3\n", "")


UNTRACKED = """
import multiprocessing, signal, sys

class Sample:
    pass

if __name__ == "__main__":
    print(__file__, __spec__, sys.argv, sys.orig_argv, sys.path, sorted(globals()))
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(type(pool.apply(Sample)))
    signal.signal(signal.SIGUSR1, lambda *_: print("handled"))
    signal.raise_signal(signal.SIGUSR1)
    raise KeyError("the end")
"""


@pytest.mark.cold
def test_an_untracked_script_runs_as_under_python():
    Path("train.py").write_text(UNTRACKED)
    expected = python("train.py", "--lr=1")
    found = python(*RUN, "train.py", "--lr=1")
    assert "handled" in expected[1]
    assert found[:2] == expected[:2]
    if sys.version_info >= (3, 11):  # before, a traceback keeps the frames that started the script
        assert found[2] == expected[2]
    assert not Path("__pycache__").exists()


def test_sigusr1_before_the_scripts_imports_stops_its_training():
    early = "import signal; signal.raise_signal(signal.SIGUSR1)"
    Path("train.py").write_text(early + TRAINING + "sys.exit(main())")
    code, _, errors = python(*RUN, "train.py")
    assert (code, state()) == (75, "stopped"), errors


@pytest.mark.cold
def test_an_ascii_locale_is_named_and_does_not_break_the_log():
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert "PYTHONUTF8=1" in python("-m", "hpctrain", "status", "caf\xe9", **locale)[2]
    program = r"""import pathlib
from hpctrain.runs.log_files import log_to_file
with log_to_file(pathlib.Path("log"), rank=0, size=1, attempt=1) as log:
    log.info("caf\xe9 \udcc3")
"""
    assert python("-c", program, **locale) == (0, "", "")
    assert "caf\xe9" in Path("log").read_text("utf-8")
