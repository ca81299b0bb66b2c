"""The memory that training needs, and the memory that a GPU offers."""

from __future__ import annotations

import math
import re

from hpctrain.errors import UsageError

ASSUMED_GPU_BYTES = 80 * 10**9
ACTIVATION_SHARE = 0.2
"""The share of a GPU's memory that is kept free for activations and buffers."""
_SIZE = re.compile(r"(\d{1,6}(?:\.\d{1,9})?)(g|gb|gib)")


def training_state_bytes(parameters: int, optimizer: str) -> int:
    """Return the size of the float32 weights, gradients and optimizer state. Pure."""
    moments = 1 if optimizer == "sgd" else 2
    vectors = 2 + moments  # with the weights and the gradients
    float32_bytes = 4
    return float32_bytes * vectors * parameters


def usable_bytes(gpu_bytes: int) -> float:
    """Return how much a rank may hold on a GPU; no limit if its memory is 0. Pure."""
    if not gpu_bytes:
        return math.inf
    return (1 - ACTIVATION_SHARE) * gpu_bytes


def parse_gpu_memory(text: str) -> int | None:
    """Parse the memory of a GPU, such as 40GB or 141GiB, to bytes; "" gives None. Pure.

    Raises:
        UsageError: The text has another form.
    """
    if not text:
        return None
    n_bytes = 0
    if match := _SIZE.fullmatch(text.lower().replace(" ", "")):
        number, unit = match.groups()
        unit_bytes = 2**30 if unit == "gib" else 10**9
        n_bytes = round(float(number) * unit_bytes)
    if not n_bytes:
        raise UsageError(f"--gpu-memory {text}: give the memory of one GPU, as in 40GB or 94GiB")
    return n_bytes
