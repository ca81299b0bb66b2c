"""Measures xi, the constant in the convergence assumption of top-k SGD, during training.

    xi = || TopK(sum_m acc_m) - update || / || sum_m lr d_m ||

acc_m is the accumulator of sender m, d_m its update direction in this step, and update
what the exchange applied: sum_m TopK(acc_m) for `gather`. Alistarh et al. 2018 (arXiv 1809.10505,
assumption 1) require a small constant xi at every step; using sums instead of means does not change
it. The norms cover all sparsified parameters, and TopK is taken per shard, as in the exchange.

Cost: two dense all-reduces and three vectors in each step that measures.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace

import numpy as np
import torch

from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.exchange.topk.gradient_shards import GradientShard
from hpctrain.exchange.topk.sparse_collective import CombinedHeader
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


def exchange_and_measure_error(
    exchange: Generator[AsyncOpHandle, None, CombinedHeader],
    shard: GradientShard,
    feedback: AnyErrorFeedback,
    selector: TopkSelector,
    comm: Communicator,
    step: int,
    bucket: int,
) -> Generator[AsyncOpHandle, None, tuple[CombinedHeader, float, float]]:
    """Communicate top-k gradient elements, and measure the error of selecting per node.

    The result is compared with the exact top k of the gradient summed over all ranks, which gives
    the constant xi of the convergence proof by Alistarh et al. Collective.

    Args:
        exchange: The shard's sparse exchange, not yet started.
        shard: The gradient shard.
        feedback: This rank's error feedback for the shard.
        selector: A top-k selector for vectors of the shard's length.
        comm: One rank per sender, for the dense all-reduces.
        step: The step number.
        bucket: The bucket index.

    Returns:
        The exchange's result, and the squares of xi's numerator and denominator for this shard.
    """
    assert shard.sparse is not None
    # Every sender joins these all-reduces, even if its own accumulator is not finite.
    yield from feedback.prefetch_full_accumulator()
    accumulator, _ = feedback.dense_accumulator()
    total = accumulator.copy()
    # The accumulator without the old residual is this step's lr * d.
    fresh = total - feedback.decay * torch.as_tensor(feedback.residual_N).cpu().numpy()
    for vector in (total, fresh):
        comm.allreduce(vector)
    outcome = yield from exchange
    error = np.zeros_like(total)
    if outcome.finite:
        weights = feedback.weights
        if weights:
            weights = replace(weights, factors_F=weights.factors_F.cpu())
        best = selector.select_topk(total, shard.k, weights=weights)
        error[best.indices_K] = best.values_K
        for indices, values in shard.sparse.results(step, bucket):
            error[indices] -= values
    return outcome, float(np.dot(error, error)), float(np.dot(fresh, fresh))
