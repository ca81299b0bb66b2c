"""Builds the `Trainer` of a configured run, and resumes it from its checkpoint.

The order follows the dependencies: run folder, device, data, model, components, metrics file.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hpctrain.builders.data import inspect_files, load_datasets
from hpctrain.builders.lora import build_lora_model
from hpctrain.builders.models import build_module
from hpctrain.config.launch_description import describe_configured_launch
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import is_run_complete, merge_with_saved_config
from hpctrain.config.run_config import Run
from hpctrain.config.secrets import refuse_withheld_secrets
from hpctrain.config_base import Precision, WatchdogConfig
from hpctrain.control.cpu_affinity import CpuAffinity, find_cpu_affinity
from hpctrain.control.device_setup import (
    apply_tf32,
    apply_tf32_and_determinism,
    choose_device,
    has_native_bfloat16,
    set_thread_count,
)
from hpctrain.control.rng_state import RngState
from hpctrain.control.run_manager import RunManager
from hpctrain.data.config import ArrayFiles, Images, Source, Text, TextTable
from hpctrain.data.node_staging import stage_data_to_local_disk
from hpctrain.data.shared_memory import check_equal_sample_counts
from hpctrain.data.sources.corpus_shards import refuse_corpus_as_raw_text
from hpctrain.data.spec import DataSets
from hpctrain.errors import ConfigError, DataError, warn_user
from hpctrain.models import CustomModel
from hpctrain.models.compile_and_recompute import compile_layers, enable_activation_checkpoints
from hpctrain.models.hugging_face import find_hf_models, set_class_names
from hpctrain.models.image_preprocessing import find_image_preprocessing
from hpctrain.models.lora import is_bfloat16_slow, merge_loaded_adapter, widen_base
from hpctrain.models.loss import check_class_labels
from hpctrain.models.named_data import describe_wrong_pairs, pass_items_by_name, watch_wrapped_model
from hpctrain.models.pretrained import check_causality, check_tokenizer_is_named
from hpctrain.models.text_models import fit_model_to_text_table
from hpctrain.models.training_modes import restore_modes
from hpctrain.models.warm_start import load_initial_weights
from hpctrain.params.complex_tensors import cast_module, find_complex_tensors
from hpctrain.params.flat import FlatModel
from hpctrain.params.memory_format import prefer_channels_last
from hpctrain.params.module_state import saved_order
from hpctrain.runs.base_copy import save_base_copy
from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper
from hpctrain.runs.checkpoint.restore import load_checkpoint_scalars
from hpctrain.runs.data_description import DATA_FILE, read_data_description
from hpctrain.runs.hf_model_files import PRETRAINED_DIR
from hpctrain.runs.io_timeout import current_slow_operation, warn_if_slow
from hpctrain.runs.lock.open_run import open_and_lock_run_folder
from hpctrain.runs.run_folder import TOKENS_FILE, find_enclosing_run_folder
from hpctrain.runs.stall_history import record_stall
from hpctrain.state import State
from hpctrain.trainer.changed_data import check_resumed_data
from hpctrain.trainer.run_start import log_run_start
from hpctrain.trainer.sanity_check import list_startup_warnings
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.shared_errors import run_on_rank_zero

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class TrainCommandOptions:
    """The options of `hpctrain train` that may differ each time a run is started or resumed.

    They are not part of the run's configuration file.
    """

    out: Path | None = None
    """The run folder; None for the next free runs/NAME-NNN."""
    resume: str = "never"
    """One of "auto" and "never", or the folder of the run to resume."""
    walltime_s: float | None = None
    """Write a checkpoint and stop before this many seconds have passed since the process started.
    """
    dry_run: bool = False
    """Build all components, but lock no folder and write no file."""
    checkpoint: Path | None = None
    """The checkpoint that the caller of a dry run will load, for which the model is built."""
    reuse_memory: bool = False
    """Let a CPU run keep freed memory for its next steps. This affects the whole process."""
    script_arguments: Sequence[str] | None = None
    """The arguments of the script that has called `hpctrain.train`; None for the command."""


@dataclass(frozen=True)
class ProcessGroupInfo:
    """The world communicator, with backend callbacks that abort all ranks and report versions."""

    comm: Communicator
    facts: Callable[[], dict[str, str]] = dict
    """Returns the transport's versions and settings for env.json."""
    abort: Callable[[int], object] = os._exit
    """Terminates all ranks with an exit code."""
    before_abort: Callable[[Callable[[int], None]], object] = lambda call: None
    """Registers a callback that receives the exit code before an abort."""


@contextmanager
def build_or_resume_trainer(
    loaded: LoadedConfig, world: ProcessGroupInfo, options: TrainCommandOptions
) -> Iterator[Trainer]:
    """Build a trainer that is ready for its first step or resumed from a checkpoint. Collective.

    When an exception passes through, only local resources are released, because the other ranks may
    never join a collective.

    Raises:
        HpctrainError: The configuration does not fit the ranks, the data or the run folder. Nothing
            was overwritten.
    """
    comm = world.comm
    with ExitStack() as cleanup:
        limits = loaded.run.watchdog
        watchdog = Watchdog(
            comm,
            (),  # the names of the buckets, which are set below
            limits.warn_s,
            limits.abort_s or None,
            warn_user,
            world.abort,
            heartbeat_s=limits.heartbeat_s,
            startup_phase=current_slow_operation,
        )
        cleanup.callback(watchdog.stop_without_waiting)
        # A GPU's model is built on the host, so caching checkpoint tensors would raise peak memory.
        is_on_cpu = loaded.run.train.device == "cpu" or not torch.cuda.device_count()
        keeper = TensorKeeper() if is_on_cpu else None
        loaded, run_manager = build_run_manager(loaded, comm, options, cleanup, watchdog, keeper)
        run = loaded.run
        training_comm = _simulate_nodes(run, comm, options)
        watchdog.set_timeouts(run.watchdog.warn_s, run.watchdog.abort_s or None)
        if run_manager.claimed_run:
            # HPCTRAIN_STALL replaces the default abort_s, which would expire first even if ranks
            # are active. Asynchronous runs keep abort_s, since only it detects a single hung rank.
            is_default = run.watchdog.abort_s == WatchdogConfig().abort_s
            watchdog.enforce_stall_limit(
                partial(record_stall, run_manager.claimed_run.folder.path),
                replaces_abort_s=is_default and not run.is_asynchronous,
            )
        device = choose_device(run.train.device, comm, share=run.train.share_gpus)
        unchosen = run.train.model_copy(update={"chosen_precision": None})
        cleanup.enter_context(
            apply_tf32_and_determinism(unchosen, device, fixed_shapes=_has_fixed_batch_shapes(run))
        )
        set_thread_count(run.train.threads, comm)
        cores = find_cpu_affinity(comm)
        workers = cores.n_dataloader_workers if device.type == "cuda" else None
        resumed = run_manager.resume_checkpoint
        checkpoint = resumed.path if resumed else options.checkpoint
        rng = RngState(run.seed, comm.rank)
        folder = run_manager.claimed_run.folder.path if run_manager.claimed_run else None
        run, data, flat = load_data_and_model(run, device, rng, comm, checkpoint, workers, folder)
        if run.train.precision == "auto":
            kept = run.train.chosen_precision if checkpoint else None
            chosen = {"chosen_precision": kept or _choose_precision(run, data, flat, comm)}
            run = run.model_copy(update={"train": run.train.model_copy(update=chosen)})
            if device.type == "cuda":
                cleanup.enter_context(apply_tf32(run.train.precision_on("cuda")))
        ctx = TrainingContext(run, training_comm, data, rng, flat, watchdog, run_manager)
        trainer = Trainer(ctx)
        exchange = ctx.exchange
        watchdog.set_buckets_and_async_mode(
            exchange.bucket_names,
            lambda: exchange.awaited_bucket_index,
            asynchronous=run.is_asynchronous,
        )
        # Top-k copies its residuals into every such state, so the start takes as few as it can.
        state = _resume_from_checkpoint(trainer, keeper)
        clock = ctx.clock
        watchdog.training_step = lambda: clock.step
        flat.train()
        ctx.warnings += list_startup_warnings(ctx)
        run_manager.prepare_files(partial(_begin_run_files, trainer, loaded, world, cores, state))
        if run_manager.claimed_run:
            # This callback lives as long as the process, so it must not refer to tensors.
            world.before_abort(partial(ctx.logger.log_abort, ctx.clock))
            run_manager.preallocate_host_buffers(state)
        del state
        try:
            yield trainer
        except BaseException as error:
            ctx.logger.log_exit(ctx.clock, exit_code_for_exception(error))
            raise
        watchdog.close()
        ctx.collectives.close()
        exchange.close()
        ctx.exchange_connections.close()
        ctx.loader.close()
        data.close()


def _choose_precision(run: Run, data: DataSets, flat: FlatModel, comm: Communicator) -> Precision:
    """Return what `train.precision = "auto"` means for a new run, on all ranks. Collective."""
    device = flat.params_P.device
    if device.type == "cpu":
        return "float32"
    is_text = isinstance(run.data, TextTable) or data.spec.task == "language"
    is_pretrained = isinstance(run.model, CustomModel) and run.model.uses_from_pretrained
    suits = is_text or isinstance(run.data, Images) or is_pretrained or find_hf_models(flat.module)
    is_regression = "regression" in (data.spec.task, data.spec.problem_type)
    lacks_autocast = run.train.dtype == "float64" or find_complex_tensors(flat.module)
    if not suits or is_regression or lacks_autocast:
        return "pytorch"
    return "bfloat16" if all(comm.allgather_json(has_native_bfloat16(device))) else "pytorch"


def _begin_run_files(
    trainer: Trainer,
    loaded: LoadedConfig,
    world: ProcessGroupInfo,
    cores: CpuAffinity,
    state: dict[str, State],
) -> None:
    """Log the start of the run, and save the frozen base of its model. Rank 0 only."""
    log_run_start(trainer, loaded, world.facts(), cores, state)
    if claimed_run := trainer.ctx.run_manager.claimed_run:
        save_base_copy(claimed_run.folder.path, trainer.ctx.flat.module)


def _simulate_nodes(run: Run, comm: Communicator, options: TrainCommandOptions) -> Communicator:
    """Return the training communicator, with `topology.simulated_nodes` applied. Collective.

    Devices, threads, the data's memory and node-hours follow the real nodes of `comm`.
    """
    # Probing the model in one process and evaluating a checkpoint exchange no gradients.
    only_needs_model = options.dry_run and (comm.size == 1 or options.checkpoint is not None)
    if run.topology.simulated_nodes is None or only_needs_model:
        return comm
    simulated = comm.duplicate()
    simulated.topology = comm.topology.with_simulated_nodes(run.topology.simulated_nodes)
    return simulated


def build_run_manager(
    loaded: LoadedConfig,
    comm: Communicator,
    options: TrainCommandOptions,
    cleanup: ExitStack,
    watchdog: Watchdog,
    keeper: TensorKeeper | None = None,
) -> tuple[LoadedConfig, RunManager]:
    """Lock the run's output folder, and create the manager of its checkpoints and logs.

    The configuration to use is returned too, since a resumed run may take it from that folder.
    Collective.

    Raises:
        HpctrainError: The folder is locked or not writable, or holds a run with other settings.
    """
    claimed_run = None
    if not options.dry_run:
        refuse_withheld_secrets(loaded.run, loaded.source)
        launch = describe_configured_launch(loaded, options.script_arguments)
        claimed_run = cleanup.enter_context(
            open_and_lock_run_folder(
                loaded.run.name, options.out, options.resume, comm, keeper=keeper, launch=launch
            )
        )
        if claimed_run.checkpoint:
            loaded = merge_with_saved_config(loaded, claimed_run.folder.path)
            refuse_withheld_secrets(loaded.run, loaded.source)
        # Called only for its errors, which should come before the slow loading of the data.
        run_on_rank_zero(comm, partial(is_run_complete, claimed_run.folder.path, loaded))
    run_manager = RunManager(
        comm, claimed_run, loaded.run.checkpoint, options.walltime_s, cleanup, watchdog
    )
    return loaded, run_manager


def _resume_from_checkpoint(trainer: Trainer, keeper: TensorKeeper | None) -> dict[str, State]:
    """Seed each rank, restore the run folder's checkpoint if any, and return the trainer's state.

    Collective.
    """
    ctx = trainer.ctx
    run_manager = trainer.ctx.run_manager
    rng = trainer.ctx.rng
    rng.seed_per_rank(samples=0)
    state = trainer.state_dict()
    if run_manager.claimed_run:
        checked = ("model", "average", "optimiser")
        run_manager.reject_non_finite_checkpoints(
            state, checked, may_recover=ctx.sync_rules.recovers_non_finite_params
        )
    if checkpoint := run_manager.resume_checkpoint:
        lazy = ("model", "optimiser", "average")
        kept = keeper.kept if keeper else None
        saved = run_manager.load_checkpoint(state, lazy, kept)
        del state
        trainer.load_state_dict(saved)
        del saved
        if keeper:
            keeper.release()
        if checkpoint.size != ctx.comm.size:  # the saved RNG states belong to other ranks
            rng.seed_per_rank(ctx.clock.samples)
        assert run_manager.claimed_run
        folder = run_manager.claimed_run.folder
        trainer.data_warnings = check_resumed_data(trainer, folder.path)
        trainer.evaluator.early_stopping.restore_from_files(folder, ctx.clock.step, ctx.comm)
        return trainer.state_dict()
    return state


def load_data_and_model(
    run: Run,
    device: torch.device,
    rng: RngState,
    comm: Communicator,
    checkpoint: Path | None,
    default_workers: int | None = None,
    folder: Path | None = None,
) -> tuple[Run, DataSets, FlatModel]:
    """Load the data and build the model, as `load_data` and `build_model` do. Collective.

    Without a `checkpoint`, a pretrained image model sets the preprocessing of the images, and the
    returned configuration holds its values.
    """

    def load(source: Source) -> DataSets:
        if default_workers is not None:
            source = source.with_default_workers(default_workers)
        return load_data(run.model_copy(update={"data": source}), comm, checkpoint, folder)

    if not checkpoint and isinstance(run.data, Text):
        run_on_rank_zero(comm, partial(refuse_corpus_as_raw_text, run.data))
    data = load(run.data)
    flat = build_model(run, data, device, rng, comm, checkpoint)
    if checkpoint or not isinstance(run.model, CustomModel):
        return run, data, flat
    # Only the built model tells which files it came from, since a function may name them itself.
    if keys := find_image_preprocessing(flat.module, run.model.args, run.data, data.spec, comm):
        run = run.model_copy(update={"data": run.data.model_copy(update=keys)})
        data.close()
        data = load(run.data)
    return run, data, flat


def load_data(
    run: Run, comm: Communicator, checkpoint: Path | None = None, folder: Path | None = None
) -> DataSets:
    """Load the datasets once per node, from its local disk if `data.stage` is set. Collective.

    With a `checkpoint`, array files are put in the order on which its model was trained, and
    texts get its tokenizer. `folder` is the locked run folder, which keeps a text table's tokens.

    Raises:
        ConfigError: A key of [data] does not fit the files.
        DataError: Data are missing or damaged, or differ between nodes.
    """
    with warn_if_slow(f"reading the data: {run.data.format_dataset_summary()}"):
        if isinstance(run.data, TextTable):
            return _load_text_table(run.data, run.model, comm, checkpoint, folder)
        node = comm.node()
        source = (
            run.data if isinstance(run.model, CustomModel) else run.data.with_input_target_pairs()
        )
        if isinstance(source, ArrayFiles):
            fields = run_on_rank_zero(comm, lambda: _read_trained_fields(checkpoint))
            source = source.for_model(run.model.kind, fields if checkpoint else None)
        source = stage_data_to_local_disk(source, node, warn_user if comm.rank == 0 else _log.info)
        data = load_datasets(inspect_files(source, comm), node, run.seed)
        check_equal_sample_counts(data, comm)
    return data


def _load_text_table(
    source: TextTable, model: Any, comm: Communicator, checkpoint: Path | None, locked: Path | None
) -> DataSets:
    from hpctrain.data.text_table.source import RunFiles, load_text_table

    files = RunFiles()
    if comm.rank == 0:  # The other ranks read no files.
        trained = find_enclosing_run_folder(checkpoint) if checkpoint else None
        folder = locked or trained
        files = RunFiles(
            tokens=folder / TOKENS_FILE if folder else None,
            may_write=locked is not None,
            fields=_read_trained_fields(checkpoint),
            pretrained=trained / PRETRAINED_DIR if trained else None,
        )
    return load_text_table(source, model.kind, model.args, comm, files)


def _read_trained_fields(checkpoint: Path | None) -> dict[str, Any]:
    folder = find_enclosing_run_folder(checkpoint) if checkpoint else None
    try:
        description = read_data_description(folder) if folder else None
    except DataError:  # a resume writes the file again, and must not wait for a person
        warn_user(f"warning: {folder}: {DATA_FILE} is unreadable, so the data define the grid")
        return {}
    return description.fields if description else {}


def build_model(
    run: Run,
    data: DataSets,
    device: torch.device,
    rng: RngState,
    comm: Communicator,
    checkpoint: Path | None = None,
) -> FlatModel:
    """Build the model and broadcast rank 0's initial parameters. Collective.

    With a `checkpoint` to restore, the model takes its order of parameters and its training modes,
    and `model.start` is not read.

    Raises:
        ConfigError: The model does not fit the data, or `model.start` does not fit the model.
        DataError: `model.start` cannot be read, or the data have only one class.
    """
    rng.seed_for_model_init()
    dtype = torch.float64 if run.train.dtype == "float64" else torch.float32
    stored = load_checkpoint_scalars(checkpoint) if checkpoint else {}
    order = saved_order(stored.get("model", State()))
    start_summary = ""
    if run.lora:
        run_folder = find_enclosing_run_folder(checkpoint) if checkpoint else None
        answer_tokens = data.fields.get("answer_tokens", ())
        module, start_summary = build_lora_model(run, data.spec, run_folder, answer_tokens)
    else:
        module = build_module(run.model, data.spec, is_new_run=not checkpoint)
        merge_loaded_adapter(run.model, module, order)
    if not checkpoint:
        if isinstance(run.model, CustomModel) and not run.model.uses_from_pretrained:
            check_causality(module, run.data, data.spec)
        check_tokenizer_is_named(module, run.data, data.spec)
        fit_model_to_text_table(module, data, is_started=bool(start_summary))
        watch_wrapped_model(module, data)
    restore_modes(module, stored.get("evaluation", State()).counters)
    pass_items_by_name(module, data)
    if problem := describe_wrong_pairs(module, data):
        if not checkpoint:
            raise ConfigError(problem)
        if comm.rank == 0:  # a run keeps the behavior with which it began
            warn_user(f"warning: {problem}. This run is not corrected, so start a new one")
    names_warning = set_class_names(module, data.classes)
    if names_warning and not checkpoint and comm.rank == 0:
        warn_user(f"warning: {names_warning}")
    check_class_labels(module, data)
    if device.type == "cuda" and not checkpoint and _may_choose_memory_format(run, module):
        prefer_channels_last(module, data.spec.input_shape)
    module = cast_module(module, device, dtype)
    flat = FlatModel(module, run.exchange.comes_last, allows_complex=True, order=order)
    if not checkpoint and run.model.start:
        if not run.lora:
            start = Path(run.model.start).expanduser()
            start_summary = run_on_rank_zero(
                comm, partial(load_initial_weights, flat.module, start)
            )
        if comm.rank == 0:
            warn_user(start_summary)
    flat.broadcast(comm)
    may_widen = run.lora and device.type == "cpu" and run.train.precision != "bfloat16"
    if may_widen and any(comm.allgather_json(is_bfloat16_slow())):
        widen_base(flat.module)
    if run.train.recompute:
        enable_activation_checkpoints(flat.module)
    if run.train.compile:
        has_fixed_shapes = _has_fixed_batch_shapes(run) and not data.spec.by_name
        on_gpu = device.type == "cuda"
        # A single rank has no all-reduce to overlap, but a custom loss may bypass `forward`.
        whole = on_gpu and comm.size == 1 and not hasattr(module, "per_sample_loss")
        compile_layers(flat.module, fixed_shapes=on_gpu and has_fixed_shapes, whole=whole)
    return flat


def _may_choose_memory_format(run: Run, module: torch.nn.Module) -> bool:
    """Return True if tensor cores may compute, and no loss or optimizer of the user's sees it."""
    optimizers = [run.optimiser, *getattr(run.optimiser, "group", ())]
    is_custom = any(":" in part.kind and not part.kind.startswith("torch.") for part in optimizers)
    is_strict = run.train.precision == "float32" or run.train.dtype == "float64"
    return not (is_strict or is_custom or hasattr(module, "per_sample_loss"))


def _has_fixed_batch_shapes(run: Run) -> bool:
    """Return True if the run's batches have only a few different shapes. Local."""
    is_padded = isinstance(run.data, TextTable) or getattr(run.data, "collate", None)
    return not (run.batch.adaptive or is_padded)
