"""A launched DDP script refuses to resume on a table that was sorted after its stop."""

from __future__ import annotations

import re

import numpy as np

from hpctrain.errors import EXIT_DATA, EXIT_STOPPED

SCRIPT = """
import os, signal, numpy, torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split
import hpctrain

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
rows, _ = random_split(TensorDataset(torch.from_numpy(numpy.load("table.npy"))), [16, 8])
loader = DataLoader(rows, 2, sampler=DistributedSampler(rows))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1).double())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
track = hpctrain.track(model, optimizer, loader=loader)
for epoch in track.epochs(2):
    for (x,) in loader:
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
        if (epoch, loader.batch) == (1, 1):
            os.kill(os.getpid(), signal.SIGUSR1)
"""


def test_a_requeue_repeats_unseeded_noise_but_refuses_a_sorted_table(jobs):
    noisy = 'numpy.load("table.npy") + numpy.random.default_rng().random((24, 3))'
    (jobs.folder / "train.py").write_text(SCRIPT.replace('numpy.load("table.npy")', noisy))
    table = np.random.default_rng(0).random((24, 3))
    ordered = table[table[:, 0].argsort()]
    for count, (rows, code) in enumerate([(table, EXIT_STOPPED), (ordered, EXIT_DATA), (table, 0)]):
        np.save(jobs.folder / "table.npy", rows)
        slurm = {"SLURM_JOB_ID": "4711", "SLURM_RESTART_COUNT": str(count)}
        job = jobs.command(2, "run", "--ddp", "--out", "run", "train.py", **slurm)
        assert job.wait() == code, job.text()


def test_a_sorted_table_is_refused_and_the_run_stays_resumable(jobs):
    (jobs.folder / "train.py").write_text(SCRIPT)
    table = np.random.default_rng(0).random((24, 3))
    ordered = table[table[:, 0].argsort()]
    for rows, code in [(table, EXIT_STOPPED), (ordered, EXIT_DATA), (table.round(5), 0)]:
        np.save(jobs.folder / "table.npy", rows)
        job = jobs.command(2, "run", "--ddp", "--out", "run", "train.py")
        assert job.wait() == code, job.text()


def test_a_set_has_one_order_on_all_ranks_and_in_all_jobs(jobs):
    (jobs.folder / "words.py").write_text("print('order', ''.join(set('abcdefghijklmnop')))")
    orders = []
    for _ in range(2):
        job = jobs.command(2, "run", "words.py")
        assert job.wait() == 0, job.text()
        orders += re.findall(r"[a-p]{16}", job.text())
    assert len(orders) == 4
    assert len(set(orders)) == 1
