"""Runs an exchange on thread ranks, and saves and resumes its state."""

from __future__ import annotations

from functools import partial

from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.runs.config import CheckpointConfig
from hpctrain.transport.threads import run_threads


def on_nodes(node_of, program, **arguments):
    body = partial(program, **arguments)
    return run_threads(len(node_of), body, node_of=node_of, only_waits=True)


def save(rig, folder, step):
    comm = rig.comm
    saver = Checkpointer(folder, CheckpointConfig(), rank=comm.rank, size=comm.size, attempt=1)
    saver.save(step, {"exchange": rig.exchange.state()})
    assert saver.wait_for_save(partial(comm.allreduce, op="max")).ok


def resume(rig, folder):
    comm = rig.comm
    path = find_latest_checkpoint(folder).path
    initial = {"exchange": rig.exchange.state()}
    states = load_checkpoint_states(path, comm.rank, comm.size, initial, comm=comm)
    rig.exchange.load_state(states["exchange"])
