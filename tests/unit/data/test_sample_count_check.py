"""Tests that nodes with different copies of the data are rejected before training."""

from __future__ import annotations

import itertools
import sys
import types

import pytest
import torch
from torch.utils.data import TensorDataset

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads


def test_ranks_with_different_sample_counts_are_refused(monkeypatch):
    counts = itertools.cycle([40, 36])
    module = types.ModuleType("mine")

    def load():
        count = next(counts)
        dataset = TensorDataset(torch.ones(count, 3), torch.arange(count) % 2)
        return dataset, dataset

    module.load = load
    monkeypatch.setitem(sys.modules, "mine", module)
    loaded = load_config_from_dict(
        {
            "data": {"kind": "mine:load", "n_outputs": 2}, "model": {"kind": "logistic"},
            "lr": {"base": 0.1}, "batch": {"batch_global": 8}, "train": {"steps": 2},
        }
    )  # fmt: skip
    message = r"different data: (40|36) training and .*; (40|36) training .* data\.stage"
    with pytest.raises(RankError, match=message):
        run_threads(
            2,
            lambda comm: run_training(
                ProcessGroupInfo(comm), loaded, TrainCommandOptions(dry_run=True)
            ),
            node_of=[0, 1],
        )
