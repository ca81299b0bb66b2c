"""Makes a script's own `DataLoader` resumable in the middle of an epoch: `track(loader=loader)`.

The loader is modified in place, as `fully_shard` modifies modules. While it is tracked, its class
is a dynamic subclass that counts the batches and can start a pass at a saved position.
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
"""Sets an object's class directly, because Accelerate's loaders override `__class__`."""


class GivenLoader(TrackedLoader):
    """Tracks the position in a script's `DataLoader` and restores it after a resume.

    The sample order and the loop's random numbers are those of the script without `track`. With
    worker processes, random transforms are seeded for each batch by its position in the epoch. They
    draw other numbers than without `track`, but the same ones with any number of workers.

    Args:
        name: The loader's keyword in the call of `track`.
        loader: This rank's loader.
        comm: The communicator.
        random: The loop's RNG state.
    """

    def __init__(
        self, name: str, loader: DataLoader[Any], comm: Communicator, random: LoopRandomState
    ) -> None:
        super().__init__()
        self._name, self._random = name, random
        self._given: Any = loader
        self._rank, self._size = comm.rank, comm.size
        self._source: Any = vars(loader).get("base_dataloader", loader)  # Accelerate wraps it
        self._stateful = hasattr(self._source, "load_state_dict")
        self._streams = isinstance(self._source.dataset, IterableDataset)
        self._own_way = goes_its_own_way(loader)
        self._numbers: Any = OwnNumbers(loader)
        self._left: dict[str, Any] | None = None
        """A `StatefulDataLoader` state to load at the next pass, if it includes the data set's."""
        self._each = True
        """True if the loader yields every batch of its sampler; a subclass may drop some."""
        self._known = not self._own_way or type(loader).__name__ == "DataLoaderShard"
        """True if `_yields_all` is certain: for standard classes, or after one full pass."""
        self._again = False
        """True if the consumed batches must be loaded again to reach the saved position."""
        self._quiet = False
        """True if the next iterator replaces a persistent one from before the resume."""
        self._order = _Order(torch_compat.index_sampler(self._source))
        self._iterate: Any = partial(type(loader).__iter__, loader)
        self._undo: list[Callable[[], None]] = []
        self._watch(self._source, comm.size)

    def __len__(self) -> int:
        if self._streams:
            raise TypeError("a stream's length is a guess")
        return len(self._given)

    def follow(self, callback: Callable[[], None] | None) -> None:
        """Swap in the tracking subclass, or restore the loader's class if `callback` is None.

        Local.
        """
        super().follow(callback)
        while self._undo:
            self._undo.pop()()
        if callback is None:
            # Break the cycle, so that the workers exit with the loader's last reference.
            self._given = self._source = self._numbers = self._iterate = None
            return
        self._source._iterator = None  # running persistent workers would bypass the hooks
        if self._stateful:
            self._source._initial_iter_for_state_dict = False
        get_iterator = getattr(type(self._source), torch_compat.GET_ITERATOR)
        iter_members: dict[str, Any] = {
            "__iter__": partialmethod(_iterate, self),
            "first_batch": property(lambda _: self.first_batch),
        }
        if not hasattr(self._given, "batch"):
            iter_members["batch"] = property(lambda _: self.batch)
        fetch_members = {
            torch_compat.INDEX_SAMPLER: property(lambda _: self._order),
            torch_compat.GET_ITERATOR: lambda loader: self._started(partial(get_iterator, loader)),
        }
        if self._given is self._source:
            self._undo = [_derive(self._given, iter_members | fetch_members)]
        else:
            self._undo = [_derive(self._given, iter_members), _derive(self._source, fetch_members)]

    def _look(self) -> Iterator[Any]:
        """Yield the loader's first batch, then undo the changes to its samplers."""
        before = self._numbers.changed()
        yield next(self._iterate())
        self._numbers.load(before)

    def _batches(self, start: int) -> Iterator[tuple[Any, int]]:
        """Yield (batch, global sample count) for one pass, starting after `start` batches.

        A resumed pass first restores the sampler attributes and the RNG state of its beginning, so
        that the sampler draws the same order. The loop's RNG state is put back after the skip.
        """
        resuming, loop_rng = self._began is not None, self._random.state()
        if resuming:
            self._numbers.load(self._began["numbers"])
            tensors = {name: Placed(tensor) for name, tensor in self._began["random"].items()}
            self._random.continue_from(State(tensors), self.samples)
        else:
            self._began = self._beginning()
        replayed = start if self._again else 0
        self._quiet = self._source.persistent_workers and self.passes > 0
        sampler_pass = Reading(
            self._began["bits"],
            self._began["order bits"],
            start,
            skips=not replayed and self._left is None,
            workers=self._source.num_workers > 0,
            seeds=self._own_way or self._streams,
            lasting=self._quiet,
            check=self._fingerprint.checked if self._left is None else iter,
        )
        if self._left is not None:
            self._quiet |= not resuming
            self._given.load_state_dict(self._left)
            self._left = None
        restore_rng = partial(self._random.continue_from, loop_rng, self.samples)
        if resuming and not replayed:
            sampler_pass.aside.callback(restore_rng)  # runs once the consumed batches are skipped
        self._order.reading = sampler_pass
        batches = self._iterate()
        if replayed:
            self._say(f"reads {replayed} batches once more, to find its place")
            for index in range(replayed):
                batch = self._next(batches, sampler_pass)
                if self._streams and not index:
                    self._fingerprint.begin_stream(batch)
            restore_rng()
        self._again = False
        number = start
        prefetched = self._source.num_workers * (self._source.prefetch_factor or 0)
        while (batch := self._next(batches, sampler_pass)) is not _END:
            number += 1
            if not self._known:  # more requests than prefetching explains: batches were dropped
                self._each &= sampler_pass.asked - number == prefetched
            if self._streams and number == 1:
                self._fingerprint.begin_stream(batch)
            samples = sampler_pass.size_of(batch)
            self._fingerprint.last = sampler_pass.last
            yield batch, samples * self._size
        self._each, self._known = sampler_pass.asked == number, True

    def _next(self, batches: Iterator[Any], sampler_pass: Reading) -> Any:
        """Return the loader's next batch, or `_END`, with `sampler_pass` supplying the indices."""
        self._order.reading = sampler_pass
        try:
            return next(batches, _END)
        finally:
            self._order.reading = None
            sampler_pass.aside.close()

    def _beginning(self) -> dict[str, Any]:
        """Return the state that replays a pass: its seeds, sampler attributes and RNG state.

        The seeds are the numbers that torch's generators would draw next.
        """
        order = torch.default_generator if HERE.equal is None else HERE.equal.torch
        return {
            "bits": _next_of(self._source.generator or torch.default_generator),
            "order bits": _next_of(order),
            "numbers": self._numbers.changed(),
            "random": {
                name: placed.tensor for name, placed in self._random.state().tensors.items()
            },
        }

    def _started(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Call `start` to create torch's iterator, with workers that ignore the stop signals."""
        source = self._source
        init_fn, generator = source.worker_init_fn, source.generator
        source.worker_init_fn = LeftAlone(init_fn)
        if self._quiet:
            source.generator = torch.Generator()  # or it would draw from the loop's RNG
            self._quiet = False
        try:
            with starting_workers():
                return start()
        finally:
            source.worker_init_fn, source.generator = init_fn, generator

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's position, sampler state and `StatefulDataLoader` state. Local."""
        loader_state = self._left
        if self._stateful and loader_state is None and self._source._iterator is not None:
            loader_state = self._given.state_dict()
        return super().state_dict() | {
            "ranks": self._size,
            "length": self.length,
            "each": self._each,
            "known": self._known,
            "began": self._began or {"numbers": self._numbers.changed()},
            "left": loader_state,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the loader's position, so that the next pass starts at the saved batch. Local."""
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
        """Approximate the position from rank 0's saved state after the world size has changed."""
        attributes = state["began"]["numbers"].items()
        self._numbers.load({name: value for name, value in attributes if type(value) in _SCALAR})
        before, now = state["length"], self.length
        if self._stateful:
            self._taken = 0
        elif before and now and now != before:
            self._taken = self._taken * (now - 1) // before  # round down: repeat, never skip
        if state["taken"]:
            effect = (
                "its own state fits no other number of ranks, and its epoch begins anew"
                if self._stateful
                else "with a DistributedSampler the samples of up to two batches come twice; "
                "orders that are drawn begin anew"
            )
            self._say(
                f"{state['ranks']} ranks saved it after {state['taken']} batches of an epoch, and "
                f"{self._size} go on after {self._taken}: {effect}"
            )

    def _say(self, text: str) -> None:
        """Print a message about this loader on rank 0."""
        if self._rank == 0:
            say(f"{self._name}: {text}")


class _Order:
    """Stands in for the loader's sampler, without a reference that keeps the loader alive."""

    reading: Reading | None = None
    """The sampler pass to iterate over while the training loop is fetching a batch."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._sampler) if self.reading is None else self.reading.over(self._sampler)


def _iterate(loader: DataLoader[Any], tracked: GivenLoader) -> Iterator[Any]:
    """Start a pass over a tracked loader; one without gradients (validation) is not counted."""
    tracked._note_iter(loader)
    return tracked._train() if torch.is_grad_enabled() else tracked._iterate()


def _derive(obj: Any, members: dict[str, Any]) -> Callable[[], None]:
    """Change an object's class to a subclass with `members`; return a function that undoes it."""
    base = type(obj)
    names = {name: getattr(base, name) for name in ("__module__", "__qualname__", "__doc__")}

    def reduce_untracked(self: Any, protocol: Any) -> tuple[Any, ...]:
        return _as_given, (base, vars(self).copy())

    _SET_CLASS(
        obj, type(base.__name__, (base,), {**names, "__reduce_ex__": reduce_untracked, **members})
    )
    return partial(_SET_CLASS, obj, base)


def _as_given(kind: Any, members: dict[str, Any]) -> Any:
    """Rebuild a copied or pickled loader with its original class, so that it is not tracked."""
    loader = kind.__new__(kind)
    vars(loader).update(members)
    return loader


def _has_data_state(state: Any) -> bool:
    """Return True if a `StatefulDataLoader` state includes the state of its data set."""
    return isinstance(state, dict) and any(
        (name in ("dataset_state", "dataset_iter_state") and value is not None)
        or _has_data_state(value)
        for name, value in state.items()
    )


def _next_of(generator: torch.Generator) -> int:
    """Return the integer that a generator would draw next, without advancing it."""
    other = torch.Generator(generator.device)
    other.set_state(generator.get_state())
    return int(torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=other))
