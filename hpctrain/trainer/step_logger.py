"""Logs each training step, and warns once about slow networks, slow input and unused parameters."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.clock import TrainingProgress
from hpctrain.data.loading.loader import RankBatch
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.units import join_truncated

_UNUSED_PARAMS_STEP = 10
"""The step at which parameters without a gradient are reported; they often reveal a mistake."""
_MAX_LISTED_NAMES = 3
_MIN_TIMED_STEPS = 100
_MAX_WAIT_SHARE = 0.1
"""Waiting for more than this share of the time is reported, once enough steps have been timed."""


class StepLogger:
    """Logs each training step's metrics, and one-time warnings such as about slow data loading.

    All methods are local.
    """

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx = ctx
        self._logged_warnings: set[str] = set()
        self._setup_bytes_intra = ctx.comm.ledger.bytes_sent_intra
        self._setup_bytes_inter = ctx.comm.ledger.bytes_sent_inter

    def log_step(
        self, sums: SummedStepStats | None, progress: TrainingProgress, batch: RankBatch, lr: float
    ) -> None:
        """Log a finished training step: loss, learning rate, batch size, traffic and warnings.

        `progress` is the step and sample count after it. `sums` has the all-reduced loss and
        timings, or is None if no all-reduce completed at this step.
        """
        ctx = self._ctx
        traffic = self._ctx.comm.ledger
        ctx.logger.log_step(
            progress,
            sums,
            batch.batch_global,
            len(batch.micro_batches),
            lr,
            traffic.source,
            ctx.exchange.metrics_to_log(),
            ctx.sync_rules.collect_metrics(),
            ctx.regularizers.collect_metrics(),
            ctx.measurement.collect_metrics,
            ctx.control_plane.covered_steps,
        )
        for warning in self._find_training_warnings(sums, progress.step):
            if warning not in self._logged_warnings:
                self._logged_warnings.add(warning)
                ctx.logger.log_message(progress, warning)
        if ctx.anomalies:
            local = ctx.control_plane.local_step_sums
            ctx.anomalies.record_loss(
                progress.step, local.loss / (local.samples or 1), local.samples
            )
            ctx.anomalies.end_step(*ctx.timer.last_own_work)
        ctx.totals.measure_s = ctx.measurement.elapsed_s
        ctx.totals.unreadable = len(ctx.data.unreadable)
        ctx.totals.bytes_sent_intra = traffic.bytes_sent_intra - self._setup_bytes_intra
        ctx.totals.bytes_sent_inter = traffic.bytes_sent_inter - self._setup_bytes_inter

    def _find_training_warnings(self, sums: SummedStepStats | None, step: int) -> Iterator[str]:
        ctx = self._ctx
        totals = self._ctx.totals
        yield from (*ctx.sync_rules.collect_warnings(), *ctx.measurement.collect_warnings())
        if ctx.loss_terms.new_names and ctx.control_plane.asynchronous:
            yield (
                "some entries of the dictionary of per_sample_loss are not logged for training, "
                "because the first step lacked them; return the same keys in every call"
            )
        if sums and sums.left_out:
            yield "replicas skip updates whose loss or gradient is inf or NaN"
        if sums and sums.unreadable:
            yield (
                "some training images cannot be read, and the next image of the same class "
                "replaces each. The logs of the ranks name them"
            )
        reports_unused = step == _UNUSED_PARAMS_STEP and ctx.comm.rank == 0
        names = ctx.unused_params.never_used_names if reports_unused else []
        if names:
            listed = join_truncated(names, _MAX_LISTED_NAMES)
            yield (
                f"no gradient reaches {listed}. If that is intended, freeze "
                "these parameters (requires_grad = False), so that they cost no memory or traffic"
            )
        network_bound = (
            totals.steps_timed > _MIN_TIMED_STEPS
            and totals.exchange_s > _MAX_WAIT_SHARE * totals.step_s
            and ctx.comm.topology.n_nodes > 1
        )
        if network_bound and ctx.config.exchange.exact and ctx.config.train.dtype == "float32":
            yield (
                "waiting for gradients takes more than a tenth of the time: exchange.wire_dtype = "
                '"auto" sends them in fewer bits where that is faster'
            )
        if not sums or ctx.device.type != "cuda":
            return
        timed_enough = sums.steps_timed >= _MIN_TIMED_STEPS * ctx.comm.size  # summed over ranks
        if timed_enough and sums.input_s > _MAX_WAIT_SHARE * sums.step_s:
            yield f"the GPUs wait for data more than a tenth of the time: {self._dataloader_hint()}"

    def _dataloader_hint(self) -> str:
        """Return the settings that would make data loading faster."""
        config = self._ctx.config.data
        workers = self._ctx.data.processes
        remedies = []
        if hasattr(config, "workers"):
            remedies.append(f"set data.workers higher than {workers}, with as many cores per rank")
        if getattr(config, "stage", None) == "":  # these data could be staged, but are not
            remedies.append('let data.stage = "$TMPDIR" copy the files to the node')
        return ", or ".join(remedies) or f"set data.prefetch higher than {config.prefetch}"
