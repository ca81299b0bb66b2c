"""Formats the summary at the start of a run."""

from __future__ import annotations

import os
from collections.abc import Iterator

import numpy as np
import torch

from hpctrain import __version__
from hpctrain.batch.config import AdaptiveTable
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.run_config import Run
from hpctrain.config.topology_warnings import ineffective_comm_warnings, small_batch_warnings
from hpctrain.control.cpu_affinity import CpuAffinity
from hpctrain.control.device_setup import describe_device, suggest_gpu_speedups
from hpctrain.data.loading.map_dataset import TorchDatasetAdapter
from hpctrain.data.required_files import find_required_files
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.exchange.topk.momentum_warning import (
    describe_coupled_decay,
    describe_unreachable_momentum,
)
from hpctrain.host.openmp_binding import describe_removed_binding
from hpctrain.models.training_modes import describe_modes
from hpctrain.params.complex_tensors import find_complex_tensors
from hpctrain.runs.checkpoint.size_estimate import CheckpointSize
from hpctrain.runs.model_export import BEST_MODEL_FILE
from hpctrain.runs.progress_display import format_batch_split
from hpctrain.trainer.early_stopping import EarlyStopping
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.units import format_bytes, format_node_hours

_PRECISIONS = {
    "bfloat16": ", mixed precision in bfloat16",
    "tf32": ", products in tf32",
    "pytorch": ", PyTorch's default precision",
}
_MAX_CLASS_NAMES = 10
_MIN_SAMPLES_PER_CLASS = 10
"""Classes without a validation sample are reported only if the validation set has at least this
many samples per class on average.
"""


def describe_learning_task(data: DataSets) -> str:
    """Describe the learning task in one line for the startup summary: "3 classes: cat, dog, owl".

    This lets the user notice wrongly loaded data.
    """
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
        omitted = len(names) - _MAX_CLASS_NAMES
        text += f": {', '.join(names[:_MAX_CLASS_NAMES])}"
        if omitted > 0:
            text += f" and {omitted:,} more"
    return "; ".join(filter(None, (text, data.hint, *_describe_missing_classes(data))))


def _describe_missing_classes(data: DataSets) -> Iterator[str]:
    """Yield a note if the training or validation set lacks samples of some classes.

    That happens when a set is cut from the start of a file that is sorted by label.
    """
    n_classes = data.spec.n_outputs
    if data.spec.task != "classification" or data.spec.many_labels:
        return
    present = []
    for samples in (data.train, data.test):
        if isinstance(samples, TorchDatasetAdapter) and not samples.has_cheap_labels:
            return
        labels = samples.labels()
        assert labels is not None
        present.append(np.isin(np.arange(n_classes), labels))
    for name, has_class in zip(("training", "validation"), present, strict=True):
        if n_classes > 1 and np.count_nonzero(has_class) == 1:
            yield f"all {name} samples are of one class"
    in_training, in_validation = present
    missing = np.count_nonzero(in_training & ~in_validation)
    if missing and len(data.test) >= _MIN_SAMPLES_PER_CLASS * n_classes:
        yield f"{missing:,} of them without a validation sample"


def format_startup_summary(
    loaded: LoadedConfig, ctx: TrainingContext, cores: CpuAffinity, size: CheckpointSize
) -> list[str]:
    """Return the summary printed when training starts: ranks, data, model, batch size and more.

    Each list item is one line.
    """
    run = loaded.run
    data = ctx.data
    comm = ctx.comm
    location = _describe_data_location(run)
    policy = _describe_adaptive_batch(run)
    dtype = run.train.dtype + _PRECISIONS.get(ctx.config.train.precision_on(ctx.device.type), "")
    lines = [
        f"hpctrain {__version__}  {run.name} ({loaded.source})",
        f"ranks     {_describe_placement(ctx, cores)}",
        f"data      {run.data.kind}: {len(data.train):,} training samples, "
        f"{len(data.test):,} for validation, {format_bytes(data.nbytes)} per node{location}",
    ]
    if data.columns:
        lines.append(f"columns   {data.columns}")
    lines += [
        f"task      {describe_learning_task(data)}",
        f"model     {run.model.kind}: {ctx.flat.n_params:,} parameters, {dtype}",
        f"batch     {format_batch_split(run.batch.batch_global, comm.size)}{policy}",
    ]
    if ctx.replicas.replica_comm.size > 1:
        first, *others = ctx.exchange.algorithm.split("; ")
        lines.append(f"exchange  {run.exchange.kind}, {first}")
        lines += [f"          {part}" for part in others]
    else:
        lines.append("exchange  nothing to exchange: one rank per replica")
    if modes := describe_modes(ctx.flat.module):
        lines.append(f"modes     {modes}")
    if ctx.budget:
        before = format_node_hours(ctx.budget.used_before_s)
        lines.append(f"budget    {run.train.budget}, of which {before} are used")
    if run.sync:
        rules = ", ".join(rule.describe() for rule in ctx.sync_rules.resolve(run.sync))
        count = ctx.replicas.n_replicas
        lines.append(f"sync      {count} replica{'s' if count > 1 else ''}: {rules}")
        lines += [f"          {failure}" for failure in ctx.sync_rules.kernel_failures]
    if goal := EarlyStopping(run.evaluate).goal:
        lines.append(f"best      keeps {goal} in {BEST_MODEL_FILE}")
    if faster := suggest_gpu_speedups(ctx.config.train, ctx.device):
        lines.append(f"speed     unused: {faster}")
    cautions = _list_method_cautions(run, ctx)
    is_compact = run.checkpoint.compact
    lines.append(f"saves     {size.describe(is_compact=is_compact)}")
    if not is_compact and (text := size.advice()):
        cautions.append(text)
    cautions += ineffective_comm_warnings(
        run,
        comm.topology,
        ctx.replicas.replica_of_rank,
        ctx.sync_rules.sync_group_indices,
        on_cpu=ctx.device.type == "cpu",
    )
    lines += [f"caution   {text}" for text in dict.fromkeys(cautions)]
    if ctx.run_manager.claimed_run:
        lines.append(f"run       {ctx.run_manager.claimed_run.note}")
    if ctx.watchdog.note and comm.size > 1:
        lines.append(f"watchdog  {ctx.watchdog.note}")
    return lines


def _list_method_cautions(run: Run, ctx: TrainingContext) -> list[str]:
    """Return warnings about settings that suit the model, the data or the ranks badly."""
    cautions = [text for rule in run.sync if (text := rule.caution(run.data.partition))]
    if ctx.replicas.replica_comm.size > 1 and (text := run.exchange.caution(ctx.flat.shapes)):
        cautions.append(text)
    param_groups = [dict(run.optimiser)]  # the built-in AdamW names its betas as torch does
    for optimizer in ctx.optimizer.list_torch_optimizers():
        param_groups += optimizer.param_groups
    if text := describe_unreachable_momentum(ctx.exchange, param_groups):
        cautions.append(text)
    if text := describe_coupled_decay(ctx.exchange, ctx.optimizer.list_torch_optimizers()):
        cautions.append(text)
    if run.train.dtype == "float64" and find_complex_tensors(ctx.flat.module):
        cautions.append(
            "safetensors has no complex128, so the model's files hold such tensors as pairs of "
            "float64; torch.view_as_complex restores them"
        )
    if run.batch.kind in ("goodput", "diversity") and run.lr.kind == "none":
        suits_adascale = run.batch.kind == "goodput" and run.optimiser.kind == "sgd"
        scaling = "adascale" if suits_adascale else "sqrt"
        replica_batch = run.batch.batch_global // ctx.replicas.n_replicas
        cautions.append(
            f"the learning rate stays the same when {run.batch.kind} grows the batch; to scale it, "
            f'as a script does by default, set lr.kind = "{scaling}" and '
            f"lr.reference_batch = {replica_batch}"
        )
    cautions += small_batch_warnings(run, ctx.comm.size)
    return cautions


def _describe_placement(ctx: TrainingContext, cores: CpuAffinity) -> str:
    """Describe the ranks' nodes, device and threads, for the startup summary."""
    topology = ctx.comm.topology
    placement = topology.describe()
    if ctx.config.topology.simulated_nodes == topology.n_nodes:
        placement += " simulated on one machine"
    placement += f", {describe_device(ctx.device)}"
    if ctx.device.type == "cpu":
        threads = torch.get_num_threads()
        placement += f", {threads} thread{'s' if threads > 1 else ''} per rank"
    if cores.binding_warning:
        placement += f"; {cores.binding_warning}"
    elif settings := describe_removed_binding():
        placement += f"; single threads are not pinned, despite {settings}"
    return placement


def _describe_adaptive_batch(run: Run) -> str:
    """Describe the method that adapts the batch size during training, for the startup summary.

    Returns "" if no adaptive method is configured.
    """
    batch = run.batch
    if not isinstance(batch, AdaptiveTable):
        return ""
    measures_gradients = any(need != "times" for need in batch.needs)
    basis = " from the measured gradient diversity" if measures_gradients else ""
    return f"; {batch.kind} sets it{basis}, up to {batch.batch_max:,}"


def _describe_data_location(run: Run) -> str:
    """Return a phrase for the startup summary that says where the data files were found.

    It is shown because the files are searched for in several folders.
    """
    try:
        files = find_required_files(run.data).values()
    except DataError:  # the files were removed after they were read, which does no harm
        return ""
    places = {os.path.normpath(path if len(files) == 1 else path.parent) for path in files}
    return f", from {' and '.join(sorted(places))}" if places else ""
