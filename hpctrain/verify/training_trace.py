"""The trace that `verify` records of a script's training in one process, and its file I/O."""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch import load as torch_load  # bound now, before verify redirects the script's files
from torch import save as torch_save

from hpctrain.atomic_file import replace_atomically
from hpctrain.state import State

_PATHS = sysconfig.get_paths()
_LIBRARY_PATHS = (
    *{_PATHS[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")},
    str(Path(torch.__file__).parents[1]),  # the folder in which torch is installed
    str(Path(__file__).parents[1]),  # the hpctrain package
    "<",  # code without a file, such as "<frozen runpy>"
)


@dataclass
class EpochRecord:
    """The sample indices that one pass over a `DataLoader` has yielded."""

    line: str
    trains: bool
    first_step: int
    """The number of updates before this epoch."""
    dataset_hash: str = ""
    """A fingerprint that tells datasets apart; "" if unknown."""
    batches: list[list[int]] | None = field(default_factory=list)
    """The dataset indices of each batch; None if the samples have no integer indices."""
    remaining_indices: list[int] = field(default_factory=list)
    """The indices that would have followed if the epoch had not been shortened."""
    ended: bool = False
    """True if all of the epoch's indices are known."""
    had_backward: bool = False
    """True if a backward pass followed one of the epoch's batches."""
    has_set_epoch: bool = False
    """True if the sampler has a `set_epoch` method."""
    stream_workers: int = 0
    """The number of workers that were switched off, if several would read an `IterableDataset`."""

    def sample_indices(self) -> list[int]:
        """Return the dataset indices of the entire epoch, in the sampler's order."""
        return [index for batch in self.batches or () for index in batch] + self.remaining_indices


class ForwardPassRecord(NamedTuple):
    """One recorded call of a model: the optimizer step's number, input tensors and RNG state.

    An input that is part of an autograd graph is stored as None.
    """

    step: int
    inputs: list[Tensor | None]
    rng_state: State


class OptimizerUpdateRecord(NamedTuple):
    """The hyperparameters, full gradients and resulting parameters of one optimizer step."""

    settings: list[dict[str, Any]]
    gradients: list[Tensor | None]
    after: list[Tensor]


@dataclass
class StepRecord:
    """One process's record of one optimizer step, from the model's inputs to the new weights.

    Each list of tensors has one entry per parameter, compressed by a random projection.
    """

    number: int = 0
    lines: dict[str, str] = field(default_factory=dict)
    """The script's source lines of "forward", "backward", "clip between", "clip", "schedule" and
    "step".
    """
    inputs: list[str] = field(default_factory=list)
    """A hash of the model's inputs for each forward pass."""
    n_rows: int = 0
    """The number of input rows that the models got; each view of a sample counts."""
    n_loaded: int = 0
    """The number of samples that came from a `DataLoader`; 0 if unknown."""
    n_targets: float = 0.0
    """The number of targets that the losses counted; 0 if no such loss was seen."""
    losses: list[float] = field(default_factory=list)
    divisors: list[float] = field(default_factory=list)
    """Numbers by which the script has divided its losses, such as the count of a mask."""
    loss_is_sum: bool = False
    """True if a loss appears to be a sum over the batch rather than a mean."""
    rng_hashes: list[list[tuple[str, str]]] = field(default_factory=list)
    """Hashes of each torch RNG's state: when a batch arrived, and after the model's forward pass.
    """
    has_dropout: bool = False
    """True if dropout would have drawn random numbers."""
    buffers: dict[str, Tensor] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)
    before: list[Tensor] = field(default_factory=list)
    gradient: list[Tensor] = field(default_factory=list)
    """The gradients before clipping."""
    early_clipped: list[Tensor] = field(default_factory=list)
    """The unclipped gradients, if the script clipped them before its last backward pass."""
    clipped: list[bool] = field(default_factory=list)
    applied: list[Tensor] = field(default_factory=list)
    """The gradients as the optimizer received them."""
    state: list[Tensor] = field(default_factory=list)
    """The optimizer's state tensors before the update."""
    after: list[Tensor] = field(default_factory=list)
    lr: list[float] = field(default_factory=list)
    n_scheduler_steps: int = 0
    """The number of learning rate scheduler steps since the previous update."""
    plateau_metrics: list[float] = field(default_factory=list)
    """The values passed to `ReduceLROnPlateau.step` since the previous update."""
    uses_accelerate: bool = False
    """True if the scheduler is Accelerate's, which steps once per rank to count all their batches.
    """
    threshold: float = 0.0
    optimizer_averages: bool = False
    """True if the optimizer itself averages the gradients, as Horovod's does."""


@dataclass
class TrainingTrace:
    """Everything that one process recorded of a training script: steps, epochs and errors.

    It includes the inputs, seeds and weights that are needed to repeat the training in a single
    process.
    """

    steps: list[StepRecord] = field(default_factory=list)
    epochs: list[EpochRecord] = field(default_factory=list)
    error: str = ""
    """The reason why the script ended early; "" if it did not."""
    unfinished: str = ""
    """The reason why the last updates are missing, if the earlier ones can still be compared."""
    raised: list[tuple[float, str]] = field(default_factory=list)
    """The time and the formatted traceback of each error that the script itself raised."""
    n_replaced_inputs: int = 0
    """Number of model inputs that a replay replaced because they differed from the recording."""
    has_batch_norm: bool = False
    """True if a model has batch normalization in training mode."""
    has_sync_batch_norm: bool = False
    """True if its batch normalization uses the samples of all ranks."""
    attached: bool = False
    """True if the script has called `hpctrain.attach` or `hpctrain.reconcile`."""
    lossy: bool = False
    """True if gradients are quantized, sparsified or delayed in the exchange."""
    eps: float = 0.0
    """The machine epsilon of the parameters' dtype."""
    saved_files: dict[str, int] = field(default_factory=dict)
    """The number of updates that had been made when each file was saved."""
    loaded_file: str = ""
    """The first of the saved files that the script loaded."""
    passes: list[ForwardPassRecord] = field(default_factory=list)
    batch_rng_states: dict[str, list[tuple[int, State]]] = field(default_factory=dict)
    """Maps an epoch's key to one (number of earlier updates, RNG state) pair per batch."""
    seeds: dict[str, list[Any]] = field(default_factory=dict)
    loader_lengths: dict[str, list[int]] = field(default_factory=dict)
    """The results of `len(loader)`, by the source line that called it."""
    initial_weights: list[dict[str, Tensor]] = field(default_factory=list)
    """Each model's tensors at its first call. Only rank 0 keeps this and the following fields."""
    gradients_before_clip: list[list[Tensor | None]] = field(default_factory=list)
    """The full gradients before each clipping call."""
    updates: list[OptimizerUpdateRecord] = field(default_factory=list)


Steps = Sequence[StepRecord]
Traces = Sequence[TrainingTrace]


def save_atomic(obj: Any, path: Path) -> None:
    """Pickle an object to a file atomically, through a temporary file."""
    with replace_atomically(path, path.with_suffix(".part")) as temporary:
        torch_save(obj, temporary)


def load_pickled(path: Path, **options: Any) -> Any:
    """Load a pickled trace or other object; keyword arguments go to `torch.load`."""
    return torch_load(path, weights_only=False, **options)


def is_user_file(file: str) -> bool:
    """Return True if a source file is the user's own rather than a library's."""
    return not file.startswith(_LIBRARY_PATHS)


def user_code_location(frame: FrameType | None = None) -> str:
    """Return the innermost stack frame in the user's code, formatted as "train.py:31"."""
    frame = frame or sys._getframe(1)
    while frame is not None and not is_user_file(frame.f_code.co_filename):
        frame = frame.f_back
    if frame is None:
        return "the script"
    path = Path(frame.f_code.co_filename)
    cwd = Path.cwd()
    return f"{path.relative_to(cwd) if path.is_relative_to(cwd) else path}:{frame.f_lineno}"
