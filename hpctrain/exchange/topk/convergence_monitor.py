"""Measures the assumption under which top-k exchange converges, at run time.

    xi = || TopK(sum_m acc_m) - update || / || sum_m lr d_m ||

with acc_m the accumulated vector of party m, d_m its fresh direction, and update what the exchange
applied: sum_m TopK(acc_m) for `gather`. Alistarh et al. 2018 (arXiv 1809.10505, assumption 1) ask
for a small constant xi at every step; sums in place of means leave it as it is. The norms are over
all parameters that are not summed whole, TopK is taken per shard, as the exchange does it.

Cost: two dense all-reduces and three vectors, on the steps that measure.
"""

from __future__ import annotations

from collections.abc import Generator

import numpy as np
import torch

from hpctrain.compress.error_feedback_gpu import AnyFeedback
from hpctrain.compress.topk_select import Selector
from hpctrain.exchange.topk.compression_groups import Shard
from hpctrain.exchange.topk.sparse_allgather import Agreed
from hpctrain.transport.communicator import Communicator, Handle


def measured(
    exchange: Generator[Handle, None, Agreed],
    shard: Shard,
    feedback: AnyFeedback,
    selector: Selector,
    comm: Communicator,
    *,
    step: int,
    bucket: int,
) -> Generator[Handle, None, tuple[Agreed, float, float]]:
    """Collective over the parties. Run a sparse exchange, and measure around it.

    Args:
        exchange: What the shard is about to do.
        shard: The shard.
        feedback: This rank's, of that shard.
        selector: Of vectors of this length.
        comm: The parties, for sums.
        step: Number of the step.
        bucket: Number of the bucket.

    Returns:
        What the exchange returned, and the squares of xi's numerator and denominator in this shard.
    """
    assert shard.sparse is not None
    # Whether this party's numbers are finite must not decide: all take part in the reductions.
    yield from feedback.ask_total()
    total = feedback.total()[0].copy()
    fresh = total - torch.as_tensor(feedback.residual_N).cpu().numpy()
    for vector in (total, fresh):
        comm.allreduce(vector)
    outcome = yield from exchange
    error = np.zeros_like(total)
    if outcome.finite:
        best = selector.pick(total, shard.count)
        error[best.indices_K] = best.values_K
        for indices, values in shard.sparse.results(step, bucket):
            error[indices] -= values
    return outcome, float(np.dot(error, error)), float(np.dot(fresh, fresh))
