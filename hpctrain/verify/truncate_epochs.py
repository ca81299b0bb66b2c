"""Shorten the epochs of the resume test, with a matching `len(loader)`.

Schedulers, Lightning and the Hugging Face Trainer compute their position from the loader's length,
so an epoch that merely ended early would resume at another position than a real one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from hpctrain.verify.monkeypatch import monkeypatch

_BATCH_LIMIT_ATTRIBUTE = "_hpctrain_batches"
_MAX_DRAINED_BATCHES = 100_000
"""Batches of indices drawn after the cut, so that a sampler's end-of-epoch code still runs."""


def shorten_epochs(updates: int, passes: int, on_shortened: Callable[[], None]) -> None:
    """Limit the epoch length of all data loaders that are created from now on.

    Iterable datasets keep their length, and so do loaders and samplers that save their own
    position.

    Args:
        updates: The number of updates per epoch.
        passes: The number of micro-batches per update. An incomplete last update is kept.
        on_shortened: Called for each loader that is shortened.
    """
    patched: set[type] = set()

    def wrap_init(create: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
        create(loader, *args, **kwargs)
        sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        parts = (loader, sampler, getattr(sampler, "sampler", None))
        is_stateful = any(hasattr(part, "load_state_dict") for part in parts)
        if isinstance(loader.dataset, IterableDataset) or is_stateful:
            return
        try:
            length = len(sampler)
            attributes = vars(sampler)
        except (TypeError, NotImplementedError):  # endless, or a plain list
            return
        batches = updates * passes + length % passes
        if length > batches:
            if type(sampler) not in patched:
                patched.add(type(sampler))
                _patch_sampler_class(type(sampler))
            attributes[_BATCH_LIMIT_ATTRIBUTE] = batches
            on_shortened()

    monkeypatch(DataLoader, "__init__", wrap_init)


def _patch_sampler_class(cls: type) -> None:
    """Patch a sampler class so that an instance stops after the number of batches set on it.

    The class itself is patched, since libraries recognize samplers by their exact type.
    """

    def limit(sampler: Any) -> int:
        """Return the sampler's batch limit; 0 if it has none or is an instance of a subclass."""
        return int(vars(sampler).get(_BATCH_LIMIT_ATTRIBUTE, 0)) if type(sampler) is cls else 0

    def cut(indices: Iterator[Any], batches: int) -> Iterator[Any]:
        yield from islice(indices, batches)
        for _ in islice(indices, _MAX_DRAINED_BATCHES):
            pass

    def limited_len(original: Any, sampler: Any) -> Any:
        length = original(sampler)
        return min(length, limit(sampler)) if limit(sampler) else length

    def limited_iter(original: Any, sampler: Any) -> Any:
        indices = original(sampler)
        return cut(indices, limit(sampler)) if limit(sampler) else indices

    monkeypatch(cls, "__len__", limited_len)
    monkeypatch(cls, "__iter__", limited_iter)
