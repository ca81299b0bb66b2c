"""A `DataLoader` of the script's own, over which its loop runs as before: `track(loader=loader)`.

The object itself changes, as modules do by torch's `fully_shard`: as long as it is tracked it has a
class derived from its own, which counts its batches and goes on in the middle of a pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial, partialmethod
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from hpctrain import torch_compat
from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.custom_loop.loader.rank_reader import goes_its_own_way
from hpctrain.custom_loop.loader.sampler_state import OwnNumbers, Reading
from hpctrain.custom_loop.rng import LoopRandomState
from hpctrain.data.shared_rng import HERE
from hpctrain.data.worker_signals import LeftAlone, starting_workers
from hpctrain.errors import say
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

_END = object()
_SCALAR = (int, float, bool, str)
_SET_CLASS = object.__dict__["__class__"].__set__
"""Accelerate's loaders name the class of another as theirs."""


class GivenLoader(TrackedLoader):
    """Where a loop is in the script's own loader, and how a continued one gets there.

    The order of the samples and what the loop draws are those of the script without `track`. Where
    worker processes read, random transforms are seeded for each batch by its place in the pass:
    they draw other numbers than without `track`, and the same with any number of workers.

    Args:
        name: What the script calls it.
        loader: The loader; each rank has its own.
        comm: The ranks.
        random: The loop's random generators.
    """

    def __init__(
        self, name: str, loader: DataLoader[Any], comm: Communicator, random: LoopRandomState
    ) -> None:
        super().__init__()
        self._name, self._random = name, random
        self._given: Any = loader
        self._rank, self._size = comm.rank, comm.size
        self._source: Any = vars(loader).get("base_dataloader", loader)  # of Accelerate
        self._stateful = hasattr(self._source, "load_state_dict")
        self._streams = isinstance(self._source.dataset, IterableDataset)
        self._own_way = goes_its_own_way(loader)
        self._numbers: Any = OwnNumbers(loader)
        self._left: dict[str, Any] | None = None
        """The state that a loader takes with its next pass, where its data set has one."""
        self._each = True
        """Whether it gives every batch that its sampler names; a class of one's own may not."""
        self._known = not self._own_way or type(loader).__name__ == "DataLoaderShard"
        """Whether that is certain: of Accelerate's class, and of others after a whole pass."""
        self._again = False
        """Whether batches that were taken are read once more, to find its place."""
        self._quiet = False
        """Whether the next iterator is one that was there before this start."""
        self._order = _Order(torch_compat.index_sampler(self._source))
        self._iterate: Any = partial(type(loader).__iter__, loader)
        self._undo: list[Callable[[], None]] = []
        self._watch(self._source, comm.size)

    def __len__(self) -> int:
        if self._streams:
            raise TypeError("a stream's length is a guess")
        return len(self._given)

    def follow(self, between: Callable[[], None] | None) -> None:
        """Local. Change the loader's class, or give it back its own."""
        super().follow(between)
        while self._undo:
            self._undo.pop()()
        if between is None:
            # Its worker processes end with the last use of it, not with a search for cycles.
            self._given = self._source = self._numbers = self._iterate = None
            return
        self._source._iterator = None  # whose workers know nothing of this
        if self._stateful:
            self._source._initial_iter_for_state_dict = False
        source = type(self._source)
        loops: dict[str, Any] = {
            "__iter__": partialmethod(_iterate, self),
            "first_batch": property(lambda _: self.first_batch),
        }
        if not hasattr(self._given, "batch"):
            loops["batch"] = property(lambda _: self.batch)
        reads = {
            torch_compat.INDEX_SAMPLER: property(lambda _: self._order),
            torch_compat.GET_ITERATOR: lambda one: self._started(
                partial(getattr(source, torch_compat.GET_ITERATOR), one)
            ),
        }
        if self._given is self._source:
            self._undo = [_derive(self._given, loops | reads)]
        else:
            self._undo = [_derive(self._given, loops), _derive(self._source, reads)]

    def _look(self) -> Iterator[Any]:
        before = self._numbers.changed()
        yield next(self._iterate())
        self._numbers.load(before)

    def _batches(self, done: int) -> Iterator[tuple[Any, int]]:
        goes_on, present = self._began is not None, self._random.state()
        if goes_on:
            self._numbers.load(self._began["numbers"])
            drawn = {name: Placed(tensor) for name, tensor in self._began["random"].items()}
            self._random.continue_from(State(drawn), self.samples)
        else:
            self._began = self._beginning()
        again = done if self._again else 0
        self._quiet = self._source.persistent_workers and self.passes > 0
        reading = Reading(
            self._began["bits"],
            self._began["order bits"],
            done,
            skips=not again and self._left is None,
            workers=self._source.num_workers > 0,
            seeds=self._own_way or self._streams,
            lasting=self._quiet,
            check=self._fingerprint.checked if self._left is None else iter,
        )
        if self._left is not None:
            self._quiet |= not goes_on
            self._given.load_state_dict(self._left)
            self._left = None
        put_back = partial(self._random.continue_from, present, self.samples)
        if goes_on and not again:
            reading.aside.callback(put_back)  # once the samples taken are behind it
        self._order.reading = reading
        batches = self._iterate()
        if again:
            self._say(f"reads {again} batches once more, to find its place")
            for read in range(again):
                found = self._next(batches, reading)
                if self._streams and not read:
                    self._fingerprint.begin_stream(found)
            put_back()
        self._again = False
        number = done
        ahead = self._source.num_workers * (self._source.prefetch_factor or 0)
        while (found := self._next(batches, reading)) is not _END:
            number += 1
            if not self._known:  # who has asked for more may have left some out
                self._each &= reading.asked - number == ahead
            if self._streams and number == 1:
                self._fingerprint.begin_stream(found)
            samples = reading.size_of(found)
            self._fingerprint.last = reading.last
            yield found, samples * self._size
        self._each, self._known = reading.asked == number, True

    def _next(self, batches: Iterator[Any], reading: Reading) -> Any:
        self._order.reading = reading
        try:
            return next(batches, _END)
        finally:
            self._order.reading = None
            reading.aside.close()

    def _beginning(self) -> dict[str, Any]:
        """What a pass has of its own: seeds as torch would draw them now, and numbers."""
        order = torch.default_generator if HERE.equal is None else HERE.equal.torch
        return {
            "bits": _next_of(self._source.generator or torch.default_generator),
            "order bits": _next_of(order),
            "numbers": self._numbers.changed(),
            "random": {name: one.tensor for name, one in self._random.state().tensors.items()},
        }

    def _started(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """An iterator of torch's, whose workers hear none of the rank's signals."""
        source = self._source
        then, generator = source.worker_init_fn, source.generator
        source.worker_init_fn = LeftAlone(then)
        if self._quiet:
            source.generator = torch.Generator()  # else it would draw a seed from the loop's
            self._quiet = False
        try:
            with starting_workers():
                return start()
        finally:
            source.worker_init_fn, source.generator = then, generator

    def state_dict(self) -> dict[str, Any]:
        """As everywhere, but each rank has its own. Local."""
        left = self._left
        if self._stateful and left is None and self._source._iterator is not None:
            left = self._given.state_dict()
        return super().state_dict() | {
            "ranks": self._size,
            "length": self.length,
            "each": self._each,
            "known": self._known,
            "began": self._began or {"numbers": self._numbers.changed()},
            "left": left,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Local. The next pass begins where the state was taken."""
        super().load_state_dict(state)
        self._each, self._known = state["each"], state["known"]
        self._again = self._streams or not self._each
        if state["ranks"] != self._size:
            self._go_on_resized(state)
            return
        self._compare(state)
        began = state["began"]
        self._began = began if "bits" in began else None
        self._numbers.load(began["numbers"])
        if _has_data_state(state["left"]):
            self._left, self._again = state["left"], False

    def _go_on_resized(self, state: dict[str, Any]) -> None:
        """The state is that of rank 0, and the ranks have other parts of the data than before."""
        numbers = state["began"]["numbers"].items()
        self._numbers.load({name: value for name, value in numbers if type(value) in _SCALAR})
        before, now = state["length"], self.length
        if self._stateful:
            self._taken = 0
        elif before and now and now != before:
            self._taken = self._taken * (now - 1) // before  # rather some samples twice than none
        if state["taken"]:
            what = (
                "its own state fits no other number of ranks, and its epoch begins anew"
                if self._stateful
                else "with a DistributedSampler the samples of up to two batches come twice; "
                "orders that are drawn begin anew"
            )
            self._say(
                f"{state['ranks']} ranks saved it after {state['taken']} batches of an epoch, and "
                f"{self._size} go on after {self._taken}: {what}"
            )

    def _say(self, text: str) -> None:
        if self._rank == 0:
            say(f"{self._name}: {text}")


class _Order:
    """The loader's sampler, as its iterators see it; they must not keep the loader alive."""

    reading: Reading | None = None
    """What reads for the loop, while that waits for a batch."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._sampler) if self.reading is None else self.reading.over(self._sampler)


def _iterate(loader: DataLoader[Any], tracked: GivenLoader) -> Iterator[Any]:
    """Begin a pass; one without gradients, as in an evaluation, counts for nothing."""
    tracked._note_iter(loader)
    return tracked._train() if torch.is_grad_enabled() else tracked._iterate()


def _derive(one: Any, members: dict[str, Any]) -> Callable[[], None]:
    """Give an object a class derived from its own; returns the way back."""
    given = type(one)
    names = {name: getattr(given, name) for name in ("__module__", "__qualname__", "__doc__")}

    def copied(self: Any, protocol: Any) -> tuple[Any, ...]:
        return _as_given, (given, vars(self).copy())

    _SET_CLASS(one, type(given.__name__, (given,), {**names, "__reduce_ex__": copied, **members}))
    return partial(_SET_CLASS, one, given)


def _as_given(kind: Any, members: dict[str, Any]) -> Any:
    """A copy of a tracked loader, which is none."""
    one = kind.__new__(kind)
    vars(one).update(members)
    return one


def _has_data_state(state: Any) -> bool:
    """Whether the state of a StatefulDataLoader holds one of its data set."""
    return isinstance(state, dict) and any(
        (name in ("dataset_state", "dataset_iter_state") and value is not None)
        or _has_data_state(value)
        for name, value in state.items()
    )


def _next_of(generator: torch.Generator) -> int:
    """What it would draw next."""
    other = torch.Generator(generator.device)
    other.set_state(generator.get_state())
    return int(torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=other))
