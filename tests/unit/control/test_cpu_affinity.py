"""The CPU cores of a rank, and the warning about cores that its launcher leaves idle."""

import os
from types import SimpleNamespace

import pytest
import torch

import hpctrain
from hpctrain.control import cpu_affinity
from hpctrain.control.cpu_affinity import find_cpu_affinity
from hpctrain.custom_loop.track import open_loop_handle
from hpctrain.data.config import ImageFolder
from hpctrain.sync import Average
from hpctrain.transport.threads import run_threads

ALL = set(range(8))


@pytest.mark.parametrize(
    ("family", "cores", "share", "warning"),
    [
        ("openmpi", {0}, 1, "binds a node's ranks to 1 of 8 cores: mpirun --bind-to none"),
        ("openmpi", ALL, 4, ""),
        ("slurm", {0, 1}, 1, ""),  # as many as were asked for
        ("none", {0}, 1, ""),
    ],
)
def test_idle_cores_are_reported(family, cores, share, warning, monkeypatch):
    """Two ranks share the cores to which they are bound."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: cores if pid == 0 else ALL)
    monkeypatch.setattr(
        cpu_affinity, "detect_launcher_from_env", lambda: SimpleNamespace(family=family)
    )
    for affinity in run_threads(2, find_cpu_affinity):
        assert affinity.rank_cores == share
        assert warning in affinity.idle_cores_warning
        assert bool(affinity.idle_cores_warning) == bool(warning)


def create_handle(model, optimizer, comm):
    with open_loop_handle(model, optimizer, comm, lambda: False) as handle:
        return handle


ENTRY_POINTS = {
    "attach": hpctrain.attach,
    "reconcile": lambda *args, comm: hpctrain.reconcile(*args, Average(), comm=comm),
    "track and the callbacks": create_handle,
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_a_custom_loop_warns_once_of_idle_cores(name, monkeypatch, capsys):
    def rank_program(comm):
        model = torch.nn.Linear(2, 1)
        ENTRY_POINTS[name](model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm).join()

    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0} if pid == 0 else ALL)
    monkeypatch.setattr(
        cpu_affinity, "detect_launcher_from_env", lambda: SimpleNamespace(family="openmpi")
    )
    run_threads(2, rank_program)
    assert "".join(capsys.readouterr()).count("mpirun --bind-to none") == 1


def test_image_loading_defaults_to_one_worker_per_spare_core(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: ALL)
    (affinity,) = run_threads(1, find_cpu_affinity)
    config = ImageFolder(train="x")
    assert config.with_default_workers(affinity.n_dataloader_workers).workers == 7
    assert (
        ImageFolder(train="x", workers=3)
        .with_default_workers(affinity.n_dataloader_workers)
        .workers
        == 3
    )
