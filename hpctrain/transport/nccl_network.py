"""Which network NCCL (or RCCL) takes between nodes: only its log says so.

Without a site's plugin it falls back to TCP without a word, at a fraction of the fabric's rate. It
reads its settings for the log once in a process, and writes "Using network NAME" whenever it makes
a communicator (NCCL's src/init.cc and src/debug.cc).
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

TCP = "TCP"
REMEDY = (
    "where the nodes have a faster network, load the site's plugin for it (such as aws-ofi-nccl or "
    "rccl-net-plugin), and let a container see /dev/infiniband and its libraries"
)

_taken = ""


def taken() -> str:
    """Local. `TCP`, or NCCL's name of another network, such as "IB"; "" where nobody has heard."""
    return _taken


def remark(n_nodes: int) -> str:
    """Local. For people, to follow what is said of a sum over so many nodes; may be empty."""
    return f", between nodes over {_taken}" if _taken and n_nodes > 1 else ""


@contextmanager
def listening() -> Iterator[None]:
    """Local. Learn it from the first sum of this process, which is made inside the block.

    A log that somebody has asked for (NCCL_DEBUG) stays theirs, and nothing is learnt.
    """
    global _taken
    if any(name.startswith("NCCL_DEBUG") for name in os.environ):
        yield
        return
    with tempfile.TemporaryDirectory(prefix="hpctrain-nccl-") as folder:
        log = Path(folder) / "log"
        asked = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT", "NCCL_DEBUG_FILE": str(log)}
        os.environ.update(asked)
        try:
            yield
        finally:
            for name in asked:
                del os.environ[name]
        text = log.read_text(errors="replace") if log.exists() else ""
    if found := re.search(r"Using network (.+)", text):
        _taken = TCP if found[1] == "Socket" else found[1]
