"""Skips the copies into and out of DDP's buckets when a replica consists of a single rank."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch.nn.parallel import DistributedDataParallel

from hpctrain.exchange import ExchangeConfig


def can_skip_buckets(ddp: DistributedDataParallel, config: ExchangeConfig) -> bool:
    """Return True if a replica of one rank needs neither DDP's buckets nor the exchange."""
    # A static graph fails under `no_sync`. With `gradient_as_bucket_view`, skipping the buckets
    # would allocate separate gradients, which take more memory.
    if ddp.static_graph or ddp.gradient_as_bucket_view:
        return False
    return config.is_noop_alone


@contextmanager
def skipping_buckets(ddp: DistributedDataParallel) -> Iterator[None]:
    """Run each forward pass of a `with` block under `no_sync`.

    Between forward passes, `require_backward_grad_sync` keeps the value that the script has set.
    """
    in_forward = ExitStack()

    def before_forward(*_: object) -> None:
        in_forward.enter_context(ddp.no_sync())

    def after_forward(*_: object) -> None:
        in_forward.close()

    with (
        in_forward,
        ddp.register_forward_pre_hook(torch.compiler.disable(before_forward)),
        ddp.register_forward_hook(torch.compiler.disable(after_forward), always_call=True),
    ):
        yield
