"""Starts a configured run, from the command line or from `hpctrain.train`, and finishes it."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Any, TypeVar

from hpctrain.config.loader import LoadedConfig, load_config, load_config_from_dict
from hpctrain.data.config import ImageFolder
from hpctrain.errors import (
    EXIT_COMPLETE,
    EXIT_STOPPED,
    ConfigError,
    UsageError,
    WriteError,
    warn_user,
)
from hpctrain.migrations.run_files import lacks_image_classes
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.experiment.arguments import find_own_arguments
from hpctrain.runs.hf_model_files import (
    PRETRAINED_DIR,
    has_hf_config,
    remove_hf_config,
    save_hf_files,
    write_hf_folder,
)
from hpctrain.runs.hf_preprocessors import iter_preprocessors
from hpctrain.runs.model_export import MODEL_FILE, write_model_safetensors
from hpctrain.runs.saved_model import SavedModel
from hpctrain.trainer.evaluator import cpu_state_dict
from hpctrain.trainer.memory_report import explain_out_of_memory, format_memory_report
from hpctrain.trainer.memory_reuse import start_reusing_memory
from hpctrain.trainer.run_start import find_changed_data_files
from hpctrain.trainer.sanity_check import run_validation_sanity_check
from hpctrain.trainer.train_step import accumulate_gradients
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.units import parse_duration_option

Result = TypeVar("Result")
_NEW_INPUTS = {
    "table": "NEW.csv --out predictions.csv",
    "text_table": "NEW.csv --out predictions.csv",
    "arrays": "FILE --out predictions.npy",
    "images": "FOLDER --out predictions.csv",
}
"""The arguments of `hpctrain predict`, by `data.kind`."""


@dataclass(frozen=True)
class TrainingResult:
    """The result that `hpctrain.train` returns. All ranks receive the same result."""

    complete: bool
    """True if the training finished, and False if it stopped early."""
    stopped_because: str | None
    """Why training stopped early, such as a signal. The value is None if training finished."""
    folder: Path | None
    """The path of the run folder, or None after a dry run."""
    step: int
    """The number of optimizer steps completed."""
    samples: int
    """The number of training samples processed by all ranks."""
    results: dict[str, float]
    """The metrics of the last evaluation. The metrics include the loss and, depending on the task,
    the accuracy or the RMSE. Custom metrics from the `evaluate.metrics` function are also included.
    If the run trains several model replicas, the metrics can include statistics across the
    replicas.
    """


def train(
    config: str | os.PathLike[str] | Mapping[str, Any] | LoadedConfig | None = None,
    *,
    set: Sequence[str] = (),  # noqa: A002 - named like --set
    out: str | os.PathLike[str] | None = None,
    resume: str = "never",
    walltime: str | float | None = None,
) -> TrainingResult:
    """Train the model that a configuration describes, like `hpctrain train`. Collective.

    Call this function on every rank that the launcher started.

    Args:
        config: The path of a TOML file, or a dictionary of configuration sections. Pass None to
            train the built-in digits example. In a dictionary, you can use Python functions and
            classes as values, as in `{"model": {"kind": net}}`.
        set: Strings of the form `section.key=value` that override configuration values, like the
            --set option.
        out: The run folder, like --out.
        resume: Accepts the same values as the --resume option: "auto", "never" or the path of a run
            folder. A script continues only a run that it began with the same arguments, unless
            the variable HPCTRAIN_CONTINUE names that run.
        walltime: The time limit, as a number of seconds or as a string such as "30m".

    Raises:
        HpctrainError: The function raises the same errors that the `hpctrain train` command
            reports. The exception's `exit_code` attribute holds the exit code that the command
            would return. All ranks get the error, so a script can catch it and train again. Only
            a failure of a single rank, such as a lack of memory or an unreadable sample, stays on
            that rank, and must end the job.
    """
    if isinstance(config, LoadedConfig):
        loaded = config
    elif isinstance(config, Mapping):
        if set:
            raise ConfigError(
                "train() got both a dictionary and set=. Put these values into the dictionary, and "
                "give `set` only with a file"
            )
        loaded = load_config_from_dict(config)
    elif isinstance(set, str | Mapping):
        raise UsageError(f'train(set={set!r}): pass a list of strings, such as ["lr.base=0.1"]')
    else:
        loaded = load_config(config, set)
    options = parse_start_options(
        out=None if out is None else Path(out), resume=resume, walltime=walltime
    )
    options = replace(options, script_arguments=find_own_arguments())
    return run_training(
        _start_mpi(has_time_limit=bool(loaded.run.watchdog.abort_s)), loaded, options
    )


def parse_start_options(
    *, out: Path | None, resume: str, walltime: str | float | None, dry_run: bool = False
) -> TrainCommandOptions:
    """Validate the options --out, --resume, --walltime and --dry-run of `hpctrain train`.

    Returns them converted into a `TrainCommandOptions`. Local.

    Raises:
        UsageError: --walltime is not a duration, or --resume is neither a keyword nor a folder.
    """
    walltime_s = None if walltime is None else parse_duration_option("--walltime", walltime)
    resume = os.path.expanduser(str(resume))
    if resume not in ("auto", "never") and not Path(resume).is_dir():
        raise UsageError(
            f"--resume {resume}: write auto, never or a run folder; no such folder exists"
        )
    if out is not None:
        out = out.expanduser()
    return TrainCommandOptions(out, resume, walltime_s, dry_run)


def train_and_get_exit_code(loaded: LoadedConfig, options: TrainCommandOptions) -> int:
    """Start MPI, train, and return the exit code of the process. Collective."""
    outcome = call_on_all_ranks(
        lambda world: run_training(world, loaded, options),
        has_time_limit=bool(loaded.run.watchdog.abort_s),
    )
    return EXIT_COMPLETE if outcome.complete or options.dry_run else EXIT_STOPPED


def call_on_all_ranks(
    body: Callable[[ProcessGroupInfo], Result], *, has_time_limit: bool = True
) -> Result:
    """Start MPI and call `body`; an exception on any rank aborts all ranks. Collective."""
    world = _start_mpi(has_time_limit=has_time_limit)
    from hpctrain.transport import mpi

    with mpi.get_abort_guard().abort_on_error():
        return body(world)


def run_training(
    world: ProcessGroupInfo, loaded: LoadedConfig, options: TrainCommandOptions
) -> TrainingResult:
    """Build the trainer, train, export the model and close the run's files. Collective."""
    with (
        explain_out_of_memory(world.comm),
        build_or_resume_trainer(loaded, world, options) as trainer,
        explain_out_of_memory(world.comm, trainer.ctx),
    ):
        ctx = trainer.ctx
        clock = trainer.ctx.clock
        logger = trainer.ctx.logger
        folder = logger.folder
        results = trainer.evaluator.results
        if options.dry_run:
            logger.print_lines(_dry_run_one_batch(trainer))
            return TrainingResult(
                complete=False,
                stopped_because="dry run",
                folder=folder,
                step=clock.step,
                samples=clock.samples,
                results=results,
            )
        if folder:
            ctx.run_manager.prepare_files(partial(_save_hf_files, ctx, folder))
        ctx.run_manager.prepare_files(partial(logger.load_totals_before_resume, clock))
        first_step = clock.step
        # This comes after loading, so the memory that only the loading needed has been returned.
        if options.reuse_memory and ctx.device.type == "cpu":
            trainer.heap_trimmer = start_reusing_memory()
        stop_reason = trainer.train()
        if ctx.comm.rank == 0 and folder and clock.step > first_step:
            for text in find_changed_data_files(ctx.config, folder / "env.json"):
                logger.log_message(clock, text)
        if stop_reason:
            text = f"stopped after step {clock.step} by {stop_reason}; its checkpoint is good"
            logger.log_message(clock, text)
        else:
            _export_final_model(ctx)
        hints = _suggest_next_commands(loaded, folder, stop_reason, world)
        results = trainer.evaluator.results
        totals = ctx.control_plane.allreduce_totals(ctx.totals)
        best = trainer.evaluator.early_stopping.describe_best_model()
        ctx.run_manager.activities.set_step_parts(totals, ctx.comm.size)
        account = ctx.run_manager.close_account(clock.step, stop_reason)
        logger.log_summary(clock, results, totals, ctx.comm.ledger.source, hints, best, account)
        run_on_rank_zero(world.comm, partial(_close_logs, ctx, stop_reason))
    return TrainingResult(not stop_reason, stop_reason, folder, clock.step, clock.samples, results)


def _close_logs(ctx: TrainingContext, stop_reason: str | None) -> None:
    """Close the log files, and mark the run as stopped or complete. Rank 0 only."""
    try:
        ctx.logger.close()
    except WriteError as error:  # the run has failed, but its checkpoint may be usable
        raise type(error)(
            f"{error}. {ctx.run_manager.checkpointer.last_checkpoint_message}"
        ) from None
    ctx.logger.log_exit(ctx.clock, EXIT_STOPPED if stop_reason else EXIT_COMPLETE)


def _dry_run_one_batch(trainer: Trainer) -> list[str]:
    """Run forward and backward on one batch without an optimizer step, to test a configuration.

    Returns the lines of a report on the memory that it used. Collective.
    """
    ctx = trainer.ctx
    run_validation_sanity_check(ctx, trainer.evaluator.early_stopping, ctx.config.evaluate.batch)
    decision = ctx.batch_controller.next_batch_size(ctx.clock).decision
    batch = ctx.loader.next_batch(decision.batch_global, ctx.clock.samples_left)
    accumulate_gradients(ctx, batch)
    if ctx.loss_terms.warning and ctx.comm.rank == 0:
        warn_user(f"warning: {ctx.loss_terms.warning}")
    return [
        f"dry run   one training batch of {batch.batch_global} samples and a validation batch ran; "
        "no file was written",
        *format_memory_report(ctx),
    ]


def _start_mpi(*, has_time_limit: bool) -> ProcessGroupInfo:
    # Imported late: other libraries assume that an MPI that is loaded has been initialized.
    from hpctrain.transport import mpi

    comm = mpi.start(has_time_limit=has_time_limit)
    guard = mpi.get_abort_guard()
    mpi.free_previous_communicators()
    return ProcessGroupInfo(
        comm, mpi.get_mpi_info, guard.abort_all_ranks, guard.before_abort.append
    )


def _save_hf_files(ctx: TrainingContext, folder: Path) -> None:
    """Save the files of a Hugging Face model, unless a resumed run has them already. Local."""
    source = ctx.config.data
    is_outdated = isinstance(source, ImageFolder) and lacks_image_classes(folder / PRETRAINED_DIR)
    if ctx.clock.step and has_hf_config(folder) and not is_outdated:
        return
    module = ctx.flat.module
    model_args = getattr(ctx.config.model, "args", {})
    save_hf_files(folder, module, iter_preprocessors(module, source, ctx.data, model_args))


def _export_final_model(ctx: TrainingContext) -> None:
    """Write the replicas' average into a complete run's folder as model.safetensors. Collective."""
    folder = ctx.logger.folder
    ctx.send_watchdog_heartbeat("export")
    with ctx.eval_weights.use_averaged_weights(), ctx.ema.use_averaged_weights():
        tensors = cpu_state_dict(ctx) if ctx.comm.rank == 0 else None
    if folder:
        run_on_rank_zero(ctx.comm, partial(_write_final_model, ctx, folder, tensors))


def _write_final_model(ctx: TrainingContext, folder: Path, tensors: SavedModel | None) -> None:
    """Write the exported model, or log why the file system has refused it. Rank 0 only."""
    assert tensors is not None
    try:
        if has_hf_config(folder):
            # If the writing fails, from_pretrained must not load the model of an earlier end.
            remove_hf_config(folder, folder)
            write_hf_folder(folder, folder, tensors, keeps_state_dict=True, module=ctx.flat.module)
        else:
            write_model_safetensors(tensors, folder / MODEL_FILE)
    except OSError as error:
        is_saved = ctx.run_manager.checkpointer.saved_step == ctx.clock.step
        later = "; `hpctrain export` does it later" if is_saved else ""
        ctx.logger.log_message(
            ctx.clock, f"{MODEL_FILE} could not be written ({format_os_error(error)}){later}"
        )


def format_mpirun_command(ranks: int, library: str) -> str:
    """Return the mpirun command that starts ranks on this machine, even as root. Local.

    Args:
        ranks: The number of ranks.
        library: The name and version that the MPI library reports.
    """
    argv = ["mpirun"]
    if "Open MPI" in library:
        if os.getuid() == 0:
            argv.append("--allow-run-as-root")
        # Open MPI counts physical cores, not hardware threads.
        if ranks > len(os.sched_getaffinity(0)) // 2:
            argv.append("--oversubscribe")
    return " ".join([*argv, "-n", str(ranks)])


def _suggest_next_commands(
    loaded: LoadedConfig, folder: Path | None, stop_reason: str | None, world: ProcessGroupInfo
) -> list[str]:
    """Return the commands to print after training, which resume it or inspect its results."""
    if stop_reason:
        return [f"the same command with --out {quote(str(folder))} --resume auto"]
    lines: list[str] = []
    if loaded.source.startswith("embedded"):
        launcher = format_mpirun_command(4, world.facts().get("mpi_library", ""))
        lines += [
            "hpctrain config > my.toml    # this run's configuration, to change",
            f"{launcher} hpctrain train my.toml    # the same batches on four ranks",
        ]
    lines.append(f"hpctrain status {quote(str(folder))}")
    if folder and (folder / MODEL_FILE).exists():
        if new := _NEW_INPUTS.get(loaded.run.data.kind):
            lines.append(f"hpctrain predict {quote(str(folder))} {new}")
        if has_hf_config(folder):
            lines.append(f'from_pretrained("{folder}") loads the model')
        else:
            lines.append(f'model = hpctrain.load("{folder}")')
    return lines
