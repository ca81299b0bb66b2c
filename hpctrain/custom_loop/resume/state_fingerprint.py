"""Fingerprints restored state, so that a resume reads it again only if the script changes it."""

from __future__ import annotations

from collections.abc import Collection

from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.runs.checkpoint.background_tasks import run_in_background
from hpctrain.state import State


def fingerprint_states(states: Collection[State]) -> object:
    """Return a value that changes with any counter, and any tensor's bits or layout.

    The tensors' version counters would be cheaper, but they miss changes through `.data`.
    """
    tensors = [placed.tensor for state in states for placed in state.tensors.values()]
    on_cpu = sorted((t for t in tensors if t.is_cpu), key=lambda tensor: tensor.nbytes)
    # A GPU's tensors stay in this thread, whose stream has written them.
    on_gpu = [tensor for tensor in tensors if not tensor.is_cpu]
    # Two threads take every second tensor by size, which gives them about equal work.
    other_half = run_in_background(lambda: combined_tensor_checksum(on_cpu[1::2]))
    checksum = combined_tensor_checksum(on_cpu[::2] + on_gpu) + other_half.result()
    layouts = [(tensor.device, tensor.stride()) for tensor in tensors]
    return checksum, layouts, [state.counters for state in states]
