"""Shared memory among the ranks of one node (MPI_Win_allocate_shared).

MPI takes this memory from /dev/shm, which containers often limit to 64 MB. The free space is
checked first, because a rank that touches a page beyond it dies of SIGBUS.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from hpctrain.errors import BackendError
from hpctrain.transport.communicator_base import CommunicatorBase, time_communication
from hpctrain.transport.mpi.load_library import MPI
from hpctrain.transport.mpi.resource_cleanup import register_for_cleanup
from hpctrain.transport.openmpi_tuning import read_loaded_mca_param
from hpctrain.units import format_memory

_SHM = Path("/dev/shm")
_OPEN_MPI_FOLDER = "osc_sm_backing_directory"
_SPARE_BYTES = 1 << 20
_PAGE_BYTES = 1 << 16


def shared_memory_dirs() -> list[Path]:
    """Return the directories in which the MPI library may create shared memory. Local."""
    configured = read_loaded_mca_param(_OPEN_MPI_FOLDER, os.environ)
    return [_SHM, Path(configured)] if configured else [_SHM]


class MpiSharedMemoryWindow:
    """MPI shared-memory window with one slice per rank of a node. Creating one is collective.

    Args:
        owner: The communicator whose ranks share the memory; they must be on one node.
        comm: The owner's mpi4py communicator.
        nbytes: Size of this rank's slice.

    Raises:
        BackendError: There is too little free shared memory.
    """

    def __init__(self, owner: CommunicatorBase, comm: MPI.Intracomm, nbytes: int) -> None:
        self._owner = owner
        self._comm = comm
        _check_shm_free_space(comm, nbytes)
        self._window = MPI.Win.Allocate_shared(nbytes, disp_unit=1, comm=comm)
        # One long passive epoch, in which MPI_Win_sync orders plain loads and stores.
        self._window.Lock_all(MPI.MODE_NOCHECK)
        memory = [np.asarray(self._window.Shared_query(rank)[0]) for rank in range(owner.size)]
        self.slices: Sequence[np.ndarray] = [array.view(np.uint8) for array in memory]
        # Every view of a slice keeps its array alive.
        release = partial(_free_window, self._window)
        self._resource = register_for_cleanup(comm, [self, *memory], release)

    def fence(self) -> None:
        with time_communication(self._owner.ledger):
            self._window.Sync()
            self._comm.Barrier()
            self._window.Sync()

    def close(self) -> None:
        self.slices = []
        self._resource.free()


def _free_window(window: MPI.Win) -> None:
    window.Unlock_all()
    window.Free()


def _check_shm_free_space(comm: MPI.Intracomm, nbytes: int) -> None:
    """Check that /dev/shm has enough free space for an MPI shared-memory window.

    Collective, so that either all ranks raise `BackendError` or none.
    """
    n_pages = math.ceil(nbytes / _PAGE_BYTES)
    needed = comm.allreduce(n_pages * _PAGE_BYTES) + _SPARE_BYTES
    for folder in shared_memory_dirs():
        try:
            stats = os.statvfs(folder)
        except OSError:
            free = needed  # a folder that cannot be examined passes the check
        else:
            free = stats.f_bavail * stats.f_frsize
        free = comm.allreduce(free, MPI.MIN)
        if free < needed:
            raise BackendError(
                f"shared memory for the {comm.Get_size()} rank(s) of this node needs "
                f"{format_memory(needed)} and {folder} has {format_memory(free)} free; enlarge "
                f"it (docker run --shm-size, or remount), or use fewer ranks per node"
            )
