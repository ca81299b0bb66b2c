"""A script's resume is refused on other rows, and goes on whenever they may be the same."""

from __future__ import annotations

import json
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    random_split,
)

import hpctrain
from hpctrain.custom_loop.loader.data_sketch import describe_differences, sketch_data
from hpctrain.custom_loop.resume.data_change_check import DataChangeCheck
from hpctrain.custom_loop.resume.loop_checkpoints import LoopCheckpoints
from hpctrain.errors import DataError, UsageError
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 5
SORTED = X[:, 0].argsort()
FILES = [f"{index:02}.png" for index in range(24)]


class Held(Dataset):
    """Serves `rows`, and fails the test if anything reads it."""

    def __init__(self, rows, length=24, **others):
        self.rows, self.length = rows, length
        vars(self).update(others)

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.load(index)

    def load(self, index):
        pytest.fail(f"the dataset was asked for {self.rows[index]}")


class Indexed(Held):
    def __getitem__(self, index):
        return self.rows["x"][index]


def images(root, names=FILES, classes=("cat", "dog")):
    return Held([(Path(root, name), int(name[:2]) % 2) for name in names], classes=list(classes))


def table(order, text="text"):
    pandas = pytest.importorskip("pandas")
    return Held(pandas.DataFrame({"x": X[order, 0].numpy(), text: np.array(FILES)[order]}))


def difference(before, now):
    loaders = [data if isinstance(data, DataLoader) else DataLoader(data) for data in (before, now)]
    return describe_differences(*map(sketch_data, loaders))


OTHER = {
    "sorted": lambda: (TensorDataset(X, Y), TensorDataset(X[SORTED], Y[SORTED])),
    "fewer rows": lambda: (TensorDataset(X), TensorDataset(X[1:])),
    "one label": lambda: (TensorDataset(X, Y), TensorDataset(X, Y.where(Y.cumsum(0) != 1, 4))),
    "fewer columns": lambda: (TensorDataset(X), TensorDataset(X[:, :2])),
    "swapped columns": lambda: (TensorDataset(X), TensorDataset(X.flip(1))),
    "large and similar values": lambda: (Held(290 + X.numpy()), Held(290 + X[SORTED].numpy())),
    "split": lambda: (Subset(Held(None), range(12)), Subset(Held(None), range(12, 24))),
    "rows of a split": lambda: (Subset(X, [1, 5, 7]), Subset(X[SORTED], [1, 5, 7])),
    "wrapped split": lambda: [Held(Subset(X, rows), 3) for rows in ([1, 5, 7], [1, 5, 8])],
    "sampler's split": lambda: [DataLoader(X, sampler=SubsetRandomSampler(r)) for r in ([1], [2])],
    "parts": lambda: (ConcatDataset([X, X[SORTED]]), ConcatDataset([X[SORTED], X])),
    "files": lambda: (images("/a"), images("/a", [*FILES[:-1], "99.png"])),
    "classes": lambda: (images("/a"), images("/a", classes=("cat", "fox"))),
    "tokens": lambda: (Held(np.arange(999)), Held(np.arange(999)[::-1])),
    "records": lambda: [[{"ids": [i] * i} for i in rows] for rows in (Y.tolist(), range(24))],
    "named columns": lambda: (Held({"x": X}), Held({"x": X[SORTED]})),
    "table": lambda: (table(range(24)), table(SORTED.tolist())),
    "a table's columns": lambda: (table(range(24)), table(range(24), text="title")),
    "length beside classes": lambda: [Held(None, n, classes=["cat"]) for n in (24, 23)],
    "shifted labels": lambda: (TensorDataset(Y), TensorDataset(Y + 1)),
    "length alone": lambda: (Held(None), Held(None, 23)),
}
SAME = {
    "rounded": lambda: (TensorDataset(X), TensorDataset(X.bfloat16())),
    "written with fewer digits": lambda: (Held(X.numpy()), Held(X.double().numpy().round(2))),
    "another folder": lambda: [[(root, name) for name in FILES] for root in ("/a", "/job-7")],
    "copied files": lambda: (images("/home/data"), images("/scratch/job-7")),
    "missing values": lambda: [Held(X.log().numpy()) for _ in range(2)],
    "the process's id in each row": lambda: [[(row, pid) for row in X] for pid in (71, 4711)],
    "classes from a set": lambda: (images("/a"), images("/a", classes=("dog", "cat"))),
    "an unused attribute": lambda: (Held(X, times=X), Held(X, times=X[SORTED])),
    "rows outside the split": lambda: (Subset(X[:12], range(8)), Subset(X, range(8))),
    "a length in steps": lambda: (Held(np.arange(999), 50), Held(np.arange(999), 100)),
    "another container": lambda: (TensorDataset(X), Held(X.numpy())),
    "table": lambda: (table(range(24)), table(range(24))),
}


@pytest.mark.parametrize("case", OTHER)
def test_other_data_is_noticed(case):
    assert difference(*OTHER[case]())


@pytest.mark.parametrize("case", SAME)
def test_the_same_rows_are_no_change(case):
    assert not difference(*SAME[case]())


def test_a_sketch_stays_comparable_with_a_stored_one():
    (column,) = sketch_data(DataLoader([3, 1, 4, 0]))["columns"].values()
    assert column["projections"] == [-6, -6, -2, 8, -2, -2, -2, 0]


def job(out, build, *, ranks=1, stop=False, before_epoch=None, shares=False, seed=0, **options):
    """Train on `build(comm)` for three epochs, or stop in the second; return the steps made."""

    def script(comm):
        torch.manual_seed(seed)
        model, loader, steps = nn.Linear(1, 1), build(comm), 0
        if not isinstance(loader, DataLoader):
            loader = DataLoader(loader, 4)
        if shares:
            loader = hpctrain.share(loader, comm=comm)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm, **options) as run:
            for epoch in run.epochs(3):
                if before_epoch:
                    before_epoch(loader.dataset, epoch)
                for _ in loader:
                    steps += 1
                    if stop and epoch == 1:
                        run._context.resume_manager._run_manager.stop._stop_file_seen = True
        return steps

    try:
        return run_threads(ranks, script)[0]
    except RankError as error:
        if not (stop and isinstance(error.__cause__, SystemExit)):
            raise error.__cause__ from None


@pytest.fixture
def restarts(monkeypatch):
    """Make every job count as a restart of its submission."""
    resume = LoopCheckpoints.resume

    def resume_as_restart(self, kept, **_):
        resume(self, kept, is_restart=True)

    monkeypatch.setattr(LoopCheckpoints, "resume", resume_as_restart)


def categories(out):
    return [category for category, _ in read_resume_warnings(out)]


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "shares"), [(1, False), (2, False), (2, True)])
def test_other_rows_are_refused_until_they_are_restored_or_accepted(tmp_path, ranks, shares):
    given = {"ranks": ranks, "shares": shares}
    job(tmp_path, lambda _: X, stop=True, **given)
    for ignored in (False, ["changed", "data"]):
        with pytest.raises(DataError, match=r'other values.*ignore_warnings=\["dataset"\]'):
            job(tmp_path, lambda _: X[SORTED], ignore_warnings=ignored, **given)
    job(tmp_path, lambda _: X, stop=True, **given)
    job(tmp_path, lambda _: X[SORTED], stop=True, ignore_warnings=["dataset"], **given)
    assert job(tmp_path, lambda _: X[SORTED], **given) == 9
    with pytest.raises(DataError):  # the code after the loop would evaluate on another split
        job(tmp_path, lambda _: X, **given)


@pytest.mark.slow
def test_other_rows_are_refused_on_another_world_size_too(tmp_path):
    job(tmp_path, lambda _: X, ranks=2, stop=True)
    with pytest.raises(DataError):
        job(tmp_path, lambda _: X[SORTED])


@pytest.mark.slow
def test_a_checkpoint_without_a_sketch_is_compared_by_its_length(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(DataChangeCheck, "checkpoint_entries", lambda self: {})
        job(tmp_path, lambda _: X, stop=True)
    with pytest.raises(DataError, match="had 24 samples and now has 23"):
        job(tmp_path, lambda _: X[1:])
    assert job(tmp_path, lambda _: X[SORTED])


class Augmented(TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] + random.SystemRandom().random()


def own_part(comm):
    return X[comm.rank :: comm.size][:8]


def whole_batches(size):
    return {"build": lambda _: DataLoader(X[: 24 // size * size], size)}


def grow(rows, epoch):
    rows[:] = range(8 + 4 * epoch)


def set_split(subset, epoch):
    subset.indices = range(8)


CORRECT = {
    "random augmentation": [{"build": lambda _: Augmented(X)}] * 2,
    "parts on fewer ranks": [{"build": own_part, "ranks": 3}, {"build": own_part, "ranks": 2}],
    "parts on one rank": [{"build": own_part, "ranks": 2}, {"build": own_part}],
    "parts that change places": [
        {"build": lambda comm: X.chunk(2)[comm.rank], "ranks": 2},
        {"build": lambda comm: X.chunk(2)[1 - comm.rank], "ranks": 2},
    ],
    "cut to whole batches": [whole_batches(4), whole_batches(5)],
    "grown by the script": [
        {"build": lambda _: list(range(8)), "before_epoch": grow},
        {"build": lambda _: list(range(12)), "before_epoch": grow},
    ],
    "put in place after track": [
        {"build": lambda _: Subset(X, range(8)), "before_epoch": set_split},
        {"build": lambda _: Subset(X, range(8, 16)), "before_epoch": set_split},
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CORRECT)
def test_a_correct_script_resumes(tmp_path, case):
    first, second = CORRECT[case]
    job(tmp_path, stop=True, **first)
    assert job(tmp_path, **second)
    assert "dataset" not in categories(tmp_path)


def shuffle_order(dataset, epoch):
    np.random.default_rng(epoch).shuffle(dataset.rows["order"])


@pytest.mark.slow
def test_a_column_that_the_script_changes_does_not_hide_the_others(tmp_path):
    def given(rows):
        return {
            "build": lambda _: Indexed(
                {"x": rows, "order": np.random.default_rng().permutation(24)}
            ),
            "before_epoch": shuffle_order,
        }

    job(tmp_path, stop=True, **given(X))
    with pytest.raises(DataError, match="'x'"):
        job(tmp_path, **given(X[SORTED]))
    assert job(tmp_path, **given(X))


def draw(seed):
    return np.random.default_rng(seed)


CHANGED_AT_RESTART = {
    "a split": lambda n: Subset(X, draw(n).permutation(24)[:16]),
    "a copied split": lambda n: X[draw(n).permutation(24)[:16]],
    "a vocabulary from a set": lambda n: draw(n).permutation(24),
    "a split of a folder's listing": lambda n: draw(n).permutation(FILES).tolist()[:16],
    "labels from a folder's listing": lambda n: [
        (name, (int(name[:2]) + n) % 2) for name in FILES[::-1]
    ],
}


@pytest.mark.slow
@pytest.mark.usefixtures("restarts")
@pytest.mark.parametrize("case", CHANGED_AT_RESTART)
def test_a_restart_on_other_samples_is_refused_and_loses_nothing(tmp_path, case):
    build = CHANGED_AT_RESTART[case]
    job(tmp_path, lambda _: build(0), stop=True)
    with pytest.raises(DataError, match="hpctrain run --out"):
        job(tmp_path, lambda _: build(1))
    assert job(tmp_path, lambda _: build(0))


@pytest.mark.slow
def test_a_folder_may_be_listed_in_another_order_on_each_node_and_in_each_job(tmp_path):
    for number in range(2):

        def build(comm, number=number):
            names = draw([number, comm.rank]).permutation(FILES).tolist()
            return divided([(f"/job-{number}/{name}", int(name[:2])) for name in names], comm)

        job(tmp_path, build, ranks=2, stop=number == 0)
    assert "dataset" in categories(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("restarts")
def test_a_run_without_stored_seeds_is_restarted_if_its_ranks_draw_their_data(
    tmp_path, monkeypatch
):
    def entries_of_the_release(self):
        if not self._fingerprints:
            return {}
        fingerprint = self._fingerprints["loader"] | {"repeated": [], "files": {}}
        del fingerprint["listed_files"]
        return {"data": json.dumps({"loader": fingerprint})}

    with monkeypatch.context() as patch:
        patch.setattr(DataChangeCheck, "checkpoint_entries", entries_of_the_release)
        job(tmp_path, lambda _: draw(None).random((24, 3)), ranks=2, stop=True)
    assert job(tmp_path, lambda _: draw(None).random((24, 3)), ranks=2)


def split(seed):
    return random_split(X, [16, 8], torch.Generator().manual_seed(seed))[0]


def divided(data, comm):
    return DataLoader(data, 4, sampler=DistributedSampler(data, comm.size, comm.rank))


TABLE = draw(0).normal(size=(200, 12))


def copied_split(seed):
    return TABLE[draw(seed).permutation(200)[:160]]


def normalized_split(seed):
    rows = copied_split(seed)
    return (rows - rows.mean(axis=0)) / rows.std(axis=0)


@pytest.mark.slow
@pytest.mark.parametrize("take", [split, copied_split, normalized_split])
def test_ranks_that_split_differently_are_refused_in_the_first_job(tmp_path, take):
    def build(comm):
        return divided(take(comm.rank), comm)

    with pytest.raises(UsageError, match=r"split the dataset differently.*same seed"):
        job(tmp_path / "refused", build, ranks=2)
    with pytest.raises(UsageError, match=r"validation samples.*same seed"):
        job(tmp_path / "shared", lambda comm: take(comm.rank), ranks=2, shares=True)
    assert job(tmp_path / "accepted", build, ranks=2, ignore_warnings=["dataset"])


@pytest.mark.slow
def test_ranks_that_split_differently_are_refused_after_a_job_on_one_rank(tmp_path):
    def build(comm):
        return divided(copied_split(comm.rank), comm)

    job(tmp_path, build, stop=True)
    with pytest.raises(UsageError, match="split the dataset differently"):
        job(tmp_path, build, ranks=2)
    assert job(tmp_path, build)


@pytest.mark.slow
def test_share_accepts_other_rounding_and_uses_the_sampler_of_rank_0(tmp_path):
    def build(comm):
        sampler = SubsetRandomSampler(range(comm.rank, 16 + comm.rank))
        return DataLoader(X + 1e-7 * comm.rank, 4, sampler=sampler)

    assert job(tmp_path, build, ranks=2, shares=True)


def own_samples(seed):
    rng = draw(seed)
    return [(rng.random(20), rng.random(1), int(rng.integers(300)), row) for row in range(160)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        lambda comm: divided(split(0), comm),
        lambda comm: Subset(X, range(comm.rank, 24, comm.size)),
        lambda comm: divided(Subset(X, np.roll(range(16), comm.rank)), comm),
        lambda comm: divided(np.roll(TABLE, comm.rank, axis=0), comm),
        lambda comm: divided(own_samples(comm.rank), comm),
        lambda comm: divided(TABLE + 0.3 * draw(comm.rank).normal(size=TABLE.shape), comm),
    ],
    ids=["one seed", "own parts", "other order", "rolled rows", "own samples", "own noise"],
)
def test_ranks_that_agree_on_the_split_train_and_resume(tmp_path, build):
    job(tmp_path, build, ranks=2, stop=True)
    assert job(tmp_path, build, ranks=2)
