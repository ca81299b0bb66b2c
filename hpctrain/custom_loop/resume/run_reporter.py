"""Writes the metrics, warnings and batch sizes of a script's run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from hpctrain.clock import ProgressSnapshot
from hpctrain.control.control_plane import REDUCE_EVERY_STEPS
from hpctrain.custom_loop.resume.loop_position import LoopPosition
from hpctrain.custom_loop.resume.metric_logging import MetricLogger
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.errors import warn_user
from hpctrain.runs.config import RecordConfig
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.batch import Decision
    from hpctrain.custom_loop.batch_size.measurement import DiversityMeasurement


class RunReporter:
    """Writes a script's metrics and warnings into its run folder. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        logger: Writes the files, on rank 0.
        position: The progress of training.
        state: The script's models.
        measurement: The object that implements `diversity=` or `batch=`, or None.
    """

    def __init__(
        self,
        comm: Communicator,
        logger: RunLogger,
        position: LoopPosition,
        state: ScriptCheckpointState,
        measurement: DiversityMeasurement | None,
    ) -> None:
        self._rank = comm.rank
        self._logger = logger
        self._position = position
        self._models = state.models
        self._measurement = measurement
        self._lr: float | torch.Tensor | None = None
        """Learning rate of the first model's last optimizer step."""
        self.has_ended = False
        synchronous = state.replicas is None
        every = RecordConfig().every_steps if synchronous else REDUCE_EVERY_STEPS
        on_gpu = any(comm.allgather_json(state.gpu is not None))
        self.metrics = MetricLogger(
            comm,
            logger,
            every,
            self._method_metrics,
            position,
            synchronous=synchronous,
            on_gpu=on_gpu,
        )

    def record_learning_rate(self, optimizer: torch.optim.Optimizer) -> None:
        """Note the learning rate with which the first optimizer has just stepped. Local."""
        self._lr = optimizer.param_groups[0].get("lr")

    def finish_step(self, *, complete: bool) -> None:
        """End a step's metrics; `complete` is False after an epoch's last batch. Collective."""
        position = self._position
        first_loader = next(iter(position.loaders.values()), None)
        passes = 0 if first_loader is None else first_loader.num_passes
        loop_epoch = position.loops.first_loop_index if position.counts_epochs else 0
        epoch = (loop_epoch, passes)  # a change of either begins a new epoch
        self.metrics.finish_step_metrics(position, self._last_lr, epoch, complete=complete)

    def flush(self) -> None:
        """Write the metrics of the steps since the last row. Collective."""
        self.metrics.flush(self._position, self._last_lr)

    @property
    def running_step(self) -> int:
        """The number that the step in progress will have in the metrics file."""
        return self._position.step if self._position.loaders else self._position.step + 1

    @property
    def last_batch_samples(self) -> int:
        """The size of the tracked loaders' last batches; 0 if there are none."""
        return sum(loader.last_batch_samples for loader in self._position.loaders.values())

    def log_batch_size(self, samples: int, decision: Decision, announce: bool) -> None:
        """Write a decision of the batch size policy to batch_plan.jsonl. Local."""
        progress = ProgressSnapshot(self._position.step, samples, self._position.epoch)
        self._logger.log_batch_size_choice(progress, decision, announce=announce)
        if announce and self._rank == 0:
            warn_user(f"batch: {decision.reason}")

    def log_warning(self, text: str) -> bool:
        """Print a warning and write it to metrics.jsonl; False if the run has ended. Local."""
        if not self.has_ended:
            self._logger.warn(self._position, text)
        return not self.has_ended

    @property
    def _last_lr(self) -> float | None:
        """The learning rate of the last update; None if reading it would wait for a GPU. Local."""
        on_gpu = isinstance(self._lr, torch.Tensor) and self._lr.is_cuda
        factor = self._measurement.lr_factor if self._measurement else 1.0
        return None if on_gpu or self._lr is None else float(self._lr) * factor

    def _method_metrics(self) -> dict[str, Any]:
        """Return the statistics of hpctrain's methods for a row of the metrics file. Local."""
        fields: dict[str, Any] = {}
        for model in reversed(self._models):  # the first model's values take precedence
            fields |= model.step_metrics()
        if self._measurement:
            fields |= self._measurement.collect_metrics()
        return fields
