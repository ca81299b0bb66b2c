"""The network of a planned job, from an option, a site profile or the timings of `doctor`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.size_limited_read import OversizedOrSpecialFileError, read_with_size_limit

MALFORMED_JSON_ERRORS = (
    OSError, ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError,
)  # fmt: skip
"""The errors raised by a JSON file that is unreadable, too deeply nested or wrongly structured."""
_TCP_LATENCY_S = 30e-6
_UNITS = {"k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_LINK = re.compile(
    r"(\d{1,9}(?:\.\d{1,9})?)([kmgt])(?:bit|bit/s|bps)(?:,(\d{1,9}(?:\.\d{1,9})?)us)?"
)
"""Matches "25gbit,2us" as (rate, unit prefix, latency in microseconds)."""


@dataclass(frozen=True)
class NetworkLink:
    """The latency and the bandwidth of a connection, in one direction."""

    latency_s: float
    bytes_per_s: float
    measured_nodes: int = 0
    """The number of nodes on which the link was measured; 0 if it was given."""


@dataclass(frozen=True)
class Network:
    """Nodes with equal links, optionally in equal groups that each share one uplink."""

    link: NetworkLink
    uplink: NetworkLink | None = None
    group_nodes: int = 0


def parse_network_link(text: str, option: str = "--link") -> NetworkLink:
    """Parse a bandwidth and an optional latency, such as `25gbit,2us`. Pure.

    Without a latency, that of TCP is assumed.

    Raises:
        UsageError: The text has another form.
    """
    match = _LINK.fullmatch(text.lower().replace(" ", ""))
    if not match or not float(match[1]):
        raise UsageError(
            f"{option} {text}: give a rate, as in 25gbit, or with a latency: 25gbit,2us"
        )
    rate, prefix, latency_us = match.groups()
    latency_s = float(latency_us) * 1e-6 if latency_us else _TCP_LATENCY_S
    bits_per_s = float(rate) * _UNITS[prefix]
    return NetworkLink(latency_s, bits_per_s / 8)


def load_measured_link(path: Path) -> NetworkLink | None:
    """Return the link between nodes from the output of `hpctrain doctor --json`.

    The result is None if the report was made on one node.

    Raises:
        UsageError: The file holds something else.
    """
    try:
        report = json.loads(read_with_size_limit(path, pipe=True))
        cross = {f["check"]: f["values"] for f in report["findings"]}.get("allreduce_cross")
        if cross is None:
            return None
        seconds = {int(size): float(time_s) for size, time_s in cross["seconds"].items()}
        return fit_link(int(cross["ranks"]), seconds)
    except OversizedOrSpecialFileError:
        raise
    except MALFORMED_JSON_ERRORS as error:
        raise UsageError(
            f"{path}: its content is not what `mpirun -n 4 hpctrain doctor --json` prints ({error})"
        ) from None


def fit_link(nodes: int, seconds: Mapping[int, float]) -> NetworkLink:
    """Fit a link's latency to one small all-reduce, and its bandwidth to two large ones.

    Args:
        nodes: The number of nodes, each with one rank in the all-reduce.
        seconds: The time of an all-reduce, by its size in bytes.
    """
    small, middle, large = sorted(seconds)
    more_bytes = large - middle
    more_s = seconds[large] - seconds[middle]
    if more_s <= 0:  # timing noise can hide the difference on a very fast link
        more_bytes = large
        more_s = seconds[large]
    # A small all-reduce takes log2(nodes) rounds of one latency each.
    latency_s = seconds[small] / math.ceil(math.log2(nodes))
    ring_bytes = 2 * (nodes - 1) / nodes * more_bytes  # what each node sends in a ring all-reduce
    return NetworkLink(latency_s, ring_bytes / more_s, nodes)
