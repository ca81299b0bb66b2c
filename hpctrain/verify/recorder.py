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
from torch.utils.data import Subset

from hpctrain import torch_compat
from hpctrain.custom_loop.grad_sync.loss_checks import sums_over_batch
from hpctrain.data.nested_batch import tensors_of
from hpctrain.data.shared_rng import GLOBAL
from hpctrain.verify.fingerprint import RANDOM, digest, random_digests, sketch, whole
from hpctrain.verify.trace import Epoch, Pass, Step, Trace, Update, script_line

_LOOKED_AT = 2
"""The number of batches after which an epoch that trains nothing is cut off."""
_ARITHMETIC = ("DivBackward", "MulBackward", "AddBackward", "SubBackward", "NegBackward")
_LONGEST = 5_000_000
"""The maximum number of sample indices that are recorded for one epoch."""


class CannotFollow(BaseException):
    """Raised if the script does something that `verify` cannot record or replay.

    It derives from `BaseException`, so that the script does not catch it by accident.
    """


class ScriptRecorder:
    """Records a script's training events into a trace, as the patched torch reports them.

    Args:
        steps: The number of updates of the first optimizer after which the process exits.
        epoch: The number of updates after which an epoch is cut off.
        keep_values: If True, keep full parameters and gradients for a replay.
        end: Called after the last update; does not return.
    """

    def __init__(self, steps: int, epoch: int, *, values: bool, end: Callable[[], None]) -> None:
        self.trace = Trace()
        self.batches: dict[str, list[tuple[int, Any]]] = {}
        """The training batches by epoch key, each with the number of updates before it."""
        self.inside = False
        """True while a model's forward pass is running."""
        self.moved_s = time.monotonic()
        """The monotonic time at which the script last made progress."""
        self.updated_s: list[float] = []
        """The monotonic time of each update of the first optimizer."""
        self.end = end
        self._steps, self._of_epoch, self._values, self._step = steps, epoch, values, Step()
        self._models: list[nn.Module] = []
        self._names: dict[int, str] = {}
        self._before_clip: dict[int, Tensor] = {}
        self._stepping: list[Optimizer] = []
        """The optimizers that are inside `step()`; one may step another."""
        self._first: Optimizer | None = None
        self._turns = 0
        """The number of updates that the first optimizer has made."""
        self._epoch_now = Epoch("", trains=False, step=0)
        """The epoch that yielded the most recent training batch."""
        self._drawn: list[str] = []
        """Hashes of the RNG states at the time when the loop received its batch."""
        self._waiting: list[int] = []
        """The sizes of the batches that no backward pass has followed yet; some loops prefetch."""

    # Data.

    def length(self, get_length: Callable[[], int]) -> int:
        """Record and return the length of a data loader."""
        self.trace.lengths.setdefault(script_line(), []).append(length := get_length())
        return length

    def places(self, iterator: Any, draw: Callable[[], Any]) -> Any:
        """Record and return the sample indices of a loader's next batch.

        Raises:
            StopIteration: The shortened epoch is over.
        """
        epoch = self._epoch(iterator)
        epoch.ended = True
        if self._enough(iterator, epoch):
            if epoch.trains and epoch.batches and not epoch.rest:
                n_batches = _LONGEST // max(len(epoch.batches[0]), 1)
                rest = islice(torch_compat.remaining_indices(iterator), n_batches)
                epoch.rest = [i for batch in rest for i in _places(iterator, batch) or ()]
            raise StopIteration
        drawn, epoch.ended = draw(), False
        iterator.taken += 1
        indices = _places(iterator, drawn)
        batches = epoch.batches
        epoch.batches = None if batches is None or indices is None else [*batches, indices]
        return drawn

    def _epoch(self, iterator: Any) -> Epoch:
        """Return the epoch record of a loader iterator, creating it at the first call."""
        if not hasattr(iterator, "epoch"):
            epoch = Epoch(script_line(), torch.is_grad_enabled(), len(self.trace.steps))
            if epoch.trains:
                epoch.data = _fingerprint(torch_compat.iterator_dataset(iterator))
            sampler = torch_compat.index_sampler(iterator)
            epoch.reseeded = hasattr(getattr(sampler, "sampler", sampler), "set_epoch")
            same = [e for e in self.trace.epochs if e.line == epoch.line]
            iterator.epoch, iterator.key = epoch, f"{epoch.line} {len(same)}"
            iterator.taken, iterator.turns = 0, self._turns
            self.trace.epochs.append(epoch)
        record: Epoch = iterator.epoch
        return record

    def _enough(self, iterator: Any, epoch: Epoch) -> bool:
        n_updates: int = self._turns - iterator.turns
        if epoch.trains and (n_updates or self._step.losses):
            return n_updates >= self._of_epoch
        return bool(iterator.taken >= _LOOKED_AT)

    def batch(self, iterator: Any, read: Callable[[], Any]) -> Any:
        """Fetch a loader's next batch, and record a copy of it with the RNG state."""
        batch, self.moved_s = read(), time.monotonic()
        if self._epoch(iterator).trains:
            number, key = len(self.trace.steps), iterator.key
            self.batches.setdefault(key, []).append((number, copy.deepcopy(batch)))
            self.trace.delivered.setdefault(key, []).append((number, RANDOM.state()))
            self._drawn, self._epoch_now = random_digests(), iterator.epoch
            self._waiting.append(len((iterator.epoch.batches or [[]])[-1]))
        return batch

    def seed(self, function: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Record the arguments of a seeding call, and return those that it should use."""
        self.trace.seeds.setdefault(function, []).append(args)
        return args

    def saved(self, file: str, name: str) -> None:
        """Record after how many updates the script saved a file."""
        self.trace.saved[file] = len(self.trace.steps)

    def loaded(self, file: str) -> None:
        """Record the first of its own saved files that the script loads."""
        self.trace.loaded = self.trace.loaded or file

    # Models and losses.

    @torch.no_grad()
    def enter(self, module: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Record a model's inputs, buffers and RNG state; return the arguments to call it with."""
        step, self.moved_s = self._step, time.monotonic()
        step.lines["forward"] = script_line()
        if not any(module is model for model in self._models):
            self._meet(module)
        number = next(n for n, model in enumerate(self._models) if model is module)
        for name, buffer in module.named_buffers():
            if buffer.is_floating_point():
                step.buffers.setdefault(f"{number} {name}", sketch(buffer))
        tensors = [t for t in tensors_of((args, kwargs)) if isinstance(t, Tensor)]
        inputs = [None if t.grad_fn else whole(t).clone() for t in tensors]
        if any(t is not None for t in inputs):
            step.inputs.append(digest(inputs))
        step.rows += next((len(t) for t in tensors if t.ndim), 0)
        self.trace.passes.append(Pass(len(self.trace.steps), inputs, RANDOM.state()))
        self._drawn = self._drawn or random_digests()
        return args, kwargs

    def _meet(self, module: nn.Module) -> None:
        """Record a model's tensor names, batch norm layers and initial values at its first call."""
        self._models.append(module)
        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        self._names = {id(tensor): name for name, tensor in tensors.items()} | self._names
        norm_cls = torch_compat.BatchNormBase
        norms = [m for m in module.modules() if isinstance(m, norm_cls) and m.training]
        self.trace.normalises |= bool(norms)
        self.trace.synced |= any(
            isinstance(m, nn.SyncBatchNorm) or hasattr(m, "comm") for m in norms
        )
        initial = self._copies(tensors.values())
        if self._values:
            self.trace.starts.append(dict(zip(tensors, initial, strict=True)))

    def leave(self) -> None:
        """Record the RNG states from before and after the forward pass that has just ended."""
        self.inside = False
        self._step.draws.append([*zip(self._drawn, random_digests(), strict=False)])
        self._drawn = []

    def mask(self, drawn: bool) -> None:
        """Record whether a dropout call would have drawn a random mask."""
        self._step.masked |= drawn

    def backward(self, loss: Tensor) -> None:
        """Record the loss value and its normalization when the script calls `loss.backward()`."""
        step, self._epoch_now.learnt = self._step, True
        if "clip" in step.lines and self._before_clip:
            step.lines["clip between"] = step.lines["clip"]
            step.between = [*self._before_clip.values()]
        step.lines["backward"], self._before_clip = script_line(), {}
        step.losses.append(float(loss.detach().sum()))
        step.given += self._waiting.pop(0) if self._waiting else 0
        step.sums |= sums_over_batch(loss)
        step.divisors += _divisors(loss.grad_fn)

    @torch.no_grad()
    def count(self, input: Tensor, target: Tensor, **options: Any) -> None:  # noqa: A002 - torch's
        """Add the number of targets of a `cross_entropy` or `nll_loss` call to the current step."""
        if options["reduction"] == "none":
            return  # the script does its own reduction
        if target.is_floating_point():
            self._step.counted += input.numel() / input.shape[min(input.ndim - 1, 1)]
            return
        counted, weight = target[target != options["ignore_index"]], options["weight"]
        self._step.counted += counted.numel() if weight is None else float(weight[counted].sum())

    # Updates.

    @torch.no_grad()
    def clip(self, parameters: list[Tensor], threshold: float, clip: Callable[[], Any]) -> Any:
        """Record the gradients and the threshold, then run the script's clipping call."""
        self._step.lines["clip"], self._step.threshold = script_line(), threshold
        self._before_clip |= {id(p): _gradient(p) for p in parameters}
        gradients = self._copies(p.grad for p in parameters)
        if self._values:
            self.trace.clippings.append(gradients)
        return clip()

    def schedule(self) -> None:
        """Count a step of a learning rate scheduler."""
        self._step.schedules += 1
        self._step.accelerated = "accelerate.scheduler" in sys.modules

    def plateau(self, value: Any) -> None:
        """Record the metric that the script passes to `ReduceLROnPlateau.step`."""
        self._step.lines["schedule"] = script_line()
        self._step.watched.append(float(value))

    def begin_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Record the gradients before an optimizer step, or after its closure if it has one.

        Lightning computes the loss inside `step()`, through such a closure.
        """
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is None:
            return self._begin_step(optimizer)
        first = iter([closure])

        def once() -> Any:
            if not (compute := next(first, None)):
                raise CannotFollow("its optimizer computes the loss several times for an update")
            loss = compute()
            self._begin_step(optimizer)
            return loss

        return args[:1], {"closure": once}

    @torch.no_grad()
    def _begin_step(self, optimizer: Optimizer) -> None:
        """Record the parameters, gradients, optimizer state and learning rates before an update.

        If optimizers are nested, the gradients that the innermost one sees are the ones that count.
        """
        self._stepping.append(optimizer)
        optimizer = self._stepping[0]
        step, parameters = self._step, parameters_of(optimizer)
        if not step.losses and self.trace.steps:  # another optimizer after the same backward pass
            last = self.trace.steps[-1]
            step.lines, step.losses = dict(last.lines), list(last.losses)
            step.draws, step.divisors = list(last.draws), list(last.divisors)
            step.counted, step.rows, step.given = last.counted, last.rows, last.given
            step.sums, step.masked = last.sums, last.masked
        step.lines["step"], step.averages = script_line(), hasattr(optimizer, "synchronize")
        step.names = [self._names.get(id(p), f"parameter {n}") for n, p in enumerate(parameters)]
        step.before = [sketch(p) for p in parameters]
        step.used = [_gradient(p) for p in parameters]
        step.clipped = [id(p) in self._before_clip for p in parameters]
        step.gradient = [
            self._before_clip.get(id(p), used)
            for p, used in zip(parameters, step.used, strict=True)
        ]
        step.state = [
            sketch(value)
            for p in parameters
            for value in optimizer.state.get(p, {}).values()
            if isinstance(value, Tensor) and value.numel() > 1
        ]
        step.lr = [float(group["lr"]) for group in optimizer.param_groups if "lr" in group]
        self.trace.eps = max(torch.finfo(p.dtype).eps for p in parameters)
        settings = [copy.deepcopy(settings_of(group)) for group in optimizer.param_groups]
        self._update = Update(settings, self._copies(p.grad for p in parameters), [])

    @torch.no_grad()
    def end_step(self, optimizer: Optimizer) -> None:
        """Record the updated parameters, and exit the process after the last planned update."""
        self._stepping.pop()
        if self._stepping:
            return
        parameters, self.moved_s = parameters_of(optimizer), time.monotonic()
        self._step.after = [sketch(p) for p in parameters]
        self._update.after.extend(self._copies(parameters))
        if self._values:
            self.trace.updates.append(self._update)
        self.trace.steps.append(self._step)
        self._step = Step(len(self.trace.steps))
        self._first = self._first or optimizer
        if optimizer is self._first:
            self._turns += 1
            self.updated_s.append(time.monotonic())
        if self._left() <= 0:
            self.end()

    def _copies(self, tensors: Iterable[Tensor | None]) -> list[Any]:
        """Return unsharded tensors, cloned if values are kept. Collective if they are sharded."""
        full = [None if t is None else whole(t) for t in tensors]
        return [t.clone() if self._values and t is not None else t for t in full]

    def _left(self) -> int:
        """Return the number of updates that are still to be recorded."""
        return self._steps - self._turns

    @property
    def almost_done(self) -> bool:
        """True in the last two updates, when an error may be due to the shortened epoch."""
        return bool(self.trace.steps) and self._left() <= 2


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all of an optimizer's groups as one list. Local."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of an optimizer's parameter group other than `params`. Local."""
    return {name: value for name, value in group.items() if name != "params"}


def _divisors(node: Any, depth: int = 0) -> list[float]:
    """Return the constants that divide a loss or its terms, read from its autograd graph."""
    name = type(node).__name__
    if depth > 8 or not name.startswith(_ARITHMETIC):
        return []
    inputs = [child for child, _ in node.next_functions]
    divisors = [number for child in inputs for number in _divisors(child, depth + 1)]
    if name.startswith("Div") and not any(inputs[1:]):
        divisor = torch.as_tensor(torch_compat.saved_divisor(node))
        divisors += [float(divisor)] if divisor.numel() == 1 else []
    return divisors


def _gradient(parameter: Tensor) -> Tensor:
    return sketch(torch.zeros_like(parameter) if parameter.grad is None else parameter.grad)


def _places(iterator: Any, batch: Any) -> list[int] | None:
    """Return a batch's indices in the dataset below all `Subset`s; None if not integers."""
    try:
        indices = [int(index) for index in (batch if isinstance(batch, list | tuple) else [batch])]
    except (TypeError, ValueError):
        return None
    dataset = torch_compat.iterator_dataset(iterator)
    while isinstance(dataset, Subset):
        indices, dataset = [int(dataset.indices[index]) for index in indices], dataset.dataset
    return indices


def _fingerprint(dataset: Any) -> str:
    """Return a dataset's length and a hash of three samples, with seeded random transforms.

    Any `Subset`s are unwrapped first. Returns "" if the dataset cannot be indexed.
    """
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    before, samples = GLOBAL.state(), list[Any]()
    try:
        for index in (0, len(dataset) // 2, len(dataset) - 1):
            GLOBAL.seed(index)
            samples.append(dataset[index])
        return f"{len(dataset)} {digest(samples)}"
    except Exception:  # a dataset without random access can raise anything
        return ""
    finally:
        GLOBAL.load(before)
