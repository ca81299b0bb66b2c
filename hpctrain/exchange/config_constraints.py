"""Limits and groups that both the [exchange] configuration and the exchanges use; no torch."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpctrain.transport.communicator import Communicator

WARMUP_STAGE_RATIO = 0.25
"""Top-k density of the first warm-up stage, and the ratio of each stage to the previous one."""


def check_dtype_is_float32(kind: str, dtype: str) -> None:
    """Check that the configured dtype is float32, as gradient compression requires.

    `kind` names the method in the error message.

    Raises:
        ValueError: `dtype` is not "float32".
    """
    if dtype != "float32":
        raise ValueError(
            f'exchange.kind = "{kind}" sends float32 gradients, but train.dtype = "{dtype}"; use '
            '"float32", or exchange.kind = "dense" with wire_dtype = "native"'
        )


def find_quantization_groups(comm: Communicator) -> list[tuple[int, ...]]:
    """Return the GPU ranks that sum their gradients before quantizing: those of each node. Local.

    On a single node, each rank quantizes its own gradient.
    """
    nodes = list(comm.topology.ranks_by_node)
    if len(nodes) > 1:
        return nodes
    return [(rank,) for rank in nodes[0]]
