"""Trainings on threads that several tests look at: each is done once per process."""

from __future__ import annotations

import atexit
import json
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads


@dataclass(frozen=True)
class Trained:
    """A run that is over; its folder is for reading."""

    folder: Path
    outcomes: list[TrainingResult]

    def saved(self) -> list[int]:
        """The steps of which there are checkpoints."""
        names = [path.name for path in (self.folder / "checkpoints").iterdir()]
        return sorted(int(name.removeprefix("step-")) for name in names)

    def left_at(self, step: int, to: Path) -> Path:
        """A copy of the folder as a kill after the checkpoint of `step` had left it."""
        shutil.copytree(self.folder, to)
        kept = f"step-{step:08d}"
        for path in (to / "checkpoints").iterdir():
            if path.name > kept:
                shutil.rmtree(path)
        assert (to / "checkpoints" / kept).is_dir()
        return to


_SCRATCH = Path(tempfile.mkdtemp(prefix="hpctrain-trained-"))
atexit.register(shutil.rmtree, _SCRATCH, ignore_errors=True)
_RUNS: dict[str, Trained] = {}


def trained(tree: dict[str, Any], node_of: list[int]) -> Trained:
    """The run of this configuration, on threads that are ranks of these nodes."""
    key = json.dumps([tree, node_of], sort_keys=True)
    if key not in _RUNS:
        loaded, folder = load_config_from_dict(tree), _SCRATCH / str(len(_RUNS)) / "run"
        outcomes = run_threads(
            len(node_of),
            lambda comm: run_training(
                ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder)
            ),
            node_of=node_of,
        )
        _RUNS[key] = Trained(folder, outcomes)
    return _RUNS[key]


def checkpoint(folder: Path, step: int) -> Path:
    return folder / f"checkpoints/step-{step:08d}"


def assert_equal_checkpoints(first: Path, second: Path, step: int) -> None:
    names = {path.name for path in checkpoint(first, step).glob("*.safetensors")}
    assert names == {path.name for path in checkpoint(second, step).glob("*.safetensors")}
    for name in names:
        first_tensors, other = (
            load_file(checkpoint(folder, step) / name) for folder in (first, second)
        )
        assert first_tensors.keys() == other.keys()
        for key in first_tensors:
            assert first_tensors[key].numpy().tobytes() == other[key].numpy().tobytes(), (name, key)
