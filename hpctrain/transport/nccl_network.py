"""Detect from its log which network NCCL (or RCCL) uses between nodes.

Without the site's network plugin, NCCL silently falls back to TCP, at a fraction of the fabric's
bandwidth. It reads its log settings once per process, and logs "Using network NAME" whenever it
creates a communicator (NCCL's src/init.cc and src/debug.cc).
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hpctrain.transport.library_settings import read_nccl_settings

TCP = "TCP"
TCP_HINT = (
    "where the nodes have a faster network, load the site's plugin for it (such as aws-ofi-nccl or "
    "rccl-net-plugin), and let a container see /dev/infiniband and its libraries"
)

_network = ""


def get_nccl_network_name() -> str:
    """Return the network that NCCL uses, such as "TCP" or "IB", or "" if it is unknown."""
    return _network


def describe_internode_network(n_nodes: int) -> str:
    """Return a phrase for log messages that names the network NCCL uses between nodes.

    It is ", between nodes over NETWORK", or "" for a single node or an unknown network.
    """
    return f", between nodes over {_network}" if _network and n_nodes > 1 else ""


@contextmanager
def detect_network_from_nccl_log() -> Iterator[None]:
    """Detect NCCL's network from the log of its first collective, made inside this block.

    If a variable or a file configures NCCL's log (NCCL_DEBUG), nothing is changed or detected.
    """
    global _network
    if any(name.startswith("NCCL_DEBUG") for name in read_nccl_settings(os.environ)):
        yield
        return
    # NCCL keeps its log open, and NFS cannot delete a folder that holds an open file.
    with tempfile.TemporaryDirectory(prefix="hpctrain-nccl-", ignore_cleanup_errors=True) as folder:
        log = Path(folder) / "log"
        variables = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT", "NCCL_DEBUG_FILE": str(log)}
        os.environ.update(variables)
        try:
            yield
        finally:
            for name in variables:
                del os.environ[name]
        text = log.read_text(errors="replace") if log.exists() else ""
    if match := re.search(r"Using network (.+)", text):
        _network = TCP if match[1] == "Socket" else match[1]
