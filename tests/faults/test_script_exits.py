"""Exit paths of a DDP script that uses `track`, on two ranks."""

from __future__ import annotations

import pytest

from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.status import read_status

HEAD = """
import datetime, sys, time, torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader
import hpctrain

dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(sys.argv[1])))
model = nn.Linear(2, 2)
if "fsdp" in sys.argv:
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.device_mesh import init_device_mesh
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
loader = DataLoader(torch.ones(4, 2))
track = hpctrain.track(model, optimizer, loader=loader)

def epoch():
    for x in loader:
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
"""


def launch(jobs, body, *arguments):
    (jobs.folder / "train.py").write_text(HEAD + body)
    job = jobs.command(2, "run", "--ddp", "--out", "run", "train.py", *arguments)
    return job.wait(), read_status(jobs.folder / "run"), job.text()


def test_the_timeout_of_the_process_group_ends_a_wait_in_hpctrain(jobs):
    """Plain DDP would fail there, and the job would be retried."""
    body = "optimizer.register_step_post_hook(lambda *_: time.sleep(3600 * track.rank))\nepoch()"
    code, status, output = launch(jobs, body, "15")
    assert (code, status.exit_code) == (71, 71), output
    assert "missing: rank 1 (" in output
    assert "at train.py:" in output
    assert "after 15 s (the timeout of the script's process group)" in output


STALLED_ROUND = """
import datetime, sys, time, torch
import torch.distributed as dist
import hpctrain
from hpctrain.sync import Average

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
rank = hpctrain.rank()
if "chosen" in sys.argv:  # a group of one rank, whose start cannot time out
    timeout = datetime.timedelta(seconds=3)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
sync = hpctrain.reconcile(model, optimizer, Average(every=1))
model(torch.ones(2)).sum().backward()
if "default" in sys.argv:
    sync.watchdog._torch_timeout_s = 3
    sync.watchdog.update_timeouts(warn_s=1)
    if rank:  # it waits too, for a message that never comes
        sync._comm.irecv(torch.zeros(1).numpy(), 0).wait()
time.sleep(3600 * rank)
optimizer.step()
"""


@pytest.mark.parametrize(
    ("timeout", "reason"), [("chosen", "the script's process group"), ("default", "PyTorch's")]
)
def test_a_stalled_round_ends_the_attempt(timeout, reason, jobs):
    (jobs.folder / "train.py").write_text(STALLED_ROUND)
    job = jobs.command(2, "run", "train.py", timeout)
    assert job.wait() == 71, job.text()
    assert "in a synchronization round" in job.text()
    assert reason in job.text()


def test_a_sharded_model_is_saved_at_the_exit_after_its_process_group_is_gone(jobs):
    code, status, output = launch(jobs, "epoch()\ndist.destroy_process_group()", "1800", "fsdp")
    assert (code, status.state) == (0, "complete"), output
    assert manifest.find_latest_checkpoint(jobs.folder / "run/checkpoints").step == 4


def test_a_failed_save_at_the_exit_fails_the_run(jobs):
    code, status, output = launch(jobs, "epoch()\nmodel.module.bias.data[0] = torch.nan", "1800")
    assert (code, status.state) == (70, "failed"), output
    assert "inf or NaN in the state (model.0/param.bias)" in output


def test_a_join_in_a_finally_block_does_not_complete_a_failed_run(jobs):
    body = """
try:
    for number in track.epochs(3):
        epoch()
        assert number < 1, "a bug"
finally:
    track.join()
"""
    code, status, output = launch(jobs, body, "1800")
    assert (code, status.state) == (70, "failed"), output
    assert not manifest.list_checkpoints(jobs.folder / "run/checkpoints"), "it would skip the loop"


def test_a_join_in_an_except_block_completes_the_run(jobs):
    body = """
try:
    epoch()
    raise LookupError("early stopping")
except LookupError:
    track.join()
"""
    code, status, output = launch(jobs, body, "1800")
    assert (code, status.state) == (0, "complete"), output
    assert manifest.find_latest_checkpoint(jobs.folder / "run/checkpoints").step == 4
