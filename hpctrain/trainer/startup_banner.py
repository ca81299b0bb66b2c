"""What a person sees when a run starts, and where its record goes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch

from hpctrain import __version__
from hpctrain.batch.config import AdaptiveTable
from hpctrain.config.diff import changes
from hpctrain.config.loader import Loaded
from hpctrain.config.resume_check import refuse_other_settings, trained_with
from hpctrain.config.run_config import Run
from hpctrain.config.topology_warnings import idle_methods
from hpctrain.data.file_io import dates, written_anew
from hpctrain.data.map_dataset import DatasetSamples
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.runs import environment
from hpctrain.runs.console import choose_display, find_terminal, make_console
from hpctrain.runs.file_formats import signed
from hpctrain.runs.progress_display import Progress, batch_equation
from hpctrain.runs.status import read_status
from hpctrain.trainer.cpu_affinity import Cores
from hpctrain.trainer.device_setup import describe_device, unused_speed
from hpctrain.trainer.session import Session
from hpctrain.transport.launcher_env import launch_from_environment
from hpctrain.units import node_hours_text, size_text

_NAMED = 10
_ENOUGH = 10
"""Held-out samples for each class, of which one without any is a surprise."""


def open_display(session: Session) -> Progress:
    """Local, rank 0. What a person sees of the run."""
    record = session.run.record
    launched = launch_from_environment().family != "none"
    terminal = find_terminal(launched)
    display = choose_display(record.progress, terminal, os.environ)
    return Progress(
        make_console(display, terminal, os.environ),
        display,
        fraction=session.clock.progress,
        total_steps=session.clock.total_steps,
        plain_every_s=record.plain_every_s,
        ranks=session.comm.size,
    )


def task_in_words(data: DataSets) -> str:
    """What is learnt, as a person may notice a slip: "3 classes: cat, dog, owl". Local."""
    spec = data.spec
    text = {
        "classification": f"{spec.n_outputs:,} classes",
        "language": f"language, {spec.n_outputs:,} tokens",
        "regression": f"regression, {spec.n_outputs:,} value(s) for each sample",
        "own": "own: the model has the loss",
    }[spec.task]
    if spec.many_labels:
        text += ", one at each place of a sample"
    if data.classes:
        # Names of files may hold anything, also what moves a terminal's cursor.
        names = ["".join(c if c.isprintable() else "?" for c in str(n)) for n in data.classes]
        more = len(names) - _NAMED
        text += f": {', '.join(names[:_NAMED])}" + (f" and {more:,} more" if more > 0 else "")
    return "; ".join(filter(None, (text, data.question, *_gaps(data))))


def _gaps(data: DataSets) -> Iterator[str]:
    """Classes that samples lack, as the first ones of a sorted file do (data.limit_train)."""
    n_classes = data.spec.n_outputs
    if data.spec.task != "classification" or data.spec.many_labels:
        return
    present = []
    for samples in (data.train, data.test):
        if isinstance(samples, DatasetSamples) and not samples.lists_labels:
            return
        labels = samples.labels()
        assert labels is not None
        present.append(np.isin(np.arange(n_classes), labels))
    for name, found in zip(("training", "held-out"), present, strict=True):
        if found.sum() == 1 < n_classes:
            yield f"all {name} samples are of one class"
    missing = np.count_nonzero(present[0] & ~present[1])
    if missing and len(data.test) >= _ENOUGH * n_classes:
        yield f"{missing:,} of them without a held-out sample"


def header(loaded: Loaded, session: Session, cores: Cores) -> list[str]:
    """Local. What a person sees first: the run in equations."""
    run, data, comm = loaded.run, session.data, session.comm
    where = f"{comm.topology.describe()}, {describe_device(session.device)}"
    if session.device.type == "cpu":
        threads = torch.get_num_threads()
        where += f", {threads} thread{'s' if threads > 1 else ''} per rank"
    if cores.remark:
        where += f"; {cores.remark}"
    lines = [
        f"hpctrain {__version__}  {run.name} ({loaded.source})",
        f"ranks     {where}",
        f"data      {run.data.kind}: {len(data.train):,} training samples, "
        f"{len(data.test):,} held out, {size_text(data.nbytes)} per node{_place(run)}",
        *([f"columns   {data.columns}"] if data.columns else []),
        f"task      {task_in_words(data)}",
        f"model     {run.model.kind}: {session.flat.n_params:,} parameters, {run.train.dtype}",
        f"batch     {batch_equation(run.batch.batch_global, comm.size)}{_policy(run)}",
        f"exchange  {run.exchange.kind}, {session.exchange.algorithm}"
        if session.replicas.inside.size > 1
        else "exchange  nothing to exchange: one rank per replica",
    ]
    if session.budget:
        before = node_hours_text(session.budget.before_s)
        lines.append(f"budget    {run.train.budget}, of which {before} are used")
    if run.sync:
        rules = ", ".join(rule.describe() for rule in run.sync)
        count = session.replicas.count
        lines.append(f"sync      {count} replica{'s' if count > 1 else ''}: {rules}")
    if faster := unused_speed(run.train, session.device):
        lines.append(f"speed     unused: {faster}")
    cautions = [text for rule in run.sync if (text := rule.caution(run.data.partition))]
    cautions += idle_methods(
        run,
        comm.topology,
        session.replicas.of_rank,
        session.rules.groups,
        on_cpu=session.device.type == "cpu",
    )
    lines += [f"caution   {text}" for text in dict.fromkeys(cautions)]
    if session.keeper.claimed_run:
        lines.append(f"run       {session.keeper.claimed_run.note}")
    if session.watchdog.note and comm.size > 1:
        lines.append(f"watchdog  {session.watchdog.note}")
    return lines


def _policy(run: Run) -> str:
    """Return the end of the batch line: the policy that changes the batch, if there is one."""
    batch = run.batch
    if not isinstance(batch, AdaptiveTable):
        return ""
    basis = " from the measured gradient diversity" if batch.needs - {"times"} else ""
    return f"; {batch.kind} sets it{basis}, up to {batch.batch_max:,}"


def _place(run: Run) -> str:
    """Which files were taken: names are looked for in several folders."""
    try:
        files = run.data.files().values()
    except DataError:  # gone since they were read, which is their owner's affair
        return ""
    places = {os.path.normpath(path if len(files) == 1 else path.parent) for path in files}
    return f", from {' and '.join(sorted(places))}" if places else ""


def begin(session: Session, loaded: Loaded, facts: dict[str, str], cores: Cores) -> None:
    """Local, rank 0. Open the record and the display, and write down how the run begins.

    A run that continues writes its settings once it has made a step with them. One that is complete
    and has nothing left to train changes no file.

    Args:
        session: The run.
        loaded: Its configuration, and where that comes from.
        facts: `World.facts`, for env.json.
        cores: Of this node.

    Raises:
        UsageError: nothing is left to train, and what there is was trained with other settings.
        WriteError: the run folder cannot be written.
    """
    keeper, known, clock = session.keeper, session.known, session.clock
    claimed_run, found = keeper.claimed_run, keeper.found
    changed = []
    finished = False
    if claimed_run and found:
        before = trained_with(claimed_run.folder.path, session.settings_before)
        changed = changes(before, known) if before else []
        if clock.done or session.best.exhausted:
            refuse_other_settings(claimed_run.folder.path, changed)
            status = read_status(claimed_run.folder.path)
            finished = status is not None and status.state == "complete"
    keeper.open_record(known.record, open_display(session), clock.step, writes=not finished)
    journal = keeper.journal
    journal.say(header(loaded, session, cores))
    if finished:
        journal.say([f"complete  after step {clock.step:,}; its files stay as they are"])
    elif claimed_run:
        config = signed(session.settings)
        anew = data_written_anew(known, claimed_run.folder.environment)
        here = {"exchange": session.exchange.algorithm, "device": str(session.device)}
        facts_here = here | facts | {"data": dates(known.data.files())}
        told = environment.collect(session.comm.topology, facts_here)
        claimed_run.folder.begin(None if found else config, told)
        if found:
            journal.resume(clock, found, config, [str(change) for change in changed])
            for text in anew:
                journal.note(clock, text)


def data_written_anew(run: Run, kept: Path) -> list[str]:
    """A sentence for each data file that is another one than an env.json has kept. Local."""
    try:
        files = run.data.files()
    except DataError:  # gone since they were read, which is their owner's affair
        return []
    return written_anew(environment.data_files(kept), dates(files))
