"""Detects ranks that divide a dataset among them, but have not all built the same one."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sized
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import DistributedSampler, Subset

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader import data_sketch, held_columns
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import UsageError
from hpctrain.transport.communicator import Communicator

_DIFFERENT_SPLITS = (
    "the ranks split the dataset differently, and would train on each other's validation samples"
)
_ADVICE = (
    "Set the same seed on all ranks before the script draws or splits its data, with "
    "torch.manual_seed, numpy.random.seed or random_state=, and sort its lists of files"
)
_CHANCE_MARGIN = 8
_PROBES = 128
_CLOSE_DISTANCE = 0.25
_MIN_CLOSE_SHARE = 0.5
"""Of independent rows, at most 20% are that close, relative to their nearest neighbors."""


def refuse_different_datasets(dataset: Any, comm: Communicator) -> None:
    """Check that all ranks have given `share` the same dataset. Collective.

    Raises:
        UsageError: On all ranks, if they have not.
    """
    if comm.size == 1:
        return
    # The sampler is left out, because only that of rank 0 is used.
    own = data_sketch.sketch_data(
        SimpleNamespace(dataset=dataset, sampler=None, batch_sampler=None)
    )
    own_indices = _hash_indices(dataset)
    first, indices = comm.broadcast_json([own, own_indices])
    problem = _DIFFERENT_SPLITS if own_indices != indices else ""
    if not problem and first and own and (found := data_sketch.describe_differences(first, own)):
        problem = (
            f"share needs the same dataset on all ranks, but rank {comm.rank} differs from rank 0 "
            f"in {next(iter(found))}, so they may train on each other's validation samples"
        )
    if problem := next(filter(None, comm.allgather_json(problem)), ""):
        raise UsageError(f"{problem}. {_ADVICE}. Draw the data before attach, which reseeds ranks")


def refuse_different_splits(
    loaders: Mapping[str, PositionTrackingLoader], comm: Communicator
) -> None:
    """Check that samplers which divide the data have no different splits of it. Collective.

    Ranks may have wholly different data, as in PyTorch's tutorial, where each draws its own.

    Raises:
        UsageError: On all ranks, if they have taken equally many, but partly other samples.
    """
    own = {name: _describe_data(loader.data_loader, comm.size) for name, loader in loaders.items()}
    by_rank = comm.allgather_json(own)
    for name in by_rank[0]:
        descriptions = [each.get(name) for each in by_rank]
        if None in descriptions:
            continue
        sizes, hashes = zip(*descriptions, strict=True)
        if len(set(sizes)) > 1 or len(set(hashes)) == 1:
            continue
        is_subset = len(sizes[0].split()) > 1
        if is_subset or _overlap_partly(loaders[name].data_loader, comm):
            raise UsageError(
                f"{name}: {_DIFFERENT_SPLITS}. {_ADVICE}. If that is intended, pass "
                'ignore_warnings=["dataset"]'
            )


def _hash_indices(dataset: Any) -> int:
    checksum = 0
    while isinstance(dataset, Subset):
        checksum = zlib.crc32(np.asarray(dataset.indices).tobytes(), checksum)
        dataset = dataset.dataset
    return checksum


@never_raises
def _describe_data(loader: Any, ranks: int) -> tuple[str, int] | None:
    """Return the sizes and a hash of data that all ranks divide, or else None. Local."""
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    # Accelerate divides the batches instead of the samples.
    n_parts = getattr(loader.batch_sampler, "num_processes", 1)
    if isinstance(sampler, DistributedSampler):
        n_parts = sampler.num_replicas
    if ranks == 1 or n_parts != ranks:
        return None
    data = loader.dataset
    if type(data) is Subset and isinstance(data.dataset, Sized):
        indices = np.sort(np.asarray(data.indices, np.int64))
        return f"{len(data)} of {len(data.dataset)}", zlib.crc32(indices.tobytes())
    sketch = data_sketch.sketch_data(loader)
    files = data_sketch.hash_listed_files(loader, sketch)
    return (str(len(data)), files or zlib.crc32(repr(sketch).encode())) if sketch else None


def _overlap_partly(loader: Any, comm: Communicator) -> bool:
    """Return True if most ranks have some of rank 0's rows, but not all of them. Collective."""
    own = data_sketch.read_rows(loader) or {}
    summaries = {name: _summarize(rows_BD) for name, rows_BD in own.items() if comm.rank == 0}
    first = comm.broadcast_json(summaries)
    overlaps = any(_has_some_rows(own[name], *first[name]) for name in own.keys() & first.keys())
    return 2 * comm.allgather_json(overlaps).count(True) >= comm.size


def _summarize(rows_BD: NDArray[Any]) -> tuple[list[int], list[Any], list[float]]:
    """Return the hashes of all rows, and some rows with the distances to their neighbors."""
    probes_PD = rows_BD[held_columns.spread_positions(len(rows_BD), _PROBES)]
    gaps = [float(min(_measure_distances(rows_BD, row)[1:2], default=0)) for row in probes_PD]
    return [zlib.crc32(row.tobytes()) for row in rows_BD], probes_PD.tolist(), gaps


@never_raises
def _has_some_rows(
    rows_BD: NDArray[Any], hashes: list[int], probes: list[Any], gaps: list[float]
) -> bool:
    """Return True if a column has only a part of another's rows, given that one's summary."""
    own = {zlib.crc32(row.tobytes()) for row in rows_BD}
    # Labels are equal by chance, but then they also repeat within each rank.
    n_repeated = len(rows_BD) - len(own) + len(hashes) - len(set(hashes))
    if _CHANCE_MARGIN * (n_repeated + 1) < len(own.intersection(hashes)) < len(own):
        return True
    # Rows that each rank has normalized by the statistics of its split are close, but not equal.
    distances_P = np.array([_measure_distances(rows_BD, row)[0] for row in probes])
    n_close = (distances_P < _CLOSE_DISTANCE * np.array(gaps)).sum()
    is_any_missing = (distances_P > np.array(gaps))[np.array(gaps) > 0].any()
    return bool(
        is_any_missing and n_close > max(_MIN_CLOSE_SHARE * len(probes), 2 * _CHANCE_MARGIN)
    )


def _measure_distances(rows_BD: NDArray[Any], row_D: Any) -> NDArray[Any]:
    """Return the distances from one row to all rows, the smallest first."""
    return np.sort(np.linalg.norm(rows_BD - row_D, axis=1))
