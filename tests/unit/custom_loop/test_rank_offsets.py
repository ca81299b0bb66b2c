"""No resume gives all ranks rank 0's place in the data, and other differences prevent none."""

from __future__ import annotations

import random

import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.errors import ConfigError
from hpctrain.transport.threads import RankError
from tests.support.stoppable_job import launch

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("saves_variables")]


class Windows:
    def __init__(self, comm):
        self.rank, self.stride = comm.rank, 4 * comm.size
        self.position = 4 * comm.rank

    def take(self):
        self.position += self.stride
        return self.position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class ElasticWindows(Windows):
    def state_dict(self):
        return {"position": self.position - 4 * self.rank}

    def load_state_dict(self, state):
        self.position = state["position"] + 4 * self.rank


class Draws:
    def __init__(self, comm):
        self.rng = random.Random(comm.rank)

    def take(self):
        return self.rng.random()

    def state_dict(self):
        return {"rng": self.rng.getstate()}

    def load_state_dict(self, state):
        self.rng.setstate(state["rng"])


def train_step(job, step):
    if step == job.stop_at:
        job.request_stop()
    job.loss(torch.ones(1, 4)).backward()
    job.optimizer.step()


def steps(job, **objects):
    with hpctrain.track(job.model, job.optimizer, out=job.out, comm=job.comm, **objects) as track:
        for step in track.steps(8):
            yield step
            train_step(job, step)


def windows(job, kind=Windows, **options):
    source = kind(job.comm)
    return [source.take() for _ in steps(job, source=source, **options)]


def hidden_generator(job):
    return windows(job, Draws)


def files(job):
    source = {"files": [f"{number}.bin" for number in range(40)][job.comm.rank :: job.comm.size]}
    return [source["files"].pop() for _ in steps(job, source=source)]


def set_in_each_epoch(job):
    source = {"position": 0}
    job.loader = DataLoader(torch.ones(8, 4), 2)
    with job.track(source=source) as track:
        for _ in track.epochs(2):
            source["position"] = 4 * job.comm.rank
            job.train(lambda: source.update(position=source["position"] + 4 * job.comm.size))
    return source["position"]


class Stream:
    def __init__(self, position):
        self.position = position


def plain_object(job):
    source = Stream(4 * job.comm.rank)
    with hpctrain.track(job.model, job.optimizer, out=job.out, comm=job.comm) as track:
        for step in track.steps(8):
            train_step(job, step)
            source.position += 4 * job.comm.size
    return source.position


def plain_integer(job):
    with hpctrain.track(job.model, job.optimizer, out=job.out, comm=job.comm) as track:
        source = 4 * job.comm.rank
        for step in track.steps(8):
            train_step(job, step)
            source += 4 * job.comm.size
    return source


def plain_sums(job):
    correct, best, tokens = 0, float("inf"), 0
    rng = random.Random(job.comm.rank)
    with hpctrain.track(job.model, job.optimizer, out=job.out, comm=job.comm) as track:
        for step in track.steps(8):
            train_step(job, step)
            correct += 1 + job.comm.rank
            tokens += 4 * job.comm.rank
            best = min(best, rng.random())
    return correct, best, tokens


def elastic_windows(job):
    return windows(job, ElasticWindows)


def tracked_generator(job):
    source = Draws(job.comm)
    return [source.take() for _ in steps(job, source=source, rng=source.rng)]


def sums_and_best_values(job):
    rank = job.comm.rank
    state = {"correct": 0, "best": 9.0 + rank, "seen": [], "labels": torch.tensor([rank, 1])}
    for step in steps(job, state=state):
        state["correct"] += 1 + rank
        state["best"] -= 0.1
        state["seen"].append(step + rank)
        state["labels"] += 1
    return rank


def counts_beside_a_loader(job):
    state = {"rank": job.comm.rank, "best_correct": 7 + 2 * job.comm.rank}
    job.loader = DataLoader(torch.ones(8, 4), 2)
    with job.track(state=state) as track:
        for _ in track.epochs(2):
            job.train(lambda: state.update(best_correct=state["best_correct"] + 1))
    return job.comm.rank


OFFSETS = [windows, hidden_generator, files, set_in_each_epoch, plain_object, plain_integer]
HARMLESS = [
    elastic_windows,
    tracked_generator,
    sums_and_best_values,
    counts_beside_a_loader,
    plain_sums,
]


@pytest.mark.parametrize(
    ("script", "before", "after"), [*((script, 2, 3) for script in OFFSETS), (windows, 1, 2)]
)
def test_an_offset_refuses_other_ranks_and_keeps_the_checkpoint(script, before, after, tmp_path):
    launch(script, tmp_path, 2, ranks=before)
    with pytest.raises(RankError, match=r"its own \S*source\b.*--spare") as caught:
        launch(script, tmp_path, ranks=after)
    assert isinstance(caught.value.__cause__, ConfigError)
    assert len({str(result) for _, _, result in launch(script, tmp_path, ranks=before)}) == before


@pytest.mark.parametrize("script", HARMLESS)
def test_other_differences_allow_other_ranks(script, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HPCTRAIN_MIN_NODES", "1")
    launch(script, tmp_path, 2, ranks=3)
    launch(script, tmp_path, 5, ranks=3)
    assert len({str(result) for _, _, result in launch(script, tmp_path, ranks=2)}) == 2
    assert "--min-nodes" not in capsys.readouterr().err


@pytest.mark.parametrize("script", [plain_object, plain_integer])
def test_the_first_job_with_min_nodes_names_a_variable(script, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HPCTRAIN_MIN_NODES", "1")
    launch(script, tmp_path, 2, ranks=2)
    assert f"its own {script.__name__}.source" in capsys.readouterr().err


def test_the_refusal_can_be_ignored(tmp_path):
    launch(windows, tmp_path, 2, ranks=2)
    assert None not in launch(windows, tmp_path, ranks=3, ignore_warnings=["data"])


def test_each_job_with_min_nodes_learns_that_it_needs_all_nodes(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HPCTRAIN_MIN_NODES", "1")
    for stop_at in (2, 5):
        reports = tmp_path / f"job.7.attempt-{stop_at}"
        monkeypatch.setenv("HPCTRAIN_REPORTS", str(reports))
        launch(windows, tmp_path / "run", stop_at, ranks=2)
        assert capsys.readouterr().err.count("submit with --spare") == 1
        assert (reports / "all-nodes").exists()
