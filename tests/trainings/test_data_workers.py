"""Data worker processes give bitwise identical results for any count, also after a resume."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from multiprocessing import forkserver
from pathlib import Path

import numpy as np
import pytest
import torch

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import CustomData
from hpctrain.data.loading.worker_processes import DataWorkerPool
from hpctrain.errors import DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load
from tests.support.recorded import losses

MODULE = """
import os, random, time
import numpy as np, torch
from torch.utils.data import get_worker_info

class Shaken:
    classes = range(2)
    def __init__(self, bad=None): self.bad = bad
    def __len__(self): return 40
    def __getitem__(self, row):
        if row == self.bad: raise ValueError(f"item {row} is broken")
        noise = torch.rand(3) + random.random() + np.random.rand()
        return noise + row % 2, row % 2, os.getpid()

def data(bad=None): return Shaken(bad)
def number(): return lambda split, rows, epoch: get_worker_info().id
def endless(): return sleep
def sleep(split, rows, epoch):
    print(os.getpid(), flush=True)
    time.sleep(300)
def pairs(items): return torch.stack([i[0] for i in items]), torch.tensor([i[1] for i in items])
class Masking:
    rng = np.random.default_rng(7)
    def __call__(self, items):
        inputs = torch.from_numpy(self.rng.random((len(items), 3), "float32"))
        return inputs, torch.tensor([i[1] for i in items])
masking = Masking()
"""


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    (tmp_path / "shaken.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)


def source(workers, **args):
    return {"kind": "shaken:data", "collate": "shaken:pairs", "workers": workers, "args": args}


def train(folder, workers, steps, resume="never", **data):
    tree = {
        "data": source(workers) | data, "model": {"kind": "logistic"}, "lr": {"base": 0.1},
        "batch": {"batch_global": 8}, "train": {"steps": steps},
        "record": {"every_steps": 1, "progress": "none"},
    }  # fmt: skip
    loaded = load_config_from_dict(tree)
    run_threads(
        1,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, resume=resume)
        ),
    )
    return losses(folder)


def test_results_are_bitwise_identical_with_one_and_three_workers_and_resumed(tmp_path):
    expected = train(tmp_path / "one", 1, 9)
    assert len(set(expected.values())) == 9
    train(tmp_path / "three", 3, 4)
    assert train(tmp_path / "three", 3, 9, "auto") == expected


def test_a_collate_function_with_its_own_generator_resumes_with_any_workers(tmp_path):
    collate = "shaken:masking"
    expected = train(tmp_path / "workers", 2, 9, collate=collate)
    train(tmp_path / "thread", 0, 4, collate=collate, prefetch=2)
    assert train(tmp_path / "thread", 0, 9, "auto", collate=collate, prefetch=2) == expected


def test_worker_errors_are_reported():
    data = load(CustomData(**source(1, bad=7)))
    try:
        rows = np.concatenate([data.train.rows, data.test.rows])
        assert sorted(rows) == list(range(40))
        part = data.train if 7 in data.train.rows else data.test
        with pytest.raises(ValueError, match="item 7 is broken") as caught:
            part.batch(np.arange(len(part)), 0)
        assert "shaken.py" in str(caught.value.__cause__), "where it is in the user's file"
        good = part.batch(np.array([0, 1]), 0)
        assert torch.equal(part.batch(np.array([1, 0]), 0)[0], good[0].flip(0))
        assert not torch.equal(part.batch(np.array([0, 1]), 1)[0], good[0]), "afresh each epoch"
        os.kill(data.train.workers._processes[0].pid, signal.SIGKILL)
        with pytest.raises(DataError, match=r"a worker died .* Set data\.workers lower"):
            part.batch(np.array([0]), 0)
    finally:
        data.close()


def test_each_worker_knows_its_number():
    import shaken

    workers = DataWorkerPool(3, shaken.number, (), 0, "mine")
    try:
        assert [workers.read_batch(0, [0], 0) for _ in range(4)] == [0, 1, 2, 0]
    finally:
        workers.close()


def test_workers_ignore_stop_signals():
    """Schedulers send them to all processes of a job, which runs until it has a checkpoint."""
    data = load(CustomData(**source(1)))
    try:
        server = forkserver._forkserver._forkserver_pid
        workers = data.train.workers._processes
        expected = data.train.batch(np.array([0]), 0)[0]
        for pid in (server, workers[0].pid):
            for signum in (signal.SIGUSR1, signal.SIGTERM):
                os.kill(pid, signum)
        assert torch.equal(data.train.batch(np.array([0]), 0)[0], expected)
        assert is_alive(server)
    finally:
        data.close()
    assert [worker.exitcode for worker in workers] == [0]


@pytest.mark.cold
@pytest.mark.parametrize("end", ["kill", "exit"])
def test_no_worker_outlives_its_rank(end, tmp_path):
    """Also one that is in the middle of an item."""
    program = (
        "import shaken, threading\n"
        "from hpctrain.data.loading import worker_processes as workers\n"
        "workers._JOIN_TIMEOUT_S = 0.1\n"
        "some = workers.DataWorkerPool(1, shaken.endless, (), 0, 'mine')\n"
        "threading.Thread(target=some.read_batch, args=(0, [0], 0), daemon=True).start()\n"
        "input()\n"
    )
    paths = os.pathsep.join([str(tmp_path), *sys.path])
    with subprocess.Popen(
        [sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": paths}, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
    ) as rank:  # fmt: skip
        worker = int(rank.stdout.readline())
        assert is_alive(worker)
        if end == "kill":
            rank.kill()
        else:
            rank.stdin.write("\n")
    until = time.monotonic() + 10
    while is_alive(worker) and time.monotonic() < until:
        time.sleep(0.05)
    assert not is_alive(worker)


def is_alive(pid):
    """Return True if a process exists and is no zombie, which has no command line."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes() != b""
    except OSError:
        return False
