"""Choose the ring all-reduce under MPI libraries other than Open MPI, such as MPICH and Intel MPI.

The MPI backend uses `ring_allreduce.py`, which needs nothing from the library. Horovod calls
MPI_Allreduce, so it gets a ring only through a setting of the library. hpctrain makes that setting
only with HPCTRAIN_RING=always, for two reasons. The library reads it in MPI_Init, before hpctrain
knows whether it is resuming a run that began without the ring. And MPICH applies it to the smallest
all-reduces too, which then take two steps per rank.

The algorithm determines the rounding of sums, so checkpoints store the choice.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from hpctrain.transport.openmpi_tuning import (
    EAGER_BYTES,
    RING_DESCRIPTION,
    RING_ENV,
    RING_FROM_BYTES,
)

_SITE_TUNING = re.compile(
    r"I_MPI_(ADJUST_ALLREDUCE|TUNING)|(MPIR_CVAR|MPICH|MV2|MVP)_\w*(ALLREDUCE|TUNING_JSON)"
)
"""Matches the variables that tune the all-reduce of Intel MPI, MPICH, Cray MPICH and MVAPICH."""


class MpichRing:
    """The choice of the ring, which all communicators of a process share. All methods are local.

    Args:
        library: The string from MPI_Get_library_version.
        environ: The environment in which MPI will be initialized.
        has_fabric: The result of `has_fast_fabric`.
    """

    def __init__(self, library: str, environ: Mapping[str, str], has_fabric: bool) -> None:
        self._title = " ".join(library.partition("\n")[0].split())
        requested = environ.get(RING_ENV)
        names = filter(_SITE_TUNING.match, sorted(environ))
        self._site_settings = ", ".join(f"{name}={environ[name]}" for name in names)

        self.is_fixed = bool(requested or self._site_settings)
        """True if the user or the site has chosen the mode, so that a resume keeps it."""
        self.mode = requested or "auto"
        """Where hpctrain's ring runs: "always", "never", or between nodes for "auto"."""
        if self._site_settings or (self.mode == "auto" and has_fabric):
            self.mode = "never"
        self.variables = _library_ring_variables(self._title) if self.mode == "always" else {}
        """The settings that make MPI_Allreduce a ring."""
        self.eager_limit: dict[str, str] = {}
        """The setting that spares the ring's messages a handshake over TCP, as under Open MPI."""
        site_has_limit = any(name.endswith("EAGER_MAX_MSG_SIZE") for name in environ)
        # The setting belongs to MPICH's ch3 device, which the version string names.
        if "ch3:" in library and self.mode != "never" and not has_fabric and not site_has_limit:
            self.eager_limit["MPIR_CVAR_CH3_EAGER_MAX_MSG_SIZE"] = str(EAGER_BYTES)

    def agree(self, choices: Sequence[tuple[str, bool]]) -> None:
        """Settle on one choice, given every rank's `mode` and `is_fixed`. Mixed algorithms hang."""
        if len({mode for mode, _ in choices}) > 1:
            self.mode = "never"  # some nodes have a fast fabric or a tuning of the site
        self.is_fixed = any(is_fixed for _, is_fixed in choices)

    def applies(self, n_nodes: int) -> bool:
        """Return True if large all-reduces over `n_nodes` nodes use hpctrain's own ring."""
        return self.mode == "always" or (self.mode == "auto" and n_nodes > 1)

    def describe(self, is_ring: bool) -> str:
        """Describe the ring, or the algorithm that runs in its place."""
        if is_ring:
            return f"{RING_DESCRIPTION} ({self._title})"
        return f"{self._site_settings or 'library default'} ({self._title})"

    def resume(self, saved_mode: str) -> bool:
        """Adopt a checkpoint's mode unless the user or the site has chosen one.

        Returns False if sums may be rounded differently from before.
        """
        if self.is_fixed:
            return self.mode == saved_mode
        self.mode = saved_mode
        # "always" also needs the library's own ring, which cannot be set after MPI_Init.
        return saved_mode != "always"


def _library_ring_variables(title: str) -> dict[str, str]:
    """Return the variables that select a library's ring, or none if it is not known to have one."""
    if title.startswith("Intel(R) MPI"):
        # Algorithm 8 is the ring, and 0 is the library's choice. The value names algorithm 0 for
        # a range of message sizes, and then algorithm 8 for all others.
        return {"I_MPI_ADJUST_ALLREDUCE": f"0:0-{RING_FROM_BYTES - 1};8"}
    if title.startswith("MPICH Version: 3.4"):
        algorithm = "gentran_ring"
    elif re.match("MPICH Version: [45]", title):
        algorithm = "tsp_ring"
    else:
        return {}
    # These versions have a ring for the non-blocking all-reduce, and "nb" makes MPI_Allreduce use
    # it.
    return {
        "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM": "nb",
        "MPIR_CVAR_IALLREDUCE_INTRA_ALGORITHM": algorithm,
    }
