"""What carries dense gradients where the configuration leaves it open: NCCL, Horovod or MPI."""

from __future__ import annotations

from typing import Literal

import torch
import torch.distributed as dist

from hpctrain.errors import BackendError
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.half_allreduce import WireDtype

Backend = Literal["horovod", "mpi", "nccl"]


def choose_backend(
    wanted: Literal["auto", "horovod", "mpi", "nccl"],
    comm: Communicator,
    device: torch.device,
    wire_dtype: WireDtype,
) -> tuple[Backend, str]:
    """Collective: one gather, or nothing. The transport of dense sums, equal on all ranks.

    "auto" is NCCL where each rank has a whole GPU of its own; else, on CPUs, Horovod where it is
    installed and can sum these gradients over these ranks; else MPI.

    Args:
        wanted: `exchange.dense_backend`.
        comm: The ranks that take part.
        device: Where this rank's gradients live.
        wire_dtype: What travels.

    Returns:
        The transport, and a remark for people: "", or why NCCL or Horovod is there and not used.

    Raises:
        BackendError: on all ranks: "nccl" is wanted, and some of them share a GPU or have none.
    """
    if wanted in ("horovod", "mpi"):
        return wanted, ""
    from hpctrain.transport import horovod_reducer, nccl_reducer

    gpu = gpu_assignment.identity(device.index or 0) if device.type == "cuda" else ""
    horovod, fault = (
        (False, "") if wanted == "nccl" else horovod_reducer.fits(comm, device, wire_dtype)
    )
    told = comm.allgather_json((gpu, _has_nccl(), nccl_reducer.standing(comm), horovod, fault))
    cards, built, groups, able, faults = zip(*told, strict=True)
    used = {(node, card) for node, card in zip(comm.topology.node_of, cards, strict=True) if card}
    own_card = len(used) == comm.size and all(map(gpu_assignment.is_whole, cards))
    if wanted == "nccl" and not own_card:
        raise BackendError(
            f'exchange.dense_backend = "nccl" needs a whole GPU for each of the {comm.size} ranks, '
            f'which use {len(used)} GPU(s) or parts of one; set dense_backend = "auto"'
        )
    free = len(set(groups)) == 1 and groups[0] != nccl_reducer.TAKEN
    if wanted == "nccl" or (own_card and all(built) and free):
        return "nccl", ""
    remark = "not by NCCL: torch.distributed runs already" if own_card and all(built) else ""
    # On GPUs Horovod sums by NCCL, too, which takes neither parts of GPUs nor shared ones.
    if all(able) and (own_card or not used):
        return "horovod", remark
    return "mpi", remark or next(filter(None, faults), "")


def _has_nccl() -> bool:
    """Whether torch has it."""
    return dist.is_available() and dist.is_nccl_available()
