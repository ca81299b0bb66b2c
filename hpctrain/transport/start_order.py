"""Lets MPI start before torch is imported. Importing this module loads neither.

OLCF's guide "PyTorch on Frontier" advises that order if Cray MPICH aborts in MPI_Init_thread with
"Unable to use a NIC_POLICY of 'NUMA'".
"""

from __future__ import annotations

import os

from hpctrain.errors import UsageError

MPI_FIRST_ENV = "HPCTRAIN_MPI_FIRST"
"""Environment variable; "1" makes `train` and `doctor` initialize MPI before they import torch."""


def is_mpi_first() -> bool:
    """Return True if the user wants MPI to start before torch is imported. Local.

    Raises:
        UsageError: HPCTRAIN_MPI_FIRST has an unknown value.
    """
    value = os.environ.get(MPI_FIRST_ENV) or "0"
    if value not in ("0", "1"):
        raise UsageError(f'{MPI_FIRST_ENV} is "{value}"; set it to 0 or 1')
    return value == "1"


def start_mpi_if_first() -> None:
    """Initialize MPI now if it is to come before torch. Collective."""
    if is_mpi_first():
        from hpctrain.transport import mpi

        mpi.start()
