"""Default buckets follow the model and the ranks, and a resumed run keeps them."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.config.diff import diff_configs
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Dense, Topk, bucket_sizing
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.state import State
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

MIB = 1 << 20
PER_RANK = 1000


@pytest.mark.parametrize(
    ("parameters", "ranks", "on_gpu", "expected_mib"),
    [
        (1e6, 4, False, (2, 1, 16)),
        (3.2e6, 4, False, (2, 4, 16)),
        (6.3e6, 4, False, (3, 4, 16)),
        (124e6, 4, False, (8, 8, 16)),
        (124e6, 256, False, (64, 64, 64)),
        (1e6, 4, True, (8, 8, 8)),
        (124e6, 16, True, (25, 25, 79)),
        (1.3e9, 16, True, (207, 207, 827)),
        (7e9, 4096, True, (256, 256, 1024)),
    ],
)
def test_default_bucket_sizes_keep_the_values_that_resumed_runs_rely_on(
    parameters, ranks, on_gpu, expected_mib
):
    gradient = torch.empty(int(parameters), device="meta")
    sizing = BucketSizing(ranks, on_gpu)
    for method, mib in zip(("dense", "quantized", "topk"), expected_mib, strict=True):
        assert round(sizing.limit_bytes(method, gradient, None) / MIB) == mib
        assert sizing.limit_bytes(method, gradient, 0.5) == MIB // 2


def test_a_resume_takes_the_saved_sizing_if_there_is_one():
    saved, now = BucketSizing(4, on_gpu=False), BucketSizing(64, on_gpu=True)
    assert now.resumed_from(saved.add_to(State())) == saved
    assert now.resumed_from(State()) == now


def test_buckets_are_sized_for_the_largest_of_unequal_replicas():
    assert BucketSizing.for_replicas([0, 1, 1, 1], torch.empty(1)).ranks == 3


@pytest.fixture
def limits(monkeypatch):
    """Scale the rule down to tiny models, and list the size limits that it gives."""
    given = []
    limit_bytes = BucketSizing.limit_bytes

    def record(*arguments):
        given.append(limit := limit_bytes(*arguments))
        return limit

    monkeypatch.setattr(BucketSizing, "limit_bytes", record)
    monkeypatch.setattr(bucket_sizing, "_MIN_BYTES", 4)
    monkeypatch.setattr(bucket_sizing, "_MIN_DENSE_BYTES", 4)
    monkeypatch.setattr(bucket_sizing, "_MIN_BYTES_PER_RANK", PER_RANK)
    return given


def run_script(exchange, out, ranks, epochs):
    def rank_program(comm):
        model = nn.Sequential(*(nn.Linear(20, 20) for _ in range(4)))
        generator = torch.Generator().manual_seed(0)
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        samples = torch.randn(12, 20, generator=generator)
        loader = hpctrain.share(DataLoader(samples, batch_size=6), comm=comm)
        with hpctrain.attach(model, optimizer, exchange, comm) as handle:
            handle.track(out=out, loader=loader)
            for _ in handle.epochs(epochs):
                for inputs in loader:
                    optimizer.zero_grad()
                    model(inputs).square().mean().backward()
                    optimizer.step()
        return [parameter.tolist() for parameter in model.parameters()]

    return run_threads(ranks, rank_program, node_of=list(range(ranks)))[0]


def make_config(exchange, steps=2):
    tree = {
        "data": {"kind": "digits"},
        "model": {"kind": "mlp", "widths": [12, 12]},
        "optimizer": {"kind": "sgd"},
        "lr": {"base": 0.01},
        "exchange": exchange,
        "batch": {"batch_global": 6},
        "train": {"steps": steps},
        "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
    }
    return load_config_from_dict(tree)


def run_configured(exchange, out, ranks, steps):
    loaded = make_config(exchange, steps)
    options = TrainCommandOptions(out=out, resume="auto")
    run_threads(ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))


EXCHANGES = pytest.mark.parametrize(
    "exchange",
    [Dense(), Dense(wire_dtype="int4"), Topk(density=0.1, dense_below=20)],
    ids=["dense", "int4", "topk"],
)


@pytest.mark.ci_cases("topk")
@EXCHANGES
@pytest.mark.slow
def test_a_script_keeps_its_buckets_on_other_ranks(exchange, limits, tmp_path, monkeypatch):
    monkeypatch.setattr(bucket_sizing, "_MIB", 1)  # scales the base sizes down too
    explicit = exchange.model_copy(update={"bucket_mib": 2 * PER_RANK})
    for epochs, ranks in enumerate([2, 4, 3], start=1):
        expected = run_script(explicit, tmp_path / "explicit", ranks, epochs)
        assert run_script(exchange, tmp_path / "default", ranks, epochs) == expected
        assert limits[-1] == 2 * PER_RANK


@pytest.mark.slow
def test_a_configured_run_keeps_its_buckets_on_other_ranks(limits, tmp_path):
    for steps, ranks in enumerate([2, 3, 1], start=1):
        run_configured({"wire_dtype": "int4"}, tmp_path, ranks, steps)
    assert set(limits) == {2 * PER_RANK}


def test_the_bucket_default_of_earlier_releases_does_not_count_as_a_change():
    saved = make_config({"kind": "topk", "bucket_mib": 16.0})
    assert not diff_configs(saved.run, make_config({"kind": "topk"}).run)
