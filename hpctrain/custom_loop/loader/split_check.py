"""Detects ranks that have split one dataset differently, as with an unseeded `random_split`."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sized
from typing import Any

import numpy as np
from torch.utils.data import DistributedSampler, Subset

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import UsageError
from hpctrain.transport.communicator import Communicator

DIFFERENT_SPLITS = (
    "the ranks split the dataset differently, and would train on each other's validation "
    "samples; call torch.manual_seed with the same number before random_split"
)


def refuse_different_splits(
    loaders: Mapping[str, PositionTrackingLoader], comm: Communicator
) -> None:
    """Check that a `Subset` which a sampler divides among all ranks is the same on all. Collective.

    Raises:
        UsageError: On all ranks, if they have taken equally many, but other samples.
    """
    own = {name: _describe_split(loader.data_loader, comm.size) for name, loader in loaders.items()}
    by_rank = comm.allgather_json(own)
    for name in by_rank[0]:
        splits = [splits.get(name) for splits in by_rank]
        if None in splits:
            continue
        sizes, hashes = zip(*splits, strict=True)
        if len(set(sizes)) == 1 and len(set(hashes)) > 1:
            raise UsageError(
                f'{name}: {DIFFERENT_SPLITS}. If that is intended, pass ignore_warnings=["dataset"]'
            )


@never_raises
def _describe_split(loader: Any, ranks: int) -> tuple[str, int] | None:
    """Return the sizes and the hash of a `Subset` that all ranks divide, or else None. Local."""
    subset = loader.dataset
    if ranks == 1 or type(subset) is not Subset or not isinstance(subset.dataset, Sized):
        return None
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    # Accelerate divides the batches instead of the samples.
    n_parts = getattr(loader.batch_sampler, "num_processes", 1)
    if isinstance(sampler, DistributedSampler):
        n_parts = sampler.num_replicas
    if n_parts != ranks:
        return None
    indices = np.sort(np.asarray(subset.indices, np.int64))
    return f"{len(subset)} of {len(subset.dataset)}", zlib.crc32(indices.tobytes())
