"""A checkpoint copies live tensors once, and copies no copy again."""

import weakref

import pytest
import torch

from hpctrain import attach
from hpctrain.exchange import Dense, Topk
from hpctrain.runs.checkpoint.snapshot import CheckpointHostBuffers
from hpctrain.transport.threads import run_threads


@pytest.mark.parametrize("exchange", [Topk(dense_below=0), Dense(wire_dtype="int4")])
def test_a_residual_is_copied_once_and_freed_with_its_checkpoint(exchange):
    def program(comm):
        model = torch.nn.Linear(16, 16)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        buffers = CheckpointHostBuffers(comm.rank, comm.size)

        def train(steps):
            for _ in range(steps):
                optimizer.zero_grad()
                model(torch.linspace(0, 1, 16)).square().sum().backward()
                optimizer.step()

        with attach(model, optimizer, exchange, comm) as sync:
            train(1)
            state = sync._reducer.error_feedback_state()
            saved = buffers.take_snapshot(1, {"exchange": state}).local["exchange/residual"]
            assert saved is state.tensors["residual"].tensor
            values = saved.clone()
            train(2)
            assert values.any()
            assert torch.equal(saved, values)
            reference = weakref.ref(saved)
            del state, saved
            assert reference() is None

    run_threads(2, program, node_of=[0, 1], only_waits=True)
