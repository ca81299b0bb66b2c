"""Measures a run's critical batch size by training from a checkpoint with B, 2 B, 4 B, ...

    branch k   from the checkpoint, over the same samples in the same order, with batches of k B and
               the run's learning rate at B times f(k)
    f(k)       "linear" k, "sqrt" k^(1/2), "none" 1, "adascale" k (phi + B) / (phi + k B) with
               phi = B_S - 1 as measured
    loss(k)    exponential average, new <- (old + block) / 2, over blocks of `--most` B samples, of
               the mean training loss of a block, each sample's before the update that takes it
    critical   k* B, k* the largest k with loss(j) <= loss(1) + tolerance for all j <= k
    scale      noise_scale_factor = k* B / (B_S - 1), for [batch] kind = "goodput"

A branch is one trial training, and the first uses the run's own batch size B. B_S is the gradient
diversity. Micro-batches stay as they are, so memory does not grow. Once a branch is too large no
larger one is trained; one whose loss or gradient is inf or NaN is too large.

Source: Merrill et al. 2025, arXiv 2505.23971: branches of 2e9 tokens, an exponential average with
weight 1/2, a tolerance of 0.01, the learning rate times k for SGD and times sqrt(k) for Adam.
Differences: the average runs over blocks of the same samples in all branches, not over steps, so
that the noise of a small batch's loss is not what is compared; all smaller branches must be within
the tolerance too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from hpctrain.analysis import critical_batch_result as calibration
from hpctrain.batch.lr_schedule import adascale_lr_factor
from hpctrain.config.loader import LoadedConfig
from hpctrain.errors import NonFinite, UsageError
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.file_formats import check_run_format_versions
from hpctrain.runs.lock.open_run import find_and_broadcast_checkpoint
from hpctrain.runs.status import is_running, read_status
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.trainer_builder import TrainCommandOptions, build_or_resume_trainer
from hpctrain.transport.communicator import Communicator


def find_critical_batch(
    world: trainer_builder.ProcessGroupInfo,
    loaded: LoadedConfig,
    checkpoint: Path,
    request: calibration.CriticalBatchOptions,
    log: Callable[[str], None],
) -> calibration.CriticalBatchResult | None:
    """Measure a run's critical batch size and write calibration.json to its folder. Collective.

    Nothing else in the folder is changed.

    Args:
        world: The ranks; their number may differ from the run's.
        loaded: The run's configuration.
        checkpoint: A checkpoint, or a run folder, whose newest checkpoint is used.
        request: The options of the search.
        log: Called on rank 0 with each line of the report as soon as it is known.

    Returns:
        The result; None if a stop was requested, in which case nothing is written.

    Raises:
        UsageError: There is no checkpoint, the run is running or asynchronous, the number of
            samples does not fit, or `request.lr` needs a B_S that is not known.
        NonFinite: Training diverges at the run's own batch size.
        WriteError: The result cannot be written.
    """
    log = log if world.comm.rank == 0 else lambda line: None
    ckpt = find_and_broadcast_checkpoint(checkpoint, world.comm)
    folder = ckpt.path.parent.parent
    if world.comm.rank == 0:
        check_run_is_stopped(folder)
        check_run_format_versions(folder)
    config = _make_batch_trial_config(loaded, world.comm.size)
    branches: list[calibration.BatchTrialResult] = []
    noise: NoiseEstimate | None = None
    options = TrainCommandOptions(dry_run=True, checkpoint=ckpt.path)
    with build_or_resume_trainer(config, world, options) as trainer:
        trainer.step_runner.defers_readback = False  # each step is measured by itself
        _restore_checkpoint(trainer, ckpt)
        batch, _ = _batch_size_and_lr_gain(trainer)
        samples = _trial_samples(request, batch, trainer)
        rule = request.lr or default_lr_scaling(trainer)
        log(f"run       {folder} from step {ckpt.step}, {world.comm.size} rank(s)")
        log(f"branches  {samples:,} samples, lr scaling {rule}, tolerance {request.tolerance}")
        log(calibration.TABLE_HEADER)
        for multiple in request.batch_multiples:
            factor = lr_scale_factor(rule, multiple, batch / trainer.ctx.replicas.n_replicas, noise)
            block = request.max_multiple * batch
            branch = run_batch_size_trial(trainer, ckpt, multiple, factor, samples, block)
            if branch is None:
                log("stopped on request; nothing is written")
                return None
            if multiple == 1:
                noise = trainer.ctx.measurement.estimate_noise_scale()
            branches.append(branch)
            log(branch.format_table_row(branches[0]))
            if not request.tolerance.accepts_loss(branch.loss, branches[0].loss):
                break
    if math.isinf(branches[0].loss):
        raise NonFinite(
            f"{folder}: from step {ckpt.step} the run's own batch of {batch} samples gives a "
            "loss or gradient that is inf or NaN; take an earlier checkpoint"
        )
    within = request.tolerance.accepts_loss(branches[-1].loss, branches[0].loss)
    result = calibration.CriticalBatchResult(
        run=str(folder),
        step=ckpt.step,
        ranks=world.comm.size,
        samples=samples,
        lr=rule,
        tolerance=str(request.tolerance),
        branches=branches,
        too_large=None if within else branches[-1].batch_global,
        noise=noise,
    )
    if world.comm.rank == 0:
        result.write(folder)
    for line in [*result.format_summary(), f"written   {folder / calibration.RESULT_FILE}"]:
        log(line)
    return result


def check_run_is_stopped(folder: Path) -> None:
    """Raise if a job is still training in `folder`, since it may delete checkpoints. Local, rank 0.

    Raises:
        UsageError: the run in `folder` is running and may delete the checkpoint.
    """
    status = read_status(folder)
    if status and is_running(status):
        raise UsageError(
            f"{folder}: this run is still running and deletes old checkpoints; stop it first "
            f"(`hpctrain stop {folder}`), or calibrate a copy of the folder"
        )


def _trial_samples(request: calibration.CriticalBatchOptions, batch: int, trainer: Trainer) -> int:
    """Return how many samples each trial of the critical batch size search trains on. Local.

    Raises:
        UsageError: The requested number does not fit, or the branches of this run
            would not take the same samples.
    """
    clock = trainer.ctx.clock
    left = math.inf
    if clock.asynchronous:
        raise UsageError(
            "with asynchronous [[sync]] rules ranks advance independently, so the batch sizes "
            "cannot be compared on the same samples; calibrate a run with synchronous rules"
        )
    # The other schedules end with the run.
    if trainer.ctx.config.lr.schedule not in ("constant", "step"):
        left = clock.total_samples - clock.samples
    return request.samples_per_trial(batch, clock.samples_per_epoch, left)


def default_lr_scaling(trainer: Trainer) -> calibration.LrScaling:
    """Return the default learning-rate scaling: linear for SGD, otherwise sqrt. Local."""
    # The kind may be an import path, such as "torch.optim:SGD".
    name = trainer.ctx.config.optimiser.kind.rpartition(":")[2].lower()
    return "linear" if name.endswith("sgd") else "sqrt"


def lr_scale_factor(
    rule: calibration.LrScaling, multiple: int, batch: float, noise: NoiseEstimate | None
) -> float:
    """Return the learning-rate multiplier f(k) for a batch k times as large. Local, pure.

    Args:
        rule: The scaling rule.
        multiple: k.
        batch: Samples per update at k = 1.
        noise: The measured gradient noise; only "adascale" needs it, for k > 1.

    Raises:
        UsageError: The noise is needed but not known.
    """
    if rule == "adascale" and multiple > 1:
        if noise is None or not noise.resolved:
            raise UsageError(
                "--lr adascale needs the gradient diversity, but the run's B_S is not known or is "
                "too uncertain; measure it with --set batch.measure=on, or give linear, sqrt or "
                "none"
            )
        return multiple * adascale_lr_factor(multiple * batch, batch, noise.b_s - 1.0)
    power = {"linear": 1.0, "sqrt": 0.5}.get(rule, 0.0)
    return float(multiple**power)


def run_batch_size_trial(
    trainer: Trainer,
    checkpoint: manifest.VerifiedCheckpoint,
    multiple: int,
    factor: float,
    samples: int,
    block: int,
) -> calibration.BatchTrialResult | None:
    """Train briefly from a checkpoint with a multiple of its batch size, and return the losses.

    Collective.

    Args:
        trainer: The run; its state is overwritten.
        checkpoint: The checkpoint to start from.
        multiple: The factor on the run's batch size.
        factor: The factor on the run's learning rate.
        samples: The number of samples to train on.
        block: Samples per block of the smoothed loss.

    Returns:
        None if a stop was requested.
    """
    _restore_checkpoint(trainer, checkpoint)
    batch_global, gain = _batch_size_and_lr_gain(trainer)
    step_sums: list[tuple[float, float]] = []
    lrs: list[float] = []
    remaining = samples
    diverged = False
    try:
        while remaining > 0:
            began = time.perf_counter()
            batch = trainer.ctx.loader.next_batch(multiple * batch_global, remaining)
            # Ask for the learning rate at the run's own batch size; `factor` does the scaling.
            unscaled = replace(batch, batch_replica=max(1, round(batch.batch_replica / multiple)))
            lrs.append(trainer.learning_rate(unscaled, gain * factor))
            update = trainer.step_runner.run_step(batch, lrs[-1], began)
            local = trainer.ctx.control_plane.local_step_sums
            remaining -= batch.batch_global
            step_sums.append((local.loss, local.samples))
            if update.stop_reason:
                return None
    except NonFinite:
        diverged = True
    if trainer.ctx.control_plane.wait_for_allreduces().stop_reason:
        return None
    trainer.ctx.sync_rules.finish_pending()
    trainer.ctx.measurement.finish_pending()
    loss_T, samples_T = _allreduce_losses(step_sums, trainer.ctx.comm)
    finite = not diverged and bool(np.isfinite(loss_T).all())
    if finite:
        trainer.evaluator.run_validation()
    blocks = calibration.mean_loss_per_sample_block(loss_T, samples_T, block)
    return calibration.BatchTrialResult(
        batch_global=multiple * batch_global,
        lr=lrs[0],
        losses=(loss_T / samples_T).tolist(),
        block_losses=blocks,
        loss=calibration.exponential_moving_average(blocks) if finite else math.inf,
        held_out_loss=trainer.evaluator.results["loss"] if finite else None,
    )


def _make_batch_trial_config(loaded: LoadedConfig, ranks: int) -> LoadedConfig:
    """Adapt a training configuration for trying out larger batch sizes from a checkpoint.

    The micro-batch size is fixed, so that memory does not grow, and the progress display is off.

    `model.start` is cleared: the weights come from the checkpoint, and that file may be gone.
    """
    run = loaded.run
    micro = run.batch.micro_for(ranks) or math.ceil(run.batch.batch_global / ranks)
    changed = {
        "batch": run.batch.model_copy(update={"micro_batch": micro}),
        "model": run.model.model_copy(update={"start": ""}),
        "record": run.record.model_copy(update={"progress": "none"}),
    }
    return replace(loaded, run=run.model_copy(update=changed))


def _restore_checkpoint(trainer: Trainer, ckpt: manifest.VerifiedCheckpoint) -> None:
    """Restore the training state from the checkpoint, exactly as a resume does. Collective."""
    trainer.ctx.control_plane.discard_unlogged_sums()
    trainer.ctx.rng.seed_per_rank(0)
    comm = trainer.ctx.comm
    initial = trainer.state_dict()
    trainer.load_state_dict(
        restore.load_checkpoint_states(ckpt.path, comm.rank, comm.size, initial, comm=comm)
    )
    if ckpt.size != trainer.ctx.comm.size:
        trainer.ctx.rng.seed_per_rank(trainer.ctx.clock.samples)


def _batch_size_and_lr_gain(trainer: Trainer) -> tuple[int, float]:
    """Return the checkpoint's global batch size and its learning-rate multiplier."""
    counters = trainer.ctx.batch_controller.state().counters
    batch = int(counters.get("batch_global") or trainer.ctx.config.batch.batch_global)
    return batch, float(counters.get("gain") or 1.0)


def _allreduce_losses(
    step_sums: list[tuple[float, float]], comm: Communicator
) -> tuple[np.ndarray, np.ndarray]:
    """All-reduce each step's loss sum and sample count, and return both arrays. Collective."""
    sums = np.array(step_sums, dtype=np.float64).reshape(-1, 2)
    comm.allreduce(sums)
    return sums[:, 0].copy(), sums[:, 1].copy()
