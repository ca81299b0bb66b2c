"""Compares a starting run with its checkpoint, and writes its configuration and environment."""

from __future__ import annotations

import os
from pathlib import Path

import torch

from hpctrain.config.diff import diff_configs
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import (
    check_completed_run_settings,
    load_checkpoint_config,
    with_saved_class_labels,
)
from hpctrain.config.run_config import Run
from hpctrain.config.secrets import store_secrets
from hpctrain.control.cpu_affinity import CpuAffinity
from hpctrain.data.config import Text
from hpctrain.data.file_io import describe_changed_files, stat_data_files
from hpctrain.data.required_files import find_required_files
from hpctrain.errors import DataError, warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.runs import environment_info
from hpctrain.runs.checkpoint.size_estimate import extrapolate_size
from hpctrain.runs.data_description import write_data_description
from hpctrain.runs.file_formats import add_version_header
from hpctrain.runs.progress_display import ProgressDisplay
from hpctrain.runs.resume_warnings import add_resume_warning
from hpctrain.runs.status import read_status
from hpctrain.runs.terminal_output import choose_progress_display, find_terminal, make_console
from hpctrain.state import State
from hpctrain.trainer.startup_banner import format_startup_summary
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.training_context import TrainingContext


def open_progress_display(ctx: TrainingContext) -> ProgressDisplay:
    """Create the progress bar or plain-text display of the run. Rank 0 only."""
    record = ctx.config.record
    launched = detect_launcher_from_env().family != "none"
    terminal = find_terminal(launched)
    display = choose_progress_display(record.progress, terminal, os.environ)
    return ProgressDisplay(
        make_console(display, terminal, os.environ),
        display,
        fraction=ctx.clock.progress,
        total_steps=ctx.clock.total_steps,
        plain_every_s=record.plain_every_s,
    )


def log_run_start(
    trainer: Trainer,
    loaded: LoadedConfig,
    facts: dict[str, str],
    cores: CpuAffinity,
    state: dict[str, State] | None = None,
) -> None:
    """Start logging, print the startup summary, and save the configuration and environment.

    Rank 0 only.

    A resumed run writes its settings once it has made a step with them. A complete run that has
    nothing left to train changes no file.

    Args:
        trainer: The trainer, already resumed from its checkpoint.
        loaded: The configuration and its source.
        facts: The transport's versions and settings, for env.json.
        cores: The CPU cores of this node.
        state: The trainer's `state_dict()`, if the caller has one already.

    Raises:
        UsageError: Nothing is left to train, and the run was trained with other settings.
        WriteError: The run folder cannot be written.
    """
    ctx = trainer.ctx
    run_manager = ctx.run_manager
    resolved = ctx.resolved_config
    clock = ctx.clock
    claimed_run = run_manager.claimed_run
    checkpoint = run_manager.resume_checkpoint
    changed = []
    finished = False
    if claimed_run and checkpoint:
        before = load_checkpoint_config(claimed_run.folder.path, trainer.checkpoint_config_toml)
        if before:
            before = with_saved_class_labels(before, claimed_run.folder.path)
            changed = diff_configs(before, resolved)
        if clock.done or trainer.evaluator.early_stopping.should_stop:
            check_completed_run_settings(claimed_run.folder.path, changed, loaded)
            status = read_status(claimed_run.folder.path)
            finished = status is not None and status.state == "complete"
    run_manager.start_metrics_logger(
        resolved.record, open_progress_display(ctx), clock.step, writes=not finished
    )
    logger = run_manager.logger
    logger.name_terms = ctx.loss_terms.name_means
    logger.tokens_per_sample = resolved.data.context if isinstance(resolved.data, Text) else 0
    size = extrapolate_size(state or trainer.state_dict(), ctx.comm.size)
    logger.print_lines(format_startup_summary(loaded, ctx, cores, size))
    if finished:
        logger.print_lines([f"complete  after step {clock.step:,}; its files stay as they are"])
        for text in trainer.data_warnings:
            warn_user(f"warning: {text}")
    elif claimed_run:
        config = add_version_header(ctx.config_toml)
        setup = {"exchange": ctx.exchange.algorithm, "device": str(ctx.device)}
        data_files = stat_data_files(find_required_files(resolved.data))
        all_facts = setup | facts | {"data": data_files, "launch": claimed_run.launch}
        description = environment_info.collect_environment_info(run_manager.topology, all_facts)
        store_secrets(claimed_run.folder.path, resolved)
        claimed_run.folder.write_startup_files(None if checkpoint else config, description)
        write_data_description(claimed_run.folder.path, ctx.data)
        if checkpoint:
            logger.log_resume(clock, checkpoint, config, [str(change) for change in changed])
            for text in trainer.data_warnings:
                logger.warn(clock, text)
                add_resume_warning(claimed_run.folder.path, "changed", text)
    if finished:
        return
    for text in (*ctx.data.warnings, *ctx.warnings, *_describe_idle_cores(ctx, cores)):
        if claimed_run:
            logger.warn(clock, text)
        else:  # a dry run has no metrics file
            warn_user(f"warning: {text}")


def _describe_idle_cores(ctx: TrainingContext, cores: CpuAffinity) -> list[str]:
    """Return a warning if the run trains on CPUs, and leaves most of its job's cores idle."""
    if ctx.device.type != "cpu" or not ctx.run_manager.claimed_run:
        return []
    workers = getattr(ctx.config.data, "workers", None) or 0
    text = cores.describe_idle_allocation(torch.get_num_threads() + workers)
    return [text] if text else []


def find_changed_data_files(run: Run, env_file: Path) -> list[str]:
    """Return a message for each data file that was written to while this job trained.

    `env_file` is the env.json that the job wrote at its start.
    """
    try:
        files = find_required_files(run.data)
    except DataError:  # the files were removed after they were read, which does no harm
        return []
    return describe_changed_files(
        environment_info.read_dataset_description(env_file), stat_data_files(files)
    )
