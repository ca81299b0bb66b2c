"""Starting a run: from the command line (`launch`) and from Python (`hpctrain.train`)."""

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
from hpctrain.loop import copied_model, dry_run, run_training
from hpctrain.runs.checkpoint.atomic_io import reason as describe
from hpctrain.runs.checkpoint.manifest import folder_name
from hpctrain.runs.hf_model_files import (
    copy_pretrained_files,
    has_pretrained_files,
    keep_pretrained_files,
)
from hpctrain.runs.model_export import MODEL, export_model, write_model
from hpctrain.trainer.builder import Options, World, open_session
from hpctrain.trainer.memory_report import explained
from hpctrain.trainer.session import Session
from hpctrain.trainer.startup_banner import data_written_anew
from hpctrain.units import option_seconds

Made = TypeVar("Made")


@dataclass(frozen=True)
class RunOutcome:
    """How a run ended, equal on all ranks."""

    complete: bool
    stopped_because: str | None
    """None when complete."""
    folder: Path | None
    """The run folder; None after a dry run."""
    step: int
    samples: int
    results: dict[str, float]
    """Of the last evaluation: loss, and accuracy or rmse where the task has one."""


def train(
    config: str | os.PathLike[str] | Mapping[str, Any] | Loaded | None = None,
    *,
    set: Sequence[str] = (),  # noqa: A002 - the command line's word
    out: str | os.PathLike[str] | None = None,
    resume: str = "never",
    walltime: str | float | None = None,
) -> RunOutcome:
    """Train as `hpctrain train` does. Collective: call it on every rank that the launcher started.

    Args:
        config: A TOML file, a dictionary of tables, or None for the embedded digits run. In a
            dictionary your functions and classes stand as they are: {"model": {"kind": net}}.
        set: `table.key=value` texts, as --set.
        out: The run folder, as --out.
        resume: "auto", "never" or a run folder, as --resume.
        walltime: Seconds or "30m", as --walltime.

    Raises:
        HpctrainError: as the command line's messages; `error.exit_code` is its exit code.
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
    """Check and convert command-line texts. Local.

    Raises:
        UsageError: a duration that is none, or a --resume that is neither a word nor a folder.
    """
    walltime_s = None if walltime is None else option_seconds("--walltime", walltime)
    resume = os.path.expanduser(str(resume))
    if resume not in ("auto", "never") and not Path(resume).is_dir():
        raise UsageError(f"--resume {resume}: write auto, never or a run folder that there is")
    return Options(out and out.expanduser(), resume, walltime_s, dry_run)


def launch(loaded: Loaded, options: Options) -> int:
    """Collective. Start MPI, run, and translate the outcome into the process's exit code.

    Args:
        loaded: The configuration.
        options: Folder, resume, walltime.
    """
    outcome = on_all_ranks(lambda world: run_on(world, loaded, options))
    return EXIT_COMPLETE if outcome.complete or options.dry_run else EXIT_STOPPED


def on_all_ranks(body: Callable[[World], Made]) -> Made:
    """Collective. Start MPI and call `body`; what escapes from it on one rank ends all ranks."""
    world = _mpi_world()
    from hpctrain.transport import mpi

    with mpi.guard().guarded():
        return body(world)


def run_on(world: World, loaded: Loaded, options: Options) -> RunOutcome:
    """Collective. One whole run over the ranks of `world`, whatever carries it."""
    with (
        explained(world.comm),
        open_session(loaded, world, options) as session,
        explained(world.comm, session),
    ):
        if options.dry_run:
            reason: str | None = "dry run"
            session.journal.say(dry_run(session))
        else:
            if session.comm.rank == 0 and (folder := session.journal.folder):
                tokenizer = getattr(session.run.data, "tokenizer", None)
                keep_pretrained_files(folder, session.flat.module, tokenizer, session.clock.step)
            session.journal.load_totals(session.clock)
            reason = run_training(session)
            if session.comm.rank == 0 and (folder := session.journal.folder):
                for text in data_written_anew(session.run, folder / "env.json"):
                    session.journal.note(session.clock, text)
            if reason is not None:
                step = session.clock.step
                text = f"stopped after step {step} by {reason}; its checkpoint is good"
                session.journal.note(session.clock, text)
            else:
                _export(session)
            session.summarise(
                _following(loaded, session, reason, world.facts().get("mpi_library", ""))
            )
            _close_record(session)
            session.journal.end(session.clock, EXIT_STOPPED if reason else EXIT_COMPLETE)
    return RunOutcome(
        complete=reason is None,
        stopped_because=reason,
        folder=session.journal.folder,
        step=session.clock.step,
        samples=session.clock.samples,
        results=session.results,
    )


def _mpi_world() -> World:
    # Other libraries take an MPI that is loaded for one that has started.
    from hpctrain.transport import mpi

    comm, guard = mpi.start(), mpi.guard()
    mpi.begin_training()
    return World(comm, mpi.facts, guard.abort, guard.before_abort.append)


def _close_record(session: Session) -> None:
    """Local.

    Raises:
        WriteError: lines found no room; the run then ends as failed, and says what is good.
    """
    try:
        session.journal.close()
    except WriteError as error:
        raise WriteError(f"{error}. {session.keeper.saves.on_disk}") from None


def _export(session: Session) -> None:
    """Collective. Put the model of a complete run beside its record.

    It comes from the checkpoint of the last step, and from memory where there is none.
    """
    folder, step = session.journal.folder, session.clock.step
    saved = session.keeper.saves.saved_step == step
    tensors: dict[str, Tensor] = {}
    if not saved:
        with session.views.average(), session.average.in_place():
            tensors = copied_model(session) if session.comm.rank == 0 else {}
    if session.comm.rank != 0 or folder is None:
        return
    try:
        copy_pretrained_files(folder, folder)
        if saved:
            export_model(folder / "checkpoints" / folder_name(step), folder / MODEL)
        else:
            write_model(tensors, folder / MODEL)
    except OSError as error:
        later = "; `hpctrain export` does it later" if saved else ""
        text = f"{MODEL} could not be written ({describe(error)}){later}"
        session.journal.note(session.clock, text)


def mpirun(ranks: int, library: str) -> str:
    """The words that start so many ranks on this machine, also as root, as in containers. Local.

    Args:
        ranks: How many.
        library: The MPI library's own name and version.
    """
    words = ["mpirun"]
    if "Open MPI" in library:
        words += ["--allow-run-as-root"] * (os.getuid() == 0)
        # It counts cores without their second threads.
        words += ["--oversubscribe"] * (ranks > len(os.sched_getaffinity(0)) // 2)
    return " ".join([*words, "-n", str(ranks)])


def _following(loaded: Loaded, session: Session, reason: str | None, library: str) -> list[str]:
    """What a person may want to do next."""
    folder = quote(str(session.journal.folder))
    if reason is not None:
        return [f"the same command with --out {folder} --resume auto"]
    lines = [f"hpctrain status {folder}"]
    if loaded.source.startswith("embedded"):
        lines = [
            "hpctrain config > my.toml    # this run's configuration, to change",
            f"{mpirun(4, library)} hpctrain train my.toml    # the same batches on four ranks",
            *lines,
        ]
    if session.journal.folder and (session.journal.folder / MODEL).exists():
        model = session.journal.folder / MODEL
        lines.append(f'model.load_state_dict(safetensors.torch.load_file("{model}"))')
        if has_pretrained_files(model.parent):
            lines[-1] = f'from_pretrained("{model.parent}") loads the model'
    return lines
