"""The ring of MPI libraries other than Open MPI, which these tests imitate under any library."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange.config import Dense
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi
from hpctrain.transport.communicator import TrafficCounter
from hpctrain.transport.mpi import communicator
from hpctrain.transport.mpich_ring import MpichRing
from hpctrain.transport.topology import Topology
from tests.support.golden_run import MLP

pytestmark = [pytest.mark.slow, pytest.mark.ranks(2)]


@pytest.fixture
def ring_calls(monkeypatch):
    calls = []
    ring = communicator.ring_allreduce
    monkeypatch.setattr(communicator, "ring_allreduce", lambda *args: calls.append(ring(*args)))
    return calls


def make_world(mode, node_of=(0, 1)):
    """Return a communicator for this HPCTRAIN_RING, or that of release 0.7.0 for None."""
    ring = None if mode is None else MpichRing("MPICH", {"HPCTRAIN_RING": mode}, False)
    nodes = Topology.from_node_labels(node_of, [f"node{n}" for n in node_of])
    comm = mpi.MPI.COMM_WORLD.Dup()
    return communicator.MpiCommunicator(comm, nodes, TrafficCounter(), "", False, ring)


def train_config(world, folder, steps):
    tree = MLP | {
        "model": {"kind": "mlp", "widths": [520, 520]},
        "exchange": {"dense_backend": "mpi"},
        "lr": {"base": 0.01},
        "train": {"steps": steps},
    }
    options = TrainCommandOptions(out=folder, resume="auto")
    run_training(ProcessGroupInfo(world), load_config_from_dict(tree), options)


def train_script(world, folder, steps):
    model = torch.nn.Linear(520, 520)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with hpctrain.attach(model, optimizer, Dense(dense_backend="mpi"), world) as handle:
        handle.track(out=folder)
        for _ in handle.steps(steps):
            optimizer.zero_grad()
            model(torch.ones(1, 520)).mean().backward()
            optimizer.step()


@pytest.mark.parametrize("train", [train_config, train_script])
@pytest.mark.parametrize(("began", "is_ring"), [(None, False), ("never", False), ("", True)])
def test_a_resumed_run_keeps_its_allreduce_algorithm(
    rank_tmp_path, ring_calls, train, began, is_ring
):
    folder = rank_tmp_path / "run"
    train(make_world(began), folder, 1)
    for steps in (2, 3):
        ring_calls.clear()
        world = make_world("")
        train(world, folder, steps)
        world.barrier()  # rank 0 writes env.json
        assert bool(ring_calls) == is_ring
        assert ("ring from" in (folder / "env.json").read_text()) == is_ring
        assert world.algorithm.startswith("ring from")  # for the next run of this process


@pytest.mark.parametrize("mode", ["auto", "always"])
def test_one_node_uses_the_ring_only_in_the_mode_always(ring_calls, mode):
    values = np.ones(1 << 18, np.float32)
    make_world(mode, (0, 0)).duplicate().allreduce(values)
    assert (values == 2).all()
    assert bool(ring_calls) == (mode == "always")


def test_a_requested_ring_that_horovod_lacks_gets_one_warning(comm, monkeypatch):
    warnings = []
    monkeypatch.setenv("HPCTRAIN_RING", "always")
    monkeypatch.setattr(mpi, "warn_user", warnings.append)
    monkeypatch.setattr(mpi._MpiState, "mpich_ring", make_world("always").mpich_ring)
    monkeypatch.setattr(mpi._MpiState, "allreduce", "library default (MVAPICH)")
    mpi.describe_horovod_allreduce.__wrapped__()
    assert len(warnings) == (comm.rank == 0)
