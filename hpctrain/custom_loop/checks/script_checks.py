"""Calls each check at the appropriate point of a tracked training loop."""

from __future__ import annotations

from functools import partial
from types import FrameType

from torch.optim import Optimizer

from hpctrain.custom_loop.checks.late_creation_check import (
    ReplacedOptimizerCheck,
    refuse_late_creation,
)
from hpctrain.custom_loop.checks.non_resumable_loop_check import NonResumableLoopChecker
from hpctrain.custom_loop.checks.restarted_data import RestartedDataCheck
from hpctrain.custom_loop.checks.stream_state_check import warn_of_unsaved_stream_state
from hpctrain.custom_loop.checks.unresumable_state_check import (
    find_counting_generators,
    refuse_additions,
    refuse_started_generators,
)
from hpctrain.custom_loop.checks.untracked_state_check import UnsavedStateChecker
from hpctrain.custom_loop.resume.loop_listener import LoopListener
from hpctrain.custom_loop.resume.phases import Phase
from hpctrain.custom_loop.resume.resume_manager import ResumeManager
from hpctrain.custom_loop.updates.hooks import UpdateHooks


class ScriptChecks(LoopListener):
    """Looks for state that a resume would lose, until the run closes."""

    def __init__(self, manager: ResumeManager, hooks: list[UpdateHooks], rank: int) -> None:
        self._state = state = manager.state
        self._position = manager.position
        self._warn = manager.warnings.warn
        self._checkpoints = manager.checkpoints
        # A later job is never refused, because the run has work to lose by then.
        is_new_run = manager.lock.run.checkpoint is None
        self._may_refuse = is_new_run and not manager.warnings.is_ignored("state")
        self.untracked = UnsavedStateChecker(state.found, manager.warnings)
        manager.exit_stack.callback(state.found.close)
        manager.exit_stack.callback(self.untracked.close)
        self._generators: dict[str, FrameType] = {}
        self._restarted = RestartedDataCheck(manager, is_active=rank == 0)
        self._replaced = ReplacedOptimizerCheck(manager, hooks)
        self._may_refuse_loops = is_new_run and not manager.warnings.is_ignored("data")
        self._loop_sources: dict[str, NonResumableLoopChecker] = {}
        for name, loader in state.loaders.items():
            source = self._loop_sources[name] = NonResumableLoopChecker(loader)
            loader.on_iter = source.warn_on_itertools_cycle
            loader.on_first_batch = source.warn_on_restarting_counter
            loader.watch_pass = partial(warn_of_unsaved_stream_state, warn=loader.warn_by_name)

    def on_outer_loop(self, indices: range, *, counts_steps: bool) -> None:
        if self._may_refuse and not self._position.step:
            refuse_late_creation(indices)
            if counts_steps and not self._state.loaders:
                self._generators = find_counting_generators() or {}
        self.untracked.watch_new_objects()
        self._state.found.note_schedules()
        if self._checkpoints.phase is not Phase.TRAINING:
            self._state.found.restore_before_loop()

    def on_batch(self, loader: object) -> None:
        if self._restarted.is_active:
            self._restarted.on_batch(loader)

    def on_first_update(self) -> None:
        self._replaced.end_resume()
        if self._may_refuse_loops:
            lengths = [
                each.length or 0 for each in self._state.loaders.values() if each.is_iterating
            ]
            n_steps = max([*lengths, *self._position.loops.step_ends.values()], default=0)
            for name, source in self._loop_sources.items():
                source.refuse_certain_faults(name, n_steps)
        generators, self._generators = self._generators, {}
        if self._may_refuse:
            refuse_started_generators(generators)
            refuse_additions(self._state, self._checkpoints.setup.list_added_parameters())
        self.untracked.warn_of_lost_state()
        self._state.found.note_schedules()
        self._state.found.end_resume()
        self.untracked.warn_of_unsaved_objects()
        wrappers = self._state.loader_wrappers
        if wrappers and not any(loader.batches for loader in self._state.loaders.values()):
            self._warn(
                "data",
                f"{', '.join(wrappers)} began to read before track was called, so a resume starts "
                "its data again. Give track the DataLoader, and create the wrapper afterwards",
            )

    def on_epoch_end_or_save(self) -> None:
        self._replaced.record()
        self.untracked.warn_of_unsaved_objects()
        self._restarted.record()

    def on_stop_or_join(self) -> None:
        self._state.found.untracked.has_left_loops = not self._position.loops.depth
        self._restarted.finish()

    def on_unsaved_optimizer_step(self, optimizer: Optimizer) -> None:
        self.untracked.on_unsaved_optimizer_step(optimizer, self._position.step)
