"""Entry point of one rank in one job of the resume test of `hpctrain verify`.

Usage: `python -m hpctrain.verify.resume_test_job FOLDER SECONDS train.py`. The script runs as in a
real job, with its dropout and its worker processes. FOLDER holds the job's plan, and receives each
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
from torch.optim import optimizer as torch_optimizer

from hpctrain import torch_compat
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.resume.phases import Phase
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.errors import EXIT_STOPPED
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.launch import torch_distributed_env
from hpctrain.verify import run_user_script, state_snapshot, training_trace
from hpctrain.verify.monkeypatch import monkeypatch
from hpctrain.verify.state_snapshot import ScriptStateCollector, StateSnapshot, ValueSummary
from hpctrain.verify.training_trace import TrainingTrace
from hpctrain.verify.trial_files.protection import protect_files
from hpctrain.verify.truncate_epochs import shorten_epochs

_FIRST_SEED = 1000
_MAX_EPOCHS = 12
_MAX_UPDATES = 400
"""The uninterrupted run ends after this many epochs or updates at the latest."""
_MIN_TRAINING_S = 4.0
_MAX_TRAINING_S = 20.0
"""Time limits of the uninterrupted run.

It ends after `_MIN_TRAINING_S` if `_MIN_EPOCHS` are done, and otherwise after `_MAX_TRAINING_S`.
"""
_MIN_EPOCHS = 3
_MIN_UPDATES = 4
_NOTICE_UPDATES = 2
"""Rank 0 announces the last update this far ahead, so that all ranks learn of it in time."""


@dataclass(frozen=True)
class ResumeJobSettings:
    """The settings for one launch of a script in the test that stops and resumes its training.

    They give the epoch length, the seed, and the step after which to stop.
    """

    layer_name: str
    """The subfolder of the scratch folder that takes the files that the script writes."""
    updates_per_epoch: int
    """The number of updates to which epochs are shortened; 0 leaves them at full length."""
    batches_per_update: int
    """The number of micro-batches per update."""
    seed: int
    """The hash seed of this job."""
    stop_after: int = 0
    """The update of this job after which SIGUSR1 is raised; 0 for none."""
    last_update: int = 0
    """The update of this job after which the process ends; 0 lets rank 0 decide."""
    last_loop: int | None = None
    """The number of the loop at whose end the process ends, as if it were killed there."""


@dataclass
class ResumeStepRecord:
    """The inputs, losses and learning rates of one optimizer step, and the script's state after it.

    These records are compared to test whether a resumed script trains like an uninterrupted one.
    """

    epoch: float = 0.0
    line: str = ""
    inputs: list[ValueSummary] = field(default_factory=list)
    losses: list[ValueSummary] = field(default_factory=list)
    learning_rates: list[ValueSummary] = field(default_factory=list)
    files: list[str] = field(default_factory=list)
    weights: list[tuple[str, ValueSummary]] = field(default_factory=list)
    state: StateSnapshot = field(default_factory=dict)
    loop: int = 0
    """The number of the outermost loop over `epochs` or `steps` that began last."""
    ends_loop: bool = False
    """True for the last update of a loop that has run to its end."""


@dataclass
class ResumeJobTrace(TrainingTrace):
    """One rank's recording of one launch of a script whose checkpoint resume is being tested.

    It holds each optimizer step, and the script's variables at the start and at the stop.
    """

    history: list[ResumeStepRecord] = field(default_factory=list)
    at_start: StateSnapshot = field(default_factory=dict)
    """The script's state just before the first batch, after everything was restored."""
    at_stop: StateSnapshot | None = None
    shortened: bool = False
    half_precision: bool = False
    at_loop_end: ResumeStepRecord | None = None
    """The weights and learning rates at the end of the plan's `last_loop`."""


class ResumeJobRecorder:
    """Records a script's optimizer steps and interrupts it at a chosen one, to test its resume.

    Every method is local.
    """

    def __init__(
        self, plan: ResumeJobSettings, folder: Path, rank: int, end: Callable[[], None]
    ) -> None:
        self.trace = ResumeJobTrace()
        self.end = end
        self.last_progress_s = time.monotonic()
        self.is_in_final_steps = False
        self._plan = plan
        self._last_update_file = folder / "last"
        self._rank = rank
        self._last_update = plan.last_update
        self._update = ResumeStepRecord()
        self._tracked_objects: dict[str, Any] = {}
        self._manager: Any = None
        self._loop_start_s = 0.0
        """The monotonic time at which the loop requested its first batch; 0 before that."""
        self._is_in_loop = False
        self._forward_depth = 0
        self._step_depth = 0

    def install_recording_hooks(self) -> None:
        """Monkeypatch torch and `hpctrain.track` so that the script's training steps are recorded.

        It also shortens epochs and seeds the RNGs.
        """
        from hpctrain.custom_loop.resume.resume_manager import ResumeManager

        monkeypatch(ResumeManager, "__init__", self._capture_tracked)
        monkeypatch(ResumeManager, "on_batch_boundary", self._snapshot_at_start_or_stop)
        monkeypatch(ResumeManager, "_end_outer_loop", self._record_loop_end)
        monkeypatch(nn.Module, "__call__", self._record_inputs)
        monkeypatch(Tensor, "backward", self._record_loss)
        torch_optimizer.register_optimizer_step_pre_hook(self._before_optimizer_step)
        torch_optimizer.register_optimizer_step_post_hook(self._after_optimizer_step)
        monkeypatch(torch, "save", self._record_saved_file)
        if updates := self._plan.updates_per_epoch:
            shorten_epochs(updates, self._plan.batches_per_update, self._on_epoch_shortened)
        _seed_unseeded_rngs(_FIRST_SEED + self._rank)  # a run's jobs all begin with the same draws

    def _record_saved_file(self, save: Any, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        """Record the name of a file that the script saves before its next optimizer step."""
        if isinstance(f, str | os.PathLike):
            self._update.files.append(os.path.basename(f))
        save(obj, f, *args, **kwargs)

    def _on_epoch_shortened(self) -> None:
        self.trace.shortened = True

    def _snapshot_script_state(self) -> ScriptStateCollector:
        with torch.no_grad():
            variables = state_snapshot.iter_script_variables()
            return ScriptStateCollector(variables, self._tracked_objects)

    def _capture_tracked(self, create: Any, manager: Any, *args: Any, **kwargs: Any) -> None:
        """Wrap `ResumeManager.__init__` to note the objects that the script wants checkpointed.

        These are the ones that it passes to `hpctrain.track`.
        """
        _, models, objects, *_ = args
        if self._manager is not None:
            # The script starts a second training, but the scratch run folder holds only one.
            self.end()
        self._manager = manager
        self._tracked_objects = dict(objects)
        # Add the models and optimizers explicitly, because a framework's trainer may keep them
        # where the script's variables do not reach.
        for number, model in enumerate(models):
            suffix = str(number) if number else ""
            self._tracked_objects.setdefault(f"model{suffix}", model.user_model)
            self._tracked_objects.setdefault(f"optimizer{suffix}", model.optimizer)
        create(manager, *args, **kwargs)

    def _snapshot_at_start_or_stop(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Snapshot the script's variables before its first batch, and when it exits for a stop.

        This wraps `ResumeManager.on_batch_boundary`, which runs between batches. Comparing the
        snapshots shows what a resume does not restore.
        """
        self.last_progress_s = time.monotonic()
        try:
            original(*args, **kwargs)
        except SystemExit:
            self.trace.at_stop = self._snapshot_script_state().snapshot
            raise
        loop = self._manager.position.loops.outer_loop
        if not self._is_in_loop or loop != self._update.loop:
            # Discard anything recorded before this loop began. A job that resumes here could not
            # record it, and all jobs must be comparable.
            self._is_in_loop = True
            self._update = ResumeStepRecord(loop=loop)
        if not self._loop_start_s:
            self._loop_start_s = time.monotonic()
            self.trace.at_start = self._snapshot_script_state().snapshot

    def _record_loop_end(self, end_loop: Any, manager: Any) -> None:
        """Note the update with which a loop has ended, and exit if the plan says so."""
        end_loop(manager)
        self._is_in_loop = False
        loop = manager.position.loops.outer_loop
        if self.trace.history and self.trace.history[-1].loop == loop:
            self.trace.history[-1].ends_loop = True
        if loop == self._plan.last_loop and manager.checkpoints.phase is Phase.TRAINING:
            self.trace.at_loop_end = ResumeStepRecord()
            self._record_state(self.trace.at_loop_end, manager._optimizers)
            self.trace.at_stop = self.trace.at_loop_end.state
            manager.log_exit_and_unlock(EXIT_STOPPED)
            self.end()

    def _record_state(self, record: ResumeStepRecord, optimizers: list[Any]) -> None:
        """Add the script's variables, and the optimizers' rates and weights, to a record."""
        collector = self._snapshot_script_state()
        record.epoch = self._manager.position.epoch
        record.line = training_trace.user_code_location()
        record.state = collector.snapshot
        for optimizer in optimizers:
            record.learning_rates += _summarize_values(g.get("lr") for g in optimizer.param_groups)
            for number, parameter in enumerate(optimizer_params(optimizer)):
                name = collector.parameter_names.get(id(parameter), f"parameter {number}")
                record.weights += [(name, value) for value in _summarize_values([parameter])]
                self.trace.half_precision |= parameter.element_size() < torch.float32.itemsize

    def _record_inputs(self, call: Any, /, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Wrap `nn.Module.__call__` to record the inputs of each outermost forward pass."""
        if self._forward_depth or torch_compat.backward_pass_id() is not None:
            return call(module, *args, **kwargs)
        self.last_progress_s = time.monotonic()
        if torch.is_grad_enabled() and next(module.parameters(), None) is not None:
            self.trace.half_precision |= any(map(torch.is_autocast_enabled, ("cpu", "cuda")))
            tensors = [t for t in iter_leaves((args, kwargs)) if isinstance(t, Tensor)]
            self._update.inputs += _summarize_values(t for t in tensors if t.grad_fn is None)
            self._forward_depth += 1
            try:
                return call(module, *args, **kwargs)
            finally:
                self._forward_depth -= 1
        return call(module, *args, **kwargs)

    def _record_loss(self, backward: Any, loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        self._update.losses += _summarize_values([loss])
        return backward(loss, *args, **kwargs)

    def _before_optimizer_step(self, *_: Any) -> None:
        self._step_depth += 1  # one optimizer may step another

    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Record the weights, learning rates and script variables after an optimizer step.

        At the chosen steps it then raises SIGUSR1, which asks the script to checkpoint and stop, or
        exits the process.
        """
        self._step_depth -= 1
        if self._step_depth or not self._is_in_loop or self.trace.at_stop is not None:
            return
        update = self._update
        self._update = ResumeStepRecord(loop=update.loop)
        self._record_state(update, [optimizer])
        self.trace.history.append(update)
        self.last_progress_s = time.monotonic()
        count = len(self.trace.history)
        if count == self._plan.stop_after:
            signal.raise_signal(signal.SIGUSR1)
        self._last_update = self._last_update or self._decide_final_step(count, update.epoch)
        if self._last_update and count >= self._last_update:
            self.end()

    def _decide_final_step(self, count: int, epoch: float) -> int:
        """Return the optimizer step at which the reference training ends; 0 if not yet decided.

        Rank 0 decides by the time, epochs and steps so far, and tells the other ranks through a
        file, two steps ahead.
        """
        spent_s = time.monotonic() - self._loop_start_s
        limit_s = _MIN_TRAINING_S if epoch >= _MIN_EPOCHS else _MAX_TRAINING_S
        is_long = spent_s > limit_s and count >= _MIN_UPDATES
        final_step = count + _NOTICE_UPDATES
        path = self._last_update_file
        if self._rank == 0 and (is_long or epoch >= _MAX_EPOCHS or final_step >= _MAX_UPDATES):
            training_trace.save_atomic(final_step, path)
        return int(training_trace.load_pickled(path)) if path.exists() else 0


def _summarize_values(values: Any) -> list[ValueSummary]:
    return [value for value in map(state_snapshot.summarize_value, values) if value is not None]


def _seed_unseeded_rngs(seed: int) -> None:
    """Seed the RNGs that the script leaves unseeded, so that two launches can be compared."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - scripts draw from the global generator
    seeds = itertools.count(seed << 20)  # each `seed` gets its own range of 2**20 seeds

    def seeded_default_rng(default_rng: Any, seed: Any = None) -> Any:
        return default_rng(next(seeds) if seed is None else seed)

    monkeypatch(np.random, "default_rng", seeded_default_rng)


def main(folder: Path, limit_s: float, argv: list[str]) -> None:
    """Run and record one launch of the user's script for the resume test, then exit. Collective.

    The launch's settings, such as when to stop, are read from `folder`.
    """
    launch = detect_launcher_from_env()
    os.environ.update(torch_distributed_env.rendezvous_torchrun_env(launch, folder, argv))

    def end() -> None:
        run_user_script.write_trace_and_exit(recorder.trace, folder, launch.rank, launch.size or 1)

    plan = training_trace.load_pickled(folder / "plan")
    recorder = ResumeJobRecorder(plan, folder, launch.rank, end)
    recorder.install_recording_hooks()
    protect_files(folder.parent, plan.layer_name)
    run_user_script.run_and_record_script(argv, recorder, limit_s)


if __name__ == "__main__":
    from hpctrain.verify import resume_test_job  # pickles must name this module, not __main__

    resume_test_job.main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
