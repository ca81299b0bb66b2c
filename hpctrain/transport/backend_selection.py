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

    # Nodes may differ in hardware and software, so all-gather their capabilities before deciding.
    gpu = ""
    if device.type == "cuda":
        gpu = gpu_assignment.unique_gpu_id(device.index or 0)
    horovod_fits = False
    horovod_error = ""
    if choice != "nccl":
        horovod_fits, horovod_error = horovod_reducer.can_use_horovod(comm, device, wire_dtype)
    creator = nccl_reducer.default_group_creator(comm)
    gathered = comm.allgather_json((gpu, _has_nccl(), creator, horovod_fits, horovod_error))
    gpus, has_nccl, creators, has_horovod, horovod_errors = zip(*gathered, strict=True)

    # NCCL supports neither shared GPUs nor MIG instances. Simulated nodes share their host's GPUs.
    placements = zip(comm.topology.hosts, gpus, strict=True)
    n_gpus = len({(host, uuid) for host, uuid in placements if uuid})
    has_whole_gpus = n_gpus == comm.size and all(map(gpu_assignment.is_non_mig_gpu, gpus))
    if choice == "nccl" and not has_whole_gpus:
        raise BackendError(
            f'exchange.dense_backend = "nccl" needs a whole GPU for each of the {comm.size} ranks, '
            f"but some have none, share one, or have only a MIG instance ({n_gpus} in use); "
            'set dense_backend = "auto"'
        )
    if choice == "nccl":
        return "nccl", ""

    note = ""
    if has_whole_gpus and all(has_nccl):
        # NCCL needs a process group: torch's default one, or a subgroup of the script's.
        can_use_default = len(set(creators)) == 1 and creators[0] != nccl_reducer.FOREIGN_GROUP
        # torch sorts the ranks of a subgroup, which must keep the order of `comm`.
        can_use_subgroup = torch_ranks is not None and list(torch_ranks) == sorted(torch_ranks)
        if can_use_default or can_use_subgroup:
            return "nccl", ""
        note = "not by NCCL: torch.distributed runs already"

    # On GPUs Horovod uses NCCL too, and so needs whole GPUs as well.
    if all(has_horovod) and (has_whole_gpus or n_gpus == 0):
        return "horovod", note

    first_error = next((error for error in horovod_errors if error), "")
    return "mpi", note or first_error


def _has_nccl() -> bool:
    """Return whether this build of torch includes NCCL."""
    return dist.is_available() and dist.is_nccl_available()
