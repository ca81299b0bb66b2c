"""Initialize MPI and create the world communicator.

Importing this module loads the MPI library but does not initialize it, so that `start()` can first
select Open MPI's all-reduce algorithm. Only this package imports mpi4py.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import socket
import time
import zlib

import mpi4py
import numpy as np

from hpctrain.errors import EXIT_PROCESS_LOST
from hpctrain.transport import openmpi_tuning as algorithm
from hpctrain.transport.abort import AbortGuard
from hpctrain.transport.communicator import Ledger
from hpctrain.transport.compile_caches import keep_caches_private
from hpctrain.transport.launcher_env import check_launch, launch_from_environment
from hpctrain.transport.mpi.communicator import MpiCommunicator
from hpctrain.transport.mpi.library import MPI
from hpctrain.transport.mpi.resource_cleanup import free_unused
from hpctrain.transport.node_heartbeat import SILENT_S, NodeWatch
from hpctrain.transport.topology import Topology
from hpctrain.transport.watchdog import silence_all

__all__ = ["MPI", "begin_training", "facts", "guard", "start"]

_PATIENCE_S = 3.0
"""Time that a rank exiting with an error waits for the other ranks to exit too."""
_ABORT_S = 10
"""Time after which a rank exits by itself, since MPI_Abort may wait for a lost node."""
_AFTER_INIT_S = 0.5
"""Time after MPI_Init during which Open MPI 5 ranks under srun send nothing; see `start`."""


class _Started:
    """Process-wide state that is set when MPI is initialized."""

    world: MpiCommunicator | None = None
    guard: AbortGuard | None = None
    nodes: NodeWatch | None = None
    allreduce: str = "unknown: MPI was started before hpctrain"
    launcher: str = ""
    comm: MPI.Intracomm | None = None
    """The mpi4py communicator behind `world`."""
    has_trained = False


def start() -> MpiCommunicator:
    """Initialize MPI once, and return the world communicator. Collective over all ranks.

    Selects Open MPI's all-reduce algorithm, requests MPI_THREAD_MULTIPLE, rejects a launcher of
    another MPI family, installs the abort guard, and makes the compile caches private. A second
    call returns the same communicator.

    Raises:
        BackendError: The launcher started several processes that MPI does not see, or another
            user owns its temporary directory.
    """
    if _Started.world is not None:
        return _Started.world
    keep_caches_private()
    launch = launch_from_environment()
    library = MPI.Get_library_version().strip("\0\n ")
    if not MPI.Is_initialized():
        files = algorithm.configuration_files(os.environ, algorithm.loaded_library())
        bridges = algorithm.inner_bridges()
        algorithm.check_session(os.environ)
        memory = algorithm.private_memory()
        choice = algorithm.choose(library, os.environ, files, bridges, memory)
        with algorithm.applied(choice):
            MPI.Init_thread(MPI.THREAD_MULTIPLE)
        if launch.family in ("slurm", "pmix") and library.startswith("Open MPI v5"):
            # A rank that is still inside MPI_Init crashes when a message of a faster one arrives
            # (open-mpi/ompi issue 12495); ranks that srun started leave it at different times.
            time.sleep(_AFTER_INIT_S)
        atexit.register(_finalize)
        _Started.allreduce = algorithm.what_runs(choice, os.environ)
    check_launch(launch, MPI.COMM_WORLD.Get_size(), library)
    _Started.launcher = launch.title

    comm = MPI.COMM_WORLD.Dup()
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    node_leader = node.bcast(comm.Get_rank())
    node.Free()
    placements = comm.allgather((node_leader, socket.gethostname()))
    topology = Topology.from_labels(
        [entry[0] for entry in placements], [entry[1] for entry in placements]
    )
    world = MpiCommunicator(comm, topology, Ledger(), _Started.allreduce)
    exit_comm = comm.Dup()
    _Started.world, _Started.comm = world, comm
    _Started.guard = AbortGuard(
        label=f"rank {world.rank}/{world.size} {topology.hosts[world.rank]}",
        rank=world.rank,
        abort_all=MPI.COMM_WORLD.Abort if launch.family != "none" else os._exit,
        all_leave=lambda text: _all_leave(exit_comm, text),
    )
    _Started.guard.install()
    _Started.nodes = NodeWatch(world, _node_lost)
    atexit.register(_Started.nodes.close)
    atexit.register(silence_all)  # runs before `_finalize`, which was registered earlier
    return world


def begin_training() -> None:
    """Free the communicators and shared memory of earlier trainings. Collective over all ranks."""
    assert _Started.comm is not None, "mpi.start() comes first"
    if _Started.has_trained:
        free_unused(_Started.comm)
    _Started.has_trained = True


def guard() -> AbortGuard:
    """Return the abort guard that was installed when MPI was initialized. Local."""
    assert _Started.guard is not None, "mpi.start() comes first"
    return _Started.guard


def facts() -> dict[str, str]:
    """Return the MPI library, thread level, launcher, all-reduce and node-loss detection. Local.

    The result is stored with the run's environment.
    """
    levels = {
        MPI.THREAD_SINGLE: "single",
        MPI.THREAD_FUNNELED: "funneled",
        MPI.THREAD_SERIALIZED: "serialized",
        MPI.THREAD_MULTIPLE: "multiple",
    }
    problem = _Started.nodes.note if _Started.nodes else ""
    return {
        "lost_node": f"noticed by the launcher alone: {problem}"
        if problem
        else f"after {SILENT_S} s",
        "mpi_library": MPI.Get_library_version().splitlines()[0].strip(" \0"),
        "mpi_standard": ".".join(map(str, MPI.Get_version())),
        "mpi_thread_level": levels[MPI.Query_thread()],
        "mpi4py": mpi4py.__version__,
        "launcher": _Started.launcher,
        "allreduce": _Started.allreduce,
    }


def _node_lost(reason: str) -> None:
    """Abort all ranks from the heartbeat thread, while the main thread waits for a lost node."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    faulthandler.dump_traceback_later(_ABORT_S, exit=True, file=devnull)
    text = f"{reason}: ending all ranks; the run continues from its last checkpoint"
    guard().abort(EXIT_PROCESS_LOST, text)


def _all_leave(comm: MPI.Intracomm, text: str) -> bool:
    """Return whether all ranks call this with the same text before the timeout. Collective."""
    checksum = zlib.crc32(text.encode())
    minima = np.array([checksum, -checksum], np.int64)
    request = comm.Iallreduce(MPI.IN_PLACE, minima, MPI.MIN)
    deadline_s = time.monotonic() + _PATIENCE_S
    while not request.Test():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.01)
    return bool(minima[0] == -minima[1])


def _finalize() -> None:
    if not MPI.Is_finalized():
        MPI.Finalize()
