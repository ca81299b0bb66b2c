"""Top-k gradient sparsification: each step sends the largest elements and keeps a residual.

Each of the M nodes runs Algorithm 1 of Alistarh et al. 2018 (arXiv 1809.10505). With d_m the update
direction of node m, which is its gradient under plain SGD:

    acc_m      <- residual_m + lr * d_m
    sent_m     <- TopK(acc_m)
    residual_m <- acc_m - sent_m
    update     <- sum over m of sent_m
    w          <- w - update

The residual is the paper's error. The paper takes the mean over the nodes; here the sum is right,
because the gradient is already divided by the global batch size.

The code calls the paper's node a sender: the ranks of one machine, which first sum their gradients
by shared memory, Horovod or NCCL, or a single rank. The gradient is cut into buckets, which can be
sent during backward, and each bucket into shards, which the sender's ranks divide among them. TopK
keeps k = density * n of the n elements of each shard. 1-D and small parameters are all-reduced
densely. Dense sums within nodes and a sparse exchange between them were proposed for GPUs by Shi et
al. 2021 (HiTopKComm, arXiv 2010.10458).

    step.py                       the whole step, on any device; start here
    topk_exchange.py              when its stages run, and its rollbacks and checkpoints
    sparse_collective.py          "gather", "owner" and slice leaders, and their message sizes
    shard_step.py                 the headers of a shard's messages
    partial_sums.py               the residual of an owner or a slice leader
    group_routing.py              whether a run has groups of nodes
    gradient_route.py             where the gradient is read, and where its sum goes
    gradient_shards.py            which rank compresses which shard, in which memory
    node_sum.py                   the dense sums, by shared memory, Horovod or NCCL
    dense_sums_gpu.py             NCCL's collectives for them
    update_writer.py              applies the received elements
    kernel_choice.py              which implementation of the arithmetic a job uses
    shard_state.py                the shards' part of a checkpoint
    traffic.py                    the bytes that a step sends
    bucket_bundles.py             which buckets share their messages
    sparse_or_dense_choice.py     k per bucket, and sparse or dense
    node_defaults.py              the settings for Adam on several nodes
    dense_start.py                the dense first steps, in 4 bits
    start_schedule.py             when these steps end
    low_rank.py                   each matrix's leading directions, sent beside top-k
    adam_rule.py                  how the selection and the momentum change for Adam
    adam_bookkeeping.py           that rule in steps, rollbacks and checkpoints
    lookup_tables.py              which parameters that rule treats as lookup tables
    weight_shift.py               the look-ahead of AdamW with gives = "update"
    transport/routes.py                the loop over hops
    compress/topk/error_feedback.py    residual, momentum, weight decay and clipping
    compress/topk/kernels.py           the operations on a shard, and their reference
    compress/topk/matrix_kernels.py    the passes over whole matrices, and their reference
    compress/topk/sparse_codec.py      the wire format
    optimizer/sparse_adamw.py          AdamW on the received elements, on CPUs

A name's suffix gives its length: _P all parameters, _N a shard or bucket, _K the selected elements.

A new sparse collective is a list of hops in `transport/routes.py`. One that does not fit that loop
subclasses `SparseCollective`, as `research/exchange/exclusive_topk.py` does.
An exchange that is not top-k goes into the parent package, `hpctrain.exchange`. For the top k of
the parameters' change over several local steps, see `research/sync/qsparse.py`.
"""

from __future__ import annotations

from hpctrain.exchange.config import Auto, Topk

__all__ = ["Auto", "Topk"]
