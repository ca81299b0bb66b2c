"""Records a script's steps on one rank, and cuts its epochs short.

A pass over the data ends early, so that the last updates are of a second epoch.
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
"""Batches of a pass that trains nothing."""
_ARITHMETIC = ("DivBackward", "MulBackward", "AddBackward", "SubBackward", "NegBackward")
_LONGEST = 5_000_000
"""Samples of an epoch, whose order is looked at to its end."""


class CannotFollow(BaseException):
    """The script does what this cannot see through; says what. No script catches it by chance."""


class ScriptRecorder:
    """Hears of a script's steps, in their order.

    Args:
        steps: Updates of the first optimizer after which the process ends.
        epoch: Those after which a pass over the data ends.
        values: Whether to keep parameters and gradients, for a repetition.
        end: Called then; does not return.
    """

    def __init__(self, steps: int, epoch: int, *, values: bool, end: Callable[[], None]) -> None:
        self.trace = Trace()
        self.batches: dict[str, list[tuple[int, Any]]] = {}
        """Updates before each, and the batch; by the place of its epoch."""
        self.inside = False
        """Whether a model computes at present."""
        self.moved_s = time.monotonic()
        """When it was last heard of."""
        self.updated_s: list[float] = []
        """When the first optimizer made each of its updates."""
        self.end = end
        self._steps, self._of_epoch, self._values, self._step = steps, epoch, values, Step()
        self._models: list[nn.Module] = []
        self._names: dict[int, str] = {}
        self._before_clip: dict[int, Tensor] = {}
        self._stepping: list[Optimizer] = []
        """One may step another."""
        self._first: Optimizer | None = None
        self._turns = 0
        """Updates of the first optimizer."""
        self._epoch_now = Epoch("", trains=False, step=0)
        """Whose batch came last."""
        self._drawn: list[str] = []
        """Of the random states when the loop got its batch."""
        self._waiting: list[int] = []
        """Samples of each batch that no backward pass has followed: some loops read ahead."""

    # Data.

    def length(self, ask: Callable[[], int]) -> int:
        """Of a loader."""
        self.trace.lengths.setdefault(script_line(), []).append(found := ask())
        return found

    def places(self, iterator: Any, draw: Callable[[], Any]) -> Any:
        """An iterator over a loader asks its sampler for the next batch.

        Raises:
            StopIteration: it has had enough.
        """
        epoch = self._epoch(iterator)
        epoch.ended = True
        if self._enough(iterator, epoch):
            if epoch.trains and epoch.batches and not epoch.rest:
                rest = islice(
                    torch_compat.remaining_indices(iterator),
                    _LONGEST // max(len(epoch.batches[0]), 1),
                )
                epoch.rest = [one for some in rest for one in _places(iterator, some) or ()]
            raise StopIteration
        found, epoch.ended = draw(), False
        iterator.taken += 1
        places = _places(iterator, found)
        epoch.batches = (
            None if epoch.batches is None or places is None else [*epoch.batches, places]
        )
        return found

    def _epoch(self, iterator: Any) -> Epoch:
        if not hasattr(iterator, "epoch"):
            epoch = Epoch(script_line(), torch.is_grad_enabled(), len(self.trace.steps))
            epoch.data = (
                _fingerprint(torch_compat.iterator_dataset(iterator)) if epoch.trains else ""
            )
            sampler = torch_compat.index_sampler(iterator)
            epoch.reseeded = hasattr(getattr(sampler, "sampler", sampler), "set_epoch")
            same = [one for one in self.trace.epochs if one.line == epoch.line]
            iterator.epoch, iterator.key = epoch, f"{epoch.line} {len(same)}"
            iterator.taken, iterator.turns = 0, self._turns
            self.trace.epochs.append(epoch)
        found: Epoch = iterator.epoch
        return found

    def _enough(self, iterator: Any, epoch: Epoch) -> bool:
        turns: int = self._turns - iterator.turns
        if epoch.trains and (turns or self._step.losses):
            return turns >= self._of_epoch
        return bool(iterator.taken >= _LOOKED_AT)

    def batch(self, iterator: Any, read: Callable[[], Any]) -> Any:
        """An iterator over a loader gives a batch."""
        found, self.moved_s = read(), time.monotonic()
        if self._epoch(iterator).trains:
            number, key = len(self.trace.steps), iterator.key
            self.batches.setdefault(key, []).append((number, copy.deepcopy(found)))
            self.trace.delivered.setdefault(key, []).append((number, RANDOM.state()))
            self._drawn, self._epoch_now = random_digests(), iterator.epoch
            self._waiting.append(len((iterator.epoch.batches or [[]])[-1]))
        return found

    def seed(self, which: str, given: tuple[Any, ...]) -> tuple[Any, ...]:
        """What a generator is seeded with."""
        self.trace.seeds.setdefault(which, []).append(given)
        return given

    def saved(self, file: str, name: str) -> None:
        """Note a file that the script saves."""
        self.trace.saved[file] = len(self.trace.steps)

    def loaded(self, file: str) -> None:
        """Note the first of these files that the script loads."""
        self.trace.loaded = self.trace.loaded or file

    # Models and losses.

    @torch.no_grad()
    def enter(self, module: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """A model is called."""
        step, self.moved_s = self._step, time.monotonic()
        step.lines["forward"] = script_line()
        if not any(module is one for one in self._models):
            self._meet(module)
        number = next(n for n, one in enumerate(self._models) if one is module)
        for name, buffer in module.named_buffers():
            if buffer.is_floating_point():
                step.buffers.setdefault(f"{number} {name}", sketch(buffer))
        given = [one for one in tensors_of((args, kwargs)) if isinstance(one, Tensor)]
        kept = [None if one.grad_fn else whole(one).clone() for one in given]
        if any(one is not None for one in kept):
            step.inputs.append(digest(kept))
        step.rows += next((len(one) for one in given if one.ndim), 0)
        self.trace.passes.append(Pass(len(self.trace.steps), kept, RANDOM.state()))
        self._drawn = self._drawn or random_digests()
        return args, kwargs

    def _meet(self, module: nn.Module) -> None:
        """A model is called for the first time."""
        self._models.append(module)
        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        self._names = {id(one): name for name, one in tensors.items()} | self._names
        norms = [
            one
            for one in module.modules()
            if isinstance(one, torch_compat.BatchNormBase) and one.training
        ]
        self.trace.normalises |= bool(norms)
        self.trace.synced |= any(
            isinstance(one, nn.SyncBatchNorm) or hasattr(one, "comm") for one in norms
        )
        started = self._copies(tensors.values())
        if self._values:
            self.trace.starts.append(dict(zip(tensors, started, strict=True)))

    def leave(self) -> None:
        """It has computed."""
        self.inside = False
        self._step.draws.append([*zip(self._drawn, random_digests(), strict=False)])
        self._drawn = []

    def mask(self, drawn: bool) -> None:
        """A layer asks for dropout."""
        self._step.masked |= drawn

    def backward(self, loss: Tensor) -> None:
        """The script calls `loss.backward()`."""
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
    def count(self, input: Tensor, target: Tensor, **how: Any) -> None:  # noqa: A002 - torch's
        """A loss counts its targets."""
        if how["reduction"] == "none":
            return  # the script counts
        if target.is_floating_point():
            self._step.counted += input.numel() / input.shape[min(input.ndim - 1, 1)]
            return
        counted, weight = target[target != how["ignore_index"]], how["weight"]
        self._step.counted += counted.numel() if weight is None else float(weight[counted].sum())

    # Updates.

    @torch.no_grad()
    def clip(self, parameters: list[Tensor], most: float, act: Callable[[], Any]) -> Any:
        """Gradients are clipped."""
        self._step.lines["clip"], self._step.threshold = script_line(), most
        self._before_clip |= {id(one): _gradient(one) for one in parameters}
        gradients = self._copies(one.grad for one in parameters)
        if self._values:
            self.trace.clippings.append(gradients)
        return act()

    def schedule(self) -> None:
        """A schedule of step sizes goes on."""
        self._step.schedules += 1
        self._step.accelerated = "accelerate.scheduler" in sys.modules

    def plateau(self, value: Any) -> None:
        """`ReduceLROnPlateau` gets what it decides by."""
        self._step.lines["schedule"] = script_line()
        self._step.watched.append(float(value))

    def begin_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Hook: an optimizer updates. Lightning's compute the loss then, by a closure."""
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
        """It has its gradients, perhaps by another optimizer: the innermost has what counts."""
        self._stepping.append(optimizer)
        optimizer = self._stepping[0]
        step, parameters = self._step, parameters_of(optimizer)
        if not step.losses and self.trace.steps:  # another optimizer after the same backward pass
            last = vars(self.trace.steps[-1])
            of_pass = ("lines", "losses", "counted", "rows", "given", "sums", "draws", "masked")
            vars(step).update({name: copy.copy(last[name]) for name in (*of_pass, "divisors")})
        step.lines["step"], step.averages = script_line(), hasattr(optimizer, "synchronize")
        step.names = [self._names.get(id(p), f"parameter {n}") for n, p in enumerate(parameters)]
        step.before = [sketch(one) for one in parameters]
        step.used = [_gradient(one) for one in parameters]
        step.clipped = [id(one) in self._before_clip for one in parameters]
        step.gradient = [
            self._before_clip.get(id(one), used)
            for one, used in zip(parameters, step.used, strict=True)
        ]
        step.state = [
            sketch(value)
            for one in parameters
            for value in optimizer.state.get(one, {}).values()
            if isinstance(value, Tensor) and value.numel() > 1
        ]
        step.lr = [float(group["lr"]) for group in optimizer.param_groups if "lr" in group]
        self.trace.eps = max(torch.finfo(one.dtype).eps for one in parameters)
        settings = [copy.deepcopy(settings_of(group)) for group in optimizer.param_groups]
        self._update = Update(settings, self._copies(one.grad for one in parameters), [])

    @torch.no_grad()
    def end_step(self, optimizer: Optimizer) -> None:
        """Hook: it has updated."""
        self._stepping.pop()
        if self._stepping:
            return
        parameters, self.moved_s = parameters_of(optimizer), time.monotonic()
        self._step.after = [sketch(one) for one in parameters]
        self._update.after.extend(self._copies(parameters))
        if self._values:
            self.trace.updates.append(self._update)
        self.trace.steps.append(self._step)
        self._step = Step(len(self.trace.steps))
        self._first = self._first or optimizer
        self._turns += optimizer is self._first
        if optimizer is self._first:
            self.updated_s.append(time.monotonic())
        if self._left() <= 0:
            self.end()

    def _copies(self, tensors: Iterable[Tensor | None]) -> list[Any]:
        """Collective where they are spread over ranks; of use where values are kept."""
        found = [None if one is None else whole(one) for one in tensors]
        return [one.clone() if self._values and one is not None else one for one in found]

    def _left(self) -> int:
        """Updates to be made."""
        return self._steps - self._turns

    @property
    def almost_done(self) -> bool:
        """Whether what goes wrong now may come of an epoch that was cut short."""
        return bool(self.trace.steps) and self._left() <= 2


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Local."""
    return [one for group in optimizer.param_groups for one in group["params"]]


def settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Local."""
    return {name: value for name, value in group.items() if name != "params"}


def _divisors(node: Any, depth: int = 0) -> list[float]:
    """The constants that divide a loss or its terms, read from the end of its graph."""
    name = type(node).__name__
    if depth > 8 or not name.startswith(_ARITHMETIC):
        return []
    inputs = [one for one, _ in node.next_functions]
    found = [number for one in inputs for number in _divisors(one, depth + 1)]
    if name.startswith("Div") and not any(inputs[1:]):
        divisor = torch.as_tensor(torch_compat.saved_divisor(node))
        found += [float(divisor)] if divisor.numel() == 1 else []
    return found


def _gradient(parameter: Tensor) -> Tensor:
    return sketch(torch.zeros_like(parameter) if parameter.grad is None else parameter.grad)


def _places(iterator: Any, batch: Any) -> list[int] | None:
    """In the data set that lies below all subsets."""
    try:
        places = [int(one) for one in (batch if isinstance(batch, list | tuple) else [batch])]
    except (TypeError, ValueError):
        return None
    dataset = torch_compat.iterator_dataset(iterator)
    while isinstance(dataset, Subset):
        places, dataset = [int(dataset.indices[one]) for one in places], dataset.dataset
    return places


def _fingerprint(dataset: Any) -> str:
    """Of some samples of the data set below all subsets; random transforms draw the same."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    before, samples = GLOBAL.state(), list[Any]()
    try:
        for place in (0, len(dataset) // 2, len(dataset) - 1):
            GLOBAL.seed(place)
            samples.append(dataset[place])
        return f"{len(dataset)} {digest(samples)}"
    except Exception:  # of whatever kind: it cannot be asked for a sample
        return ""
    finally:
        GLOBAL.load(before)
