"""The limit on open files, which the sockets of a large job would exceed."""

from __future__ import annotations

import resource
from contextlib import suppress

_OTHER_FILES = 256
"""An allowance for libraries, logs, checkpoints and data."""
_HIGHEST_LIMIT = 1 << 20
"""Some programs loop over all possible descriptors, and containers often allow a billion."""


def estimate_open_files(ranks: int, nodes: int) -> int:
    """Return the least number of files that rank 0 needs: a socket per rank and node."""
    return ranks + nodes + _OTHER_FILES


def raise_open_file_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return the new limit.

    Child processes inherit it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _HIGHEST_LIMIT if hard == resource.RLIM_INFINITY else min(hard, _HIGHEST_LIMIT)
    if soft < wanted:
        with suppress(OSError, ValueError):  # the kernel's own limit may be lower
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
