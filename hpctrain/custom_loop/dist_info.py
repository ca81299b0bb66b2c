"""Who this process is among the ranks, for scripts that must know it before `attach`."""

from __future__ import annotations

import atexit
import os
import shlex
import sys
from typing import TYPE_CHECKING

from hpctrain.errors import UsageError
from hpctrain.transport.launcher_env import torch_launcher

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh

    from hpctrain.transport.communicator import Communicator


def all_ranks() -> Communicator:
    """Collective. Those that the launcher started. Starts MPI.

    Raises:
        UsageError: torchrun did, and each of them would be alone.
    """
    from hpctrain.transport import mpi

    if torch_launcher() == "torchrun" and os.environ["WORLD_SIZE"] != "1":
        raise UsageError(
            "torchrun has started this script, and hpctrain joins its ranks by MPI: each would be "
            f"alone. Start it with {ddp_command(os.environ['WORLD_SIZE'])}"
        )
    return mpi.start()


def ddp_command(ranks: int | str) -> str:
    """How this script is started on so many ranks, with what torchrun would set. Local."""
    return f"`mpirun -n {ranks} hpctrain run --ddp {shlex.join(sys.argv)}`"


def rank() -> int:
    """This process's number among all that the launcher started, from 0. Starts MPI."""
    return all_ranks().rank


def size() -> int:
    """How many processes the launcher started. Starts MPI."""
    return all_ranks().size


def local_rank() -> int:
    """This process's number among those of its node, from 0. Starts MPI."""
    return all_ranks().node().rank


def node_mesh() -> DeviceMesh:
    """Collective. The ranks of this node, for `torch.distributed.fsdp.fully_shard(mesh=...)`.

    Starts torch.distributed among them, over NCCL where they have GPUs, else over Gloo.

    Raises:
        UsageError: torch.distributed runs already.
        BackendError: a rank finds no GPU of its own, and others do.
    """
    import torch.distributed as dist
    from torch.distributed.device_mesh import DeviceMesh

    from hpctrain.transport.nccl_reducer import begin_distributed

    if dist.is_initialized():
        raise UsageError(
            "torch.distributed runs already; make the mesh of its ranks on this node with "
            "torch.distributed.device_mesh.DeviceMesh, or leave init_process_group out"
        )
    kind, node = device().type, all_ranks().node()
    store = begin_distributed("nccl" if kind == "cuda" else "gloo", node, timeout_s=1800.0)
    atexit.register(_end_distributed, store)
    return DeviceMesh(kind, list(range(node.size)))


def _end_distributed(_store: object) -> None:
    """The store lives until here: rank 0 serves the others."""
    import torch.distributed as dist

    if dist.is_initialized():
        dist.destroy_process_group()


def device() -> torch.device:
    """Collective. This rank's own GPU, also torch's current one now; the CPU where there are none.

    Raises:
        BackendError: on all ranks, where one of them finds no GPU of its own.
    """
    from hpctrain.trainer.device_setup import choose_device

    return choose_device("auto", all_ranks())
