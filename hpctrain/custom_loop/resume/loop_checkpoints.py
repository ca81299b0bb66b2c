"""Writes and restores the checkpoints of a script's training loop."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import cast

from hpctrain import torch_compat
from hpctrain.clock import ProgressSnapshot, TrainingProgress
from hpctrain.control.run_manager import RunManager
from hpctrain.custom_loop.core.method_arguments import refuse_method_dictionaries
from hpctrain.custom_loop.model.rng import LoopRngState
from hpctrain.custom_loop.resume.data_change_check import DataChangeCheck
from hpctrain.custom_loop.resume.enumerate_counts import EnumerateCounts
from hpctrain.custom_loop.resume.loop_position import LoopPosition
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.custom_loop.resume.persistent_workers import PersistentWorkerStarts
from hpctrain.custom_loop.resume.phases import TRANSITIONS, Phase, Place
from hpctrain.custom_loop.resume.random_replay import START, RandomReplay
from hpctrain.custom_loop.resume.rank_offsets import RankOffsetCheck
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.setup_change_detection import InitialSettingsSnapshot
from hpctrain.errors import warn_user
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.checkpoint.rank_consistency_check import RankConsistencySpec
from hpctrain.runs.checkpoint.size_estimate import CheckpointSize, extrapolate_size
from hpctrain.runs.checkpoint.tensor_reader import KeptBytes
from hpctrain.state import Counter, State, Stateful
from hpctrain.transport.communicator import Communicator

log = logging.getLogger(__name__)

MEASUREMENT = "measurement.0"
"""The checkpoint component of `diversity=` and `batch=`, which a resumed script may add or drop."""
_RANDOM_MARKS = "random.marks"
"""The component of `RandomReplay`, which is optional in a checkpoint."""


class LoopCheckpoints:
    """Writes and restores checkpoints of a script's objects, RNG state and position.

    This class tracks the phase of the resume (`phases.py`), and callers report the places that the
    script reaches. The replay is the phase in which a resumed script repeats code that ran before
    the checkpoint.

    Args:
        comm: The communicator of the training ranks.
        run_manager: Reads and writes the files.
        state: The script's models and other objects.
        setup: The settings with which the script has started.
        rng: The loop's RNG state.
        position: The progress of training.
        components: Further state of hpctrain's own, by name. A checkpoint may lack any of them.
    """

    def __init__(
        self,
        comm: Communicator,
        run_manager: RunManager,
        state: ScriptCheckpointState,
        setup: InitialSettingsSnapshot,
        rng: LoopRngState,
        position: LoopPosition,
        components: Mapping[str, Stateful],
    ) -> None:
        self._comm = comm
        self._run_manager = run_manager
        self._state = state
        self.setup = setup
        self._rng = rng
        self._position = position
        self._components = components
        self.worker_starts = PersistentWorkerStarts()
        self.random_replay = RandomReplay(comm, state.objects, state.gpu)
        self._data = DataChangeCheck(comm, state.loaders, setup.warnings)
        self.enumerate_counts = EnumerateCounts(state.loaders, setup.warnings)
        self.offsets = RankOffsetCheck(comm, state, run_manager.resume_checkpoint, setup.warnings)
        self._phase = Phase.TRAINING
        self._restored: dict[str, State] = {}
        """The loaded checkpoint, kept during the replay."""
        self._record: LoopRecord = {}
        """The "loop" component of the loaded checkpoint."""
        self._joined: tuple[dict[str, State], bytes] | None = None
        """A restored checkpoint that `join` wrote and its checksum, kept until training goes on."""
        self._methods_size = CheckpointSize(0, 0)
        """The checkpoint size of the error-feedback residuals and the synchronization rules."""
        self._saved_point: object = None
        """The loop and loader position at the last checkpoint."""
        self.further_optimizers = ""
        """The entry of `LoopRecord` with this name, which `ReplacedOptimizerCheck` updates."""
        self.has_unsaved_update = False
        """True if an optimizer has stepped since the last checkpoint."""
        self.first_inputs = ""
        """The entry of `LoopRecord` with this name, which `RestartedDataCheck` keeps up to date."""

    def resume(self, kept: KeptBytes, *, is_restart: bool) -> None:
        """Restore the run folder's checkpoint, if it has one. Collective.

        `is_restart` is True if a submission has started this job to continue its earlier one.
        """
        manager = self._run_manager
        state = self._state
        checkpoint = manager.resume_checkpoint
        stored = restore.load_checkpoint_scalars(checkpoint.path) if checkpoint else {}
        for number, model in enumerate(state.models):
            model.restore_buckets(str(number), stored)
        # Collecting the state also raises now for objects that could not be saved later.
        current = self._collect()
        methods = {
            n: p for n, p in current.items() if n.startswith(("exchange.", "sync.", "replicas"))
        }
        self._methods_size = extrapolate_size(methods, self._comm.size)
        may_recover = any(model.may_recover for model in state.models)
        names = state.model_and_optim_names
        manager.reject_non_finite_checkpoints(current, names, may_recover=may_recover)
        if not checkpoint:
            refuse_method_dictionaries(state.objects)
            self._data.begin_run()
            return
        # Optional components must not count as differences between the script and the checkpoint.
        if MEASUREMENT in stored:
            current.setdefault(MEASUREMENT, State())
        for name in {*self._components, _RANDOM_MARKS} - stored.keys():
            del current[name]
        template = state.checkpoint_parts_to_load(checkpoint.path, stored, current)
        large = {*state.modules, *state.adapters} - state.loaders.keys()
        self._restored = manager.load_checkpoint(template, lazy=large, kept=kept)
        self._record = record = cast("LoopRecord", stored["loop"].counters)
        state.variables.has_other_ranks = checkpoint.size != self._comm.size
        self._phase = Phase.REPLAY_TO_BATCH
        if record.get("after_loop"):
            self._phase = Phase.REPLAY_TO_LOOP_END
        marks = self._restored.get(_RANDOM_MARKS, State())
        self.random_replay.begin_replay(marks, checkpoint.size, checkpoint.step)
        self.setup.restore_from_checkpoint(record)
        state.rescaler.history.load_record(record, is_restart=is_restart)
        with self.offsets.watch_restore():
            self._restore(self._restored, at_batch=False)
        self.setup.warn_of_changes(record)
        self._data.compare(record, is_restart=is_restart)
        self._position.loops.load_record(record)
        self.worker_starts.load_record(record)
        self.enumerate_counts.load_record(record)
        self.further_optimizers = record.get("further_optimizers", "")
        self.first_inputs = record.get("first_inputs", "")
        self._saved_point = self._position.resume_point
        for optimizer in state.optimizers:
            # Otherwise schedulers warn if the resumed epoch has no batch before their step.
            torch_compat.mark_optimizer_stepped(optimizer)

    def watch_loaders(self, patches: ExitStack) -> None:
        """Observe the loaders' random numbers and counts, until `patches` is closed. Local."""
        replay = self.random_replay
        self.worker_starts.watch(patches)
        patches.callback(self.enumerate_counts.close)
        self.enumerate_counts.hide_builtin()
        patches.callback(replay.untracked_loaders.close)
        for name, loader in self._state.loaders.items():
            loader.after_pass = partial(self._end_pass, name)
            patches.callback(setattr, loader, "after_pass", None)
            loader.before_pass = self._begin_pass
            patches.callback(setattr, loader, "before_pass", None)
        patches.callback(self._state.variables.close)

    def update_variables(self, update: Callable[[], None]) -> None:
        """Call a method of the script's variables, which may restore them. Collective."""
        restores = self._phase is not Phase.TRAINING or self._state.variables.is_resuming
        with self.offsets.watch_restore() if restores else nullcontext():
            update()

    def _begin_pass(self, follows_peek: bool) -> None:
        loops = self._position.loops
        if not loops.depth:
            self._state.variables.begin_pass(loops.next_loop, follows_peek=follows_peek)

    def _end_pass(self, name: str) -> None:
        self.random_replay.visit(f"after_pass.{name}")
        self._state.variables.end_pass()

    def return_to_script(self) -> None:
        """Give the code after `track` the random numbers of the run's first job. Local."""
        # A script without any tracked loop skips nothing, and trains on from its checkpoint.
        trains_on = self._phase is Phase.REPLAY_TO_LOOP_END and not self._position.step
        if trains_on:
            self.random_replay.end_replay()
        self.random_replay.visit(START)

    @property
    def phase(self) -> Phase:
        """The phase of the resume."""
        return self._phase

    def reach(self, place: Place) -> bool:
        """Advance the phase for a place that the script has reached.

        Returns True if the checkpoint was restored again, in which case the call is collective.
        """
        if (self._phase, place) not in TRANSITIONS:
            return False
        restores, phase = TRANSITIONS[self._phase, place]
        if restores:
            self._restore_again()
        self._phase = phase
        if phase in (Phase.TRAINING, Phase.JOINING):
            self.random_replay.end_replay()
        if phase is Phase.TRAINING:
            self._restored = {}  # frees its memory and its files
        return restores

    def note_update(self) -> None:
        """Note that a saved optimizer has stepped. Local."""
        self.has_unsaved_update = True
        self.random_replay.untracked_loaders.release_iterators()

    def note_loop_end(self) -> None:
        """Note that an outermost loop has run to its end. Local."""
        if self._phase is Phase.TRAINING:
            for loader in self._state.loaders.values():
                loader.note_loop_end()
        else:  # the checkpoint holds the updates before this loop
            self.has_unsaved_update = False

    def _restore_again(self) -> None:
        """Restore the checkpoint again, to undo the script's changes since `resume`. Collective."""
        self.setup.restore_requires_grad(self._record)
        # The script may have wrapped its model again, at the start of the interrupted epoch.
        self._state.restore_ddp_buckets(self._record.get("bucket_orders", "[]"))
        with self.offsets.watch_restore():
            self._restore(self._restored, at_batch=True)
        self._data.refuse_changes()
        self.has_unsaved_update = False
        if self._record.get("at_join") and self._position.step:
            self._joined = self._restored, self._checksum()

    def declare_steps(self, start: int, end: int) -> None:
        """Record the end of a loop over `steps`, and adapt its index to the world size. Local."""
        position = self._position
        is_saved = self._saved_point == position.resume_point
        convert = partial(
            self._state.rescaler.convert_loop_index,
            is_nested=position.loops.depth > 0,
            is_last=position.loops.is_at_saved_loop,
        )
        position.loops.declare_steps(start, end, convert)
        if is_saved:
            # Converting the loop index is not progress, and must not cause a checkpoint.
            self._saved_point = position.resume_point

    def begin_join(self) -> bool:
        """Undo the changes that a complete run has repeated after its last loop. Collective.

        Leaving a loop with `break` writes no checkpoint, so the checkpoint that `join` wrote in the
        earlier job already holds these changes.

        Returns:
            True if there were any.
        """
        self.reach(Place.JOIN)
        joined = self._joined
        self._joined = None
        has_changed = None  # stays None on a rank that has trained in this job
        if joined and self._saved_point == self._position.resume_point:
            _, restored_checksum = joined
            has_changed = restored_checksum != self._checksum()
        changes = self._comm.allgather_json(has_changed)
        # Undo the changes only if no rank has trained and the state has changed on some rank.
        if joined is None or None in changes or not any(changes):
            return False
        parts, _ = joined
        self._restore(parts, at_batch=True)
        self.has_unsaved_update = False
        return True

    def _checksum(self) -> bytes:
        """Return a checksum of this rank's model and optimizer tensors. Local."""
        parts = self._state.module_and_optimizer_states().values()
        # Checksums depend on the device, and the script may move its model after the loop.
        tensors = (placed.tensor.cpu() for part in parts for placed in part.tensors.values())
        return combined_tensor_checksum(tensors)

    def preallocate(self, *, report_size: bool = True) -> None:
        """Reserve the host memory for checkpoints, and warn if they will be very large. Local."""
        self._joined = None
        parts = self._state.module_and_optimizer_states()
        checkpointer = self._run_manager.checkpointer
        if checkpointer.phase == "idle":
            self._run_manager.preallocate_host_buffers(parts)
        if not report_size:
            return
        size = extrapolate_size(parts, self._comm.size).plus(self._methods_size)
        is_compact = checkpointer.config.compact
        log.info("%s", size.describe(is_compact=is_compact))
        if self._comm.rank != 0 or is_compact:
            return
        if advice := size.advice("track(compact=True)"):
            warn_user(advice)

    def start(self, progress: TrainingProgress, *, after_loop: bool = False) -> None:
        """Start writing a checkpoint of the current state in the background. Collective."""
        # Collect before reading the position, since collecting ends epochs that were left by
        # `break`.
        parts = self._collect(after_loop)
        self._joined = None
        self._saved_point = self._position.resume_point
        self.has_unsaved_update = False
        specs = self._state.cross_rank_equality_specs(parts)
        specs[_RANDOM_MARKS] = RankConsistencySpec()
        self._run_manager.start_checkpoint(progress, parts, specs)

    def save_final(self, *, after_loop: bool, was_complete: bool) -> None:
        """Checkpoint the current state if it changed, and wait until it is on disk. Collective."""
        position = self._position
        # Updates outside the tracked loops count too, but a complete run that is started again
        # would apply them a second time.
        is_updated = self.has_unsaved_update and not (was_complete and position.step > 0)
        moved = self._saved_point != position.resume_point or is_updated
        steps, moves = zip(*self._comm.allgather_json((position.step, moved)), strict=True)
        # Replicas may differ by some steps.
        progress = ProgressSnapshot(max(steps), position.samples, position.epoch)
        save = partial(self.start, progress, after_loop=after_loop)
        self._run_manager.save_final_checkpoint(progress, save, stopped=True, moved=any(moves))

    def _collect(self, after_loop: bool = False) -> dict[str, State]:
        """Collect everything that a checkpoint holds, by name. Collective."""
        self._position.prepare_loaders_for_checkpoint()
        record = self._position.loops.record()
        parts = self._state.collect_state() | {"random": self._rng.state()}
        parts[_RANDOM_MARKS] = self.random_replay.state()
        record |= self.setup.checkpoint_entries()
        record |= self._data.checkpoint_entries()
        record |= self._state.rescaler.checkpoint_entries()
        record |= self.worker_starts.checkpoint_entries()
        if self._comm.rank == 0:
            record |= self.enumerate_counts.checkpoint_entries() or {}
        if self.first_inputs:
            record["first_inputs"] = self.first_inputs
        if self.further_optimizers:
            record["further_optimizers"] = self.further_optimizers
        record["after_loop"] = after_loop
        if self._phase is Phase.JOINING:
            record["at_join"] = True
        parts["loop"] = State(counters=cast("dict[str, Counter]", record))
        return parts | {name: part.state() for name, part in self._components.items()}

    def _restore(self, parts: dict[str, State], *, at_batch: bool) -> None:
        """Restore the models, other registered objects and RNG state from a checkpoint.

        See `ScriptCheckpointState.restore_objects` for `at_batch`. Collective.
        """
        checkpoint = self._run_manager.resume_checkpoint
        assert checkpoint is not None
        self.random_replay.observe_seeding()
        self._state.restore_objects(checkpoint.path, parts, at_batch=at_batch)
        if not at_batch:
            self._state.rescaler.compare_sizes(checkpoint.size, self._record)
        self._state.rescale_schedules(parts)
        for name, component in self._components.items():
            # A newly added measurement starts afresh. The others accept an empty state.
            if name in parts or name != MEASUREMENT:
                component.load_state(parts.get(name, State()))
        self._rng.restore(parts["random"], self._position.samples)
        self.random_replay.adapt_to_world_size()
