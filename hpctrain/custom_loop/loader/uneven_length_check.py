"""Detects loaders whose length differs between ranks, which would make some ranks hang."""

from __future__ import annotations

from collections.abc import Mapping

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import UsageError, warn_user
from hpctrain.transport.communicator import Communicator

_FIX = (
    "Give all ranks the same number of batches, with a DistributedSampler or hpctrain.share(loader)"
    "; DDP's join() does not work with track"
)


class UnevenLoaderLengthCheck:
    """Detects data loaders that have more batches on some ranks than on others.

    Such a loader would make the ranks hang. Collective to create. Unequal lengths are a warning at
    first, because a script may only evaluate on such a loader, or take a fixed number of batches
    from it.

    Args:
        loaders: The tracked loaders by name.
        comm: The ranks.
    """

    def __init__(self, loaders: Mapping[str, PositionTrackingLoader], comm: Communicator) -> None:
        self._uneven: dict[PositionTrackingLoader, tuple[int | None, int, str]] = {}
        """Maps an uneven loader to its local length, the shortest length, and a description.
        """
        all_lengths = comm.allgather_json({name: loader.length for name, loader in loaders.items()})
        for name, loader in loaders.items():
            lengths = [by_name.get(name) for by_name in all_lengths]
            if None in lengths:
                continue
            shortest = min(lengths)
            longest = max(lengths)
            if shortest == longest:
                continue
            text = (
                f"{name} has {shortest} batches on rank {lengths.index(shortest)} and {longest} on "
                f"rank {lengths.index(longest)}"
            )
            self._uneven[loader] = lengths[comm.rank], shortest, text
            if comm.rank == 0:
                warn_user(f"warning: {text}. Training ends with an error after {shortest}. {_FIX}")

    def check_all_ranks_have_batch(self, loader: PositionTrackingLoader) -> None:
        """Check that all ranks have a next batch in this loader. Local.

        Raises:
            UsageError: Some rank has none. The message gives the lengths and the remedy.
        """
        if loader in self._uneven:
            initial_length, shortest, text = self._uneven[loader]
            # The script may have resized the loader since, and `shortest` is then out of date.
            if loader.batch >= shortest and loader.length == initial_length:
                raise UsageError(f"{text}, so the ranks would wait for each other. {_FIX}")
