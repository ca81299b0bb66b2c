"""Top-k's kernels by name, and one selection with them."""

from __future__ import annotations

import pytest

from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.compress.topk.kernels import TopkKernels
from hpctrain.compress.topk.kernels_host import HostKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.select import BLOCK_ELEMENTS, SparseEntries, TopkSelector
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import FINITE_WORD, SparseEncoding, ValueFormat

with_each_kernel = pytest.mark.parametrize("kernel", ["torch", "numpy", "numba"])


def make_kernels(name: str, block: int = BLOCK_ELEMENTS) -> TopkKernels:
    """Return the reference, or a CPU's kernels that work on blocks of this length."""
    if name == "torch":
        return TopkKernels()
    kernels = HostKernels(name)
    kernels._selector = TopkSelector(1, block, name)
    return kernels


def send_largest(
    kernels: TopkKernels,
    feedback: ErrorFeedback,
    k: int,
    value: ValueFormat = "float32",
    weights: SelectionWeights | None = None,
) -> SparseEntries:
    """Move the k largest elements of a step into one message, and return what it holds."""
    partition = BlockCyclicPartition(feedback.n, 1)
    form = MessageFormat(partition, max(k, 1), SparseEncoding("uint32", value))
    message_1B = kernels.move_largest(feedback.accumulator(), k, weights, form)
    rows = form.codec.decode(message_1B)
    indices_K, values_K = (
        part[rows.valid_MC].numpy() for part in (rows.indices_MC, rows.values_MC)
    )
    return SparseEntries(
        indices_K, values_K, bool(message_1B.numpy().view("uint32")[0, FINITE_WORD])
    )
