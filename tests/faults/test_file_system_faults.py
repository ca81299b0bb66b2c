"""Whole jobs of two ranks meet a purge and stale files. tests/trainings has the single cases."""

from __future__ import annotations

import sys

import pytest

from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.checkpoint.manifest import find_newest_step
from tests.support.recorded import lines

pytestmark = pytest.mark.release

SCRIPT = """
import errno, os, signal, sys, hpctrain, torch

steps, fault = int(sys.argv[1]), os.environ["FAULT"]
stale = set()

def fail_if_stale(call):
    def checked(descriptor, *args):
        if descriptor in stale:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return call(descriptor, *args)
    return checked

def close(descriptor, real=os.close):
    stale.discard(descriptor)
    real(descriptor)

os.write, os.fsync, os.close = fail_if_stale(os.write), fail_if_stale(os.fsync), close

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
sync = hpctrain.attach(model, optimizer)
sync.track(out="run")
for step in sync.steps(steps):
    optimizer.zero_grad()
    loss = model(torch.ones(2)).square().sum()
    loss.backward()
    optimizer.step()
    sync.record(loss=loss)
    if fault == "stale" and step == 25:
        for name in os.listdir("/proc/self/fd"):
            if os.path.realpath(f"/proc/self/fd/{name}").endswith("metrics.jsonl"):
                stale.add(int(name))
                print("the metrics have gone stale", flush=True)
    if fault == "stale" and step == 55:
        os.kill(os.getpid(), signal.SIGUSR1)
"""


def launch(jobs, steps, fault="none"):
    (jobs.folder / "train.py").write_text(SCRIPT)
    job = jobs.run(2, sys.executable, "train.py", str(steps), FAULT=fault)
    return job.wait(), job.text()


def test_stale_files_leave_a_job_resumable_and_its_metrics_complete(jobs):
    code, output = launch(jobs, 100, "stale")
    assert (code, "have gone stale" in output) == (EXIT_STOPPED, True), output
    code, output = launch(jobs, 100)
    assert code == 0, output
    logged = [line["step"] for line in lines(jobs.folder / "run") if line["step"] % 10 == 0]
    assert logged == list(range(10, 101, 10))


def test_a_purged_job_says_that_it_starts_over_and_keeps_its_checkpoint(jobs):
    run = jobs.folder / "run"
    assert launch(jobs, 40)[0] == 0
    for path in run.rglob("*"):
        if path.is_file():
            path.unlink()
    code, output = launch(jobs, 20)
    assert (code, output.count("step-00000040 are gone")) == (0, 1), output
    assert find_newest_step(run / "checkpoints") == 20
