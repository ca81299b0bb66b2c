"""Start the virtual cluster of tests/cluster for a benchmark. Needs root."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster


@contextmanager
def start_cluster(nodes: int, **network: Any) -> Iterator[tuple[Cluster, Path]]:
    """Yield a running cluster and a temporary directory that all of its nodes share."""
    from tests.cluster.cluster import Cluster

    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        with Cluster.up(nodes, **network, shared=(folder,)) as cluster:
            yield cluster, folder
