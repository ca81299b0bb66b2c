"""Prints the summary at the start of a run, and writes its configuration and environment files."""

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
from hpctrain.trainer.context import TrainingContext
from hpctrain.trainer.cpu_affinity import Cores
from hpctrain.trainer.device_setup import describe_device, unused_speed
from hpctrain.trainer.trainer import Trainer
from hpctrain.transport.launcher_env import launch_from_environment
from hpctrain.units import node_hours_text, size_text

_NAMED = 10
_ENOUGH = 10
"""With this many validation samples per class, a class without any is worth a mention."""


def open_display(ctx: TrainingContext) -> Progress:
    """Create the progress bar or plain-text display of the run. Local, on rank 0."""
    record = ctx.config.record
    launched = launch_from_environment().family != "none"
    terminal = find_terminal(launched)
    display = choose_display(record.progress, terminal, os.environ)
    return Progress(
        make_console(display, terminal, os.environ),
        display,
        fraction=ctx.clock.progress,
        total_steps=ctx.clock.total_steps,
        plain_every_s=record.plain_every_s,
        ranks=ctx.comm.size,
    )


def task_in_words(data: DataSets) -> str:
    """Describe the task so that a mistake stands out, as in "3 classes: cat, dog, owl". Local."""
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
        # Class names come from file names, which may hold terminal control characters.
        names = ["".join(c if c.isprintable() else "?" for c in str(n)) for n in data.classes]
        omitted = len(names) - _NAMED
        text += f": {', '.join(names[:_NAMED])}" + (f" and {omitted:,} more" if omitted > 0 else "")
    return "; ".join(filter(None, (text, data.question, *_gaps(data))))


def _gaps(data: DataSets) -> Iterator[str]:
    """Yield a note for classes that a data set lacks, as the start of a sorted file does."""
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
    for name, has_class in zip(("training", "held-out"), present, strict=True):
        if has_class.sum() == 1 < n_classes:
            yield f"all {name} samples are of one class"
    missing = np.count_nonzero(present[0] & ~present[1])
    if missing and len(data.test) >= _ENOUGH * n_classes:
        yield f"{missing:,} of them without a held-out sample"


def header(loaded: Loaded, ctx: TrainingContext, cores: Cores) -> list[str]:
    """Return the lines that describe a run's ranks, data, model, batch and methods. Local."""
    run, data, comm = loaded.run, ctx.data, ctx.comm
    placement = f"{comm.topology.describe()}, {describe_device(ctx.device)}"
    if ctx.device.type == "cpu":
        threads = torch.get_num_threads()
        placement += f", {threads} thread{'s' if threads > 1 else ''} per rank"
    if cores.remark:
        placement += f"; {cores.remark}"
    lines = [
        f"hpctrain {__version__}  {run.name} ({loaded.source})",
        f"ranks     {placement}",
        f"data      {run.data.kind}: {len(data.train):,} training samples, "
        f"{len(data.test):,} held out, {size_text(data.nbytes)} per node{_place(run)}",
        *([f"columns   {data.columns}"] if data.columns else []),
        f"task      {task_in_words(data)}",
        f"model     {run.model.kind}: {ctx.flat.n_params:,} parameters, {run.train.dtype}",
        f"batch     {batch_equation(run.batch.batch_global, comm.size)}{_policy(run)}",
        f"exchange  {run.exchange.kind}, {ctx.exchange.algorithm}"
        if ctx.replicas.inside.size > 1
        else "exchange  nothing to exchange: one rank per replica",
    ]
    if ctx.budget:
        before = node_hours_text(ctx.budget.before_s)
        lines.append(f"budget    {run.train.budget}, of which {before} are used")
    if run.sync:
        rules = ", ".join(rule.describe() for rule in run.sync)
        count = ctx.replicas.count
        lines.append(f"sync      {count} replica{'s' if count > 1 else ''}: {rules}")
    if faster := unused_speed(run.train, ctx.device):
        lines.append(f"speed     unused: {faster}")
    cautions = [text for rule in run.sync if (text := rule.caution(run.data.partition))]
    cautions += idle_methods(
        run,
        comm.topology,
        ctx.replicas.of_rank,
        ctx.sync_rules.groups,
        on_cpu=ctx.device.type == "cpu",
    )
    lines += [f"caution   {text}" for text in dict.fromkeys(cautions)]
    if ctx.run_manager.claimed_run:
        lines.append(f"run       {ctx.run_manager.claimed_run.note}")
    if ctx.watchdog.note and comm.size > 1:
        lines.append(f"watchdog  {ctx.watchdog.note}")
    return lines


def _policy(run: Run) -> str:
    """Return the end of the batch line: the policy that changes the batch, if there is one."""
    batch = run.batch
    if not isinstance(batch, AdaptiveTable):
        return ""
    basis = " from the measured gradient diversity" if batch.needs - {"times"} else ""
    return f"; {batch.kind} sets it{basis}, up to {batch.batch_max:,}"


def _place(run: Run) -> str:
    """Return the folders that the data came from, since files are searched in several."""
    try:
        files = run.data.files().values()
    except DataError:  # the files were removed after they were read, which does no harm
        return ""
    places = {os.path.normpath(path if len(files) == 1 else path.parent) for path in files}
    return f", from {' and '.join(sorted(places))}" if places else ""


def begin(trainer: Trainer, loaded: Loaded, facts: dict[str, str], cores: Cores) -> None:
    """Open the metrics file and the display, and record how the run starts. Local, on rank 0.

    A resumed run writes its settings once it has made a step with them. A complete run that has
    nothing left to train changes no file.

    Args:
        trainer: The trainer, already resumed from its checkpoint.
        loaded: The configuration and its source.
        facts: The transport's versions and settings, for env.json.
        cores: The CPU cores of this node.

    Raises:
        UsageError: Nothing is left to train, and the run was trained with other settings.
        WriteError: The run folder cannot be written.
    """
    ctx = trainer.ctx
    run_manager, resolved, clock = ctx.run_manager, ctx.resolved_config, ctx.clock
    claimed_run, checkpoint = run_manager.claimed_run, run_manager.found
    changed = []
    finished = False
    if claimed_run and checkpoint:
        before = trained_with(claimed_run.folder.path, trainer.checkpoint_config_toml)
        changed = changes(before, resolved) if before else []
        if clock.done or trainer.evaluator.early_stopping.exhausted:
            refuse_other_settings(claimed_run.folder.path, changed)
            status = read_status(claimed_run.folder.path)
            finished = status is not None and status.state == "complete"
    run_manager.open_record(resolved.record, open_display(ctx), clock.step, writes=not finished)
    logger = run_manager.journal
    logger.say(header(loaded, ctx, cores))
    if finished:
        logger.say([f"complete  after step {clock.step:,}; its files stay as they are"])
    elif claimed_run:
        config = signed(ctx.config_toml)
        changed_files = data_written_anew(resolved, claimed_run.folder.environment)
        setup = {"exchange": ctx.exchange.algorithm, "device": str(ctx.device)}
        all_facts = setup | facts | {"data": dates(resolved.data.files())}
        description = environment.collect(ctx.comm.topology, all_facts)
        claimed_run.folder.begin(None if checkpoint else config, description)
        if checkpoint:
            logger.resume(clock, checkpoint, config, [str(change) for change in changed])
            for text in changed_files:
                logger.note(clock, text)


def data_written_anew(run: Run, env_file: Path) -> list[str]:
    """Return a message for each data file that differs from the one that env.json lists. Local."""
    try:
        files = run.data.files()
    except DataError:  # the files were removed after they were read, which does no harm
        return []
    return written_anew(environment.data_files(env_file), dates(files))
