"""Starts a configured run, from the command line or from `hpctrain.train`, and finishes it."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any, TypeVar

from torch import Tensor

from hpctrain.config.loader import Loaded, from_mapping, load
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED, ConfigError, UsageError, WriteError
from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.checkpoint.manifest import folder_name
from hpctrain.runs.hf_model_files import (
    copy_pretrained_files,
    has_pretrained_files,
    keep_pretrained_files,
)
from hpctrain.runs.model_export import MODEL, export_model, write_model
from hpctrain.trainer.builder import Options, World, open_trainer
from hpctrain.trainer.context import TrainingContext
from hpctrain.trainer.evaluator import cpu_state_dict
from hpctrain.trainer.memory_report import explained, report
from hpctrain.trainer.sanity_check import sanity_check
from hpctrain.trainer.startup_banner import data_written_anew
from hpctrain.trainer.step import accumulate_gradients
from hpctrain.trainer.trainer import Trainer
from hpctrain.units import option_seconds

Made = TypeVar("Made")


@dataclass(frozen=True)
class RunOutcome:
    """The result of `hpctrain.train`, identical on all ranks."""

    complete: bool
    stopped_because: str | None
    """The reason for an early stop, such as a signal; None if the run is complete."""
    folder: Path | None
    """The run folder; None after a dry run."""
    step: int
    samples: int
    results: dict[str, float]
    """The metrics of the last evaluation: loss, and accuracy or rmse if the task has one."""


def train(
    config: str | os.PathLike[str] | Mapping[str, Any] | Loaded | None = None,
    *,
    set: Sequence[str] = (),  # noqa: A002 - named like --set
    out: str | os.PathLike[str] | None = None,
    resume: str = "never",
    walltime: str | float | None = None,
) -> RunOutcome:
    """Train from a configuration, as the command `hpctrain train` does. Collective.

    Call it on every rank that the launcher started.

    Args:
        config: A TOML file, a dictionary of sections, or None for the built-in digits run. A
            dictionary may hold functions and classes directly: {"model": {"kind": net}}.
        set: Overrides of the form `section.key=value`, like --set.
        out: The run folder, like --out.
        resume: "auto", "never" or a run folder, like --resume.
        walltime: The time limit, in seconds or as a text such as "30m", like --walltime.

    Raises:
        HpctrainError: Any error that the command would report; `exit_code` has its exit code.
    """
    if isinstance(config, Loaded):
        loaded = config
    elif isinstance(config, Mapping):
        if set:
            raise ConfigError("give `set` beside a file; a dictionary can hold the values itself")
        loaded = from_mapping(config)
    elif isinstance(set, str | Mapping):
        raise UsageError(f'train(set={set!r}): a list of texts, such as ["lr.base=0.1"]')
    else:
        loaded = load(config, set)
    options = parse_options(
        out=None if out is None else Path(out), resume=resume, walltime=walltime
    )
    return run_on(_mpi_world(), loaded, options)


def parse_options(
    *, out: Path | None, resume: str, walltime: str | float | None, dry_run: bool = False
) -> Options:
    """Validate the command-line options of an attempt and convert them. Local.

    Raises:
        UsageError: --walltime is not a duration, or --resume is neither a keyword nor a folder.
    """
    walltime_s = None if walltime is None else option_seconds("--walltime", walltime)
    resume = os.path.expanduser(str(resume))
    if resume not in ("auto", "never") and not Path(resume).is_dir():
        raise UsageError(f"--resume {resume}: write auto, never or a run folder that there is")
    return Options(out and out.expanduser(), resume, walltime_s, dry_run)


def launch(loaded: Loaded, options: Options) -> int:
    """Start MPI, train, and return the exit code of the process. Collective."""
    outcome = on_all_ranks(lambda world: run_on(world, loaded, options))
    return EXIT_COMPLETE if outcome.complete or options.dry_run else EXIT_STOPPED


def on_all_ranks(body: Callable[[World], Made]) -> Made:
    """Start MPI and call `body`; an exception on any rank aborts all ranks. Collective."""
    world = _mpi_world()
    from hpctrain.transport import mpi

    with mpi.guard().guarded():
        return body(world)


def run_on(world: World, loaded: Loaded, options: Options) -> RunOutcome:
    """Build the trainer, train, export the model and close the run's files. Collective."""
    with (
        explained(world.comm),
        open_trainer(loaded, world, options) as trainer,
        explained(world.comm, trainer.ctx),
    ):
        ctx, clock, logger = trainer.ctx, trainer.ctx.clock, trainer.ctx.logger
        folder, results = logger.folder, trainer.evaluator.results
        if options.dry_run:
            logger.say(_dry_run(trainer))
            return RunOutcome(False, "dry run", folder, clock.step, clock.samples, results)
        if ctx.comm.rank == 0 and folder:
            tokenizer = getattr(ctx.config.data, "tokenizer", None)
            keep_pretrained_files(folder, ctx.flat.module, tokenizer, clock.step)
        logger.load_totals(clock)
        stop_reason = trainer.train()
        if ctx.comm.rank == 0 and folder:
            for text in data_written_anew(ctx.config, folder / "env.json"):
                logger.note(clock, text)
        if stop_reason:
            text = f"stopped after step {clock.step} by {stop_reason}; its checkpoint is good"
            logger.note(clock, text)
        else:
            _export_final_model(ctx)
        hints = _suggest_next_commands(loaded, folder, stop_reason, world)
        results, totals = trainer.evaluator.results, ctx.control_plane.total(ctx.totals)
        logger.summary(clock, results, totals, ctx.comm.ledger.source, hints)
        try:
            logger.close()
        except WriteError as error:  # the run has failed, but its checkpoint may be usable
            raise WriteError(f"{error}. {ctx.run_manager.saves.on_disk}") from None
        logger.end(clock, EXIT_STOPPED if stop_reason else EXIT_COMPLETE)
    return RunOutcome(not stop_reason, stop_reason, folder, clock.step, clock.samples, results)


def _dry_run(trainer: Trainer) -> list[str]:
    """Compute one gradient without an update, and return a report of its memory. Collective."""
    ctx = trainer.ctx
    sanity_check(ctx, trainer.evaluator.early_stopping, ctx.config.evaluate.batch)
    decision = ctx.batch_controller.next(ctx.clock).decision
    batch = ctx.loader.next(decision.batch_global, ctx.clock.samples_left)
    accumulate_gradients(ctx, batch)
    return [
        f"dry run   one batch of {batch.batch_global} samples went through, and held-out ones; no "
        "file was written",
        *report(ctx),
    ]


def _mpi_world() -> World:
    # Imported late: other libraries assume that an MPI that is loaded has been initialized.
    from hpctrain.transport import mpi

    comm, guard = mpi.start(), mpi.guard()
    mpi.begin_training()
    return World(comm, mpi.facts, guard.abort, guard.before_abort.append)


def _export_final_model(ctx: TrainingContext) -> None:
    """Write model.safetensors into the folder of a complete run. Collective.

    The weights come from the last step's checkpoint, or from memory if there is none.
    """
    folder, step = ctx.logger.folder, ctx.clock.step
    saved = ctx.run_manager.saves.saved_step == step
    tensors: dict[str, Tensor] = {}
    if not saved:
        with ctx.eval_weights.average(), ctx.ema.in_place():
            tensors = cpu_state_dict(ctx) if ctx.comm.rank == 0 else {}
    if ctx.comm.rank != 0 or folder is None:
        return
    try:
        copy_pretrained_files(folder, folder)
        if saved:
            export_model(folder / "checkpoints" / folder_name(step), folder / MODEL)
        else:
            write_model(tensors, folder / MODEL)
    except OSError as error:
        later = "; `hpctrain export` does it later" if saved else ""
        ctx.logger.note(ctx.clock, f"{MODEL} could not be written ({reason(error)}){later}")


def mpirun(ranks: int, library: str) -> str:
    """Return the mpirun command that starts ranks on this machine, even as root. Local.

    Args:
        ranks: The number of ranks.
        library: The name and version that the MPI library reports.
    """
    argv = ["mpirun"]
    if "Open MPI" in library:
        argv += ["--allow-run-as-root"] * (os.getuid() == 0)
        # Open MPI counts physical cores, not hardware threads.
        argv += ["--oversubscribe"] * (ranks > len(os.sched_getaffinity(0)) // 2)
    return " ".join([*argv, "-n", str(ranks)])


def _suggest_next_commands(
    loaded: Loaded, folder: Path | None, stop_reason: str | None, world: World
) -> list[str]:
    """Return the commands with which a user can resume or inspect the run that has ended."""
    if stop_reason:
        return [f"the same command with --out {quote(str(folder))} --resume auto"]
    lines = [f"hpctrain status {quote(str(folder))}"]
    if loaded.source.startswith("embedded"):
        launcher = mpirun(4, world.facts().get("mpi_library", ""))
        lines[:0] = [
            "hpctrain config > my.toml    # this run's configuration, to change",
            f"{launcher} hpctrain train my.toml    # the same batches on four ranks",
        ]
    if folder and (model := folder / MODEL).exists():
        lines.append(f'model.load_state_dict(safetensors.torch.load_file("{model}"))')
        if has_pretrained_files(folder):
            lines[-1] = f'from_pretrained("{folder}") loads the model'
    return lines
