"""Entry point of one rank in one job of the resume test of `hpctrain verify`.

Usage: `python -m hpctrain.verify.resume_job FOLDER SECONDS train.py`. The script runs as in a real
job, with its dropout and its worker processes. FOLDER holds the job's plan, and receives each
rank's trace.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hpctrain import torch_compat
from hpctrain.data.nested_batch import tensors_of
from hpctrain.launch import torch_env
from hpctrain.transport.launcher_env import launch_from_environment
from hpctrain.verify import run_script, trace
from hpctrain.verify.recorder import parameters_of
from hpctrain.verify.save_redirect import divert_files, instead
from hpctrain.verify.short_epochs import shorten_epochs
from hpctrain.verify.state_snapshot import Snapshot, Value, Walk, script_variables, value_of
from hpctrain.verify.trace import Trace

_EPOCHS, _UPDATES = 12, 400
"""The uninterrupted run ends after this many epochs or updates at the latest."""
_ENOUGH_S, _LONGEST_S = 4.0, 20.0
"""Seconds of training after which it ends: once three epochs are done, and in any case."""


@dataclass(frozen=True)
class Plan:
    """Instructions for one job of the resume test: epoch length, seed, and when to stop."""

    saved: Path
    """The directory to which `torch.save` is redirected."""
    epoch: int
    """The number of updates to which epochs are shortened; 0 leaves them at full length."""
    passes: int
    """The number of micro-batches per update."""
    seed: int
    """The seed for the RNGs that the script does not seed itself."""
    stop: int = 0
    """The update of this job after which SIGUSR1 is raised; 0 for none."""
    last: int = 0
    """The update of this job after which the process ends; 0 lets rank 0 decide."""


@dataclass
class Update:
    """The inputs, losses and learning rates of one optimizer step, and the state after it."""

    epoch: float = 0.0
    line: str = ""
    inputs: list[Value] = field(default_factory=list)
    losses: list[Value] = field(default_factory=list)
    rates: list[Value] = field(default_factory=list)
    files: list[str] = field(default_factory=list)
    weights: list[tuple[str, Value]] = field(default_factory=list)
    state: Snapshot = field(default_factory=dict)


@dataclass
class Job(Trace):
    """The updates and state snapshots that one rank recorded in one job of the resume test."""

    made: list[Update] = field(default_factory=list)
    at_start: Snapshot = field(default_factory=dict)
    """The script's state just before the first batch, after everything was restored."""
    at_stop: Snapshot | None = None
    shortened: bool = False
    half_precision: bool = False


class JobRecorder:
    """Records a job's updates, and stops or exits it as planned. Every method is local."""

    def __init__(self, plan: Plan, folder: Path, rank: int, end: Callable[[], None]) -> None:
        self.trace, self.end, self.moved_s = Job(), end, time.monotonic()
        self.almost_done = False
        self._plan, self._decision, self._rank = plan, folder / "last", rank
        self._last = plan.last
        self._update = Update()
        self._given: dict[str, Any] = {}
        self._tracking: Any = None
        self._began_s = 0.0
        """The monotonic time at which the loop requested its first batch; 0 before that."""
        self._computing = self._stepping = 0

    def install(self) -> None:
        """Patch torch and `track` to record updates, shorten epochs and redirect saved files."""
        from hpctrain.custom_loop.resume.manager import Tracking

        instead(Tracking, "__init__", self._tracking_begins)
        instead(Tracking, Tracking.between.__name__, self._between)
        instead(nn.Module, "__call__", self._called)
        instead(Tensor, "backward", self._backward)
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)
        divert_files(self, self._plan.saved)
        if self._plan.epoch:
            shorten_epochs(self._plan.epoch, self._plan.passes, self._note_shortened)
        _seed(self._plan.seed + self._rank)

    def saved(self, file: str, name: str) -> None:
        """Record the name of a file that the script saves before the current update."""
        self._update.files.append(name)

    def loaded(self, file: str) -> None:
        """Ignore a file that the script loads; its effect shows in the state snapshots."""

    def _note_shortened(self) -> None:
        self.trace.shortened = True

    def _walk(self) -> Walk:
        with torch.no_grad():
            return Walk(script_variables(), self._given)

    def _tracking_begins(self, create: Any, manager: Any, *args: Any, **kwargs: Any) -> None:
        """Wrap the resume manager's constructor to capture the objects given to `track`."""
        _, models, objects, *_ = args
        if self._tracking is not None:
            self.end()  # a second training; the scratch run folder holds one
        self._tracking, self._given = manager, dict(objects)
        for number, model in enumerate(models):  # a trainer may hold them out of sight
            self._given.setdefault(f"model{number or ''}", model.given)
            self._given.setdefault(f"optimizer{number or ''}", model.optimizer)
        create(manager, *args, **kwargs)

    def _between(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Wrap the batch boundary to snapshot the script's state at its start and at a stop."""
        self.moved_s = time.monotonic()
        try:
            original(*args, **kwargs)
        except SystemExit:
            self.trace.at_stop = self._walk().found
            raise
        if not self._began_s:
            self._began_s, self._update = time.monotonic(), Update()
            self.trace.at_start = self._walk().found

    def _called(self, call: Any, /, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Wrap `nn.Module.__call__` to record the inputs of each outermost forward pass."""
        if self._computing or torch_compat.backward_pass_id() is not None:
            return call(module, *args, **kwargs)
        self.moved_s = time.monotonic()
        if torch.is_grad_enabled() and next(module.parameters(), None) is not None:
            self.trace.half_precision |= any(map(torch.is_autocast_enabled, ("cpu", "cuda")))
            tensors = [t for t in tensors_of((args, kwargs)) if isinstance(t, Tensor)]
            self._update.inputs += _values(t for t in tensors if t.grad_fn is None)
            self._computing += 1
            try:
                return call(module, *args, **kwargs)
            finally:
                self._computing -= 1
        return call(module, *args, **kwargs)

    def _backward(self, backward: Any, loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        self._update.losses += _values([loss])
        return backward(loss, *args, **kwargs)

    def _before_step(self, *_: Any) -> None:
        self._stepping += 1  # one optimizer may step another

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Record the finished update, and raise SIGUSR1 or exit if the plan says so."""
        self._stepping -= 1
        if self._stepping or not self._began_s or self.trace.at_stop is not None:
            return
        update, self._update, walk = self._update, Update(), self._walk()
        update.epoch, update.line = self._tracking.epoch, trace.script_line()
        update.state = walk.found
        update.rates = _values(group.get("lr") for group in optimizer.param_groups)
        for number, parameter in enumerate(parameters_of(optimizer)):
            name = walk.names.get(id(parameter), f"parameter {number}")
            update.weights += [(name, value) for value in _values([parameter])]
            self.trace.half_precision |= parameter.element_size() < 4
        self.trace.made.append(update)
        self.moved_s, count = time.monotonic(), len(self.trace.made)
        if count == self._plan.stop:
            signal.raise_signal(signal.SIGUSR1)
        self._last = self._last or self._decide(count, update.epoch)
        if self._last and count >= self._last:
            self.end()

    def _decide(self, count: int, epoch: float) -> int:
        """Return the update at which the uninterrupted run ends, or 0 if not yet decided.

        Rank 0 announces it through a file, two updates ahead.
        """
        spent_s = time.monotonic() - self._began_s
        is_long = spent_s > (_ENOUGH_S if epoch >= 3 else _LONGEST_S) and count >= 4
        if self._rank == 0 and (is_long or epoch >= _EPOCHS or count + 2 >= _UPDATES):
            trace.write(count + 2, self._decision)
        return int(trace.read(self._decision)) if self._decision.exists() else 0


def _values(values: Any) -> list[Value]:
    return [value for value in map(value_of, values) if value is not None]


def _seed(seed: int) -> None:
    """Seed the RNGs that the script leaves unseeded, so that two launches can be compared."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - scripts draw from the global generator
    seeds = itertools.count(seed << 20)
    instead(np.random, "default_rng", lambda f, seed=None: f(next(seeds) if seed is None else seed))


def main(folder: Path, limit_s: float, argv: list[str]) -> None:
    """Run the script as the plan in `folder` says, then exit the process. Collective."""
    launch = launch_from_environment()
    os.environ.update(torch_env.variables(launch, folder, argv))

    def end() -> None:
        run_script.end_rank(recorder.trace, folder, launch.rank, launch.size or 1)

    recorder = JobRecorder(trace.read(folder / "plan"), folder, launch.rank, end)
    recorder.install()
    run_script.run(argv, recorder, limit_s)


if __name__ == "__main__":
    from hpctrain.verify import resume_job  # pickles must name this module, not __main__

    resume_job.main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
