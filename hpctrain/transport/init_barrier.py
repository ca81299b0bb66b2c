"""Keeps a rank from sending while another is still inside MPI_Init. Loads neither MPI nor torch.

In Open MPI 5, such a message crashes its receiver (open-mpi/ompi issue 12495), and ranks that srun
has started leave MPI_Init at different times.
"""

from __future__ import annotations

import sys
import time

_MAX_WAIT_S = 0.5
_POLL_S = 0.02
_COUNTER_KEY = "hpctrain/mpi_initialized"


def wait_until_mpi_is_initialized(size: int) -> None:
    """Give all `size` ranks time to leave MPI_Init, without using MPI. Collective.

    If they share a process group, they count themselves in its store, which ends the wait early.
    """
    dist = sys.modules.get("torch.distributed")
    if not (
        dist and dist.is_available() and dist.is_initialized() and dist.get_world_size() == size
    ):
        time.sleep(_MAX_WAIT_S)
        return
    from hpctrain.torch_compat import default_store

    store = default_store()
    deadline_s = time.monotonic() + _MAX_WAIT_S
    arrived = store.add(_COUNTER_KEY, 1)
    while arrived != size and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        arrived = store.add(_COUNTER_KEY, 0)  # adding 0 reads the counter
