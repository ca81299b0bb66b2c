"""Tell the job script which nodes made a run fail, so that the next attempt can avoid them."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterable

log = logging.getLogger(__name__)

FAILED_NODES_ENV = "HPCTRAIN_FAILED_NODES"
"""Environment variable that names the file in which the job script expects the nodes. Each host
adds its name to that of the file, because NFS loses lines that several hosts append to one file.
"""


def record_failed_nodes(hosts: Iterable[str], n_nodes: int) -> None:
    """Append the short names of lost hosts to the job script's file, if it has one.

    Nothing is recorded if they are more than half of the job's `n_nodes`, because then the cause is
    more likely the network or the program.
    """
    names = {host.partition(".")[0] for host in hosts}
    if names and len(names) <= n_nodes / 2:
        _append_names(names)


def record_own_node() -> None:
    """Append this host to the job script's file, because one of its GPUs has failed."""
    _append_names({socket.gethostname().partition(".")[0]})


def _append_names(names: set[str]) -> None:
    path = os.environ.get(FAILED_NODES_ENV)
    if not path:
        return
    try:
        with open(f"{path}.{socket.gethostname()}", "a") as file:
            file.write("".join(f"{name}\n" for name in sorted(names)))
    except OSError as error:
        log.warning("the next attempt cannot avoid %s: %s", ", ".join(sorted(names)), error)
