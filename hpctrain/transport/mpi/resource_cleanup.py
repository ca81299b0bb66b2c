"""Free the MPI communicators and windows of earlier trainings in this process.

MPI has a limited number of communicators (2,048 in MPICH), and freeing one is collective, so the
garbage collector cannot do it. Each is registered here with the objects that use it, and
`free_unused_mpi_resources` frees those whose users are gone on all of their ranks.
"""

from __future__ import annotations

import gc
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain, count

from hpctrain.transport.mpi.load_library import MPI

Key = tuple[int, int]
"""The world rank of a resource's first member, and a serial number of that rank."""

_RESOURCES: dict[Key, FreeableMpiResource] = {}
_serial = count()


@dataclass
class FreeableMpiResource:
    """An MPI communicator or shared-memory window that is tracked, to be freed once unused."""

    key: Key
    n_ranks: int
    users: list[weakref.ref[object]]
    release: Callable[[], None]
    unmatched: int = 0
    """Sends minus receives of this rank. A message that nobody has received could arrive on a later
    communicator with the same number, so the sum over the ranks must be 0."""

    def free(self) -> None:
        """Free the communicator or window, unless it is already freed.

        Collective over its ranks.
        """
        if _RESOURCES.pop(self.key, None):
            self.release()


def register_for_cleanup(
    comm: MPI.Intracomm, users: Iterable[object], release: Callable[[], None]
) -> FreeableMpiResource:
    """Register an MPI communicator or window to be freed once it is unused. Collective.

    Args:
        comm: The ranks that share the resource.
        users: The resource is kept as long as one of these objects exists.
        release: Frees it collectively; must not refer to the users.
    """
    key: Key = comm.bcast((MPI.COMM_WORLD.Get_rank(), next(_serial)))
    references = [weakref.ref(user) for user in users]
    _RESOURCES[key] = FreeableMpiResource(key, comm.Get_size(), references, release)
    return _RESOURCES[key]


def free_unused_mpi_resources(world: MPI.Intracomm) -> None:
    """Free the MPI communicators and windows that no rank uses any more. Collective."""
    gc.collect()  # the objects of a training refer to each other
    unused = [r for r in _RESOURCES.values() if all(user() is None for user in r.users)]
    n_ranks: Counter[Key] = Counter()
    unmatched: Counter[Key] = Counter()
    unused_by_rank = world.allgather([(resource.key, resource.unmatched) for resource in unused])
    for key, messages in chain.from_iterable(unused_by_rank):
        n_ranks[key] += 1
        unmatched[key] += messages
    for resource in sorted(unused, key=lambda resource: resource.key):  # one order on all ranks
        if n_ranks[resource.key] == resource.n_ranks and not unmatched[resource.key]:
            resource.free()
