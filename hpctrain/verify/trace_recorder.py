"""Record a script's batches, gradients and updates on one rank, with shortened epochs.

Each pass over the data ends early, so that the last recorded updates fall into a second epoch.
"""

from __future__ import annotations

import copy
import sys
import time
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import IterableDataset, Subset

from hpctrain import torch_compat
from hpctrain.custom_loop.checks.loss_reduction_checks import is_sum_over_batch
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.verify import tensor_fingerprint, training_trace
from hpctrain.verify.tensor_fingerprint import GLOBAL_RNG_STATE, random_projection, to_full_tensor
from hpctrain.verify.training_trace import EpochRecord, StepRecord, user_code_location

MAX_EVAL_BATCHES = 2
"""The number of batches after which an epoch that trains nothing is cut off."""
_ARITHMETIC_GRAD_FNS = ("DivBackward", "MulBackward", "AddBackward", "SubBackward", "NegBackward")
_MAX_EPOCH_SAMPLES = 5_000_000
"""The maximum number of sample indices that are recorded for one epoch."""
_MAX_LOSS_GRAPH_DEPTH = 8


class UnsupportedScriptError(BaseException):
    """Raised if the script does something that `verify` cannot record or replay.

    It derives from `BaseException`, so that the script does not catch it by accident.
    """


class ScriptRecorder:
    """Records a training script's batches, losses, gradients and weights in one process.

    Monkeypatched torch functions call its methods. `hpctrain verify` compares the recordings to
    check that N ranks train like a single process.

    Args:
        steps: The number of updates of the first optimizer after which the process exits.
        epoch: The number of updates after which an epoch is cut off.
        keep_values: If True, keep full parameters and gradients for a replay.
        end: Called after the last update; does not return.
    """

    def __init__(
        self, steps: int, epoch: int, *, keep_values: bool, end: Callable[[], None]
    ) -> None:
        self.trace = training_trace.TrainingTrace()
        self.batches: dict[str, list[tuple[int, Any]]] = {}
        """The training batches by epoch key, each with the number of updates before it."""
        self.in_forward = False
        """True while a model's forward pass is running."""
        self.last_progress_s = time.monotonic()
        """The monotonic time at which the script last made progress."""
        self.update_times_s: list[float] = []
        """The monotonic time of each update of the first optimizer."""
        self.end = end
        self._n_steps = steps
        self._steps_per_epoch = epoch
        self._keep_values = keep_values
        self._step = StepRecord()
        self._models: list[nn.Module] = []
        self._names: dict[int, str] = {}
        self._before_clip: dict[int, Tensor] = {}
        self._optimizer_stack: list[Optimizer] = []
        """The optimizers that are inside `step()`; one may step another."""
        self._first_optimizer: Optimizer | None = None
        self._n_updates = 0
        """The number of updates that the first optimizer has made."""
        self._current_epoch = EpochRecord("", trains=False, first_step=0)
        """The epoch that yielded the most recent training batch."""
        self._rng_hashes: list[str] = []
        """Hashes of the RNG states at the time when the loop received its batch."""
        self._pending_batch_sizes: list[int] = []
        """The sizes of the batches that no backward pass has followed yet; some loops prefetch."""
        self._stream_workers: dict[int, tuple[Any, int]] = {}
        """Maps the id of each multi-worker `IterableDataset` to (dataset, number of workers)."""

    # Data.

    def on_workers_removed(self, dataset: Any, workers: int) -> None:
        """Record that a dataset is read in this process, instead of by `workers` processes."""
        if isinstance(dataset, IterableDataset) and workers > 1:
            self._stream_workers[id(dataset)] = dataset, workers

    def on_loader_len(self, get_length: Callable[[], int]) -> int:
        """Record and return the length of a data loader."""
        length = get_length()
        self.trace.loader_lengths.setdefault(user_code_location(), []).append(length)
        return length

    def on_sampler_indices(self, iterator: Any, draw: Callable[[], Any]) -> Any:
        """Draw, record and return the sample indices of a data loader's next batch.

        It ends the epoch early, so that a short recording reaches a second epoch.

        Raises:
            StopIteration: The shortened epoch is over.
        """
        epoch = self._get_or_create_epoch_record(iterator)
        epoch.ended = True  # stays so if StopIteration is raised, here or by `draw`
        if self._should_end_epoch(iterator, epoch):
            if epoch.trains and epoch.batches and not epoch.remaining_indices:
                n_batches = _MAX_EPOCH_SAMPLES // max(len(epoch.batches[0]), 1)
                rest = islice(torch_compat.remaining_indices(iterator), n_batches)
                by_batch = (_base_dataset_indices(iterator, batch) or () for batch in rest)
                epoch.remaining_indices = [index for indices in by_batch for index in indices]
            raise StopIteration
        drawn = draw()
        epoch.ended = False
        iterator.n_drawn += 1
        indices = _base_dataset_indices(iterator, drawn)
        batches = epoch.batches
        epoch.batches = None if batches is None or indices is None else [*batches, indices]
        return drawn

    def _get_or_create_epoch_record(self, iterator: Any) -> EpochRecord:
        """Return the record of the samples that a `DataLoader` iterator has yielded in its epoch.

        The record is created at the first call, and stored on the iterator.
        """
        if not hasattr(iterator, "epoch"):
            line = user_code_location()
            epoch = EpochRecord(line, torch.is_grad_enabled(), len(self.trace.steps))
            if epoch.trains:
                dataset = torch_compat.iterator_dataset(iterator)
                epoch.dataset_hash = _hash_dataset(dataset)
                _, epoch.stream_workers = self._stream_workers.get(id(dataset), (dataset, 0))
            sampler = torch_compat.index_sampler(iterator)
            epoch.has_set_epoch = hasattr(getattr(sampler, "sampler", sampler), "set_epoch")
            same = [e for e in self.trace.epochs if e.line == epoch.line]
            iterator.epoch = epoch
            iterator.key = f"{epoch.line} {len(same)}"
            iterator.n_drawn = 0
            iterator.first_update = self._n_updates
            self.trace.epochs.append(epoch)
        record: EpochRecord = iterator.epoch
        return record

    def _should_end_epoch(self, iterator: Any, epoch: EpochRecord) -> bool:
        n_updates: int = self._n_updates - iterator.first_update
        has_trained = n_updates > 0 or bool(self._step.losses)
        if epoch.trains and has_trained:
            return n_updates >= self._steps_per_epoch
        return bool(iterator.n_drawn >= MAX_EVAL_BATCHES)

    def on_next_batch(self, iterator: Any, read: Callable[[], Any]) -> Any:
        """Fetch a data loader's next batch, and keep a copy of it with the current RNG state.

        A single-process rerun of the script later trains on these copies.
        """
        batch = read()
        self.last_progress_s = time.monotonic()
        if self._get_or_create_epoch_record(iterator).trains:
            number = len(self.trace.steps)
            key = iterator.key
            self.batches.setdefault(key, []).append((number, copy.deepcopy(batch)))
            rng_state = GLOBAL_RNG_STATE.state()
            self.trace.batch_rng_states.setdefault(key, []).append((number, rng_state))
            self._rng_hashes = tensor_fingerprint.hash_rng_states()
            self._current_epoch = iterator.epoch
            index_batches = iterator.epoch.batches
            self._pending_batch_sizes.append(len(index_batches[-1]) if index_batches else 0)
        return batch

    def on_rng_seed(self, function: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Record the arguments of a call such as `torch.manual_seed`, and return those to use."""
        self.trace.seeds.setdefault(function, []).append(args)
        return args

    def on_file_saved(self, file: str) -> None:
        """Record after how many optimizer steps the script saved a file with `torch.save`."""
        self.trace.saved_files[file] = len(self.trace.steps)

    def on_file_loaded(self, file: str) -> None:
        """Record which checkpoint the script resumes from: the first saved file that it loads."""
        self.trace.loaded_file = self.trace.loaded_file or file

    # Models and losses.

    @torch.no_grad()
    def before_forward(self, module: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Record a model's inputs, buffers and RNG state; return the arguments to call it with."""
        step = self._step
        self.last_progress_s = time.monotonic()
        step.lines["forward"] = user_code_location()
        if not any(module is model for model in self._models):
            self._register_model(module)
        number = next(n for n, model in enumerate(self._models) if model is module)
        for name, buffer in module.named_buffers():
            if buffer.is_floating_point():
                step.buffers.setdefault(f"{number} {name}", random_projection(buffer))
        tensors = [t for t in iter_leaves((args, kwargs)) if isinstance(t, Tensor)]
        inputs = [None if t.grad_fn else to_full_tensor(t).clone() for t in tensors]
        if any(t is not None for t in inputs):
            step.inputs.append(tensor_fingerprint.hash_pytree(inputs))
        # The first input that is not a scalar gives the batch size.
        step.n_rows += next((len(t) for t in tensors if t.ndim), 0)
        rng_state = GLOBAL_RNG_STATE.state()
        record = training_trace.ForwardPassRecord(len(self.trace.steps), inputs, rng_state)
        self.trace.passes.append(record)
        self._rng_hashes = self._rng_hashes or tensor_fingerprint.hash_rng_states()
        return args, kwargs

    def _register_model(self, module: nn.Module) -> None:
        """Record a model's tensor names, batch norm layers and initial values at its first call."""
        self._models.append(module)
        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        self._names = {id(tensor): name for name, tensor in tensors.items()} | self._names
        norm_cls = torch_compat.BatchNormBase
        norms = [m for m in module.modules() if isinstance(m, norm_cls) and m.training]
        self.trace.has_batch_norm |= bool(norms)
        # hpctrain's own synchronized layers hold a communicator.
        synced = (isinstance(m, nn.SyncBatchNorm) or hasattr(m, "comm") for m in norms)
        self.trace.has_sync_batch_norm |= any(synced)
        initial = self._gather_full_tensors(tensors.values())
        if self._keep_values:
            self.trace.initial_weights.append(dict(zip(tensors, initial, strict=True)))

    def after_forward(self) -> None:
        """Record the RNG states from before and after the forward pass that has just ended."""
        self.in_forward = False
        after = tensor_fingerprint.hash_rng_states()
        self._step.rng_hashes.append([*zip(self._rng_hashes, after, strict=False)])
        self._rng_hashes = []

    def on_dropout(self, drawn: bool) -> None:
        """Record whether a dropout call would have drawn a random mask."""
        self._step.has_dropout |= drawn

    def on_backward(self, loss: Tensor) -> None:
        """Record the loss and its constant divisors when the script calls `loss.backward()`."""
        step = self._step
        self._current_epoch.had_backward = True
        if "clip" in step.lines and self._before_clip:
            step.lines["clip between"] = step.lines["clip"]
            step.early_clipped = [*self._before_clip.values()]
        step.lines["backward"] = user_code_location()
        self._before_clip = {}
        step.losses.append(float(loss.detach().sum()))
        if self._pending_batch_sizes:
            step.n_loaded += self._pending_batch_sizes.pop(0)
        step.loss_is_sum |= is_sum_over_batch(loss)
        step.divisors += _find_loss_divisors(loss.grad_fn)

    @torch.no_grad()
    def count_loss_targets(self, input: Tensor, target: Tensor, **options: Any) -> None:  # noqa: A002 - torch's
        """Count the targets of a `cross_entropy` or `nll_loss` call for this training step.

        The count tells how this rank's gradient should be weighted in the average over ranks.
        """
        if options["reduction"] == "none":
            return  # the script does its own reduction
        if target.is_floating_point():
            class_dim = min(input.ndim - 1, 1)  # 0 without a batch dimension
            self._step.n_targets += input.numel() / input.shape[class_dim]
            return
        counted = target[target != options["ignore_index"]]
        weight = options["weight"]
        self._step.n_targets += counted.numel() if weight is None else float(weight[counted].sum())

    # Updates.

    @torch.no_grad()
    def on_clip_gradients(self, parameters: list[Tensor], threshold: float, clip: Any) -> Any:
        """Record the unclipped gradients and the threshold, then run the script's clipping."""
        self._step.lines["clip"] = user_code_location()
        self._step.threshold = threshold
        self._before_clip |= {id(p): _project_gradient(p) for p in parameters}
        gradients = self._gather_full_tensors(p.grad for p in parameters)
        if self._keep_values:
            self.trace.gradients_before_clip.append(gradients)
        return clip()

    def on_scheduler_step(self) -> None:
        """Count a step of a learning rate scheduler."""
        self._step.n_scheduler_steps += 1
        self._step.uses_accelerate = "accelerate.scheduler" in sys.modules

    def on_plateau_step(self, scheduler: Any, metrics: Any, *_: Any, **__: Any) -> None:
        """Record the metric that the script passes to `ReduceLROnPlateau.step`."""
        self._step.lines["schedule"] = user_code_location()
        self._step.plateau_metrics.append(float(metrics))

    def before_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Record the gradients before an optimizer step, or after its closure if it has one.

        Lightning computes the loss inside `step()`, through such a closure.
        """
        # `args` are those of `step(self, closure)`, so the optimizer comes first.
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is None:
            return self._record_pre_step_state(optimizer)
        has_run = False

        def run_closure_once() -> Any:
            nonlocal has_run
            if has_run:
                reason = "its optimizer evaluates the loss several times per update"
                raise UnsupportedScriptError(reason)
            has_run = True
            loss = closure()
            self._record_pre_step_state(optimizer)
            return loss

        return args[:1], {"closure": run_closure_once}

    @torch.no_grad()
    def _record_pre_step_state(self, optimizer: Optimizer) -> None:
        """Record the parameters, gradients, optimizer state and learning rates before an update.

        If optimizers are nested, the gradients that the innermost one sees are the ones that count.
        """
        self._optimizer_stack.append(optimizer)
        optimizer = self._optimizer_stack[0]
        step = self._step
        parameters = optimizer_params(optimizer)
        if not step.losses and self.trace.steps:  # another optimizer after the same backward pass
            last = self.trace.steps[-1]
            step.lines = dict(last.lines)
            step.losses = list(last.losses)
            step.rng_hashes = list(last.rng_hashes)
            step.divisors = list(last.divisors)
            step.n_targets = last.n_targets
            step.n_rows = last.n_rows
            step.n_loaded = last.n_loaded
            step.loss_is_sum = last.loss_is_sum
            step.has_dropout = last.has_dropout
        step.lines["step"] = user_code_location()
        step.optimizer_averages = hasattr(optimizer, "synchronize")
        step.names = [self._names.get(id(p), f"parameter {n}") for n, p in enumerate(parameters)]
        step.before = [random_projection(p) for p in parameters]
        step.applied = [_project_gradient(p) for p in parameters]
        step.clipped = [id(p) in self._before_clip for p in parameters]
        pairs = zip(parameters, step.applied, strict=True)
        step.gradient = [self._before_clip.get(id(p), applied) for p, applied in pairs]
        step.state = [
            random_projection(value)
            for p in parameters
            for value in optimizer.state.get(p, {}).values()
            if isinstance(value, Tensor) and value.numel() > 1
        ]
        step.lr = [float(group["lr"]) for group in optimizer.param_groups if "lr" in group]
        self.trace.eps = max(torch.finfo(p.dtype).eps for p in parameters)
        settings = [copy.deepcopy(param_group_settings(group)) for group in optimizer.param_groups]
        gradients = self._gather_full_tensors(p.grad for p in parameters)
        self._update = training_trace.OptimizerUpdateRecord(settings, gradients, [])

    @torch.no_grad()
    def after_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Record the parameters after an optimizer step; exit once enough steps are recorded."""
        self._optimizer_stack.pop()
        if self._optimizer_stack:
            return
        parameters = optimizer_params(optimizer)
        self.last_progress_s = time.monotonic()
        self._step.after = [random_projection(p) for p in parameters]
        self._update.after.extend(self._gather_full_tensors(parameters))
        if self._keep_values:
            self.trace.updates.append(self._update)
        self.trace.steps.append(self._step)
        self._step = StepRecord(len(self.trace.steps))
        self._first_optimizer = self._first_optimizer or optimizer
        if optimizer is self._first_optimizer:
            self._n_updates += 1
            self.update_times_s.append(time.monotonic())
        if self._steps_left_to_record() <= 0:
            self.end()

    def _gather_full_tensors(self, tensors: Iterable[Tensor | None]) -> list[Any]:
        """Return the tensors detached and unsharded. Collective if they are sharded.

        They are cloned if this process keeps full weights and gradients for a single-process rerun.
        """
        full = [None if t is None else to_full_tensor(t) for t in tensors]
        return [t.clone() if self._keep_values and t is not None else t for t in full]

    def _steps_left_to_record(self) -> int:
        """Return the number of optimizer steps that are still to be recorded."""
        return self._n_steps - self._n_updates

    @property
    def is_in_final_steps(self) -> bool:
        """True during the last two optimizer steps that are to be recorded.

        An error in the script may then be caused by the recorder, which has cut the first epoch
        short.
        """
        return bool(self.trace.steps) and self._steps_left_to_record() <= 2


def param_group_settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of an optimizer's parameter group other than `params`. Local."""
    return {name: value for name, value in group.items() if name != "params"}


def _find_loss_divisors(node: Any, depth: int = 0) -> list[float]:
    """Return the constants that divide a loss or its terms, read from its autograd graph."""
    name = type(node).__name__
    if depth > _MAX_LOSS_GRAPH_DEPTH or not name.startswith(_ARITHMETIC_GRAD_FNS):
        return []
    inputs = [child for child, _ in node.next_functions]
    divisors = [number for child in inputs for number in _find_loss_divisors(child, depth + 1)]
    # The second input is the divisor, and a constant has no node in the graph.
    if name.startswith("Div") and not any(inputs[1:]):
        divisor = torch.as_tensor(torch_compat.saved_divisor(node))
        if divisor.numel() == 1:
            divisors.append(float(divisor))
    return divisors


def _project_gradient(parameter: Tensor) -> Tensor:
    grad = parameter.grad
    return random_projection(torch.zeros_like(parameter) if grad is None else grad)


def _base_dataset_indices(iterator: Any, batch: Any) -> list[int] | None:
    """Return a batch's indices in the dataset below all `Subset`s; None if not integers."""
    try:
        listed = batch if isinstance(batch, list | tuple) else [batch]
        indices = [int(index) for index in listed]
    except (TypeError, ValueError):
        return None
    dataset = torch_compat.iterator_dataset(iterator)
    while isinstance(dataset, Subset):
        indices = [int(dataset.indices[index]) for index in indices]
        dataset = dataset.dataset
    return indices


def _hash_dataset(dataset: Any) -> str:
    """Return a string that tells datasets apart: the length and a hash of three samples.

    Random transforms are seeded, and any `Subset`s are unwrapped first. Returns "" if the dataset
    cannot be indexed.
    """
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    before = GLOBAL_RNGS.state()
    samples = list[Any]()
    try:
        for index in (0, len(dataset) // 2, len(dataset) - 1):
            GLOBAL_RNGS.seed(index)
            samples.append(dataset[index])
        return f"{len(dataset)} {tensor_fingerprint.hash_pytree(samples)}"
    except Exception:  # a dataset without random access can raise anything
        return ""
    finally:
        GLOBAL_RNGS.load_state(before)
