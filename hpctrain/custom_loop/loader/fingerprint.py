"""Detects that a loader's sizes or sample order have changed between a checkpoint and a resume."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.utils.data import IterableDataset

from hpctrain.custom_loop.core.collectives import hash_tensors
from hpctrain.data.loading.nested_batch import iter_leaves

FINGERPRINT_INDICES = 8
"""Number of leading sample indices of a batch that the fingerprint stores."""
_LABELS = {"batch size": "batch size", "samples": "dataset length", "batches": "number of batches"}


class LoaderChangeDetector:
    """Warns if a data loader's sizes or sample order have changed since the checkpoint.

    The sizes are recorded when `track` is called, so a script may change them during training.

    Args:
        loader: The `DataLoader`.
        batches: Its length, or None.
        ranks: The world size.
        warn: Called with a warning's category and a text about the loader.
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
        self.batch_size = size
        self._sizes = {"batch size": size, "samples": samples, "batches": batches}
        self.ranks = ranks
        self._warn = warn
        self.last_batch: tuple[int, Sequence[Any]] | None = None
        """The 1-based number of the latest batch of this pass, and its first sample indices."""
        self._first_batch_hash: str | None = None
        """Hash of the first batch of this pass, for an `IterableDataset`."""

    def state(self) -> dict[str, Any]:
        """Return a fingerprint of the loader's sizes and sample order, for a checkpoint.

        The order is identified by the latest batch's first sample indices, or by a hash of the
        first batch.
        """
        last = None
        if self.last_batch is not None:
            number, samples = self.last_batch
            if indices := _first_sample_indices(samples):
                last = [number, indices]
        return self._sizes | {"ranks": self.ranks, "last": last, "first": self._first_batch_hash}

    def batches_to_skip_on_resume(self, saved: dict[str, Any], consumed: int) -> int:
        """Return the number of batches to skip in the epoch that resumes from a checkpoint.

        Warns if the batch size, the dataset length or the number of batches has changed since.

        Args:
            saved: The fingerprint in the checkpoint.
            consumed: The number of batches that the previous attempt consumed in this pass.
        """
        now = self._sizes
        # A size that is unknown in either job is not compared.
        changed = [key for key in now if saved[key] and now[key] and saved[key] != now[key]]
        if not changed:
            self.last_batch = saved["last"]
            self._first_batch_hash = saved["first"]
            return consumed
        if "batch size" in changed:
            n_batches = now["batches"]
            if n_batches and consumed == saved["batches"]:  # a finished epoch stays finished
                consumed = n_batches
            else:
                consumed = consumed * saved["batch size"] // now["batch size"]
        if not consumed:
            action = "The next epoch uses the loader as it is now"
        elif "batch size" in changed and "samples" not in changed:
            action = (
                f"The epoch continues after {consumed} batches of the new size: no sample is left "
                "out, and less than one batch is repeated"
            )
        else:
            action = (
                f"The epoch continues after {consumed} batches of the new order, so it may repeat "
                "some samples and leave out others"
            )
        # A new world size may change the size and number of batches, but not the dataset length.
        if saved["ranks"] == self.ranks or "samples" in changed:
            values = [f"the {_LABELS[key]} was {saved[key]} and is {now[key]}" for key in changed]
            changes = "; ".join(values)
            self._warn("changed", f"has changed since the checkpoint: {changes}. {action}")
        return consumed

    def verify_sample_order(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Wrap a sampler's iterator so that it warns if the sample order differs after a resume.

        The last batch consumed before the checkpoint is compared with its saved sample indices.
        """
        last = self.last_batch
        return batches if last is None else self._check_order(batches, *last)

    def _check_order(self, batches: Iterator[Any], at: int, saved: Sequence[Any]) -> Iterator[Any]:
        """Yield a sampler's batches, and warn if the sample order has changed after a resume.

        Batch number `at` must start with the sample indices `saved` from the checkpoint.
        """
        for number, batch in enumerate(batches, 1):
            if number == at:
                samples = batch if isinstance(batch, (list, tuple)) else [batch]
                indices = _first_sample_indices(samples)
                if indices != (expected := _first_sample_indices(saved)):
                    self._warn_order_changed(
                        f"batch {at} of the epoch began with the samples {expected} and "
                        f"now begins with {indices}"
                    )
            yield batch

    def check_first_batch(self, batch: Any) -> None:
        """Hash the first batch of an `IterableDataset`, and warn if it differs after a resume."""
        dense = [t for t in iter_leaves(batch) if type(t) is Tensor and not t.is_nested]
        digest = hash_tensors([t.detach() for t in dense if not t.is_sparse]).hex()
        if self._first_batch_hash not in (None, digest):
            self._warn_order_changed("the stream begins with another batch than before the stop")
        self._first_batch_hash = digest

    def reset_sample_order(self) -> None:
        """Forget the recorded sample indices and batch hash at the end of an epoch."""
        self.last_batch = self._first_batch_hash = None

    def _warn_order_changed(self, difference: str) -> None:
        self._warn(
            "data",
            f"does not repeat its order after the resume: {difference}. The epoch continues in the "
            "new order, so it may repeat some samples and leave out others. Shuffle with a fixed "
            "seed plus the epoch, or with torch's global generator",
        )


def _first_sample_indices(indices: Sequence[Any]) -> list[int]:
    """Return a batch's first sample indices as integers; empty if the keys are not integers."""
    try:
        return [operator.index(index) for index in indices[:FINGERPRINT_INDICES]]
    except TypeError:
        return []
