"""The training loop of a configured run. `train_step.py` has the collectives of a single step."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from hpctrain.batch.policy import Decision
from hpctrain.control.anomaly_monitor import AnomalyMonitor
from hpctrain.data.loading.loader import RankBatch
from hpctrain.errors import NonFinite
from hpctrain.migrations.training_rules import describe_gained_router_loss
from hpctrain.models.model_loss import adds_router_loss
from hpctrain.models.training_modes import modes_state_dict
from hpctrain.runs.checkpoint.rank_consistency_check import RankConsistencySpec
from hpctrain.state import State
from hpctrain.trainer.evaluator import Evaluator
from hpctrain.trainer.memory_reuse import HeapTrimmer
from hpctrain.trainer.sanity_check import run_validation_sanity_check
from hpctrain.trainer.train_step import make_step_runner
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport import profile_marks
from hpctrain.transport.failure_detection.failure_reports import note_step


class Trainer:
    """Runs the training loop: chooses each batch, steps, evaluates, checkpoints and stops."""

    def __init__(self, ctx: TrainingContext) -> None:
        self.ctx = ctx
        self.heap_trimmer: HeapTrimmer | None = None
        self.evaluator = Evaluator(ctx)
        self.step_runner = make_step_runner(ctx)
        self.checkpoint_config_toml = ""
        """The configuration stored in the checkpoint that was resumed; "" if there is none."""
        self.checkpoint_data_fingerprint = ""
        """The fingerprint of the data in that checkpoint; "" if it has none."""
        self.data_warnings: list[str] = []
        """How the data differ from those of that checkpoint, although the run continues."""
        self._checks_last_batch = ctx.config.batch.adaptive
        """True until a tiny batch is reported. A fixed batch size is checked at the start."""
        self._ends_without_step = False
        """True if skipped samples have completed the run, so that no step knew it was the last."""

    def train(self) -> str | None:
        """Train until the run is complete or a stop is requested. Collective.

        Every branch depends only on all-reduced values, so all ranks take the same one.

        Returns:
            None if the run is complete. Otherwise the reason for which all ranks stopped after
            the same step; its checkpoint is on disk.

        Raises:
            NonFinite: A loss or gradient is inf or NaN. All ranks raise it before the update.
            DataError: The cause of that is samples that hold inf or NaN.
            WriteError: The last checkpoint could not be written, or an earlier one could not
                and `checkpoint.on_error = "stop"`.
        """
        with self._monitor_anomalies():
            return self._run_steps()

    def _run_steps(self) -> str | None:
        """Run the training loop; see `train`. Collective."""
        ctx = self.ctx
        evaluator = self.evaluator
        early_stopping = self.evaluator.early_stopping
        run_validation_sanity_check(ctx, early_stopping, max_samples=8)
        activities = ctx.run_manager.activities
        activities.end_loading(ctx.device)
        profiler = ctx.run_manager.profiler
        profiler.after_pause = lambda: activities.mark("outside_steps", ctx.clock.step)
        drops_last = ctx.config.data.drop_last
        while not ctx.clock.done:
            note_step(ctx.clock.step)
            ctx.rng.reseed_rnn_dropout()
            # Evaluating before the step, and not after it, lets a resumed run make up for an
            # evaluation that its stop has skipped. Early stopping may also predate the resume.
            if evaluator.is_validation_due() or early_stopping.should_stop:
                self.step_runner.log_pending_step()  # log the last step before the evaluation
                evaluator.run_validation()
                activities.mark("outside_steps", ctx.clock.step)
                if early_stopping.should_stop:
                    ctx.logger.log_message(ctx.clock, early_stopping.describe_stop())
                    self._save_final_checkpoint(stopped=False)
                    return None

            if self.heap_trimmer:
                self.heap_trimmer.trim_if_grown()
            profiler.begin_batch()
            if ctx.anomalies:
                ctx.anomalies.begin_own_work()
            started_s = time.perf_counter()
            decision = self.choose_next_batch_size()
            if drops_last and self._skip_incomplete_batch(decision.batch_global):
                continue  # the epoch or the run has ended
            ctx.exchange.note_progress(*self._measure_progress(decision.batch_global))
            with profile_marks.mark(profile_marks.INPUT):
                batch = ctx.loader.next_batch(decision.batch_global, ctx.clock.samples_left)
            if batch.batch_global < decision.batch_global and self._checks_last_batch:
                self._warn_of_tiny_batch(batch.batch_global, decision.batch_global)
            # Compute the learning rate after fetching, since the batch may be smaller than asked.
            lr = self.learning_rate(batch, decision.gain)
            control = self.step_runner.run_step(batch, lr, started_s)
            activities.mark("steps", ctx.clock.step)
            if control.sums:
                activities.set_step_parts(control.sums, ctx.comm.size)

            # A stop comes before all other work, since the job may have only seconds left.
            if control.stop_reason:  # SIGUSR1, SIGTERM, the walltime limit or `hpctrain stop`
                self._save_final_checkpoint(stopped=True)
                return control.stop_reason
            profiler.note_update()
            profiler.end_batch()
            if control.maxima:  # commits a background checkpoint that all ranks have written
                ctx.run_manager.advance_async_checkpoint(ctx.clock, control.maxima.saves)
            # Only one checkpoint is written at a time, so the commit above comes first.
            if ctx.run_manager.checkpointer.should_save(ctx.clock.step):
                self._start_checkpoint()
        # Save before the evaluation, whose user code may fail.
        self._save_final_checkpoint(stopped=False)
        evaluator.run_validation()
        return None

    def _measure_progress(self, batch_global: int) -> tuple[int, int]:
        """Return the work done and the length of the run, in steps or in samples. Local."""
        clock = self.ctx.clock
        if clock.total_steps is not None:
            return clock.local_step, clock.total_steps
        # Weighing all steps with the current batch bounds their share of the steps too, if it grew.
        done = clock.local_step * batch_global
        # Otherwise the clock includes samples that were skipped, or that faster replicas took.
        if not (self.ctx.config.data.drop_last or clock.asynchronous):
            done = max(done, clock.samples)
        return done, clock.total_samples

    def _skip_incomplete_batch(self, batch_global: int) -> bool:
        """Skip the next batch if it is too small, and return whether it was. Local."""
        clock = self.ctx.clock
        skipped = self.ctx.loader.skip_incomplete_batch(batch_global, clock.samples_left)
        clock.samples += skipped
        self._ends_without_step = skipped > 0 and clock.done
        return skipped > 0

    def _warn_of_tiny_batch(self, size: int, planned: int) -> None:
        if text := self.ctx.describe_tiny_batch(size, planned):
            self.ctx.logger.warn(self.ctx.clock, text)
            self._checks_last_batch = False

    def choose_next_batch_size(self) -> Decision:
        """Choose and log the next step's global batch size and its learning-rate multiplier.

        Collective if the batch policy measures something, otherwise local.
        """
        ctx = self.ctx
        next_batch = ctx.batch_controller.next_batch_size(ctx.clock)
        if ctx.budget:
            next_batch, message = ctx.budget.update_lr_schedule(next_batch, ctx.clock)
            if message:
                ctx.logger.log_message(ctx.clock, message)
        if next_batch.warning:
            ctx.logger.warn(ctx.clock, next_batch.warning)
        if next_batch.should_log:
            ctx.logger.log_batch_size_choice(
                ctx.clock, next_batch.decision, announce=next_batch.batch_size_changed
            )
        return next_batch.decision

    def learning_rate(self, batch: RankBatch, gain: float) -> float:
        """Return the learning rate of the next step, scaled for its batch size. Local."""
        config = self.ctx.config
        clock = self.ctx.clock
        budget = self.ctx.budget
        return self.ctx.lr.lr_at(
            clock.samples,
            clock.total_samples,
            clock.samples_per_epoch,
            batch.batch_global,
            batch.batch_replica or 1,
            config.exchange.steps_late,
            step=clock.step,
            gain=gain,
            budget_factor=budget.lr_factor(clock.samples) if budget else None,
        )

    def state_dict(self) -> dict[str, State]:
        """Return the whole training state for a checkpoint: model, optimizer, counters and more.

        The keys are the names of these components. Local.
        """
        ctx = self.ctx
        counters = self.evaluator.schedule_state_dict() | {"settings": ctx.config_toml}
        if ctx.data_fingerprint:
            counters["data"] = ctx.data_fingerprint
        if ctx.budget:
            counters |= ctx.budget.lr_schedule_state_dict(ctx.clock)
        if adds_router_loss(ctx.flat.module, ctx.spec):
            counters["router_loss"] = True
        counters |= ctx.unused_params.never_used_state_dict()
        counters |= modes_state_dict(ctx.flat)
        replica_of_rank = " ".join(map(str, ctx.replicas.replica_of_rank))
        return ctx.state_dict() | {
            # This entry holds all of the loop's state. It keeps the name "evaluation" because
            # existing checkpoints use that name.
            "evaluation": State(ctx.control_plane.state().tensors, counters),
            "replicas": State(counters={"of_rank": replica_of_rank}),
        }

    def load_state_dict(self, states: dict[str, State]) -> None:
        """Restore the training state from a checkpoint. Collective.

        Raises:
            ConfigError: The checkpoint is of another model, optimizer or sample order.
        """
        ctx = self.ctx
        counters = states["evaluation"].counters
        ctx.load_state_dict(states)  # comes first, because the calls below read the restored clock
        ctx.control_plane.load_state(states["evaluation"])
        self.evaluator.load_schedule_state(counters)
        self.checkpoint_config_toml = str(counters.get("settings", ""))
        self.checkpoint_data_fingerprint = str(counters.get("data", ""))
        ctx.unused_params.load_never_used_state(counters)
        if adds_router_loss(ctx.flat.module, ctx.spec):
            ctx.warnings += describe_gained_router_loss(counters)
        if ctx.budget:
            ctx.budget.load_lr_schedule_state(counters, ctx.clock)

    @contextmanager
    def _monitor_anomalies(self) -> Iterator[None]:
        """Warn of slow nodes and loss spikes in the steps of the block. Collective."""
        ctx = self.ctx
        if ctx.comm.is_simulated:
            yield
            return
        ctx.anomalies = AnomalyMonitor(ctx.comm, lambda text: ctx.logger.warn(ctx.clock, text))
        try:
            yield
        except NonFinite:  # report any pending loss spike, which often precedes inf or NaN
            ctx.anomalies.flush(collective=False)
            raise
        ctx.anomalies.flush(collective=True)

    def _start_checkpoint(self) -> None:
        """Finish all pending communication and start a checkpoint in the background. Collective."""
        self.step_runner.log_pending_step()
        # A checkpoint cannot hold a message in flight, so finish all communication first.
        self.ctx.sync_rules.finish_pending()
        self.ctx.measurement.finish_pending()
        states = self.state_dict()
        parameters = [name for name in states["model"].tensors if name.startswith("param.")]
        compared = {"model": RankConsistencySpec(parameters), "optimiser": RankConsistencySpec()}
        self.ctx.run_manager.start_checkpoint(self.ctx.clock, states, compared)

    def _save_final_checkpoint(self, *, stopped: bool) -> None:
        """Log the last steps, write the last checkpoint and wait for the disk. Collective."""
        ctx = self.ctx
        self.step_runner.log_pending_step()
        ctx.send_watchdog_heartbeat("checkpoint")
        if not stopped:
            ctx.watchdog.training_step = lambda: None  # the stall limit applies only to training
        stops_early = not (stopped or ctx.clock.done)
        if stops_early or self._ends_without_step:
            sums = ctx.control_plane.allreduce_remaining_sums(ctx.clock.step)
            ctx.logger.log_final_step(
                ctx.clock, sums, ctx.measurement.collect_metrics, ctx.control_plane.covered_steps
            )
        ctx.control_plane.wait_for_allreduces()
        ctx.run_manager.save_final_checkpoint(ctx.clock, self._start_checkpoint, stopped=stopped)
        note_step(None)
