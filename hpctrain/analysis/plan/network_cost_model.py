"""A latency-bandwidth cost model of collectives, for intra-node and inter-node links.

With P ranks, latency a, bandwidth b and n bytes, as given to the call:

    sum           from 1 MiB:  2 (P - 1) a + 2 (P - 1) / P n / b       ring
                  below:       log2(P) (a + n / b)                     each with its partner
    scatter       (P - 1) a + (P - 1) / P n / b
    gather        a + (P - 1) (a / 4 + n / b)
    each to each  a + (P - 1) a / 4 + what leaves a node / b
    broadcast     (nodes - 1) a + n / b                                a chain, in segments
    message       a + n / b
    barrier       log2(P) a

A call over several nodes goes at the pace of the link between them. Where several groups have ranks
on a node, such as one for each place, they share its link. Source of the ring and of the partners:
Thakur, Rabenseifner, Gropp 2005, "Optimization of Collective Communication Operations in MPICH". A
quarter of a latency for each further message is an estimate; it matters from hundreds of ranks on.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil, log2
from pathlib import Path
from typing import Any

from hpctrain.analysis.plan.communication_trace import CommunicationCall
from hpctrain.doctor.network_bandwidth import AllreduceTiming
from hpctrain.errors import UsageError
from hpctrain.runs.size_limited_read import OversizedOrSpecialFileError, read_with_size_limit

RING_FROM_BYTES = 1 << 20
_PER_MESSAGE = 0.25
_TCP_LATENCY_S = 30e-6
_UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}


@dataclass(frozen=True)
class NetworkLink:
    """Latency and bandwidth of the connection between two ranks."""

    latency_s: float
    bytes_per_s: float


@dataclass(frozen=True)
class CommunicationCost:
    """The predicted duration and network traffic of one communication call."""

    seconds: float
    link_s: float
    """The part of the duration for which the link is occupied and delays other calls."""
    node_bytes: float
    """Mean bytes sent per node; an all-reduce is counted as a ring, as in metrics.jsonl."""


@dataclass(frozen=True)
class NetworkCostModel:
    """A latency-bandwidth model of a cluster's network, which predicts how long collectives take.

    It has one link for ranks on the same node, and one for ranks on different nodes.
    """

    intra: NetworkLink
    inter: NetworkLink | None
    """The inter-node link; None if it is unknown."""
    nodes: int = 1
    """Number of nodes on which the links were measured; 0 if the user specified them."""

    def predict_cost(self, call: CommunicationCall) -> CommunicationCost:
        """Predict the duration and traffic of one communication call. Local, pure."""
        groups = call.groups
        size, nodes = groups.size, groups.nodes
        if size == 1:
            return CommunicationCost(0.0, 0.0, 0.0)
        link = self.intra if nodes == 1 else self.inter
        assert link is not None
        latency_s, n = link.latency_s, float(call.nbytes)
        partners = ceil(log2(size))
        per_node = size // nodes  # ranks of the group on each node
        ring = 2 * (size - 1) / size * n
        if call.op == "sum" and n >= RING_FROM_BYTES:
            waits_s, sent = 2 * (size - 1) * latency_s, ring
        elif call.op == "sum":
            waits_s, sent = partners * latency_s, partners * n
        elif call.op == "scatter":
            waits_s, sent = (size - 1) * latency_s, (size - 1) / size * n
        elif call.op == "gather":
            waits_s, sent = (1 + (size - 1) * _PER_MESSAGE) * latency_s, (size - 1) * n
        elif call.op == "each to each":
            waits_s = (1 + (size - 1) * _PER_MESSAGE) * latency_s
            sent = (size - 1) * n if nodes == 1 else per_node * (size - per_node) * n
        elif call.op == "barrier":
            waits_s, sent = partners * latency_s, 0.0
        else:
            waits_s, sent = max(nodes - 1, 1) * latency_s, n
        if nodes == 1:
            link_s = sent / link.bytes_per_s
            return CommunicationCost(waits_s + link_s, link_s, 0.0)
        link_s = groups.groups_per_node * sent / link.bytes_per_s
        counted = ring if call.op == "sum" else sent
        if call.op == "broadcast":  # the last of the chain passes nothing on
            counted *= (nodes - 1) / nodes
        return CommunicationCost(waits_s + link_s, link_s, groups.groups_per_node * counted)


def fit_network_cost_model(measured: Sequence[AllreduceTiming], nodes: int) -> NetworkCostModel:
    """Fit latency and bandwidth to the all-reduce timings of `hpctrain doctor`. Local, pure.

    Args:
        measured: Timings of the scopes "node" and "cross"; the slowest group of each is used.
        nodes: The number of nodes on which they were measured.
    """
    links = {}
    for scope in ("node", "cross"):
        timings = [t for t in measured if t.scope == scope]
        if timings:
            sizes = sorted({t.n_bytes for t in timings})
            seconds = {n: max(t.seconds for t in timings if t.n_bytes == n) for n in sizes}
            links[scope] = _fit_latency_and_bandwidth(timings[0].size, seconds)
    intra = links.get("node", _default_intra_node_link())
    return NetworkCostModel(intra, links.get("cross"), nodes)


def load_measured_network(path: Path) -> NetworkCostModel:
    """Build a latency-bandwidth model from the timings saved by `hpctrain doctor --json`. Local.

    Raises:
        UsageError: it is something else, or was started on one rank.
    """
    try:
        report = json.loads(read_with_size_limit(path, pipe=True))
        values: Mapping[str, Any] = {f["check"]: f["values"] for f in report["findings"]}
        nodes = int(report["nodes"])
        measured = []
        for scope in ("node", "cross"):
            check = values.get(f"allreduce_{scope}", {"seconds": {}})
            for n_bytes, seconds in check["seconds"].items():
                ranks, size, time_s = int(check["ranks"]), int(n_bytes), float(seconds)
                measured.append(AllreduceTiming(scope, "", ranks, size, time_s, "", {}))
        if measured:
            return fit_network_cost_model(measured, nodes)
    except OversizedOrSpecialFileError:
        raise
    except (OSError, ValueError, KeyError, TypeError, AttributeError, ArithmeticError) as error:
        raise UsageError(
            f"{path}: not what `mpirun -n 4 hpctrain doctor --json` prints ({error})"
        ) from None
    raise UsageError(
        f"{path}: this report measured no network; start doctor on several ranks, best of two "
        "nodes: mpirun -n 2 --map-by ppr:1:node hpctrain doctor --json"
    )


def parse_network_link(text: str) -> NetworkCostModel:
    """Parse a network's bandwidth and optional latency, such as `25gbit,2us`. Local, pure.

    Without a latency, as in `25gbit`, that of TCP is assumed.

    Raises:
        UsageError: it is neither.
    """
    rate, _, latency = text.lower().replace(" ", "").partition(",")
    unit = next((name for name in _UNITS if rate.endswith(name)), "")
    try:
        bytes_per_s = float(rate.removesuffix(unit)) * _UNITS[unit] / 8
        latency_s = float(latency.removesuffix("us")) * 1e-6 if latency else _TCP_LATENCY_S
        good = bytes_per_s > 0 and latency_s >= 0 and (not latency or latency.endswith("us"))
    except (ValueError, KeyError):
        good = False
    if not good:
        raise UsageError(f"--link {text}: give a rate, as in 25gbit, or with a latency: 25gbit,2us")
    return NetworkCostModel(_default_intra_node_link(), NetworkLink(latency_s, bytes_per_s), 0)


def _default_intra_node_link() -> NetworkLink:
    """Return typical shared-memory latency and bandwidth, for an unmeasured intra-node link."""
    return NetworkLink(1e-6, 5e9)


def _fit_latency_and_bandwidth(size: int, seconds: Mapping[int, float]) -> NetworkLink:
    """Fit a link's latency to one small all-reduce and its bandwidth to two large ones."""
    small, middle, large = sorted(seconds)
    latency_s = seconds[small] / ceil(log2(size))
    sent = 2 * (size - 1) / size * (large - middle)
    more_s = seconds[large] - seconds[middle]
    if more_s <= 0:  # noise on a very fast link
        sent, more_s = 2 * (size - 1) / size * large, seconds[large]
    return NetworkLink(latency_s, sent / more_s)
