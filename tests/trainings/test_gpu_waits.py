"""Counts host syncs on GPU work of the same step, each of which leaves the GPU idle."""

from __future__ import annotations

import json
import math
import threading
import time
from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.data.loading.eval_loader import iter_eval_batches
from hpctrain.data.loading.loader import PrefetchingLoader
from hpctrain.data.sources.image_folder import ImageFileDataset
from hpctrain.errors import NonFinite
from hpctrain.exchange import Dense, Topk
from hpctrain.trainer import step_timer
from hpctrain.trainer.step_timer import StepTimer
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.device_training import SPARSE, TREE, train
from tests.support.fake_gpu import FakeEvent, OnGpu, one_gpu
from tests.support.fake_gpu_nccl import with_nccl


class Here(threading.local):
    step = 0
    """Of the rank whose thread this is."""


class Waits:
    """Counts the waits for events of an earlier step, which the GPU has already passed."""

    def __init__(self, monkeypatch):
        self.late, self.here = 0, Here()
        record, synchronize = FakeEvent.record, FakeEvent.synchronize
        ranks = {}

        def recorded(event, *stream):
            # Autograd's thread counts no steps, but shares its counter of waits with its rank.
            counter = id(event._gpu._waits_here)
            if self.here.step:
                ranks[counter] = vars(self.here)
            event.rank = ranks.get(counter, {})
            event.step = event.rank.get("step", 0)
            record(event, *stream)

        def synchronized(event):
            # Autograd's thread counts no steps: there the recording rank's count says the time.
            now = max(self.here.step, getattr(event, "rank", {}).get("step", 0))
            self.late += getattr(event, "step", now) < now
            synchronize(event)

        monkeypatch.setattr(FakeEvent, "record", recorded)
        monkeypatch.setattr(FakeEvent, "synchronize", synchronized)

    def next_step(self):
        self.here.step += 1


BUCKETS = {"kind": "topk", "bucket_mib": 0.001, **SPARSE}
COMPACT = {"algorithm": "owner", "index": "elias_fano", "values": "log4"}
INT4 = {"wire_dtype": "int4", "bucket_mib": 0.001}
OWN = {"kind": "torch.optim:RMSprop"}
ADAMW = {"kind": "adamw"}


@pytest.fixture
def waits(monkeypatch):
    return Waits(monkeypatch)


@pytest.mark.ci_cases("dense", "topk", "rule for Adam", "int4 and sharded")
@pytest.mark.parametrize(
    ("tables", "max_waits"),
    [
        ({}, 0),
        ({"optimiser": {"clip_norm": 0.5}}, 0),
        ({"optimiser": {"sharded": True}}, 0),
        ({"optimiser": {"sharded": True, "clip_norm": 0.5}}, 1),
        ({"optimiser": OWN}, 1),
        ({"batch": {"kind": "goodput", "batch_global": 64, "batch_max": 64}}, 1),
        ({"optimiser": ADAMW, "batch": {"metric": "optimizer", "measure": "on"}}, 0),
        ({"exchange": BUCKETS}, 1),
        ({"exchange": BUCKETS | {"algorithm": "owner"}}, 2),
        ({"exchange": BUCKETS | {"algorithm": "owner"}, "optimiser": ADAMW}, 2),
        ({"exchange": BUCKETS | COMPACT, "optimiser": ADAMW}, 2),
        ({"exchange": BUCKETS | COMPACT | {"dense_steps": 25}, "optimiser": ADAMW}, 2),
        ({"exchange": BUCKETS | {"algorithm": "exclusive"}}, 3),
        ({"exchange": BUCKETS | {"tune": {"cost": "bits"}}}, 2),
        ({"exchange": INT4}, 0),
        ({"exchange": INT4, "optimiser": {"clip_norm": 0.01}}, 0),
        ({"exchange": INT4, "optimiser": {"sharded": True}}, 3),
    ],
    ids=[
        *("dense", "clipped", "sharded", "both", "own", "goodput", "metric"),
        *("topk", "owner", "rule for Adam", "compact", "dense start", "exclusive", "tuned"),
        *("int4", "int4 and clipped", "int4 and sharded"),
    ],
)
def test_a_configured_run_makes_the_expected_number_of_host_syncs_per_step(
    tables, max_waits, waits, tmp_path, monkeypatch
):
    """The host syncs only for what it sends or decides, for any number of buckets."""
    begin, waits_before_step = StepTimer.begin_step, {}

    def begun(watch, began):
        waits_before_step.setdefault(waits.here.step, gpu.waits - waits.late)
        waits.next_step()
        begin(watch, began)

    monkeypatch.setattr(StepTimer, "begin_step", begun)
    tree = TREE | {
        table: keys if keys in (OWN, ADAMW) else TREE.get(table, {}) | keys
        for table, keys in tables.items()
    }
    with one_gpu(monkeypatch) as gpu:
        with_nccl(monkeypatch)
        train(tree | {"train": TREE["train"] | {"steps": 25}}, tmp_path / "run")
    n_waits = waits_before_step[24] - waits_before_step[8]
    assert n_waits / (2 * 16) == pytest.approx(max_waits, abs=0.1)


def test_deferred_metrics_are_logged_under_their_step(tmp_path, monkeypatch):
    """Metrics are read one step late. This includes those of the last step before a save."""

    def recorded(folder):
        lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
        return [(line["step"], line["loss"]) for line in lines if line["kind"] == "step"]

    tables = {"checkpoint": {"every_steps": 3}, "evaluate": {"every_steps": 5}}
    train(TREE | tables | {"train": {"steps": 8, "device": "cpu"}}, tmp_path / "cpu")
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        train(TREE | tables, tmp_path / "gpu")
    expected, result = recorded(tmp_path / "cpu"), recorded(tmp_path / "gpu")
    assert [step for step, _ in result] == list(range(1, 9))
    assert [loss for _, loss in result] == pytest.approx([loss for _, loss in expected], rel=1e-4)


@pytest.mark.ci_cases("fused", "topk")
@pytest.mark.parametrize(
    ("exchange", "fused", "middle", "max_waits"),
    [
        (Dense(), True, nn.Tanh(), 0),
        (Dense(), False, nn.Tanh(), 1),
        (Dense(), True, nn.BatchNorm1d(8), 1),  # and one in backward, which runs outside the mode
        (Topk(gives="gradient", bucket_mib=0.0001, **SPARSE), True, nn.Tanh(), 1),
        (Dense(wire_dtype="int4"), True, nn.Tanh(), 0),
    ],
    ids=["fused", "other", "norm", "topk", "int4"],
)
def test_a_custom_loop_makes_the_expected_number_of_host_syncs_per_step(
    exchange, fused, middle, max_waits, waits, monkeypatch
):
    result = []

    def rank_program(comm, gpu):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8), deepcopy(middle), nn.Linear(8, 1)).to("cuda")
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, fused=fused)
        inputs = torch.randn(5, 6).to("cuda")
        with attach(model, optimizer, exchange, comm=comm, sync_batchnorm=True):
            for step in range(32):
                waits.next_step()
                # Top-k waits once more in steps 0, 10 and 100, to look for lookup tables.
                if step in (12, 28) and comm.rank == 0:
                    result.append(gpu.waits - waits.late)
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                optimizer.step()

    with one_gpu(monkeypatch) as gpu:
        with_nccl(monkeypatch)
        run_threads(2, lambda comm: rank_program(comm, gpu), only_waits=True)
    assert (result[1] - result[0]) / (2 * 16) == pytest.approx(max_waits, abs=0.1)


@pytest.mark.parametrize(("with_loss", "passes"), [(2, 0), (1, 1)])
def test_the_allreduce_averages_gradients_without_a_separate_division(
    with_loss, passes, monkeypatch
):
    """A separate division is needed only if some rank has no loss."""
    divisions = []
    divide = torch.Tensor.div_

    def counted(tensor, by):
        divisions.append(by)
        return divide(tensor, by)

    def rank_program(comm):
        model = nn.Linear(3, 1, bias=False).to("cuda")
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, fused=True)
        with attach(model, optimizer, comm=comm) as sync:
            divisions.clear()
            has_loss = comm.rank < with_loss
            inputs = torch.full((1, 3), 1.0 + comm.rank, device="cuda")
            sync.backward(model(inputs).sum() if has_loss else None, samples=int(has_loss))
            return model.weight.grad.cpu().tolist()

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(OnGpu, "div_", counted, raising=False)
        result = run_threads(2, rank_program, only_waits=True)
    assert result == [[[(1.0 + with_loss) / 2] * 3]] * 2
    assert len(divisions) == 2 * passes


@pytest.mark.parametrize("wire_dtype", ["native", "int4"])
def test_a_fused_optimizer_skips_non_finite_updates(wire_dtype, monkeypatch):
    """Two optimizers of one model both skip; the next step reports it, and training continues."""

    def rank_program(comm):
        model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 1)).to("cuda")
        optimizers = [torch.optim.AdamW(part.parameters(), fused=True) for part in model]
        with attach(model, optimizers, Dense(wire_dtype=wire_dtype), comm=comm) as sync:

            def step(factor):
                model(torch.ones(5, 6, device="cuda") * factor).mean().backward()
                sync.step()
                return [parameter.detach().cpu().clone() for parameter in model.parameters()]

            before = step(1.0)
            assert all(map(torch.equal, before, step(math.inf if comm.rank else 1.0)))
            with pytest.raises(NonFinite, match="of the last update"):
                step(1.0)
            assert not any(map(torch.equal, before, step(1.0)))
            step(math.nan)
            with pytest.raises(NonFinite, match="of the last update"):
                sync.join()

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        run_threads(2, rank_program, only_waits=True)


def test_an_input_bound_run_is_reported(tmp_path, monkeypatch):
    following = PrefetchingLoader.next_batch
    clock, waits_s = time.perf_counter, []
    monkeypatch.setattr(time, "perf_counter", lambda: clock() + sum(waits_s))

    def slowly(loader, *args):
        waits_s.append(1.0)
        return following(loader, *args)

    monkeypatch.setattr(PrefetchingLoader, "next_batch", slowly)
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        train(TREE | {"train": TREE["train"] | {"steps": 110}}, tmp_path / "run")
    record = (tmp_path / "run/metrics.jsonl").read_text()
    assert record.count("the GPUs wait for data") == 1


@pytest.mark.parametrize(("computes_s", "waits_s"), [(4.0, 0.0), (2.0, 1.0), (0.0, 2.0)])
def test_time_in_which_the_gpu_computes_does_not_count_as_waiting_for_data(
    computes_s, waits_s, monkeypatch
):
    """The host enqueues a second's work and then waits two for the next samples."""
    now = {"host": 0.0, "gpu": 0.0}

    class Event:
        def record(self, stream):
            self.at = max(now.values())

        def query(self):
            return True

        def elapsed_time(self, later):
            return 1e3 * (later.at - self.at)

    monkeypatch.setattr(torch.cuda, "Event", lambda enable_timing: Event())
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: None)
    monkeypatch.setattr(step_timer.time, "perf_counter", lambda: now["host"])
    totals = SummedStepStats()
    watch = StepTimer(torch.device("cuda"), totals)
    for _ in range(2):
        began, now["host"] = now["host"], now["host"] + 2.0
        watch.begin_step(began)
        now["gpu"] = max(now.values()) + computes_s
        now["host"] += 1.0
        watch.end_phase("compute")
        watch.end_step(1)
    assert totals.input_s == 2.0 + waits_s


def test_validation_batches_are_transferred_like_training_batches(monkeypatch):
    """They are sent as bytes, overlapped with the computation, without a host sync."""
    images = torch.randint(256, (7, 3, 4, 4), dtype=torch.uint8)
    labels = np.arange(7)
    files = [str(number) for number in range(7)]

    def read(requested, rows, epoch):
        return images[[int(name) for name in requested[0]]], {}

    usual = (120.0, 110.0, 100.0), (60.0, 61.0, 62.0)
    samples = ImageFileDataset(files, np.arange(7), labels, False, read, None, *usual, set())
    parts = [np.arange(4), np.arange(4, 7)]
    expected = [samples.batch(part, epoch=0) for part in parts]
    with one_gpu(monkeypatch) as gpu:
        first = list(
            iter_eval_batches(samples, parts, torch.device("cuda"), 0)
        )  # sends mean and scale too
        waited = gpu.waits
        result = list(iter_eval_batches(samples, parts, torch.device("cuda"), 0))
        assert (len(first), gpu.waits) == (2, waited)
        assert all(inputs.is_cuda and targets.is_cuda for inputs, targets in result)
        result = [tuple(part.cpu() for part in batch) for batch in result]
    torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("exchange", [{"kind": "topk", **SPARSE}, {"wire_dtype": "int4"}, {}])
def test_a_gradient_that_is_not_finite_ends_the_run_a_step_later(exchange, tmp_path, monkeypatch):
    model = {"kind": "tests.trainings.test_gpu:breaks", "args": {"after": 3}}
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        with pytest.raises(RankError, match="a gradient of step 3 is inf or NaN"):
            train(TREE | {"model": model, "exchange": exchange}, tmp_path / "run")
