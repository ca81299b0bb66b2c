"""Shortens the epochs of a rehearsal, together with `len(loader)`.

Schedulers, Lightning and the Hugging Face Trainer compute their place from the loader's length, so
a pass that merely ended early would resume elsewhere than a real one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from hpctrain.verify.save_redirect import instead

_MARK = "_hpctrain_batches"
_DRAINED = 100_000
"""Batches of indices that are drawn after the cut, so that a sampler reaches its own last lines."""


def shorten_epochs(updates: int, passes: int, tell: Callable[[], None]) -> None:
    """Cut the loaders that are created from now on. Local.

    Streams stay whole, and so do loaders and samplers that keep their own position.

    Args:
        updates: Updates in an epoch.
        passes: Batches in an update. An incomplete update at the end of an epoch stays.
        tell: Called for each loader that is cut.
    """
    changed: set[type] = set()

    def creating(create: Any) -> Any:
        def __init__(loader: Any, *args: Any, **kwargs: Any) -> None:
            create(loader, *args, **kwargs)
            sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
            parts = (loader, sampler, getattr(sampler, "sampler", None))
            if isinstance(loader.dataset, IterableDataset) or any(
                hasattr(one, "load_state_dict") for one in parts
            ):
                return
            try:
                length, marks = len(sampler), vars(sampler)
            except (TypeError, NotImplementedError):  # endless, or a plain list
                return
            if length > (batches := updates * passes + length % passes):
                if type(sampler) not in changed:
                    changed.add(type(sampler))
                    _obey_marks(type(sampler))
                marks[_MARK] = batches
                tell()

        return __init__

    instead(DataLoader, "__init__", creating)


def _obey_marks(kind: type) -> None:
    """Change the class itself: libraries recognise samplers by their exact type."""

    def most(sampler: Any) -> int:
        return int(vars(sampler).get(_MARK, 0)) if type(sampler) is kind else 0

    def cut(indices: Iterator[Any], batches: int) -> Iterator[Any]:
        yield from islice(indices, batches)
        deque(islice(indices, _DRAINED), maxlen=0)

    instead(kind, "__len__", lambda f: lambda one: min(f(one), most(one) or f(one)))
    instead(kind, "__iter__", lambda f: lambda one: cut(f(one), most(one)) if most(one) else f(one))
