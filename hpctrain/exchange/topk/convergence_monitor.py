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

import numpy as np
import torch

from hpctrain.compress.topk.select_rows import find_topk_indices
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.shard_step import ShardStep
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import download, upload
from hpctrain.transport.routes import Messages


def measure_xi(
    rounds: Messages, current: ShardStep, senders: Senders
) -> Generator[AsyncOpHandle, None, tuple[np.ndarray, tuple[float, float]]]:
    """Run a shard's `rounds`, and compare their sum with the top k of the exact sum. Collective.

    Returns:
        The result of the rounds, and the squares of xi's numerator and denominator for this shard.
    """
    shard, feedback, _ = current.own
    feedback.compute_accumulator(current.kernels)
    # The accumulator without the old residual is this step's lr * d.
    own_2N = torch.stack([feedback.acc_N, feedback.acc_N - feedback.decay * feedback.residual_N])
    total_N, fresh_N = yield from download(own_2N)
    # Every sender joins these all-reduces, even if its own accumulator is not finite.
    for vector_N in (total_N, fresh_N):
        senders.phase_comms[-1].allreduce(vector_N)
    results_RB = yield from rounds
    error_N = torch.zeros_like(feedback.acc_N)
    if current.finite:
        exact_N = upload(total_N, error_N.device)
        scores_N = current.weights.to_tensor() * exact_N if current.weights else exact_N
        best_K = find_topk_indices(scores_N, shard.k)
        error_N[best_K] = exact_N[best_K]
        current.kernels.write_sum(error_N, [(results_RB, shard.formats[1])], subtracts=True)
    errors_N = error_N.cpu().numpy()
    return results_RB, (float(np.dot(errors_N, errors_N)), float(np.dot(fresh_N, fresh_N)))
