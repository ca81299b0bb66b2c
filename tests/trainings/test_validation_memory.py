"""Validation, `evaluate` and `predict` fit where a training pass fits, and `check` counts them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.analysis.memory_estimate import estimate_rank_memory
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.trainer import memory_report
from hpctrain.trainer.trainer_builder import ProcessGroupInfo
from hpctrain.transport.threads import run_threads
from tests.support.device_training import TREE, train

PASSES = []
"""The sizes of the passes in eval mode."""


class Watched(nn.Embedding):
    def __init__(self, spec):
        super().__init__(spec.n_outputs, spec.n_outputs)

    def forward(self, tokens):
        if not self.training:
            PASSES.append(len(tokens))
        return super().forward(tokens)


def tokens():
    ids = torch.arange(400).reshape(100, 4) % 5
    samples = torch.utils.data.TensorDataset(ids, ids)
    return samples, samples


RUN = TREE | {
    "data": {"kind": f"{__name__}:tokens", "task": "language", "n_outputs": 5},
    "model": {"kind": f"{__name__}:Watched"},
    "batch": {"batch_global": 16},
    "train": {"steps": 1, "device": "cpu"},
}


def pop_largest_pass():
    largest = max(PASSES)
    PASSES.clear()
    return largest


@pytest.mark.parametrize(
    ("tables", "size"),
    [
        ({}, 8),
        ({"batch": {"batch_global": 16, "micro_batch": 4}}, 4),
        ({"evaluate": {"batch": 20}}, 20),
    ],
    ids=["share", "micro-batch", "given"],
)
def test_no_default_pass_is_larger_than_a_training_pass(tables, size, tmp_path):
    folder = tmp_path / "run"
    PASSES.clear()
    train(RUN | tables, folder)
    assert pop_largest_pass() == size

    loaded = load_config(folder / "config.toml")
    run_threads(1, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), folder))
    assert pop_largest_pass() == size

    np.save(tmp_path / "new.npy", np.ones((30, 4), np.int64))
    assert len(hpctrain.predict(folder, tmp_path / "new.npy")) == 30
    assert pop_largest_pass() == size


@pytest.mark.parametrize(("shape", "size"), [((20,), 250), ((16000,), 8), ((1, 8, 8), 8)])
def test_only_short_rows_of_numbers_keep_the_whole_default_batch(shape, size):
    spec = Spec("classification", shape, "float32", 2)
    assert load_config_from_dict(RUN).run.eval_batch(2, spec) == size


def test_a_shrunk_batch_leaves_no_single_sample(tmp_path):
    PASSES.clear()
    train(RUN | {"batch": {"batch_global": 14}}, tmp_path / "run")  # A rank has 7 * 7 + 1 samples.
    assert sum(size == 6 for size in PASSES) >= 12


@pytest.mark.parametrize(("batch", "size"), [(250, 8), (20, 20), (1000, 50)])
def test_check_reads_the_peak_after_a_validation_pass(batch, size, monkeypatch):
    measured = []

    def read_peak(device):
        measured.append(pop_largest_pass())
        return 0

    PASSES.clear()
    monkeypatch.setattr(memory_report, "peak_memory_bytes", read_peak)
    estimate_rank_memory(load_config_from_dict(RUN | {"evaluate": {"batch": batch}}), ranks=2)
    assert measured == [size]
