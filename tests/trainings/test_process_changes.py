"""The manual lists what `track` changes in a process, and a preemption of all processes saves."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

from hpctrain.errors import EXIT_STOPPED

GUIDE = Path(__file__).parents[2] / "docs/development/patched-functions.md"

SETUP = """
import json, multiprocessing, os, signal, sys, threading
import torch
from torch import distributed as dist, nn
from torch.utils.data import DataLoader, DistributedSampler

if "RANK" in os.environ:
    dist.init_process_group("gloo")
else:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
data = torch.ones(8, 2)
loader = DataLoader(data, sampler=DistributedSampler(data))
model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 30)

def train(batch):
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
    scheduler.step()
"""

CHANGES = """
def members():
    packages = sys.stdlib_module_names | {"torch", "numpy"}
    modules = [m for name, m in list(sys.modules.items()) if name.split(".")[0] in packages]
    classes = {id(v): v for m in modules for v in vars(m).values() if issubclass(type(v), type)}
    for owner in [*modules, *classes.values()]:
        yield from ((owner, name, value) for name, value in vars(owner).items() if callable(value))

def settings():
    found = {number.name: signal.getsignal(number) for number in signal.Signals}
    found |= {thread.name: True for thread in threading.enumerate()}
    found |= {"sys.setprofile": sys.getprofile(), "sys.settrace": sys.gettrace()}
    found |= {"SystemExit.code": vars(SystemExit)["code"]}
    return found | {"sys.meta_path": list(sys.meta_path)}

train(next(iter(loader)))  # torch changes some of its own functions at their first use
functions, before = list(members()), settings()
import hpctrain

track = hpctrain.track(model, optimizer, loader=loader, scheduler=scheduler, out="run")
for epoch in track.epochs(3):
    if epoch == 2:
        profiler = torch.profiler.profile(with_stack=True)
        profiler.start()
    for index, batch in enumerate(loader, loader.first_batch):
        if (epoch, index) == (1, 0):
            others = [name for name, value in settings().items() if value != before.get(name)]
            replaced = [f"{o.__name__}.{n}" for o, n, old in functions if vars(o).get(n) is not old]
        train(batch)
profiler.stop()
print(json.dumps([[name.removeprefix("builtins.") for name in replaced], others]))
"""

PREEMPTED = """
from concurrent.futures import ProcessPoolExecutor
import hpctrain

fork = multiprocessing.get_context("fork")
options = {"num_workers": 1, "multiprocessing_context": fork}
kept = DataLoader(data, persistent_workers=True, **options)

def preempt(pids):
    # A loader's worker takes a SIGTERM from its own parent for a normal end, so a pool sends it.
    for pid in pids:
        os.kill(pid, signal.SIGTERM)

track = hpctrain.track(model, optimizer, loader=loader, scheduler=scheduler)
for epoch in track.epochs(2):
    for batch in loader:
        train(batch)
    validations = [iter(kept), iter(DataLoader(data, **options))]
    with fork.Pool(1) as pool, ProcessPoolExecutor(1, fork) as executor:
        executor.submit(int).result()
        pids = [os.getpid(), *(child.pid for child in multiprocessing.active_children())]
        pool.apply(preempt, [pids])
        executor.submit(int).result()
    assert [len(list(batches)) for batches in validations] == [8, 8]
"""


@pytest.mark.cold  # it shows what the import changes
def test_the_manual_lists_what_a_plain_track_changes(run_ranks, tmp_path):
    (tmp_path / "train.py").write_text(SETUP + CHANGES)
    done = run_ranks(1, "train.py", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    replaced, others = json.loads(done.stdout.splitlines()[-1])

    table = GUIDE.read_text()
    rows = re.findall(
        r"^\| (.*?) \| (?:`import hpctrain`|all entry points|`track`) \|", table, re.M
    )
    listed = set(re.findall("`(.*?)`", " ".join(rows)))
    if sys.version_info >= (3, 12):
        listed.remove("sys.exit")
    assert {*replaced, *others} == listed
    assert len(replaced) <= 5
    assert not {"sys.setprofile", "sys.settrace"} & {*others}


def test_sigterm_saves_a_checkpoint_while_validation_workers_and_pools_run(run_ranks, tmp_path):
    (tmp_path / "train.py").write_text(SETUP + PREEMPTED)
    done = run_ranks(2, "-m", "hpctrain", "run", "--ddp", "--out", "run", "train.py", cwd=tmp_path)
    assert done.returncode == EXIT_STOPPED, done.stderr
    assert "by SIGTERM; its checkpoint is good" in done.stderr
    assert "Traceback" not in done.stderr
    assert list((tmp_path / "run").rglob("manifest.json"))
