"""A rank's error code ends the job wherever it exits, and the other ranks get time to save."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.runs.status import read_status
from hpctrain.transport.failure_detection.failure_reports import read_reports

HEAD = """
import os, sys, time, torch, hpctrain
os.environ.update(HPCTRAIN_EXIT_TIMEOUT=sys.argv[1], HPCTRAIN_REPORTS="reports")
rank = hpctrain.rank()

def train(out):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    handle = hpctrain.attach(model, optimizer)
    handle.track(out=out)
    return handle

"""
RUN = ("-m", "hpctrain", "run", "--ddp")


@pytest.fixture
def launch(run_ranks):
    def run(body, timeout, command=()):
        Path("train.py").write_text(HEAD + body)
        return run_ranks(2, *command, "train.py", timeout)

    return run


@pytest.mark.parametrize(
    ("command", "body", "code"),
    [
        ((), "if rank == 0: sys.exit(3)", 3),
        (RUN, "train('first').join()\nif rank == 1: raise SystemExit(3)", 3),
        ((), "sys.excepthook = print\n1 / rank", 1),
    ],
    ids=["before a training", "between trainings", "behind the script's hook"],
)
def test_a_lone_exit_ends_the_ranks_that_wait_for_it(launch, command, body, code):
    done = launch(body + "\ntrain('run')", "0.1", command)
    assert done.returncode == code, done.stderr
    assert f"exits with code {code} while other ranks continue" in done.stderr
    assert len(read_reports(Path("reports"))) == 1


@pytest.mark.parametrize("ending", ["", "sys.exit(3)"])
def test_a_rank_that_is_saving_finishes_without_an_abort(launch, ending):
    body = """
train("run").join()
if rank == 1: sys.exit(3)
while not hpctrain.transport.mpi.get_abort_guard()._exits.receive_neighbor_code():
    time.sleep(0.01)
torch.save(1, "model.pt")
"""
    done = launch(body + ending, "1h")
    assert done.returncode == 3, done.stderr
    assert Path("model.pt").exists()
    assert read_status(Path("run")).exit_code == 3
    assert "ending all ranks" not in done.stderr


def test_one_rank_may_finalize_mpi_itself(launch):
    done = launch("from mpi4py import MPI\nif rank == 0: MPI.Finalize()", "1h")
    assert done.returncode == 0, done.stderr


def test_a_successful_rank_waits_beyond_the_timeout(launch):
    done = launch("try: sys.exit(3)\nexcept SystemExit: time.sleep(rank / 2)", "0.01")
    assert done.returncode == 0, done.stderr


def test_the_code_survives_when_the_exiting_rank_destroys_its_process_group(launch):
    body = """
torch.distributed.init_process_group("gloo")
try:
    if rank == 1: sys.exit(3)
    torch.distributed.all_reduce(torch.ones(8))
finally:
    torch.distributed.destroy_process_group()
"""
    done = launch(body, "1h", RUN)
    assert done.returncode == 3, done.stderr
