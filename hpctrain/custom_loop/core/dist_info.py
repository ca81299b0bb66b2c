"""Rank, world size, device and device mesh of this process, available before `attach`."""

from __future__ import annotations

import os
import shlex
import sys
from typing import TYPE_CHECKING

from hpctrain.errors import UsageError, warn_user
from hpctrain.host import exit_handlers
from hpctrain.host.launcher_env import detect_torch_launcher

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh

    from hpctrain.transport.communicator import Communicator


def world_communicator() -> Communicator:
    """Initialize MPI if necessary and return the communicator of all launched ranks. Collective.

    Raises:
        UsageError: torchrun started the processes, so each would be an MPI world of size 1.
    """
    from hpctrain.custom_loop.core.finalization import get_finalization
    from hpctrain.transport import mpi

    if detect_torch_launcher() == "torchrun" and os.environ["WORLD_SIZE"] != "1":
        raise UsageError(
            "torchrun has started this script, but hpctrain connects its ranks with MPI: each "
            f"would be alone. Start it with {format_launch_command(os.environ['WORLD_SIZE'])}"
        )
    world = mpi.start()
    get_finalization()  # a script may fail and finalize MPI before it begins to train
    return world


def format_launch_command(ranks: int | str) -> str:
    """Return the mpirun command that launches this script on `ranks` ranks, for error messages.

    The command also sets the environment variables that torchrun would set. Local.
    """
    return f"`mpirun -n {ranks} hpctrain run --ddp {shlex.join(sys.argv)}`"


def warn_about_idle_cores(comm: Communicator) -> None:
    """Warn on rank 0 if the launcher's CPU binding leaves cores of the node idle. Collective."""
    from hpctrain.control.cpu_affinity import find_cpu_affinity

    if (warning := find_cpu_affinity(comm).idle_cores_warning) and comm.rank == 0:
        warn_user(warning)


def rank() -> int:
    """Return this process's global rank, counted from 0.

    The first call initializes MPI.
    """
    return world_communicator().rank


def size() -> int:
    """Return the world size: the number of launched processes.

    The first call initializes MPI.
    """
    return world_communicator().size


def local_rank() -> int:
    """Return this process's rank within its node, counted from 0.

    The first call initializes MPI.
    """
    return world_communicator().node().rank


def node_mesh() -> DeviceMesh:
    """Return a device mesh that contains the ranks of this node. Collective.

    To shard a model within each node, pass the mesh to `fully_shard(mesh=...)`. The function
    initializes torch.distributed with a process group that contains only the ranks of this node.
    The process group uses NCCL on GPUs and Gloo on CPUs. The process group is destroyed when the
    script exits.

    Raises:
        UsageError: torch.distributed is already initialized.
        BackendError: Some ranks have their own GPU, and other ranks do not.
    """
    import torch.distributed as dist
    from torch.distributed.device_mesh import DeviceMesh

    from hpctrain.transport.nccl_reducer import init_torch_distributed

    if dist.is_initialized():
        raise UsageError(
            "hpctrain.node_mesh() initializes torch.distributed itself, but torch.distributed "
            "runs already. Leave init_process_group out, or make the mesh of this node's ranks "
            "with torch.distributed.device_mesh.DeviceMesh"
        )
    kind = device().type
    node = world_communicator().node()
    store = init_torch_distributed("nccl" if kind == "cuda" else "gloo", node, timeout_s=1800.0)
    exit_handlers.register(lambda: _destroy_process_group(store))
    return DeviceMesh(kind, list(range(node.size)))


def _destroy_process_group(_store: object) -> None:
    """Destroy the process group at exit; the argument keeps rank 0's store alive until then."""
    import torch.distributed as dist

    if dist.is_initialized():
        dist.destroy_process_group()


def device() -> torch.device:
    """Make this rank's GPU the current PyTorch device, and return the device. Collective.

    If there are no GPUs, the function returns the CPU device.

    Raises:
        BackendError: At least one rank does not have a dedicated GPU. The error is raised on all
            ranks.
    """
    from hpctrain.control.device_setup import choose_device

    return choose_device("auto", world_communicator())
