"""What one process saw of a script, as it is kept and compared."""

from __future__ import annotations

import sys
import sysconfig
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch import load as torch_load  # by these names also when a script's own go elsewhere
from torch import save as torch_save

from hpctrain.state import State

_PATHS = sysconfig.get_paths()
_LIBRARIES = (
    *{_PATHS[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")},
    *(str(Path(file).parents[1]) for file in (torch.__file__, __file__)),
    "<",
)


@dataclass
class Epoch:
    """A pass over a `DataLoader`."""

    line: str
    trains: bool
    step: int
    """Updates before it."""
    data: str = ""
    """Tells data sets apart; "" where that is unknown."""
    batches: list[list[int]] | None = field(default_factory=list)
    """Places in the data set, batch by batch; None where samples have none."""
    rest: list[int] = field(default_factory=list)
    """What would have come, had the pass not been cut short."""
    ended: bool = False
    """Whether all its places are known."""
    learnt: bool = False
    """Whether a backward pass followed on one of its batches."""
    reseeded: bool = False
    """Whether its sampler has a `set_epoch`."""

    def samples(self) -> list[int]:
        """All of them, in their order."""
        return [place for batch in self.batches or () for place in batch] + self.rest


class Pass(NamedTuple):
    """Of a model: updates before it, its tensors (None with a graph), the random state."""

    step: int
    inputs: list[Tensor | None]
    random: State


class Update(NamedTuple):
    """Of an optimizer: its groups' settings, its gradients, and its parameters afterwards."""

    settings: list[dict[str, Any]]
    gradients: list[Tensor | None]
    after: list[Tensor]


@dataclass
class Step:
    """An update, with what led to it. Lists of tensors are sketches, one for each parameter."""

    number: int = 0
    lines: dict[str, str] = field(default_factory=dict)
    """Of the script: "forward", "backward", "clip between", "clip", "schedule" and "step"."""
    inputs: list[str] = field(default_factory=list)
    """Of what the models got, pass by pass."""
    rows: int = 0
    """Samples that the models got, each view of one counted."""
    given: int = 0
    """Samples that came from a `DataLoader`; 0 where that is unknown."""
    counted: float = 0.0
    """Targets that the losses counted; 0 where no such loss was seen."""
    losses: list[float] = field(default_factory=list)
    divisors: list[float] = field(default_factory=list)
    """Numbers by which the script has divided its losses, such as the count of a mask."""
    sums: bool = False
    """Whether a loss seems to be a sum over the batch."""
    draws: list[list[tuple[str, str]]] = field(default_factory=list)
    """Digests of each of torch's generators, before and after what comes between a batch and the
    end of the model's forward pass.
    """
    masked: bool = False
    """Whether dropout would have drawn from them."""
    buffers: dict[str, Tensor] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)
    before: list[Tensor] = field(default_factory=list)
    gradient: list[Tensor] = field(default_factory=list)
    """Before it was clipped."""
    between: list[Tensor] = field(default_factory=list)
    """What was clipped before the last backward pass, and how it was until then."""
    clipped: list[bool] = field(default_factory=list)
    used: list[Tensor] = field(default_factory=list)
    """Gradients as the optimizer got them."""
    state: list[Tensor] = field(default_factory=list)
    """Of the optimizer, before the update."""
    after: list[Tensor] = field(default_factory=list)
    lr: list[float] = field(default_factory=list)
    schedules: int = 0
    """How often a schedule has gone on since the last update."""
    watched: list[float] = field(default_factory=list)
    """What `ReduceLROnPlateau` got since the last update."""
    accelerated: bool = False
    """Whether that is Accelerate's, which goes on for each rank, and counts their batches too."""
    threshold: float = 0.0
    averages: bool = False
    """Whether the optimizer itself averages gradients, as Horovod's."""


@dataclass
class Trace:
    """All that one process saw, and what a repetition needs."""

    steps: list[Step] = field(default_factory=list)
    epochs: list[Epoch] = field(default_factory=list)
    error: str = ""
    """Why it ended early."""
    unfinished: str = ""
    """Why the last updates are missing, where the earlier ones can be compared."""
    raised: list[tuple[float, str]] = field(default_factory=list)
    """When, and the script's own error as Python shows it."""
    replaced: int = 0
    """Inputs of models that a repetition had to replace, since the script made others."""
    normalises: bool = False
    """Whether a model has batch normalisation that learns."""
    synced: bool = False
    """Whether that sees the samples of all ranks."""
    attached: bool = False
    """Whether the script has called `hpctrain.attach` or `hpctrain.reconcile`."""
    lossy: bool = False
    """Whether gradients are sent with fewer bits, or not whole."""
    eps: float = 0.0
    """Of the parameters' type."""
    saved: dict[str, int] = field(default_factory=dict)
    """Updates before each file was written."""
    loaded: str = ""
    """The first of these files that was read."""
    passes: list[Pass] = field(default_factory=list)
    delivered: dict[str, list[tuple[int, State]]] = field(default_factory=dict)
    """Updates before each batch, and the random state as it came; by the place of the epoch."""
    seeds: dict[str, list[Any]] = field(default_factory=dict)
    lengths: dict[str, list[int]] = field(default_factory=dict)
    """Of its loaders, by the line that asks."""
    starts: list[dict[str, Tensor]] = field(default_factory=list)
    """Of each model, when it was first called. This and what follows only rank 0 keeps."""
    clippings: list[list[Tensor | None]] = field(default_factory=list)
    """Gradients before each."""
    updates: list[Update] = field(default_factory=list)


def write(what: Any, path: Path) -> None:
    """Whole or not at all. Local."""
    torch_save(what, path.with_suffix(".part"))
    path.with_suffix(".part").rename(path)


def read(path: Path, **where: Any) -> Any:
    """What `write` has written; `where` as for `torch.load`. Local."""
    return torch_load(path, weights_only=False, **where)


def is_script(file: str) -> bool:
    """Whether a source file is the user's own, and no library's. Local."""
    return not file.startswith(_LIBRARIES)


def script_line(frame: FrameType | None = None) -> str:
    """Where the script is at present, as "train.py:31": the innermost line that is no library's."""
    frame = frame or sys._getframe(1)
    while frame is not None and not is_script(frame.f_code.co_filename):
        frame = frame.f_back
    if frame is None:
        return "the script"
    path, here = Path(frame.f_code.co_filename), Path.cwd()
    return f"{path.relative_to(here) if path.is_relative_to(here) else path}:{frame.f_lineno}"
