"""Adaptive batch sizes over MPI and Horovod: ranks agree, and a plan replays bitwise."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from tests.support.golden_run import MLP, step_losses
from tests.support.needs import HOROVOD

pytestmark = pytest.mark.slow

TREE: dict[str, Any] = MLP | {"lr": {"kind": "adascale", "base": 0.05, "reference_batch": 8}}
TREE["train"] = {"epochs": 1}
SHARE = 4
"""Most samples of a pass, in the run and in its replay."""


def run(comm, tree: dict[str, Any], folder: Path, resume: str = "never") -> list[float]:
    """Every step's loss, as rank 0 recorded it."""
    run_training(
        ProcessGroupInfo(comm),
        load_config_from_dict(tree),
        TrainCommandOptions(out=folder, resume=resume),
    )
    comm.barrier()
    return step_losses(folder)


def plan(folder: Path) -> list[dict[str, Any]]:
    text = (folder / "batch_plan.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines()]


@pytest.mark.ci_ranks(3)
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("backend", [HOROVOD, "mpi"])
def test_goodput_is_replayed_bitwise(comm, rank_tmp_path, backend):
    """Goodput decides by measured times, so only the recorded plan can repeat a run."""
    exchange = {"dense_backend": backend, "bucket_mib": 0.002}
    batch = {"kind": "goodput", "batch_global": 8, "batch_max": 64, "micro_batch": SHARE}
    tree = TREE | {"exchange": exchange, "batch": batch}
    first = run(comm, tree, rank_tmp_path / "first")
    decided = plan(rank_tmp_path / "first")
    assert [line["samples"] for line in decided] == sorted({line["samples"] for line in decided})
    assert len(decided) > 3
    tree["batch"] = {"kind": "replay", "plan": str(rank_tmp_path / "first"), "batch_global": 8}
    tree["batch"] |= {"micro_batch": SHARE, "measure": "on" if comm.size == 1 else "auto"}
    assert run(comm, tree, rank_tmp_path / "second") == first


@pytest.mark.ci_ranks(2)
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("kind", ["dense", "topk"])
def test_noise_based_batch_sizes_are_the_same_after_a_resume(comm, rank_tmp_path, kind):
    exchange = {"kind": kind, "bucket_mib": 0.002} | ({"density": 0.1} if kind == "topk" else {})
    batch = {"kind": "cosine", "batch_global": 16, "batch_max": 64, "measure": "on"}
    tree = MLP | {"exchange": exchange, "batch": batch | {"check_every": 8}}
    tree |= {"lr": {"base": 0.02}, "train": {"steps": 72}}
    uninterrupted = run(comm, tree, rank_tmp_path / "whole")
    assert len({line["batch_global"] for line in plan(rank_tmp_path / "whole")}) > 1
    run(comm, tree | {"train": {"steps": 51}}, rank_tmp_path / "parts")
    assert run(comm, tree, rank_tmp_path / "parts", resume="auto") == uninterrupted
    assert plan(rank_tmp_path / "parts") == plan(rank_tmp_path / "whole")
