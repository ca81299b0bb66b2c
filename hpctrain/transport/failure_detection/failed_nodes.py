"""Tell the job script which nodes made a run fail, so that the next attempt can avoid them."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

log = logging.getLogger(__name__)

FAILED_NODES_ENV = "HPCTRAIN_FAILED_NODES"
"""Environment variable that names the file in which the job script expects the nodes."""


def record_failed_nodes(hosts: Iterable[str], n_nodes: int) -> None:
    """Append the short names of lost or hung hosts to the job script's file, if it has one. Local.

    Nothing is recorded if they are more than half of the job's `n_nodes`, because then the cause is
    more likely the network or the program.
    """
    path, names = os.environ.get(FAILED_NODES_ENV), {host.partition(".")[0] for host in hosts}
    if not path or not 0 < 2 * len(names) <= n_nodes:
        return
    try:
        with open(path, "a") as file:
            file.write("".join(f"{name}\n" for name in sorted(names)))
    except OSError as error:
        log.warning("the next attempt cannot avoid %s: %s", ", ".join(sorted(names)), error)
