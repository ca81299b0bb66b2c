"""Trains a small model with a batch size policy, and reads its plan."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from hpctrain.config.loader import load_config_from_dict
from hpctrain.runs.checkpoint import manifest
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP

TREE: dict[str, Any] = MLP | {"lr": {"base": 0.05}, "evaluate": {"every_epochs": 0}}
TREE["train"] = {"steps": 60}


def train(
    tree: dict[str, Any], size: int, folder: Path, node_of: list[int] | None = None, **options: Any
) -> list[TrainingResult]:
    loaded = load_config_from_dict(tree)
    return run_threads(
        size,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, **options)
        ),
        node_of=node_of,
    )


def parameters(folder: Path) -> dict[str, bytes]:
    """The tensors of the last checkpoint, bit for bit."""
    last = manifest.find_latest_checkpoint(folder / "checkpoints")
    assert last is not None
    return {path.name: path.read_bytes() for path in last.path.glob("*.safetensors")}


def plan(folder: Path) -> list[dict[str, Any]]:
    text = (folder / "batch_plan.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines()]
