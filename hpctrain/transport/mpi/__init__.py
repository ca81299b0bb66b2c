"""MPI itself: `start()` starts it and returns the communicator of all ranks.

Importing this module loads the MPI library but does not start MPI, so that `start()` can tell Open
MPI before which all-reduce to run. Nothing else in hpctrain imports mpi4py.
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
"""How long a rank that exits with an error waits for the others to exit too."""
_ABORT_S = 10
"""MPI_Abort may wait for a node that is gone; after so long a rank ends by itself."""
_AFTER_INIT_S = 0.5
"""How long ranks of srun and Open MPI 5 keep silent after MPI_Init, see `start`."""


class _Started:
    """The one MPI of this process."""

    world: MpiCommunicator | None = None
    guard: AbortGuard | None = None
    nodes: NodeWatch | None = None
    allreduce: str = "unknown: MPI was started before hpctrain"
    launcher: str = ""
    comm: MPI.Intracomm | None = None
    """That of `world`."""
    has_trained = False


def start() -> MpiCommunicator:
    """Start MPI, once, and return the communicator of all ranks. Collective over all ranks.

    Chooses Open MPI's all-reduce algorithm, asks for MPI_THREAD_MULTIPLE, refuses a launcher of
    another MPI family, and installs the abort guard. Keeps caches private, for what compiles later.
    A second call returns the same communicator.

    Raises:
        BackendError: the launcher started several processes of which MPI knows nothing, or its
            temporary files are in somebody else's hands.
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
    first = node.bcast(comm.Get_rank())
    node.Free()
    places = comm.allgather((first, socket.gethostname()))
    topology = Topology.from_labels([place[0] for place in places], [place[1] for place in places])
    world = MpiCommunicator(comm, topology, Ledger(), _Started.allreduce)
    leaving = comm.Dup()
    _Started.world, _Started.comm = world, comm
    _Started.guard = AbortGuard(
        label=f"rank {world.rank}/{world.size} {topology.hosts[world.rank]}",
        rank=world.rank,
        abort_all=_abort_all if launch.family != "none" else os._exit,
        all_leave=lambda word: _all_leave(leaving, word),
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
    """The abort guard that `start()` installed. Local."""
    assert _Started.guard is not None, "mpi.start() comes first"
    return _Started.guard


def facts() -> dict[str, str]:
    """For the run's record: library, thread level, launcher, all-reduce, lost nodes. Local."""
    levels = {
        MPI.THREAD_SINGLE: "single",
        MPI.THREAD_FUNNELED: "funneled",
        MPI.THREAD_SERIALIZED: "serialized",
        MPI.THREAD_MULTIPLE: "multiple",
    }
    late = _Started.nodes.note if _Started.nodes else ""
    return {
        "lost_node": f"noticed by the launcher alone: {late}" if late else f"after {SILENT_S} s",
        "mpi_library": MPI.Get_library_version().splitlines()[0].strip(" \0"),
        "mpi_standard": ".".join(map(str, MPI.Get_version())),
        "mpi_thread_level": levels[MPI.Query_thread()],
        "mpi4py": mpi4py.__version__,
        "launcher": _Started.launcher,
        "allreduce": _Started.allreduce,
    }


def _node_lost(what: str) -> None:
    """From a thread: the main one waits for the node."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    faulthandler.dump_traceback_later(_ABORT_S, exit=True, file=nowhere)
    text = f"{what}: ending all ranks; the run continues from its last checkpoint"
    guard().abort(EXIT_PROCESS_LOST, text)


def _abort_all(code: int) -> None:
    MPI.COMM_WORLD.Abort(code)


def _all_leave(comm: MPI.Intracomm, word: str) -> bool:
    number = zlib.crc32(word.encode())
    least = np.array([number, -number], np.int64)
    request = comm.Iallreduce(MPI.IN_PLACE, least, MPI.MIN)
    deadline_s = time.monotonic() + _PATIENCE_S
    while not request.Test():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.01)
    return bool(least[0] == -least[1])


def _finalize() -> None:
    if not MPI.Is_finalized():
        MPI.Finalize()
