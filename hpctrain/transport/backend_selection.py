"""Select the backend of the dense gradient all-reduce: NCCL, Horovod or MPI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
import torch.distributed as dist

from hpctrain.errors import BackendError
from hpctrain.transport import gpu_assignment
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.half_allreduce import WireDtype

Backend = Literal["horovod", "mpi", "nccl"]


def choose_allreduce_backend(
    choice: Literal["auto", "horovod", "mpi", "nccl"],
    comm: Communicator,
    device: torch.device,
    wire_dtype: WireDtype,
    torch_ranks: Sequence[int] | None = None,
) -> tuple[Backend, str]:
    """Select the library that all-reduces uncompressed gradients, identically on all ranks.

    "auto" selects NCCL if every rank has a full GPU to itself; otherwise, on CPUs, Horovod if it is
    installed and can reduce these gradients over these ranks; otherwise MPI. Collective (one
    all-gather), unless "horovod" or "mpi" is requested.

    Args:
        choice: The value of `exchange.dense_backend`.
        comm: The participating ranks.
        device: The device of this rank's gradients.
        wire_dtype: The dtype in which gradients are sent.
        torch_ranks: The ranks of `comm` in the script's torch.distributed, if NCCL may use that.

    Returns:
        The backend, and the reason why an available NCCL or Horovod is not used, or "".

    Raises:
        BackendError: On all ranks, if "nccl" is requested and some share a GPU or have none.
    """
    if choice in ("horovod", "mpi"):
        return choice, ""
    from hpctrain.transport import horovod_reducer, nccl_reducer

    gpu = gpu_assignment.unique_gpu_id(device.index or 0) if device.type == "cuda" else ""
    horovod = (False, "")
    if choice != "nccl":
        horovod = horovod_reducer.can_use_horovod(comm, device, wire_dtype)
    status = nccl_reducer.default_group_creator(comm)
    gathered = comm.allgather_json((gpu, _has_nccl(), status, *horovod))
    gpus, has_nccl, groups, has_horovod, problems = zip(*gathered, strict=True)
    used = {(node, uuid) for node, uuid in zip(comm.topology.node_of, gpus, strict=True) if uuid}
    exclusive = len(used) == comm.size and all(map(gpu_assignment.is_non_mig_gpu, gpus))
    if choice == "nccl" and not exclusive:
        raise BackendError(
            f'exchange.dense_backend = "nccl" needs a whole GPU for each of the {comm.size} ranks, '
            f'which use {len(used)} GPU(s) or parts of one; set dense_backend = "auto"'
        )
    free = len(set(groups)) == 1 and groups[0] != nccl_reducer.FOREIGN_GROUP
    beside_script = torch_ranks is not None and list(torch_ranks) == sorted(torch_ranks)
    if choice == "nccl" or (exclusive and all(has_nccl) and (free or beside_script)):
        return "nccl", ""
    note = "not by NCCL: torch.distributed runs already" if exclusive and all(has_nccl) else ""
    # On GPUs Horovod uses NCCL too, which supports neither MIG instances nor shared GPUs.
    if all(has_horovod) and (exclusive or not used):
        return "horovod", note
    return "mpi", note or next(filter(None, problems), "")


def _has_nccl() -> bool:
    """Return whether this build of torch includes NCCL."""
    return dist.is_available() and dist.is_nccl_available()
