"""What a part of the GPU benchmark is, and what it gets on each of its ranks."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from hpctrain.transport.communicator import Communicator

ROOT = Path(__file__).resolve().parents[2]
Tree = dict[str, Any]
MESSAGE_PREFIX = "gpu benchmark: "
"""Marks the lines of the ranks' output that are meant for `runner.py`."""
_DESTROYED_GROUPS: list[object] = []


@dataclass(frozen=True)
class Options:
    """The options of the command line that concern the parts."""

    tiny: bool = False
    profile: bool = False
    reference: bool = False

    @property
    def device(self) -> str:
        return "cpu" if self.tiny else "cuda"

    @property
    def n_gpus(self) -> int:
        return 2 if self.tiny else torch.cuda.device_count()

    @property
    def kernel_keys(self) -> Tree:
        """The keys of [exchange] that choose the kernels of top-k and of 4 bits."""
        return {"gpu_kernel": "torch"} if self.reference else {}

    @property
    def expects_triton(self) -> bool:
        return not (self.tiny or self.reference)


@dataclass
class GpuBenchmark:
    """One rank's view of the part that is running."""

    name: str
    options: Options
    comm: Communicator
    folder: Path
    """An empty folder, which all ranks share and which is removed afterward."""
    results: Tree = field(default_factory=dict)

    def record_result(self, detail: str, value: object, text: str, *, good: bool = True) -> None:
        """Report a result at once. `detail` tells several results of one part apart."""
        name = f"{self.name}: {detail}" if detail else self.name
        self.results[name] = value
        if self.comm.rank == 0:
            send_message("result", name=name, value=value, text=text, good=good)

    def synchronize(self) -> None:
        """Wait until the GPU has done all its work."""
        if not self.options.tiny:
            torch.cuda.synchronize()


@dataclass(frozen=True)
class Part:
    """A check or a timing."""

    run: Callable[[GpuBenchmark], None]
    """Runs on every rank."""
    ranks: int = 1
    """The size of its job, or `ALL_GPUS`."""
    needs_s: float = 10.0
    """It is left out if less time is left."""


ALL_GPUS = 0
"""As `Part.ranks`: one rank for each GPU, of which there must be several."""


def destroy_process_group() -> None:
    """Destroy torch's default process group, but keep its object until the rank ends.

    The callbacks of DDP's hooks refer to the group, and one of Gloo's threads frees them. If they
    held the last reference, that thread would join itself, which aborts the rank.
    """
    _DESTROYED_GROUPS.append(dist.group.WORLD)
    dist.destroy_process_group()


def send_message(kind: str, **fields: object) -> None:
    """Write a line for `runner.py`, also while the standard output is redirected."""
    line = MESSAGE_PREFIX + json.dumps({"kind": kind, **fields}, default=str)
    print(f"\n{line}", file=sys.__stdout__, flush=True)
