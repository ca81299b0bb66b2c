"""Top-k exchange: each step sends the largest accumulated entries, the rest waits in a residual.

    acc_m  <- residual_m + lr * d_m      (d_m: the local update direction of node m)
    sent_m  = the density * n entries of acc_m of largest magnitude, per bucket
    residual_m <- acc_m - sent_m
    w <- w - sum over nodes of sent_m

The gradients of a node's ranks are added first, in memory that they share, and each of them works
on its shard of the sum. Parameters of one dimension and small ones are summed whole. Details:
`compress.feedback` (residual, momentum, decay, clipping), `sparse`, `exclusive` and `owner` (what
travels), `shards` (who compresses what, dense sums), `compress.message` (coding).

Source: Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1). Dense sums inside nodes and sparse
exchange between them were proposed for GPUs by Shi et al. 2021 (HiTopKComm, arXiv 2010.10458).
"""

from __future__ import annotations

from hpctrain.exchange.config import Auto, Topk

__all__ = ["Auto", "Topk"]
