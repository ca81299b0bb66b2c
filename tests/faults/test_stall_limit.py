"""`--stall` ends an attempt in which no rank shows life, and no other."""

from __future__ import annotations

import json

from tests.faults.conftest import HPCTRAIN_ON_JOB_CLOCK

SCRIPT = """
import multiprocessing, sys, torch
import torch.distributed as dist
import hpctrain
from tests.support.job_clock import install, timer

clock = install()
loading_s = float(sys.argv[1])

class Samples:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        if index == 2 and (rank := multiprocessing.parent_process()):
            while clock.monotonic() < loading_s and rank.is_alive():
                rank.join(0.01)
        return torch.ones(2)

def evaluate():
    for index in range(30):
        timer(0.25).get()

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(Samples(), num_workers=int(loading_s > 0))
track = hpctrain.track(model, optimizer, loader=loader)
for epoch in (range if "plain" in sys.argv else track.epochs)(1):
    for index, x in enumerate(loader):
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
        if loading_s and index == 1:
            timer(loading_s, inside="_try_get_data")
        if "evaluate" in sys.argv and index == 1 and track.rank == 0:
            evaluate()
    if "evaluate" in sys.argv:
        timer(5).get()
if "plain" in sys.argv:
    timer(5).get()
"""
STALLED = "no rank has shown life for 3 s (--stall)"


def launch(jobs, ranks, *arguments):
    (jobs.folder / "train.py").write_text(SCRIPT)
    command = ("run", "--ddp", "--out", "run", "train.py", *arguments)
    job = jobs.command(ranks, *command, HPCTRAIN_STALL="3")
    return job.wait(), job.text()


def test_sleeping_loader_workers_end_the_attempt_after_the_stacks(jobs):
    code, output = launch(jobs, 2, "60")
    assert code == 71, output
    assert f"{STALLED} in step 2, at train.py:" in output
    assert output.index("_try_get_data") < output.index("ending all ranks")
    assert "_try_get_data" in (jobs.folder / "run/logs/rank-00001.log").read_text()


def test_a_single_rank_is_not_aborted_twice_for_the_same_stall_nor_after_its_loop(jobs):
    code, output = launch(jobs, 1, "60", "plain")
    assert code == 71, output
    code, output = launch(jobs, 1, "8", "plain")
    assert code == 0, output
    assert output.count("an earlier attempt stalled at the same place and step") == 1
    assert len(json.loads((jobs.folder / "run/stalls.json").read_text())["places"]) == 1


def test_evaluation_on_rank_0_and_work_after_the_last_step_are_not_stalls(jobs):
    code, output = launch(jobs, 2, "0", "evaluate")
    assert code == 0, output
    assert STALLED not in output


def test_a_configured_run_obeys_the_limit(jobs):
    jobs.program = HPCTRAIN_ON_JOB_CLOCK
    job = jobs.start(2, config='[model]\nkind = "misbehaving:hangs"\n', HPCTRAIN_STALL="3")
    assert job.wait() == 71, job.text()
    assert STALLED in job.text()
    assert "at misbehaving.py:" in job.text()
