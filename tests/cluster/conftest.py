"""Fixtures that share one virtual cluster among all tests of this folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.cluster import Cluster, ClusterError, missing
from tests.cluster.site import Site
from tests.cluster.slurm import Slurm


def refuse(reason: str) -> None:
    """Skip, or fail where the cluster is required (CI sets HPCTRAIN_REQUIRE_CLUSTER=1)."""
    if os.environ.get("HPCTRAIN_REQUIRE_CLUSTER") == "1":
        pytest.fail(f"{reason}, and HPCTRAIN_REQUIRE_CLUSTER=1")
    pytest.skip(reason)


def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Cancel the jobs of a failed test or fixture, or the next tests would wait for its nodes."""
    if slurm := (getattr(node, "funcargs", None) or {}).get("slurm"):
        # After a failure in the last teardown, the cluster is gone.
        with contextlib.suppress(ClusterError, OSError):
            slurm.cancel_all_jobs()


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file system that all nodes share."""
    return tmp_path_factory.getbasetemp()


@pytest.fixture(scope="session")
def cluster(shared: Path) -> Iterator[Cluster]:
    """Four nodes with links of 1 Gbit/s, two on each switch."""
    if reason := missing():
        refuse(reason)
    with Cluster.up(4, "1gbit", switches=2, shared=[shared], measure=False) as up:
        yield up


@pytest.fixture(scope="session")
def slurm(cluster: Cluster) -> Iterator[Slurm]:
    """SLURM on these nodes: 4 processors each."""
    if reason := Slurm.missing():
        refuse(reason)
    with Slurm(cluster) as up:
        yield up


@pytest.fixture
def site(tmp_path: Path, slurm: Slurm) -> Site:
    return Site(tmp_path, slurm)
