"""Makes a script's own `DataLoader` resumable in the middle of an epoch: `track(loader=loader)`.

The loader is modified in place, as `fully_shard` modifies modules. While it is tracked, its class
is a dynamic subclass that counts the batches and can start a pass at a saved position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, partialmethod, wraps
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from hpctrain import torch_compat
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.per_rank_loader import has_custom_iter_method
from hpctrain.custom_loop.loader.sampler_state import (
    ResumableSamplerIterator,
    SamplerAttributeState,
)
from hpctrain.custom_loop.model.rng import LoopRngState
from hpctrain.data.loading.worker_signals import start_shielded_workers
from hpctrain.data.shared_rng import ACTIVE_RNG
from hpctrain.errors import warn_user
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

# These keys are stored in checkpoints, so their values must stay.
_EPOCH_START_KEY = "began"
_TRANSFORM_SEED_KEY = "bits"
_ORDER_SEED_KEY = "order bits"
_ATTRIBUTES_KEY = "numbers"
_YIELDS_ALL_KEY = "each"
_YIELDS_ALL_KNOWN_KEY = "known"
_LOADER_STATE_KEY = "left"
_LAST_SEEDS_KEY = "last seeds"

_END = object()
_SCALAR_TYPES = (int, float, bool, str)
_SET_CLASS = object.__dict__["__class__"].__set__
"""Sets an object's class directly, because Accelerate's loaders override `__class__`."""


class ResumableLoader(PositionTrackingLoader):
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
        self, name: str, loader: DataLoader[Any], comm: Communicator, random: LoopRngState
    ) -> None:
        super().__init__()
        self._name = name
        self._random = random
        self._loader: Any = loader
        self._rank = comm.rank
        self._size = comm.size
        self._source: Any = vars(loader).get("base_dataloader", loader)  # Accelerate wraps it
        self._stateful = hasattr(self._source, "load_state_dict")
        self._is_stream = isinstance(self._source.dataset, IterableDataset)
        self._overrides_iter = has_custom_iter_method(loader)
        self._attributes: Any = SamplerAttributeState(loader)
        self._saved_state: dict[str, Any] | None = None
        """A `StatefulDataLoader` state to load at the next pass, if it includes the dataset's."""
        is_accelerate = type(loader).__name__ == "DataLoaderShard"
        self._yields_all = True
        """True if the loader yields every batch of its sampler; a subclass may drop some."""
        self._yields_all_known = not self._overrides_iter or is_accelerate
        """True if `_yields_all` is certain: for standard classes, or after one full pass."""
        self._must_replay = False
        """True if the consumed batches must be loaded again to reach the saved position."""
        self._recreates_iterator = False
        """True if the next iterator replaces a persistent one from before the resume."""
        self._last_seeds: dict[str, int] = {}
        """The seeds of the previous epoch."""
        self._sampler_proxy = _SamplerProxy(torch_compat.index_sampler(self._source))
        self._original_iter: Any = partial(type(loader).__iter__, loader)
        self._undo: list[Callable[[], None]] = []
        self._init_resume_checks(self._source, comm.size)

    def __len__(self) -> int:
        if self._is_stream:
            raise TypeError("a loader over an IterableDataset has no reliable length")
        return len(self._loader)

    @property
    def data_loader(self) -> Any:
        """The script's `DataLoader`, without Accelerate's wrapper."""
        return self._source

    @property
    def global_batch_size(self) -> int | None:
        """The samples of a full batch on all ranks together; None if that is not fixed."""
        if hasattr(self._loader, "total_batch_size"):  # Accelerate may split the batches
            with suppress(AttributeError, TypeError):
                return int(self._loader.total_batch_size)
        size = self._fingerprint.batch_size
        return None if size is None else size * self._size

    def set_batch_callback(self, callback: Callable[[], None] | None) -> None:
        """Patch the script's `DataLoader` to count its batches and call `callback` before each.

        The loader's class is replaced by a subclass; None restores the original class.
        """
        super().set_batch_callback(callback)
        while self._undo:
            undo = self._undo.pop()
            undo()
        if callback is None:
            # Break the cycle, so that the workers exit with the loader's last reference.
            self._loader = self._source = self._attributes = self._original_iter = None
            return
        # Persistent workers that are already running would bypass the hooks.
        setattr(self._source, torch_compat.PERSISTENT_ITERATOR, None)
        if self._stateful:
            self._source._initial_iter_for_state_dict = False
        get_iter = getattr(type(self._source), torch_compat.GET_ITERATOR)
        iter_members: dict[str, Any] = {
            "__iter__": partialmethod(_patched_dataloader_iter, self),
            "first_batch": property(lambda _: self.first_batch),
        }
        if not hasattr(self._loader, "batch"):
            iter_members["batch"] = property(lambda _: self.batch)
        fetch_members = {
            torch_compat.INDEX_SAMPLER: property(lambda _: self._sampler_proxy),
            torch_compat.GET_ITERATOR: lambda _: self._create_iterator(get_iter),
        }
        if self._loader is self._source:
            self._undo = [_patch_instance_class(self._loader, iter_members | fetch_members)]
        else:
            self._undo = [_patch_instance_class(self._loader, iter_members)]
            self._undo.append(_patch_instance_class(self._source, fetch_members))

    def _peek_batch(self) -> Iterator[Any]:
        """Yield only the loader's first batch, then restore its samplers' previous state."""
        before = self._attributes.changed_attributes()
        yield from islice(self._original_iter(), self._peek_size)
        self._attributes.restore_attributes(before)

    def _iter_batches(self, start: int) -> Iterator[tuple[Any, int]]:
        with self.watch_pass(self._source):
            yield from self._read_pass(start)

    def _read_pass(self, start: int) -> Iterator[tuple[Any, int]]:
        """Yield one epoch's batches after the first `start`, each with its global sample count.

        A resumed epoch first restores the sampler attributes and the RNG state of its beginning, so
        that the sampler draws the same order. The loop's RNG state is put back after the skip.
        """
        resuming = self._pass_start is not None
        loop_rng = self._random.state()
        if resuming:
            self._attributes.restore_attributes(self._pass_start[_ATTRIBUTES_KEY])
            tensors = {name: Placed(tensor) for name, tensor in self._pass_start["random"].items()}
            self._random.restore(State(tensors), self.samples)
        else:
            self._pass_start = self._capture_epoch_start_state()
        replayed = start if self._must_replay else 0
        self._recreates_iterator = self._source.persistent_workers and self.num_passes > 0
        check = self._fingerprint.verify_sample_order if self._saved_state is None else iter
        sampler_pass = ResumableSamplerIterator(
            self._pass_start[_TRANSFORM_SEED_KEY],
            self._pass_start[_ORDER_SEED_KEY],
            start,
            skip_consumed=not replayed and self._saved_state is None,
            has_workers=self._source.num_workers > 0,
            seed_in_process=self._overrides_iter or self._is_stream,
            lazy=self._recreates_iterator,
            check=lambda batches: self.collate_state.watch(check(batches), 0, start),
        )
        if self._saved_state is not None:
            if not resuming:
                self._recreates_iterator = True
            self._loader.load_state_dict(self._saved_state)
            self._saved_state = None
        restore_rng = partial(self._random.restore, loop_rng, self.samples)
        if resuming and not replayed:
            sampler_pass.restore_rng.callback(restore_rng)  # once the consumed batches are skipped
        self._sampler_proxy.active_pass = sampler_pass
        batches = self._original_iter()
        if replayed:
            self._print_on_rank_zero(f"reads {replayed} batches once more, to find its place")
            for index in range(replayed):
                batch = self._fetch_batch(batches, sampler_pass)
                if self._is_stream and index == 0:
                    self._fingerprint.check_first_batch(batch)
            restore_rng()
        self._must_replay = False
        number = start
        prefetched = self._source.num_workers * (self._source.prefetch_factor or 0)
        while (batch := self._fetch_batch(batches, sampler_pass)) is not _END:
            number += 1
            # If the loader has requested more batches than it prefetches, it has dropped some.
            if not self._yields_all_known:
                requested_ahead = sampler_pass.num_requested - number
                if requested_ahead != prefetched:
                    self._yields_all = False
            if self._is_stream and number == 1:
                self._fingerprint.check_first_batch(batch)
            samples = sampler_pass.pop_next_batch_size(batch)
            self._fingerprint.last_batch = sampler_pass.last_batch
            yield batch, samples * self._size
        self._yields_all = sampler_pass.num_requested == number
        self._yields_all_known = True

    def _fetch_batch(self, batches: Iterator[Any], sampler_pass: ResumableSamplerIterator) -> Any:
        """Return the `DataLoader`'s next batch, or the sentinel `_END` after the last one.

        During the call the loader takes its sample indices from `sampler_pass`.
        """
        self._sampler_proxy.active_pass = sampler_pass
        try:
            return next(batches, _END)
        finally:
            self._sampler_proxy.active_pass = None
            sampler_pass.restore_rng.close()

    def _capture_epoch_start_state(self) -> dict[str, Any]:
        """Return the state that is needed to repeat this epoch's sample order after a resume.

        These are the epoch's seeds, the samplers' attributes and the RNG state. The seeds are the
        numbers that torch's generators would draw next.
        """
        order = torch.default_generator if ACTIVE_RNG.shared is None else ACTIVE_RNG.shared.torch
        seeds = {
            _TRANSFORM_SEED_KEY: _peek_random_int(
                self._source.generator or torch.default_generator
            ),
            _ORDER_SEED_KEY: _peek_random_int(order),
        }
        # Where a pass begins with a draw from the generator, a seed repeats only because the script
        # seeds each epoch alike, and must then repeat as in plain PyTorch.
        is_persistent = self._source.persistent_workers
        may_stand_still = {
            _TRANSFORM_SEED_KEY: is_persistent,
            _ORDER_SEED_KEY: is_persistent or self._source.generator or ACTIVE_RNG.shared,
        }
        for key, last in self._last_seeds.items():
            # While nothing draws from the generator, the seeds count up from its next number.
            if may_stand_still[key] and 0 <= last - seeds[key] <= self.num_passes:
                seeds[key] = last + 1
        return seeds | {
            _ATTRIBUTES_KEY: self._attributes.changed_attributes(),
            "random": {name: item.tensor for name, item in self._random.state().tensors.items()},
        }

    def _advance_epoch_counter(self) -> None:
        """Keep the seeds that the next epoch must not repeat, and count this one as completed."""
        was_peek = self._peek_ranges[-1:] == [self.num_passes + 1]  # one rank alone may peek
        if self._pass_start is not None and not was_peek:
            keys = _TRANSFORM_SEED_KEY, _ORDER_SEED_KEY
            self._last_seeds = {key: self._pass_start[key] for key in keys}
        super()._advance_epoch_counter()

    def _create_iterator(self, start: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
        """Create torch's `DataLoader` iterator, with workers that ignore the job's stop signals.

        `start` is the function that creates it.
        """
        source = self._source
        generator = source.generator
        collate = source.collate_fn
        source.collate_fn = self.collate_state.wrap(source)
        if self._recreates_iterator:
            # Use a temporary generator, so that the iterator draws no seed from the loop's RNG.
            source.generator = torch.Generator()
            self._recreates_iterator = False
        try:
            return start_shielded_workers(start, source)
        finally:
            source.generator = generator
            source.collate_fn = collate

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's position in the data and its sampler's state, for a checkpoint.

        The state of a torchdata `StatefulDataLoader` is included.
        """
        loader_state = self._saved_state
        iterator = getattr(self._source, torch_compat.PERSISTENT_ITERATOR, None)
        if self._stateful and loader_state is None and iterator is not None:
            loader_state = self._loader.state_dict()
        return super().state_dict() | {
            "ranks": self._size,
            "length": self.length,
            _YIELDS_ALL_KEY: self._yields_all,
            _YIELDS_ALL_KNOWN_KEY: self._yields_all_known,
            _EPOCH_START_KEY: (
                self._pass_start or {_ATTRIBUTES_KEY: self._attributes.changed_attributes()}
            ),
            _LOADER_STATE_KEY: loader_state,
            _LAST_SEEDS_KEY: self._last_seeds,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the data loader's position, so that it continues at the saved batch."""
        super().load_state_dict(state)
        self._last_seeds = state.get(_LAST_SEEDS_KEY, {})
        self._yields_all = state[_YIELDS_ALL_KEY]
        self._yields_all_known = state[_YIELDS_ALL_KNOWN_KEY]
        self._must_replay = self._is_stream or not self._yields_all
        if state["ranks"] != self._size:
            self._resume_at_new_world_size(state)
            return
        self._adapt_to_changed_sizes(state)
        pass_start = state[_EPOCH_START_KEY]
        # A checkpoint between two passes has no seeds, only the attributes.
        self._pass_start = pass_start if _TRANSFORM_SEED_KEY in pass_start else None
        self._attributes.restore_attributes(pass_start[_ATTRIBUTES_KEY])
        # The dataset's saved position is already past the batches that a wrapper had prefetched.
        if _has_dataset_state(state[_LOADER_STATE_KEY]) and "ahead" in state:
            self.warn_by_name(
                "data",
                f"has a dataset with its own state, so the {len(state['ahead'])} batch(es) that "
                "its wrapper had fetched ahead are left out. Read it without the wrapper",
            )
            self._consumed += len(state["ahead"])
            self.lookahead.repeat([])
        if _has_dataset_state(state[_LOADER_STATE_KEY]):
            self._saved_state = state[_LOADER_STATE_KEY]
            self._must_replay = False

    def _resume_at_new_world_size(self, state: dict[str, Any]) -> None:
        """Estimate the batch at which to resume the epoch when the world size has changed.

        The estimate uses the position that rank 0 saved.
        """
        attributes = state[_EPOCH_START_KEY][_ATTRIBUTES_KEY].items()
        scalars = {name: value for name, value in attributes if type(value) in _SCALAR_TYPES}
        # Accelerate nests its samplers differently on one rank, and sets their epoch itself.
        scalars = {key: value for key, value in scalars.items() if self._attributes.has_owner(key)}
        self._attributes.restore_attributes(scalars)
        self.collate_state.load_for_new_world_size(state, self._rank)
        before = state["length"]
        now = self.length
        if self._stateful:
            self._consumed = 0
        elif before and now and now != before:
            self._consumed = self._consumed * (now - 1) // before  # round down: repeat, never skip
        if state["taken"]:
            effect = (
                "its own state fits no other number of ranks, and its epoch restarts"
                if self._stateful
                else "with a DistributedSampler the samples of up to two batches come twice; "
                "random orders restart"
            )
            self._print_on_rank_zero(
                f"{state['ranks']} ranks saved it after {state['taken']} batches of an epoch, and "
                f"{self._size} resume after {self._consumed}: {effect}"
            )

    def _print_on_rank_zero(self, text: str) -> None:
        """Print a message about this loader on rank 0."""
        if self._rank == 0:
            warn_user(f"{self._name}: {text}")


class _SamplerProxy:
    """Replaces a `DataLoader`'s sampler, so that a resumed epoch can skip consumed batches.

    It holds no reference that would keep the loader alive.
    """

    active_pass: ResumableSamplerIterator | None = None
    """The sampler pass to iterate over while the training loop is fetching a batch."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        if (active := self.active_pass) is None:
            return iter(self._sampler)
        return active.start_at_resume_position(self._sampler)


def _patched_dataloader_iter(loader: DataLoader[Any], tracked: ResumableLoader) -> Iterator[Any]:
    """Replacement for `DataLoader.__iter__` that counts batches, so that an epoch can resume.

    An iteration with gradients disabled, such as a validation, is not counted.
    """
    tracked._inspect_iter_call_site(loader)
    return tracked._iter_training_batches() if torch.is_grad_enabled() else tracked._original_iter()


def add_first_batch(wrapper: Any, tracked: PositionTrackingLoader) -> Callable[[], None]:
    """Give a loader's wrapper the attribute `first_batch`; return a function that removes it."""
    try:
        return _patch_instance_class(
            wrapper, {"first_batch": property(lambda _: tracked.first_batch)}
        )
    except TypeError:  # a generator, whose class cannot be changed
        return lambda: None


def _patch_instance_class(obj: Any, members: dict[str, Any]) -> Callable[[], None]:
    """Change an object's class to a subclass with `members`; return a function that undoes it."""
    base = type(obj)
    names = {name: getattr(base, name) for name in ("__module__", "__qualname__", "__doc__")}

    def reduce_untracked(self: Any, protocol: Any) -> tuple[Any, ...]:
        return _unpickle_plain_loader, (base, vars(self).copy())

    # `members` apply only to `obj`, so new instances and subclasses of `type(obj)` must use the
    # original class.
    @wraps(base.__init__)
    def init_untracked(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if not vars(self):  # else the script initializes `obj` again
            _SET_CLASS(self, base)
        base.__init__(self, *args, **kwargs)

    def derive_untracked(cls: type) -> None:
        if "first_batch" not in vars(cls):  # else this function is patching `obj` once more
            cls.__bases__ = tuple(base if kind is patched else kind for kind in cls.__bases__)

    untracked = {
        "__reduce_ex__": reduce_untracked,
        "__init__": init_untracked,
        "__init_subclass__": derive_untracked,
    }
    patched: type = type(base.__name__, (base,), names | untracked | members)
    _SET_CLASS(obj, patched)
    return partial(_SET_CLASS, obj, base)


def _unpickle_plain_loader(kind: Any, members: dict[str, Any]) -> Any:
    """Rebuild a copied or pickled `DataLoader` with its original, unpatched class."""
    loader = kind.__new__(kind)
    vars(loader).update(members)
    return loader


def _has_dataset_state(state: Any) -> bool:
    """Return True if a `StatefulDataLoader` state includes the state of its dataset."""
    if not isinstance(state, dict):
        return False
    if state.get("dataset_state") is not None or state.get("dataset_iter_state") is not None:
        return True
    return any(map(_has_dataset_state, state.values()))


def _peek_random_int(generator: torch.Generator) -> int:
    """Return the integer that a generator would draw next, without advancing it."""
    other = torch.Generator(generator.device)
    other.set_state(generator.get_state())
    return int(torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=other))
