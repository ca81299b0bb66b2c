"""Whole runs whose batch changes, on threads: measured under every exchange, and repeated."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from hpctrain.errors import ConfigError
from hpctrain.noise.noise_history import NoiseMeasurementThrottle
from hpctrain.research.noise import full_dataset_diversity
from hpctrain.research.noise.epoch_diversity import EpochDiversity
from hpctrain.runs.checkpoint import manifest
from hpctrain.transport.failure_detection.watchdog import Watchdog
from tests.support.batch_training import TREE, parameters, plan, train
from tests.support.recorded import lines, losses
from tests.support.trained import trained


def write_plan(path: Path, decisions: list[tuple[int, int, float]]) -> None:
    """(samples, batch_global, lr_gain) lines."""
    keys = ("samples", "batch_global", "lr_gain")
    path.write_text("".join(json.dumps(dict(zip(keys, d, strict=True))) + "\n" for d in decisions))


def test_measuring_changes_no_bit_of_a_run(tmp_path):
    for measure in ("off", "auto", "on"):
        train(TREE | {"batch": {"batch_global": 24, "measure": measure}}, 3, tmp_path / measure)
    reference = losses(tmp_path / "off")
    assert losses(tmp_path / "auto") == losses(tmp_path / "on") == reference
    assert lines(tmp_path / "auto")[-1]["bs_low"] is not None
    assert lines(tmp_path / "off")[-1]["bs_low"] is None


EXCHANGES: dict[str, dict[str, Any]] = {
    "dense": {"kind": "dense", "dense_backend": "mpi"},
    "topk": {"kind": "topk", "density": 0.05},
    "powersgd": {"kind": "powersgd", "matrix_rank": 2},
    "quantise": {"kind": "quantise"},
    "delayed": {"kind": "delayed", "delay": 2},
    "local": {"kind": "none"},
    "node": {"kind": "dense", "dense_backend": "mpi", "scope": "node"},
}
RULE = {"kind": "average", "every": 4}


@pytest.mark.ci_cases("topk", "delayed", "node")
@pytest.mark.parametrize("name", EXCHANGES)
def test_a_noise_based_policy_resizes_and_resumes_bitwise_with_every_exchange(name, tmp_path):
    """The policy uses no step times, which would differ between the runs."""
    batch = {
        "kind": "cosine",
        "target": 0.9,
        "batch_global": 16,
        "batch_max": 128,
        "check_every": 8,
        "measure": "on",
    }
    tree = TREE | {"exchange": EXCHANGES[name], "batch": batch, "train": {"steps": 104}}
    if name in ("local", "node"):
        tree["sync"] = [RULE]
    nodes = [0, 0, 1, 1] if name == "node" else [0, 1]
    reference = trained(tree | {"checkpoint": {"every_steps": 91}}, nodes)
    assert lines(reference.folder)[-1]["bs_low"] >= 1.0
    assert len({line["batch_global"] for line in plan(reference.folder)}) > 1
    parts = reference.left_at(91, tmp_path / "parts")
    train(tree, len(nodes), parts, nodes, resume="auto")
    assert plan(parts) == plan(reference.folder)
    assert parameters(parts) == parameters(reference.folder)


@pytest.mark.ci_cases("dense-1", "topk-2")
@pytest.mark.parametrize(("name", "size"), [("dense", 1), ("dense", 2), ("topk", 2), ("local", 2)])
def test_the_diversity_policy_grows_the_batch_and_resumes_bitwise(
    name, size, tmp_path, monkeypatch
):
    monkeypatch.delattr(NoiseMeasurementThrottle, "update_interval")  # it goes by the clock
    tree = TREE | {"exchange": EXCHANGES[name], "train": {"steps": 144}}
    tree["batch"] = {"kind": "diversity", "batch_global": 16, "batch_max": 128}
    tree["sync"] = [RULE] if name == "local" else []
    nodes = list(range(size))
    reference = trained(tree | {"checkpoint": {"every_steps": 91}}, nodes)
    assert plan(reference.folder)[-1]["batch_global"] > 20
    if (name, size) == ("dense", 2):
        assert lines(reference.folder)[-1]["measure_every"] == 4
        assert lines(reference.folder)[-1]["measure_share"] is None
    parts = reference.left_at(91, tmp_path / "parts")
    train(tree, size, parts, nodes, resume="auto")
    assert plan(parts) == plan(reference.folder)
    assert parameters(parts) == parameters(reference.folder)


def test_noise_measurement_is_refused_with_asynchronous_rules(tmp_path):
    tree = TREE | {"exchange": {"kind": "none"}, "sync": [{"kind": "downpour", "every": 4}]}
    tree["batch"] = {"batch_global": 16, "measure": "on"}
    with pytest.raises(ConfigError, match="run asynchronously"):
        train(tree, 2, tmp_path / "run")


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("size", [1, 2, 3, 4])
@settings(
    max_examples=5, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(data=st.data())
def test_any_sequence_of_batches_is_repeated_bitwise(size, data, tmp_path_factory):
    """Every sample once per epoch, and the replayed plan gives the same bits."""
    folder = tmp_path_factory.mktemp("replay")
    changes = data.draw(
        st.lists(
            st.tuples(st.integers(1, 90), st.integers(1, 97), st.floats(0.25, 2.0)), max_size=8
        )
    )
    decisions, at = [(0, 16, 1.0)], 0
    for gap, batch, gain in changes:
        at += gap
        decisions.append((at, batch, gain))
    write_plan(folder / "given.jsonl", decisions)
    n = 60
    tree = TREE | {"data": {"kind": "digits", "limit_train": n}, "train": {"epochs": 2}}
    for name, read in (("first", folder / "given.jsonl"), ("second", folder / "first")):
        tree["batch"] = {"kind": "replay", "plan": str(read), "batch_global": 16, "micro_batch": 7}
        outcomes = train(tree | {"record": {"every_steps": 1}}, size, folder / name)
        assert all(outcome.complete for outcome in outcomes)
        assert sum(line["batch_global"] for line in lines(folder / name)) == 2 * n
    assert parameters(folder / "first") == parameters(folder / "second")
    assert losses(folder / "first") == losses(folder / "second")


@pytest.mark.release
def test_a_run_by_measured_times_is_replayed_bitwise(tmp_path):
    batch = {"kind": "goodput", "batch_global": 8, "batch_max": 256, "check_every": 5}
    tree = TREE | {"batch": batch, "lr": {"kind": "adascale", "base": 0.05, "reference_batch": 8}}
    tree["train"] = {"epochs": 4}
    train(tree, 2, tmp_path / "first")
    decided = plan(tmp_path / "first")
    assert len(decided) > 3
    assert all(line["reason"] for line in decided)
    tree["batch"] = {"kind": "replay", "plan": str(tmp_path / "first"), "batch_global": 8}
    tree["batch"]["micro_batch"] = 4  # what goodput takes: the share of the start batch
    train(tree, 2, tmp_path / "second")
    assert losses(tmp_path / "second") == losses(tmp_path / "first")
    assert _model(tmp_path / "second") == _model(tmp_path / "first")


def _model(folder: Path) -> dict[str, list[float]]:
    from safetensors.torch import load_file

    last = manifest.find_latest_checkpoint(folder / "checkpoints")
    assert last is not None
    tensors = load_file(last.path / manifest.REPLICATED_FILE)
    return {
        name: tensor.flatten().tolist()
        for name, tensor in tensors.items()
        if name.startswith("model.") and tensor.dtype == torch.float32
    }


def test_a_larger_batch_takes_more_micro_batches_of_the_initial_size(tmp_path):
    """This keeps the peak memory constant."""
    write_plan(tmp_path / "given.jsonl", [(0, 16, 1.0), (64, 96, 1.0)])
    tree = TREE | {"train": {"epochs": 1}, "record": {"every_steps": 1}}
    tree["batch"] = {"kind": "replay", "plan": str(tmp_path / "given.jsonl"), "batch_global": 16}
    train(tree, 2, tmp_path / "run")
    passes = {line["batch_global"]: line["passes"] for line in lines(tmp_path / "run")}
    assert (passes[16], passes[96]) == (1, 6)


@pytest.mark.parametrize("estimator", ["epoch", "oracle"])
def test_divebatch_grows_the_batch_at_the_end_of_an_epoch(estimator, tmp_path):
    """The oracle's number is that of `hpctrain diversity` at the end of the epoch."""
    batch = {"kind": "divebatch", "batch_global": 16, "batch_max": 96, "resize_every": 1}
    tree = TREE | {"batch": batch | {"estimator": estimator, "delta": 2.0}}
    tree["train"], tree["lr"] = {"epochs": 2}, {"base": 0.01}
    train(tree, 2, tmp_path / "two")
    first, *later = plan(tmp_path / "two")
    assert first["batch_global"] == 16
    assert later[0]["samples"] == 1438  # the end of the first epoch
    assert later[0]["batch_global"] > 16
    if estimator == "oracle":
        train(tree, 1, tmp_path / "one")
        assert plan(tmp_path / "one")[1]["batch_global"] == later[0]["batch_global"]


@pytest.mark.parametrize("estimator", ["epoch", "oracle"])
def test_divebatch_measures_only_the_epochs_that_it_uses(estimator, tmp_path, monkeypatch):
    n_measured, requested, phases = [], [], set()
    add, census = EpochDiversity.add, full_dataset_diversity.measure_diversity

    def counted_add(self, sum_sq, samples, mean_grad_P):
        n_measured.append(samples)
        add(self, sum_sq, samples, mean_grad_P)

    def counted_census(*args, **options):
        requested.append(True)
        return census(*args, **options)

    monkeypatch.setattr(Watchdog, "mark_progress", lambda self, step, phase: phases.add(phase))
    monkeypatch.setattr(EpochDiversity, "add", counted_add)
    monkeypatch.setattr(full_dataset_diversity, "measure_diversity", counted_census)
    batch = {"kind": "divebatch", "batch_global": 64, "batch_max": 96, "resize_every": 2}
    tree = TREE | {"batch": batch | {"estimator": estimator, "delta": 2.0}}
    tree["train"], tree["lr"] = {"epochs": 5}, {"base": 0.01}  # after 2 the batch is the largest
    train(tree, 2, tmp_path / "run")
    assert [line["samples"] for line in plan(tmp_path / "run")] == [0, 2 * 1438]
    per_rank = (sum(n_measured) / 2, len(requested) / 2)
    assert per_rank == ((1438, 0) if estimator == "epoch" else (0, 1))
    assert ("measure" in phases) == (estimator == "oracle"), "a long pass must not seem a stall"


def test_divebatch_on_one_rank_has_a_finite_estimate_in_every_short_epoch(tmp_path):
    """At most one in 6 steps has its noise measured; an epoch without any must not say NaN."""
    batch = {"kind": "divebatch", "batch_global": 256, "batch_max": 1024, "resize_every": 1}
    tree = TREE | {"batch": batch | {"delta": 0.001}, "train": {"epochs": 5}}
    train(tree, 1, tmp_path / "run")
    assert [line["batch_global"] for line in plan(tmp_path / "run")] == [256] * 5


def test_the_norm_test_by_single_steps_resumes_bitwise(tmp_path):
    """It looks at the last measured step alone, which is part of a checkpoint."""
    batch = {"kind": "normtest", "variant": "ddp", "eta": 0.3, "batch_global": 16}
    tree = TREE | {"batch": batch | {"batch_max": 96, "check_every": 10, "measure": "on"}}
    reference = trained(tree | {"checkpoint": {"every_steps": 40}}, [0, 0])
    assert len({line["batch_global"] for line in plan(reference.folder)}) > 1
    parts = reference.left_at(40, tmp_path / "parts")
    train(tree, 2, parts, resume="auto")
    assert plan(parts) == plan(reference.folder)
    assert parameters(parts) == parameters(reference.folder)
