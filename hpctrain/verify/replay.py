"""A script once more in one process, which takes one rank's part of the data, or those of all.

Each update begins where the ranks had come, with their parameters, samples and random numbers. So
one difference does not make the next, and all that differs is what this process does otherwise.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpctrain.data.nested_batch import joined, map_tensors, tensors_of
from hpctrain.verify.fingerprint import RANDOM
from hpctrain.verify.recorder import CannotFollow, ScriptRecorder, parameters_of, settings_of
from hpctrain.verify.trace import Trace, script_line


class Repeater(ScriptRecorder):
    """Stands in for the data, and puts the ranks' values in the place of this process's.

    Args:
        parts: Of the ranks whose samples it takes, as one batch.
        read: Their batches. Only a script that runs has the classes that these may need.
        first: Of rank 0, which has the values.
        shaken: Whether to change the last bit of parameters: the gradients then say what rounding
            does.
        end: Called after the last update; does not return.
    """

    def __init__(
        self,
        parts: Sequence[Trace],
        read: Callable[[], list[dict[str, list[tuple[int, Any]]]]],
        first: Trace,
        *,
        shaken: bool = False,
        end: Callable[[], None],
    ) -> None:
        super().__init__(0, 0, values=False, end=end)
        self._parts, self._read, self._first_rank, self._shaken = parts, read, first, shaken
        self._found: list[dict[str, list[tuple[int, Any]]]] | None = None
        self._seeded: dict[str, int] = {}
        self._clips = self._passes = 0
        self._own: list[dict[str, Any]] = []
        """Settings of the groups that update at present."""

    def length(self, ask: Callable[[], int]) -> int:
        known, line = self._parts[0].lengths, script_line()
        return known[line].pop(0) if known.get(line) else ask()

    def _enough(self, iterator: Any, epoch: Any) -> bool:
        known = self._parts[0].delivered.get(iterator.key) if epoch.trains else None
        return bool(iterator.taken >= (2 if known is None else len(known)))

    def batch(self, iterator: Any, read: Callable[[], Any]) -> Any:
        epoch = self._epoch(iterator)
        known = self._parts[0].delivered.get(iterator.key)
        if not epoch.trains or known is None:
            return read()
        number = iterator.__dict__.setdefault("given", 0)
        try:
            read()  # the loader keeps its own books
        except StopIteration:
            if number >= len(known):
                raise
        iterator.given += 1
        if self._found is None:
            self._found = self._read()
        batch = _joined([part[iterator.key][number][1] for part in self._found])
        RANDOM.load_state(known[number][1])
        self._epoch_now = epoch
        return batch

    def seed(self, which: str, given: tuple[Any, ...]) -> tuple[Any, ...]:
        known = self._parts[0].seeds.get(which, [])
        number = self._seeded[which] = self._seeded.get(which, -1) + 1
        found: tuple[Any, ...] = known[number] if number < len(known) else given
        return found

    @torch.no_grad()
    def enter(self, module: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any]:
        if not any(module is one for one in self._models):
            starts = self._first_rank.starts[len(self._models) :]
            tensors = dict(module.named_parameters()) | dict(module.named_buffers())
            for name, tensor in tensors.items():
                if starts and name in starts[0]:
                    self._fill(tensor, starts[0][name])
        now, self._passes = len(self.trace.steps), self._passes + 1
        some = [[one for one in part.passes if one.step == now] for part in self._parts]
        if self._passes <= min(map(len, some)):
            theirs = [one[self._passes - 1] for one in some]
            args, kwargs = self._inputs((args, kwargs), [one.inputs for one in theirs])
            RANDOM.load_state(theirs[0].random)
        return super().enter(module, args, kwargs)

    def _inputs(
        self, given: tuple[Any, Any], theirs: Sequence[list[Tensor | None]]
    ) -> tuple[Any, Any]:
        """What the model gets, with the ranks' tensors where this process has made others."""
        mine = [one for one in tensors_of(given) if isinstance(one, Tensor)]
        if any(len(one) != len(mine) for one in theirs):
            raise CannotFollow("its models get other inputs in one process than on several ranks")
        other = dict[int, Tensor]()
        for tensor, *same in zip(mine, *theirs, strict=True):
            if any(one is None for one in same) or _all_are(tensor, same):
                continue
            if len(same) > 1 and _same_values(tensor, same):
                continue
            wanted = _joined(same)
            self.trace.replaced += 1
            if tensor.shape == wanted.shape:
                tensor.data.copy_(wanted)
            else:
                other[id(tensor)] = wanted.to(tensor.device)
        if not other:
            return given
        found: tuple[Any, Any] = map_tensors(given, lambda one: other.get(id(one), one))
        return found

    @torch.no_grad()
    def clip(self, parameters: list[Tensor], most: float, act: Callable[[], Any]) -> Any:
        number, self._clips = self._clips, self._clips + 1

        def repeat() -> Any:
            if number < len(self._first_rank.clippings):
                self._fill_gradients(parameters, self._first_rank.clippings[number])
            return act()

        return super().clip(parameters, most, repeat)

    @torch.no_grad()
    def _begin_step(self, optimizer: Optimizer) -> None:
        if self._stepping:
            self._stepping.append(optimizer)
            return
        super()._begin_step(optimizer)
        update = self._first_rank.updates[len(self.trace.steps)]
        groups, parameters = optimizer.param_groups, parameters_of(optimizer)
        if len(update.gradients) != len(parameters) or len(update.settings) != len(groups):
            raise CannotFollow("its optimizers have other parameters in one process")
        self._fill_gradients(parameters, update.gradients)
        self._own = [settings_of(group) for group in groups]
        for group, settings in zip(groups, update.settings, strict=True):
            group.update(settings)

    @torch.no_grad()
    def end_step(self, optimizer: Optimizer) -> None:
        super().end_step(optimizer)
        if self._stepping:
            return
        for group, settings in zip(optimizer.param_groups, self._own, strict=True):
            group.update(settings)
        update, self._passes = self._first_rank.updates[len(self.trace.steps) - 1], 0
        for parameter, value in zip(parameters_of(optimizer), update.after, strict=True):
            self._fill(parameter, value)

    def _left(self) -> int:
        return len(self._first_rank.updates) - len(self.trace.steps)

    def _fill(self, tensor: Tensor, value: Tensor) -> None:
        if self._shaken and tensor.is_floating_point():
            places = torch.arange(value.numel(), device=value.device).view(value.shape)
            value = value * (1 + torch.finfo(value.dtype).eps * (places % 2 * 2 - 1))
        _put(tensor, value)

    @staticmethod
    def _fill_gradients(parameters: list[Tensor], gradients: list[Tensor | None]) -> None:
        for parameter, gradient in zip(parameters, gradients, strict=True):
            if gradient is None:
                parameter.grad = None
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            _put(parameter.grad, gradient)


def _put(tensor: Tensor, value: Tensor) -> None:
    """Past autograd, for which nothing has changed: a graph may hold the tensor."""
    here: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    here.data.copy_(value)


def _all_are(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    return all(
        one.shape == tensor.shape and torch.equal(one.to(tensor.device), tensor) for one in others
    )


def _same_values(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    """Whether one has the others' entries, in whatever order."""
    if tensor.numel() != sum(one.numel() for one in others):
        return False
    there = torch.cat([one.flatten() for one in others]).to(tensor.device)
    return torch.equal(tensor.detach().flatten().sort()[0], there.sort()[0])


def in_turn(ranks: Sequence[Trace]) -> Trace:
    """For a script that makes as many passes in one process as all ranks do: theirs, in turn."""
    found = copy.copy(ranks[0])
    found.passes = sorted((one for rank in ranks for one in rank.passes), key=lambda one: one.step)
    found.delivered = merged([rank.delivered for rank in ranks])
    return found


def merged(ranks: Sequence[dict[str, list[tuple[int, Any]]]]) -> dict[str, list[tuple[int, Any]]]:
    """What came before each update on every rank, one after the other."""
    return {
        key: sorted((one for rank in ranks for one in rank.get(key, ())), key=lambda one: one[0])
        for key in ranks[0]
    }


def _joined(parts: Sequence[Any]) -> Any:
    try:
        return joined(parts)
    except ValueError as error:
        raise CannotFollow(str(error)) from None
