"""Counts how many top-k messages contain each element, for the mean over an element's senders."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np


def count_senders(
    messages: Sequence[np.ndarray], n: int, kernel: Literal["numpy", "numba"]
) -> tuple[list[np.ndarray], int]:
    """Count the messages that contain each index. Local.

    Args:
        messages: For each message, (K,) strictly ascending indices below `n`.
        n: Length of the vector.
        kernel: The implementation; only numba's work is proportional to the number of entries.

    Returns:
        For each message, the (K,) float32 counts of its indices; and the number of distinct
        indices.
    """
    if kernel == "numpy" or not messages:
        senders_N = np.zeros(n, np.min_scalar_type(len(messages)))
        for indices_K in messages:
            senders_N[indices_K] += 1
        counts = [senders_N[indices_K].astype(np.float32) for indices_K in messages]
        return counts, int(np.count_nonzero(senders_N))
    from hpctrain.compress.topk_select_numba import count_repeats

    indices_T = np.concatenate(messages, dtype=np.uint32, casting="unsafe")
    edges = np.cumsum([0, *map(len, messages)], dtype=np.int64)
    senders_T = np.empty(len(indices_T), np.float32)
    n_distinct = count_repeats(indices_T, edges, n, senders_T)
    return np.split(senders_T, edges[1:-1]), n_distinct
