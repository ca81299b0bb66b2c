"""Whole runs with AdamW: Seesaw, a listed plan, and gradient noise in the optimizer's metric."""

from __future__ import annotations

import math
from typing import Any

import pytest

from tests.support.batch_training import TREE, parameters, plan, train
from tests.support.recorded import lines, losses
from tests.support.trained import trained

ADAMW = {"kind": "adamw", "betas": [0.9, 0.99], "clip_norm": 0.5}
BASE: dict[str, Any] = TREE | {"optimiser": ADAMW, "lr": {"base": 0.004}}
SCHEDULED = BASE | {"train": {"samples": 960}, "checkpoint": {"every_steps": 36}}
SEESAW = SCHEDULED | {
    "lr": {"base": 0.004, "schedule": "cosine", "warmup_samples": 100},
    "batch": {"kind": "seesaw", "batch_global": 16, "batch_max": 64},
}
LISTED = SCHEDULED | {
    "lr": {"base": 0.004, "kind": "sqrt", "reference_batch": 16},
    "batch": {"kind": "replay", "plan": [[0, 16], [500, 32], [768, 8]], "measure": "on"},
}
REPLICAS = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 4}]}
MUON = {"optimiser": ADAMW | {"group": [{"kind": "muon", "match": ["*.weight"]}]}}


def batches_and_rates(folder):
    return [(line["batch_global"], line["lr"]) for line in lines(folder)]


@pytest.mark.parametrize("tables", [{}, REPLICAS], ids=["dense", "replicas"])
def test_seesaw_follows_its_formula(tables):
    expected, seen = {}, 0
    while seen < 960:
        decay = (1 + math.cos(math.pi * max(seen - 100, 0) / 860)) / 2
        batch = min(16 * 2 ** math.floor(-math.log2(decay)), 64)
        lr = 0.004 * min(1, (seen + batch) / 100) * decay * math.sqrt(batch / 16)
        expected[len(expected) + 1] = min(batch, 960 - seen), pytest.approx(lr)
        seen += batch
    folder = trained(SEESAW | tables, [0, 1]).folder
    found = {line["step"]: (line["batch_global"], line["lr"]) for line in lines(folder)}
    assert found == {step: expected[step] for step in found}
    assert max(found) == len(expected)
    assert [line["batch_global"] for line in plan(folder)] == [16, 32, 64]


def test_a_listed_plan_sets_the_batch_sizes_and_scales_the_learning_rate():
    batches = [16] * 32 + [32] * 8 + [8] * 24
    expected = [(batch, pytest.approx(0.004 * math.sqrt(batch / 16))) for batch in batches]
    assert batches_and_rates(trained(LISTED, [0, 1]).folder) == expected


@pytest.mark.parametrize("tree", [SEESAW, LISTED], ids=["seesaw", "listed"])
def test_a_scheduled_batch_size_resumes_with_the_same_bits(tree, tmp_path):
    reference = trained(tree, [0, 1])
    parts = reference.left_at(36, tmp_path / "parts")
    train(tree, 2, parts, [0, 1], resume="auto")
    assert plan(parts) == plan(reference.folder)
    assert parameters(parts) == parameters(reference.folder)


@pytest.mark.ci_cases("groups", "sketch")
@pytest.mark.parametrize(
    ("tables", "nodes"),
    [({}, [0, 1]), (MUON, [0, 0]), ({}, [0]), (REPLICAS, [0, 1])],
    ids=["groups", "muon", "pieces", "sketch"],
)
def test_a_policy_in_the_optimizers_metric_resumes_with_the_same_bits(tables, nodes, tmp_path):
    batch = {"kind": "cosine", "target": 0.9, "batch_global": 16, "batch_max": 64}
    batch |= {"check_every": 8, "measure": "on", "metric": "optimizer"}
    tree = BASE | tables | {"batch": batch, "train": {"steps": 104}}
    reference = trained(tree | {"checkpoint": {"every_steps": 91}}, nodes)
    assert len({line["batch_global"] for line in plan(reference.folder)}) > 1
    parts = reference.left_at(91, tmp_path / "parts")
    train(tree, len(nodes), parts, nodes, resume="auto")
    assert plan(parts) == plan(reference.folder)
    assert parameters(parts) == parameters(reference.folder)


def test_changing_the_metric_keeps_the_losses_and_resets_the_noise_estimate(tmp_path):
    euclidean, optimizer = (
        BASE | {"batch": {"measure": "on", "metric": metric}, "train": {"steps": 30}}
        for metric in ("euclidean", "optimizer")
    )
    plain, scaled = (
        trained(tree | {"checkpoint": {"every_steps": 25}}, [0, 1])
        for tree in (euclidean, optimizer)
    )
    assert losses(scaled.folder) == losses(plain.folder)
    assert lines(scaled.folder)[-1]["noise_s2"] > 100 * lines(plain.folder)[-1]["noise_s2"]
    parts = plain.left_at(25, tmp_path / "parts")
    train(optimizer | {"train": {"steps": 31}}, 2, parts, [0, 1], resume="auto")
    assert losses(parts)[30] == losses(plain.folder)[30]
    assert lines(parts)[-1]["bs_low"] is None
