"""A script that keeps Horovod and adds `track`, as the migration guide advises, resumes exactly."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from hpctrain.errors import EXIT_INTERNAL, EXIT_STOPPED
from hpctrain.runs.status import read_status
from tests.support.needs import needs_horovod

PLAIN = """
import json, os, signal
import horovod.torch as hvd
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

hvd.init()
torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randint(3, (64,)))
sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank())
loader = DataLoader(data, batch_size=4, sampler=sampler)
torch.manual_seed(1 + hvd.rank())
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05 * hvd.size(), momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.7)
losses = []

for epoch in range(3):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        scheduler.step()
        losses.append(hvd.allreduce(loss.detach(), name="loss").item())
        if str(len(losses)) == os.environ.get("STOP_AFTER"):
            signal.raise_signal(signal.SIGUSR1)

weights = {name: tensor.tolist() for name, tensor in model.state_dict().items()}
with open(f"{__file__}.{hvd.rank()}.json", "w") as file:
    json.dump({"weights": weights, "losses": losses}, file)
"""
TRACKED = PLAIN.replace("import torch\n", "import hpctrain\nimport torch\n").replace(
    "for epoch in range(3):",
    "track = hpctrain.track(model, optimizer, loader=loader, scheduler=scheduler)\n"
    "for epoch in track.epochs(3):",
)
# Rank 1 begins to wait for the end first, but notices it long after rank 0 has left.
SLOW_EXIT = """
import time
from hpctrain.transport.mpi import exit_channel
if hvd.rank() == 1:
    exit_channel._POLL_S = 1
else:
    wait = exit_channel.ExitChannel.wait_for_end
    exit_channel.ExitChannel.wait_for_end = lambda *arguments: time.sleep(0.2) or wait(*arguments)
"""


@needs_horovod
def test_a_stopped_horovod_script_ends_like_one_without_hpctrain(jobs):
    def launch(script: Path, exit_code: int, **environment: str) -> None:
        job = jobs.run(2, sys.executable, str(script), **environment)
        assert job.wait() == exit_code, job.text()

    plain = jobs.folder / "plain.py"
    plain.write_text(PLAIN)
    launch(plain, 0)
    tracked = jobs.folder / "tracked.py"
    tracked.write_text(TRACKED.replace("hvd.init()\n", "hvd.init()" + SLOW_EXIT))
    launch(tracked, EXIT_STOPPED, STOP_AFTER="11")
    launch(tracked, 0)
    for rank in range(2):
        expected = json.loads(Path(f"{plain}.{rank}.json").read_text())
        resumed = json.loads(Path(f"{tracked}.{rank}.json").read_text())
        assert resumed == expected


@needs_horovod
@pytest.mark.parametrize(
    ("start", "end", "exit_code"),
    [
        ("", "hvd.shutdown()", 0),
        ("from mpi4py import MPI", "horovod.torch.mpi_ops.shutdown(); MPI.Finalize()", 0),
        ("", "hvd.shutdown(); 1 / 0", EXIT_INTERNAL),
    ],
    ids=["by Horovod", "by mpi4py", "before an error"],
)
def test_a_script_may_finalize_mpi_without_a_join(jobs, start, end, exit_code):
    script = jobs.folder / "tracked.py"
    script.write_text(f"import horovod.torch\n{start}{TRACKED}{end}")
    job = jobs.run(2, sys.executable, str(script))
    assert job.wait() == exit_code, job.text()
    state = read_status(jobs.folder / "runs/tracked-001").state
    assert state == ("failed" if exit_code else "complete")
