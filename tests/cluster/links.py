"""Measures the rates of the virtual cluster's links and counts the bytes that cross them."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from tests.cluster.plan import HEAD, Plan

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

MESSAGE_BYTES = 120_000
IDLE_S = 0.07
_TIMES = 15
_OVERHEAD_S = 0.2e-3
_PATIENCE_S = 40.0


@dataclass(frozen=True)
class Link:
    """The way from one node to another, as measured."""

    source: str
    sink: str
    seconds: float
    """Median for MESSAGE_BYTES sent after IDLE_S without traffic."""
    ideal_s: float
    """MESSAGE_BYTES divided by the rate of the slowest link on the way."""
    fastest_s: float
    """The fastest of those messages, which shows the link itself: load only adds time."""

    @property
    def shaped(self) -> bool:
        """True if the fastest message matches the link's configured rate."""
        return self._fits(self.fastest_s)

    @property
    def good(self) -> bool:
        """True if the median message matches that rate too, as benchmarks require."""
        return self._fits(self.seconds)

    def _fits(self, seconds: float) -> bool:
        return 0.85 * self.ideal_s <= seconds <= 1.2 * self.ideal_s + _OVERHEAD_S

    def __str__(self) -> str:
        return (
            f"{self.source} to {self.sink}: {MESSAGE_BYTES} bytes after {1e3 * IDLE_S:g} ms idle "
            f"took {1e3 * self.seconds:.2f} ms, at least {1e3 * self.fastest_s:.2f}; the rate asks "
            f"for {1e3 * self.ideal_s:.2f}"
        )


def measure(cluster: Cluster, *, for_timings: bool = True) -> list[Link]:
    """Every link in both directions; a busy machine gets a while to show each as it is.

    Args:
        cluster: Whose.
        for_timings: Links must be `good`; else `shaped`, whatever else the machine does.

    Raises:
        ClusterError: a link is not what was asked for, so no figure taken on it would be worth
            anything.
    """
    from tests.cluster.cluster import ClusterError

    passes = attrgetter("good" if for_timings else "shaped")
    links = [_measured(cluster, source, sink) for source, sink in _ways(cluster.plan)]
    until = time.monotonic() + _PATIENCE_S
    while not all(map(passes, links)) and time.monotonic() < until:
        links = [
            link if passes(link) else _measured(cluster, link.source, link.sink) for link in links
        ]
    bad = [str(link) for link in links if not passes(link)]
    if bad:
        raise ClusterError(
            f"{len(bad)} of {len(links)} links are not as fast or slow as they were to be "
            f"(is this machine busy?):\n  " + "\n  ".join(bad)
        )
    return links


def _ways(plan: Plan) -> list[tuple[str, str]]:
    """To and from the head, whose own attachment has no limit; and where an uplink is the slowest
    of that way, to the next node on the same switch."""
    ways = [way for name in plan.names for way in ((HEAD, name), (name, HEAD))]
    for name in plan.names:
        others = [other for other in plan.names if plan.switch(other) == plan.switch(name)]
        neighbour = others[(others.index(name) + 1) % len(others)]
        if neighbour != name and plan.bits_between(name, neighbour) != plan.bits_between(
            name, HEAD
        ):
            ways.append((name, neighbour))
    return [way for way in ways if plan.bits_between(*way)]


def counters(text: str) -> tuple[int, int]:
    """(sent, received) bytes of eth0 from /proc/net/dev."""
    for line in text.splitlines():
        name, _, values = line.partition(":")
        if name.strip() == "eth0":
            fields = values.split()
            return int(fields[8]), int(fields[0])
    raise ValueError("no eth0 in /proc/net/dev")


def _measured(cluster: Cluster, source: str, sink: str) -> Link:
    """Send messages from one node to another."""
    bits = cluster.plan.bits_between(source, sink)
    assert bits, "nothing limits this way"
    ideal_s = 8 * MESSAGE_BYTES / bits
    pause_s = 1.2 * ideal_s + IDLE_S
    listen = [sys.executable, "-S", "-c", _RECEIVER, cluster.plan.address(sink)]
    with cluster.start(listen, node=sink, stdout=subprocess.PIPE) as receiver:
        assert receiver.stdout
        port = receiver.stdout.readline().strip()
        address = cluster.plan.address(sink)
        talk = [sys.executable, "-S", "-c", _SENDER, address, port, str(pause_s)]
        sent = json.loads(cluster.on(source, talk))
        arrived = json.loads(receiver.stdout.read())
    # One clock for all: the nodes share this machine's.
    seconds = [end - start for start, end in zip(sent, arrived, strict=True)]
    return Link(source, sink, statistics.median(seconds[2:]), ideal_s, min(seconds[2:]))


_RECEIVER = f"""
import json, socket, sys, time
server = socket.create_server((sys.argv[1], 0))
print(server.getsockname()[1], flush=True)
client, _ = server.accept()
times = []
for _ in range({_TIMES}):
    left = {MESSAGE_BYTES}
    while left:
        left -= len(client.recv(left))
    times.append(time.monotonic())
print(json.dumps(times))
"""
_SENDER = f"""
import json, socket, sys, time
link = socket.create_connection((sys.argv[1], int(sys.argv[2])))
link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
message = bytes({MESSAGE_BYTES})
times = []
for _ in range({_TIMES}):
    time.sleep(float(sys.argv[3]))
    times.append(time.monotonic())
    link.sendall(message)
print(json.dumps(times))
"""
