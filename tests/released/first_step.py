"""Records the state that a resumed run restores, and its state one step later.

Rounding changes which elements top-k selects later, so its runs are compared at these two moments.
As a program, this file runs a released script, and each rank writes `first-step.RANK.pt`:

    mpirun -n 2 hpctrain run --ddp first_step.py script.py KIND
"""

from __future__ import annotations

import runpy
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

import hpctrain
from hpctrain.batch.policy import Decision
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.trainer.trainer import Trainer
from tests.support.stored_runs import stored_path

TOPK_RUNS = {
    "0.1.0/topk": (2, 1),
    "0.1.0-3dc830d/topk-adamw": (2, 1),
    "0.1.0-3dc830d/topk-owner": (2, 1),
    "0.6.0/topk-groups": (4, 1),
    "0.6.0/full": (8, 2),
    "0.7.0/topk-adamw-gradient": (2, 1),
    "0.7.0/topk-adamw-update": (2, 1),
    "0.7.0/topk-slice-leaders": (4, 1),
    "0.8.0/topk-adam-rule": (2, 1),
    "0.8.0/topk-slice-leaders-sgd": (8, 2),
    "0.9.0/topk-slice-leaders-adamw": (8, 2),
    "0.9.0/topk-slice-leaders-sgd": (4, 4),
    "0.10.0/topk-adamw-defaults": (8, 1),
    "0.10.0/topk-penalized-table": (2, 1),
}
"""The configured runs with a top-k exchange, and their numbers of ranks in all and per node."""
TOPK_SCRIPTS = {
    "0.1.0-3dc830d/own-topk": 2,
    "0.3.0/exchange-topk": 2,
    "0.6.0/exchange-topk-flat": 4,
    "0.7.0/exchange-topk-adamw": 2,
}
"""The runs of scripts with a top-k exchange, and their numbers of ranks."""
COMPONENTS = ("model", "optimiser", "optimizer", "exchange", "sync", "batch", "clock")
MOMENTS = ("restored", "stepped")

Recording = dict[str, dict[str, Any]]
"""The tensors and numbers of all ranks by name, for each of the `MOMENTS`."""


class _Recorder:
    def __init__(self) -> None:
        self.recording: Recording = {moment: {} for moment in MOMENTS}
        self._steps_of_rank: Counter[int] = Counter()

    def begin_step(self, rank: int, collect_state: Callable[[], dict[str, Any]]) -> None:
        steps = self._steps_of_rank[rank]
        self._steps_of_rank[rank] += 1
        if steps >= len(MOMENTS):
            return
        values = self.recording[MOMENTS[steps]]
        for component, state in collect_state().items():
            if not component.startswith(COMPONENTS):
                continue
            for name, placed in state.tensors.items():
                values[f"rank {rank}: {component}.{name}"] = placed.tensor.detach().cpu().clone()
            for name, counter in state.counters.items():
                if type(counter) in (int, float):
                    values[f"rank {rank}: {component}.{name}"] = counter


@contextmanager
def record_first_step() -> Iterator[Recording]:
    """Record all ranks of the configured run that trains in the block."""
    recorder = _Recorder()
    begin_step = Trainer.choose_next_batch_size

    def record_and_begin_step(trainer: Trainer) -> Decision:
        recorder.begin_step(trainer.ctx.comm.rank, trainer.state_dict)
        return begin_step(trainer)

    with patch.object(Trainer, "choose_next_batch_size", record_and_begin_step):
        yield recorder.recording


@contextmanager
def record_first_script_step() -> Iterator[Recording]:
    """Record this process's ranks of a script whose model is one `nn.Sequential`."""
    recorder = _Recorder()
    forward = nn.Sequential.forward
    create = ScriptCheckpointState.__init__
    own = threading.local()  # ranks may be threads

    def note_and_create(state: ScriptCheckpointState, comm: Any, *args: Any, **named: Any) -> None:
        own.state, own.rank = state, comm.rank
        create(state, comm, *args, **named)

    def record_and_forward(model: nn.Sequential, inputs: torch.Tensor) -> Any:
        recorder.begin_step(own.rank, own.state.collect_state)
        return forward(model, inputs)

    with (
        patch.object(ScriptCheckpointState, "__init__", note_and_create),
        patch.object(nn.Sequential, "forward", record_and_forward),
    ):
        yield recorder.recording


def record_script(script: str) -> None:
    """Run one rank of a script, and write its recording."""
    with record_first_script_step() as recording:
        runpy.run_path(script, run_name="__main__")
    torch.save(recording, f"first-step.{hpctrain.rank()}.pt")


def read_script_recording(folder: Path) -> Recording:
    """Join the recordings that the ranks of a script wrote in their working directory."""
    recording: Recording = {moment: {} for moment in MOMENTS}
    for path in sorted(folder.glob("first-step.*.pt")):
        for moment, values in torch.load(path, weights_only=True).items():
            recording[moment] |= values
    return recording


def recording_release(name: str) -> str:
    """Return the release that recorded a run's first step: its own, or 0.8.0 for an older run."""
    release = name.partition("/")[0]
    major, minor = map(int, release.split(".")[:2])
    return release if (major, minor) >= (0, 8) else "0.8.0"


def assert_same_first_step(actual: Recording, name: str) -> None:
    """Compare with the recording of a run such as "0.6.0/full". New entries are allowed."""
    path = stored_path(f"{recording_release(name)}/first-steps/{name}.pt")
    expected = torch.load(path, weights_only=True)
    for moment, tolerance in (("restored", 0), ("stepped", 1e-5)):
        assert expected[moment]
        for key, value in expected[moment].items():
            if key.endswith(".bucket_version"):  # it is no longer saved
                continue
            wanted = torch.as_tensor(value, dtype=torch.float64)
            found = torch.as_tensor(actual[moment][key], dtype=torch.float64)
            # A sum can cancel, so its rounding is relative to the tensor's largest element.
            largest = max(wanted[wanted.isfinite()].abs().tolist(), default=0)
            label = f"{moment}, {key}"
            if tolerance and wanted.numel() > 100:
                found = _without_one_float16_step(found, wanted, largest)
            torch.testing.assert_close(
                {label: found}, {label: wanted}, rtol=0, atol=tolerance * largest, equal_nan=True
            )


def assert_bases_move_alike(actual: Recording, name: str) -> None:
    """Compare the low-rank part's running means after one step with those of the release.

    They depend on no selection, so any device agrees up to the rounding of the factors to bfloat16.
    They differ if the stored values have reached other matrices than their own.
    """
    path = stored_path(f"{recording_release(name)}/first-steps/{name}.pt")
    expected = torch.load(path, weights_only=True)
    ((key, wanted),) = expected["stepped"].items()
    movement = (wanted - expected["restored"][key]).norm()
    assert (actual["stepped"][key] - wanted).norm() < 0.02 * movement


def _without_one_float16_step(
    found: torch.Tensor, wanted: torch.Tensor, largest: float
) -> torch.Tensor:
    """Forgive the worst element if it is off by no more than a rounding to float16.

    A sent value can lie so close to a tie that another processor rounds it the other way.
    """
    errors = (found - wanted).abs().nan_to_num()
    is_worst = torch.arange(errors.numel()).view_as(errors) == errors.argmax()
    is_rounding = found.isfinite() & (errors <= largest * torch.finfo(torch.float16).eps)
    return torch.where(is_worst & is_rounding, wanted, found)


if __name__ == "__main__":
    del sys.argv[0]
    record_script(sys.argv[0])
