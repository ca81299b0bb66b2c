"""What a checkpoint keeps of a loader's setup and order, and how a later job compares it."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.utils.data import IterableDataset

from hpctrain.custom_loop.collectives import fingerprint
from hpctrain.data.nested_batch import tensors_of

KEPT_INDICES = 8
"""How many sample indices of a batch are kept."""
_WORDS = {"batch size": "batch size", "samples": "data set length", "batches": "number of batches"}


class LoaderFingerprint:
    """Names what differs between a loader and the one that a checkpoint was saved with. Local.

    The sizes are those at the call of `track`, so a script may change them as it trains.

    Args:
        loader: The `DataLoader`.
        batches: Its length, if it has one.
        ranks: The world size.
        warn: Takes a category and what to say about the loader.
    """

    def __init__(
        self, loader: Any, batches: int | None, ranks: int, warn: Callable[[str, str], None]
    ) -> None:
        size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
        samples = None
        if not isinstance(loader.dataset, IterableDataset):
            with suppress(TypeError, NotImplementedError):
                samples = len(loader.dataset)
        size = size if isinstance(size, int) else None
        self._sizes = {"batch size": size, "samples": samples, "batches": batches}
        self._ranks, self._warn = ranks, warn
        self.last: tuple[int, Sequence[Any]] | None = None
        """The number of the last batch in this pass, counted from 1, and its first indices."""
        self._first: str | None = None
        """A hash of the first batch of a stream in this pass."""

    def state(self) -> dict[str, Any]:
        """Return the fingerprint, for a checkpoint."""
        last = None
        if self.last is not None and (indices := _integers(self.last[1])):
            last = [self.last[0], indices]
        return self._sizes | {"ranks": self._ranks, "last": last, "first": self._first}

    def resume(self, saved: dict[str, Any], taken: int) -> int:
        """Compare the sizes, and return the number of batches after which the pass continues.

        Args:
            saved: The fingerprint in the checkpoint.
            taken: How many batches the earlier job took from this pass.
        """
        now = self._sizes
        changed = [key for key in now if saved[key] and now[key] and saved[key] != now[key]]
        if not changed:
            self.last, self._first = saved["last"], saved["first"]
            return taken
        if "batch size" in changed:
            at_end = taken == saved["batches"] and now["batches"]
            taken = at_end or taken * saved["batch size"] // now["batch size"]
        if not taken:
            action = "The next epoch uses the loader as it is now"
        elif "batch size" in changed and "samples" not in changed:
            action = (
                f"The epoch continues after {taken} batches of the new size: no sample is left "
                "out, and less than one batch is repeated"
            )
        else:
            action = (
                f"The epoch continues after {taken} batches of the new order, so it may repeat "
                "some samples and leave out others"
            )
        if saved["ranks"] == self._ranks or "samples" in changed:
            values = [f"the {_WORDS[key]} was {saved[key]} and is {now[key]}" for key in changed]
            self._warn(
                "changed", f"has changed since the checkpoint: {'; '.join(values)}. {action}"
            )
        return taken

    def checked(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return a sampler's batches; in a resumed pass, compare the last one that was taken."""
        return batches if self.last is None else self._compared(batches, *self.last)

    def _compared(self, batches: Iterator[Any], at: int, saved: Sequence[Any]) -> Iterator[Any]:
        for number, batch in enumerate(batches, 1):
            if number == at:
                found = _integers(batch if isinstance(batch, (list, tuple)) else [batch])
                if found != _integers(saved):
                    self._warn_of_order(
                        f"batch {at} of the epoch began with the samples {_integers(saved)} and "
                        f"now begins with {found}"
                    )
            yield batch

    def begin_stream(self, batch: Any) -> None:
        """Remember the first batch of a stream; in a resumed pass, compare it."""
        dense = [t for t in tensors_of(batch) if type(t) is Tensor and not t.is_nested]
        found = fingerprint([t.detach() for t in dense if not t.is_sparse]).hex()
        if self._first not in (None, found):
            self._warn_of_order("the stream begins with another batch than before the stop")
        self._first = found

    def end_pass(self) -> None:
        """Forget the order of the pass that has ended."""
        self.last = self._first = None

    def _warn_of_order(self, difference: str) -> None:
        self._warn(
            "data",
            f"does not repeat its order after the resume: {difference}. The epoch continues in the "
            "new order, so it may repeat some samples and leave out others. Shuffle with a fixed "
            "seed plus the epoch, or with torch's global generator",
        )


def _integers(indices: Sequence[Any]) -> list[int]:
    """Return the first indices as integers; none if a sampler yields other keys."""
    try:
        return [operator.index(index) for index in indices[:KEPT_INDICES]]
    except TypeError:
        return []
