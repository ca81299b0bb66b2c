"""Communicators and shared memory do not pile up in a process that trains many times."""

from __future__ import annotations

import threading

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.sync import Average
from hpctrain.transport import mpi
from hpctrain.transport.mpi import resource_cleanup


def free_unused() -> set[resource_cleanup.Key]:
    """Return the resources that remain."""
    resource_cleanup.free_unused_mpi_resources(mpi.MPI.COMM_WORLD)
    return set(resource_cleanup._RESOURCES)


@pytest.mark.ranks(2)
def test_an_mpi_resource_is_freed_only_when_no_rank_can_use_it(comm):
    before = free_unused()
    retained, unmatched = comm.duplicate(), comm.duplicate()
    mailbox, view = comm.mailbox(), comm.node().window(8).slices[0][2:]
    view[:] = 7
    mailbox.post(1 - comm.rank, np.zeros(3))
    if comm.rank == 0:
        sending = unmatched.isend(np.zeros(1), 1)
        sending.wait()
        del retained, view
    keys = {"unmatched": unmatched._resource.key, "node": comm.node()._resource.key}
    del mailbox, unmatched
    assert len(free_unused() - before - {keys["node"]}) == 3
    assert comm.mailbox().drain() == []
    if comm.rank == 1:
        assert view.tolist() == [7] * 6
        del retained, view
    assert free_unused() - before - {keys["node"]} == {keys["unmatched"]}


@pytest.mark.ranks(2)
def test_repeated_trainings_do_not_accumulate_mpi_resources(comm, rank_tmp_path):
    def script(out):
        model = torch.nn.Linear(1, 1)
        with hpctrain.reconcile(model, torch.optim.SGD(model.parameters()), Average()) as sync:
            sync.track(out=out)

    def configured(out):
        tree = {"data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.1}}
        hpctrain.train(tree | {"train": {"steps": 1}}, out=out)

    for train in (script, configured):
        counts = []
        for number in range(2):
            train(rank_tmp_path / f"{train.__name__}-{number}")
            # This thread holds a communicator for a moment longer. A run does not wait for it,
            # because it may be blocked on the file system.
            for thread in threading.enumerate():
                if thread.name == "stop file":
                    thread.join(10)
            counts.append(len(resource_cleanup._RESOURCES))
        assert counts[1] <= counts[0]
