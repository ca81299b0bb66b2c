"""Fixed gradient buckets: contiguous slices of the flat gradient in reverse parameter order.

The backward pass produces gradients from the last layer to the first, so bucket 0 holds the last
parameters and can start while earlier layers still compute. Buckets depend only on the model and
the bucket size. They are identical on all ranks and never rebuilt, so sums are bitwise
reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise


@dataclass(frozen=True)
class GradientBucket:
    """A contiguous range [start, stop) of the flat gradient that is communicated as one unit.

    `parameters` holds the indices of its parameters in model order.
    """

    index: int
    start: int
    stop: int
    parameters: tuple[int, ...]
    name: str
    """The names of its first and last parameter in backward order, for messages."""


def make_buckets(
    names: Sequence[str], sizes: Sequence[int], itemsize: int, bucket_bytes: int
) -> list[GradientBucket]:
    """Split the flat gradient into buckets of at most `bucket_bytes`.

    Parameters are never split; one that is larger than a bucket gets a bucket of its own.

    Args:
        names: Parameter names in model order.
        sizes: Number of elements of each parameter, in the same order.
        itemsize: Bytes per element.
        bucket_bytes: Size limit of a bucket with more than one parameter.
    """
    groups: list[list[int]] = []
    free_bytes = 0
    for position in reversed(range(len(sizes))):
        nbytes = sizes[position] * itemsize
        if not groups or nbytes > free_bytes:
            groups.append([])
            free_bytes = bucket_bytes
        groups[-1].append(position)
        free_bytes -= nbytes
    buckets = []
    stop = sum(sizes)
    for index, group in enumerate(groups):
        start = stop - sum(sizes[position] for position in group)
        name = names[group[0]] if len(group) == 1 else f"{names[group[0]]}..{names[group[-1]]}"
        buckets.append(GradientBucket(index, start, stop, tuple(group), name))
        stop = start
    return buckets


def split_large_buckets(
    buckets: Sequence[GradientBucket], itemsize: int, bucket_bytes: int
) -> list[GradientBucket]:
    """Split every gradient bucket that exceeds `bucket_bytes` into equal parts.

    The parts of one parameter start together, but each is all-reduced separately.

    Args:
        buckets: The result of `make_buckets`.
        itemsize: Bytes per element.
        bucket_bytes: Size limit of every bucket.
    """
    max_elements = max(1, bucket_bytes // itemsize)
    parts: list[GradientBucket] = []
    for bucket in buckets:
        numel = bucket.stop - bucket.start
        count = max(1, math.ceil(numel / max_elements))
        # The cuts descend, because buckets are in reverse parameter order.
        cuts = [bucket.stop - numel * part // count for part in range(count + 1)]
        for number, (stop, start) in enumerate(pairwise(cuts), start=1):
            name = bucket.name if count == 1 else f"{bucket.name}, part {number} of {count}"
            parts.append(GradientBucket(len(parts), start, stop, bucket.parameters, name))
    return parts


def make_topk_buckets(
    names: Sequence[str],
    sizes: Sequence[int],
    small: Sequence[bool],
    itemsize: int,
    bucket_bytes: int,
) -> list[GradientBucket]:
    """Split the flat gradient into buckets for top-k sparsification.

    Large parameters are bucketed by size. All small ones, which are all-reduced without
    compression, share one last bucket.

    Args:
        names: Parameter names in the order of the flat vector.
        sizes: Number of elements of each parameter, in the same order.
        small: True for each parameter that is not sparsified; these must come last.
        itemsize: Bytes per element.
        bucket_bytes: Size limit of a bucket with more than one large parameter.

    Raises:
        ValueError: a small parameter precedes a large one.
    """
    n_large = small.count(False)
    if any(small[:n_large]):
        raise ValueError(
            "small parameters must come last in the flat vector for top-k; create the FlatModel "
            "with the exchange's `comes_last`"
        )
    buckets = make_buckets(names[:n_large], sizes[:n_large], itemsize, bucket_bytes)
    if n_large < len(small):
        positions = tuple(range(n_large, len(small)))
        start = sum(sizes[:n_large])
        stop = sum(sizes)
        name = f"{len(positions)} small parameters"
        buckets.append(GradientBucket(len(buckets), start, stop, positions, name))
    return buckets
