"""Decodes the sums of top-k's step, and applies them to the weights or makes them the gradient."""

from __future__ import annotations

import time
from collections.abc import Sequence

from torch import Tensor

from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.topk.gradient_route import Gradients
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShards
from hpctrain.exchange.topk.node_sum import NodeSum
from hpctrain.params.flat import FlatModel


class UpdateWriter:
    """Writes each bucket's sum over all ranks into the model, without waiting for a GPU.

    Every rank adds the senders' values in the same order, so the results are bitwise identical. A
    gradient gets zeros where nothing was sent.
    """

    def __init__(
        self, flat: FlatModel, gradients: Gradients, shards: GradientShards, node_sum: NodeSum
    ) -> None:
        self._flat = flat
        self._gradients = gradients
        self._shards = shards
        self._node_sum = node_sum
        self._subtracts = gradients.route.target == "weights"
        self.weight_decay = 0.0
        """AdamW's decoupled weight decay, if top-k applies that optimizer. It is identical on all
        ranks, so it is neither communicated nor kept in a residual.
        """

    def write_step(
        self, modes: Sequence[BucketMode], lr: float, unused: Sequence[slice]
    ) -> list[float]:
        """Write a step's sums, and return the seconds that each bucket took.

        Collective over a node's GPUs in a quantized step, and otherwise local.

        Args:
            modes: How each bucket was summed.
            lr: The learning rate, for the weight decay.
            unused: The slices of the flat vector whose parameters got no gradient.
        """
        vector_P = self._flat.params_P if self._subtracts else self._flat.grads_P
        self._gradients.entries.clear()
        # As in torch's optimizers, a parameter without a gradient must not move.
        kept = [(region, vector_P[region].clone()) for region in unused if self._subtracts]
        if self.weight_decay:
            for parameter in self._flat.typed_views(vector_P):
                if parameter.dim() >= 2:  # biases and normalization weights do not decay
                    parameter.mul_(1.0 - lr * self.weight_decay)
        seconds = []
        for bucket, mode in zip(self._gradients.buckets, modes, strict=True):
            began = time.perf_counter()
            if mode == "sparse":
                self._write_sparse(bucket, vector_P[bucket.start : bucket.stop])
            else:
                for region, sum_N in self._node_sum.collect_sums(bucket.index, mode):
                    if self._subtracts:
                        vector_P[region].sub_(sum_N)
                    else:  # torch skips this copy if the sum is there already
                        vector_P[region].copy_(sum_N)
            seconds.append(time.perf_counter() - began)
        for region, values in kept:
            vector_P[region] = values
        return seconds

    def _write_sparse(self, bucket: GradientBucket, vector_N: Tensor) -> None:
        shards = self._shards.by_bucket[bucket.index]
        received = list(self._shards.find_results(bucket.index).values())
        total = self._shards.kernels.write_sum(vector_N, received, subtracts=self._subtracts)
        if total is not None:
            self._gradients.put_entries(bucket, total, sum(shard.k for shard in shards) / total.n)
