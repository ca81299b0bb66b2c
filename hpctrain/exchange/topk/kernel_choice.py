"""Chooses the implementation of top-k's kernels for a job."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING

from hpctrain.compress import triton_launch
from hpctrain.compress.int4.codec import Codec
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.compress.numba_fallback import TOPK, choose_numba_or_numpy
from hpctrain.compress.topk.kernels import TopkKernels
from hpctrain.compress.topk.kernels_host import HostKernels
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk.node_defaults import MAX_RANK

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

_MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA = 1 << 20


def choose_kernels(
    config: TopkSettings, context: ExchangeContext, n_senders: int
) -> tuple[TopkKernels, str]:
    """Return the fastest kernels that work, and why Triton's do not. Collective on GPUs."""
    n = context.flat.n_params
    if context.on_host:
        if n_senders > 1:
            return HostKernels(choose_numba_or_numpy(TOPK, n, config.kernel)), ""
        # A single sender only accumulates, which gains less, and never insists on numba.
        if config.kernel == "numpy" or n < _MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA:
            return HostKernels("numpy"), ""
        return HostKernels(choose_numba_or_numpy(TOPK, n)), ""
    if config.gpu_kernel == "torch":
        return TopkKernels(), ""
    from hpctrain.compress.topk.fused.check import compare_with_reference
    from hpctrain.compress.topk.fused.shard_ops import TritonKernels

    fused = TritonKernels(context.flat.device, config.low_rank or MAX_RANK)
    compare = partial(compare_with_reference, fused, context.flat.device)
    failure = triton_launch.find_kernel_failure(context.comm, compare)
    return TopkKernels() if failure else fused, failure


def prepare_int4_codec(
    config: TopkSettings, context: ExchangeContext, *, selects: bool
) -> Callable[[], Codec]:
    """Return a local function that gives the dense start's codec. Collective on GPUs.

    A CPU loads the codec at its first use, so a run that resumes after its start never does.
    """
    flat = context.flat
    arguments = context.comm, flat.device, flat.n_params, config.kernel, config.gpu_kernel
    find_codec = cache(partial(choose_int4_codec, *arguments))
    if selects and config.quantizes_dense_steps and not context.on_host:
        find_codec()
    return find_codec
