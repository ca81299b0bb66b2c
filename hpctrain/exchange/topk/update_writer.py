"""Writes the results of a top-k step into the weights or the gradient."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Literal

import numpy as np
import torch

from hpctrain.compress.topk.error_feedback_gpu import numpy_to_device
from hpctrain.exchange.topk.gradient_shards import GradientShard
from hpctrain.exchange.topk.sparse_collectives_batched import BatchedSparseCollective


class SummedUpdateWriter:
    """Writes the top-k values summed over all ranks into the flat weights or gradient. Local.

    Args:
        vector_P: A flat vector on any device.
        gives: "update" subtracts the values; "gradient" overwrites the vector, with zeros where
            nothing was sent.
    """

    def __init__(self, vector_P: torch.Tensor, gives: Literal["update", "gradient"]) -> None:
        self._vector_P = vector_P
        self._subtracts = gives == "update"
        self._sign = -1 if self._subtracts else 1
        self._pending: list[tuple[np.ndarray, np.ndarray]] = []
        """Sparse (indices, values) pairs that `flush_sparse_values_to_gpu` will apply."""
        self._host_P = vector_P.numpy() if vector_P.device.type == "cpu" else None
        """The vector's memory as an array; None on a GPU."""

    def write_dense_sum(self, start: int, stop: int, sum_N: np.ndarray) -> None:
        """Subtract an all-reduced update from the weights, or store it as their gradient.

        It covers the elements [start, stop) of the flat vector.
        """
        values = numpy_to_device(sum_N, self._vector_P.device)
        part = self._vector_P[start:stop]
        if self._subtracts:
            part.sub_(values)
        else:
            part.copy_(values)

    def zero_gradient_range(self, start: int, stop: int) -> None:
        """Zero a range of the flat gradient before sparse top-k values are added to it.

        This does nothing if the values go to the weights instead.
        """
        if not self._subtracts:
            self._vector_P[start:stop] = 0.0

    def write_batched_results(self, shards: Sequence[GradientShard], step: int) -> None:
        """Decode and apply a bucket's messages, batching adjacent shards of equal size."""
        self.zero_gradient_range(shards[0].layout.start, shards[-1].layout.stop)
        for _, neighbors in groupby(shards, lambda shard: (shard.layout.numel, shard.k)):
            same_size = list(neighbors)
            collective = same_size[0].sparse
            if not isinstance(collective, BatchedSparseCollective):
                continue  # empty shards have no collective
            start = same_size[0].layout.start
            stop = same_size[-1].layout.stop
            inboxes = [shard.inbox for shard in same_size]
            collective.add_results(inboxes, step, self._vector_P[start:stop], self._sign)

    def write_sparse_values(self, start: int, indices_K: np.ndarray, values_K: np.ndarray) -> None:
        """Subtract sparse top-k values from the weights, or add them to the gradient.

        The indices are distinct and count from `start`. On a GPU, the values are only queued.
        """
        if self._host_P is None:
            self._pending.append((indices_K + start, values_K))
        elif self._subtracts:  # w <- w - sent_m, for one sender m
            np.subtract.at(self._host_P[start:], indices_K, values_K)
        else:
            np.add.at(self._host_P[start:], indices_K, values_K)

    def flush_sparse_values_to_gpu(self) -> None:
        """Copy all queued top-k values to the GPU at once, and apply them one sender at a time.

        A single `index_add_` would add in a nondeterministic order, and the ranks would diverge.
        """
        if not self._pending:
            return
        device = self._vector_P.device
        host_indices, host_values = zip(*self._pending, strict=True)
        all_indices = numpy_to_device(np.concatenate(host_indices), device)
        all_values = numpy_to_device(np.concatenate(host_values), device)

        lengths = [len(indices) for indices in host_indices]
        by_sender = zip(all_indices.split(lengths), all_values.split(lengths), strict=True)
        for indices_K, values_K in by_sender:
            self._vector_P.index_add_(0, indices_K, values_K, alpha=self._sign)
        self._pending.clear()
