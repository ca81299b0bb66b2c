"""Fixtures for the tests that run whole trainings."""

from __future__ import annotations

import sys
from importlib.util import find_spec

import pytest


@pytest.fixture(autouse=True)
def lightning_without_mpi(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Lightning from calling an MPI that an earlier test has loaded and not started.

    Lightning asks MPI for the world size wherever mpi4py is installed, and MPI would then abort.
    """
    if "callback" in request.path.name and "mpi4py.MPI" in sys.modules and find_spec("lightning"):
        target = "lightning.fabric.plugins.environments.MPIEnvironment.detect"
        monkeypatch.setattr(target, staticmethod(lambda: False))
