"""Measure and check the clock skew between nodes, which affects logs, deadlines and file times."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.doctor.check_result import Finding
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_duration

_ROUNDS = 5
_MAX_SKEW_S = 1.0


@dataclass(frozen=True)
class ClockOffset:
    """The offset of one node's clock relative to that of rank 0."""

    host: str
    ahead_s: float
    uncertainty_s: float
    """Uncertainty of the offset: half of the shortest round-trip time."""


def measure_clock_offsets(comm: Communicator) -> list[ClockOffset]:
    """Measure the clock offset of every other node; only rank 0 gets the results. Collective.

    Rank 0 exchanges a few messages with the first rank of each node, one node at a time.
    """
    offsets = []
    for leader, *_ in comm.topology.ranks_by_node[1:]:  # node 0 is that of rank 0
        if comm.rank == 0:
            offsets.append(_estimate_peer_clock_offset(comm, leader))
        elif comm.rank == leader:
            _send_local_time_to_rank0(comm)
    comm.barrier()
    return offsets


def check_clock_skew(clocks: Sequence[ClockOffset]) -> Iterator[Finding]:
    """Check that the clocks of all nodes agree within one second."""
    if not clocks:
        return
    worst = max(clocks, key=lambda clock: abs(clock.ahead_s))
    direction = "ahead of" if worst.ahead_s >= 0 else "behind"
    values = {clock.host: clock.ahead_s for clock in clocks}
    if abs(worst.ahead_s) > _MAX_SKEW_S:
        text = f"{worst.host} is {format_duration(abs(worst.ahead_s))} {direction} rank 0's node"
        fix = "tell the site: its nodes should keep time by NTP; logs and deadlines rely on it"
        yield Finding("clocks", "warning", text, fix, {"ahead_s": values})
    else:
        bound = max(abs(clock.ahead_s) + clock.uncertainty_s for clock in clocks)
        text = f"the nodes agree within {format_duration(bound)}"
        yield Finding("clocks", "ok", text, values={"ahead_s": values})


def _estimate_peer_clock_offset(comm: Communicator, peer: int) -> ClockOffset:
    """Estimate a peer's clock offset from the fastest of several round trips. Runs on rank 0."""
    peer_time = np.zeros(1)
    best = ClockOffset(comm.topology.hosts[peer], 0.0, float("inf"))
    for _ in range(_ROUNDS):
        sent_s = time.time()
        comm.isend(np.zeros(1), peer).wait()
        comm.irecv(peer_time, peer).wait()
        arrived_s = time.time()
        half_trip_s = (arrived_s - sent_s) / 2
        if half_trip_s < best.uncertainty_s:
            ahead_s = float(peer_time[0]) - (sent_s + arrived_s) / 2
            best = ClockOffset(best.host, ahead_s, half_trip_s)
    return best


def _send_local_time_to_rank0(comm: Communicator) -> None:
    """Answer rank 0's requests with this node's current time, so it can measure clock skew."""
    request = np.zeros(1)
    for _ in range(_ROUNDS):
        comm.irecv(request, 0).wait()
        comm.isend(np.array([time.time()]), 0).wait()
