"""Measure all-reduce bandwidth within nodes, between nodes and over all ranks in about a second.

Bus bandwidth is 2(P-1)/P x bytes / seconds for P ranks. That is the rate at which each rank sends
and receives in an optimal all-reduce, so it is comparable across P and with a link's bandwidth.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np

from hpctrain.doctor.check_result import Finding, Severity
from hpctrain.doctor.system_info import Facts
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_duration, format_memory, join_truncated

SIZES_BYTES = (8, 1 << 20, 4 << 20)
_BUDGET_S = 0.1
_MAX_REPEATS = 50
_SLOW_LATENCY_S = 2e-3
_TCP_MB_S = 1250.0  # 10 Gbit/s
# A network interface counts as used only if it sent more than this share of an all-reduce's bytes.
_MIN_SHARE = 0.05
# Over TCP, the interfaces send all of an all-reduce's bytes. Less than this share is other traffic.
_MIN_TCP_SHARE = 0.5
_SENT_BYTES_COLUMN = 8  # in /proc/net/dev, after the interface's name
_TITLES = {"node": "inside a node", "cross": "between nodes", "world": "over all nodes"}


@dataclass(frozen=True)
class AllreduceTiming:
    """The measured time of an all-reduce of one message size over one group of ranks."""

    scope: str
    """The participating ranks: "node", "cross" (one rank per node) or "world"."""
    host: str
    """Host name of the group's first rank."""
    size: int
    n_bytes: int
    seconds: float
    """Median time of one all-reduce."""
    algorithm: str
    interface_shares: dict[str, float]
    """Bytes sent by each network interface, as a share of the minimum that this rank must send."""

    @property
    def bus_bandwidth_mb_s(self) -> float:
        """All-reduce bus bandwidth in MB/s (10^6 bytes): 2(P-1)/P x bytes / time for P ranks."""
        return 2 * (self.size - 1) / self.size * self.n_bytes / self.seconds / 1e6


def measure_allreduce_bandwidth(comm: Communicator) -> list[AllreduceTiming]:
    """Time all-reduces within nodes, between nodes and over all ranks. Collective.

    All ranks get the samples of all groups. Between nodes, the first rank of each node takes part
    while the others wait.

    Args:
        comm: All ranks.
    """
    node = comm.node()
    cross = comm.cross()
    local: list[AllreduceTiming] = []
    if node.size > 1:
        local += _time_allreduces("node", node)
    comm.barrier()
    if comm.topology.n_nodes > 1 and node.rank == 0:
        local += _time_allreduces("cross", cross)
    comm.barrier()
    # With one node, or one rank per node, "world" would repeat one of the measurements above.
    if 1 < comm.topology.n_nodes < comm.size:
        local += _time_allreduces("world", comm)
    reported = [sample for sample in local if sample.scope == "node" and node.rank == 0]
    reported += [sample for sample in local if sample.scope == "cross" and cross.rank == 0]
    reported += [sample for sample in local if sample.scope == "world" and comm.rank == 0]
    gathered = comm.allgather_json([vars(sample) for sample in reported])
    return [AllreduceTiming(**fields) for of_rank in gathered for fields in of_rank]


def check_allreduce_bandwidth(
    samples: Sequence[AllreduceTiming], ranks: Sequence[Facts]
) -> Iterator[Finding]:
    """Report the measured all-reduce bandwidth and latency, and warn if they are poor.

    There is one result each for within a node, between nodes and over all ranks. It shows the
    slowest group of ranks.
    """
    for scope, title in _TITLES.items():
        in_scope = [sample for sample in samples if sample.scope == scope]
        if not in_scope:
            continue
        by_size = {n: [sample for sample in in_scope if sample.n_bytes == n] for n in SIZES_BYTES}
        slowest = {n: max(timings, key=lambda m: m.seconds) for n, timings in by_size.items()}
        small = slowest[SIZES_BYTES[0]]
        big = slowest[SIZES_BYTES[-1]]
        groups = len({sample.host for sample in in_scope})
        where = f" (slowest of {groups}: {big.host})" if scope == "node" and groups > 1 else ""
        rates = {n: sample.bus_bandwidth_mb_s for n, sample in slowest.items() if n > small.n_bytes}
        speeds = ", ".join(f"{format_memory(n)} {_format_bandwidth(rates[n])}" for n in rates)
        text = f"{big.size} ranks {title}{where}: {speeds}, 8 B in {format_duration(small.seconds)}"
        values = {
            "scope": scope,
            "ranks": big.size,
            "host": big.host,
            "algorithm": big.algorithm,
            "bus_mb_per_s": {str(n): round(m.bus_bandwidth_mb_s, 1) for n, m in slowest.items()},
            "seconds": {str(n): m.seconds for n, m in slowest.items()},
            "carried_by": big.interface_shares,
        }
        level, fix = _diagnose_slow_allreduce(scope, small, big, ranks)
        yield Finding(f"allreduce_{scope}", level, text, fix, values)


def report_mpi_transport(
    samples: Sequence[AllreduceTiming], ranks: Sequence[Facts]
) -> Iterator[Finding]:
    """Report the transport and the all-reduce algorithm that MPI appears to use."""
    first = ranks[0]
    if first.mpi is None:
        return
    big = [sample for sample in samples if sample.n_bytes == SIZES_BYTES[-1]]
    parts = []
    for scope in ("node", "cross"):
        if in_scope := [sample for sample in big if sample.scope == scope]:
            parts.append(f"{_TITLES[scope]} {_describe_mpi_transport(scope, in_scope[0])}")
    settings = [f"{name}={value}" for name, value in first.settings.items()]
    unset = "no transport set in the environment"
    parts.append(f"set: {join_truncated(settings, shown=6)}" if settings else unset)
    if libraries := first.mpi.transports:
        parts.append(f"in memory: {', '.join(libraries)}")
    values = {"settings": first.settings, "libraries": libraries, "fabric": first.fabric}
    yield Finding("transport", "ok", "; ".join(parts), values=values)
    if samples:
        yield Finding("algorithm", "ok", f"all-reduce: {' '.join(samples[0].algorithm.split())}")


def has_used_rdma(samples: Sequence[AllreduceTiming], ranks: Sequence[Facts]) -> bool:
    """Return True if there is a fabric, and the all-reduce between nodes bypassed the kernel."""
    big = [each for each in samples if each.scope == "cross" and each.n_bytes == SIZES_BYTES[-1]]
    has_bypassed = any(sum(each.interface_shares.values()) < _MIN_TCP_SHARE for each in big)
    return has_bypassed and all(rank.fabric for rank in ranks)


def _time_allreduces(scope: str, comm: Communicator) -> list[AllreduceTiming]:
    """Benchmark all-reduces of 8 bytes, 1 MiB and 4 MiB on one communicator. Collective."""
    samples = []
    for n_bytes in SIZES_BYTES:
        buffer = np.zeros(n_bytes // 4, np.float32)
        comm.allreduce(buffer)  # opens the connections
        began_s = time.perf_counter()
        comm.allreduce(buffer)
        # All ranks of the group must make the same number of calls.
        longest = np.array([time.perf_counter() - began_s])
        comm.allreduce(longest, "max")
        calls_in_budget = _BUDGET_S / max(longest[0], 1e-6)
        repeats = int(min(_MAX_REPEATS, max(2, calls_in_budget)))
        before = _read_interface_tx_bytes()
        calls_s = []
        for _ in range(repeats):
            began_s = time.perf_counter()
            comm.allreduce(buffer)
            calls_s.append(time.perf_counter() - began_s)
        after = _read_interface_tx_bytes()
        median_s = np.array([median(calls_s)])
        comm.allreduce(median_s, "max")
        sent = repeats * 2 * (comm.size - 1) / comm.size * buffer.nbytes
        carried = {name: after[name] - before[name] for name in after if name in before}
        shares = {name: round(n / sent, 3) for name, n in carried.items() if n > _MIN_SHARE * sent}
        host = comm.topology.hosts[0]
        seconds = float(median_s[0])
        sample = AllreduceTiming(scope, host, comm.size, n_bytes, seconds, comm.algorithm, shares)
        samples.append(sample)
    return samples


def _diagnose_slow_allreduce(
    scope: str, small: AllreduceTiming, big: AllreduceTiming, ranks: Sequence[Facts]
) -> tuple[Severity, str]:
    """Decide whether measured all-reduces are too slow, and return a severity and a fix.

    It warns of TCP-like bandwidth between nodes that have a fast interconnect, and of high latency
    within a node.
    """
    fabric = next((rank.fabric[0] for rank in ranks if rank.fabric), None)
    if scope == "cross" and fabric and big.bus_bandwidth_mb_s < _TCP_MB_S:
        return "warning", (
            f"there is {fabric}, yet this is no more than TCP gives: use the site's MPI (in a "
            "container the bind model, docs/guides/apptainer.md), or name its transport (UCX_TLS, "
            "FI_PROVIDER)"
        )
    if scope == "node" and small.seconds > _SLOW_LATENCY_S:
        return "warning", (
            "small messages wait for a core: fewer ranks per node, or with Open MPI "
            "OMPI_MCA_mpi_yield_when_idle=1"
        )
    return "ok", ""


def _describe_mpi_transport(scope: str, sample: AllreduceTiming) -> str:
    if sample.interface_shares:
        return f"over {'+'.join(sorted(sample.interface_shares))} (kernel TCP)"
    return "through shared memory" if scope == "node" else "past the kernel's network (RDMA)"


def _format_bandwidth(mb_per_s: float) -> str:
    return f"{mb_per_s / 1e3:.3g} GB/s" if mb_per_s >= 1e3 else f"{mb_per_s:.3g} MB/s"


def _read_interface_tx_bytes() -> dict[str, int]:
    """Return the bytes sent so far by each network interface, or {} if unavailable. Local."""
    try:
        lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]  # without the header
    except OSError:
        return {}
    sent_bytes = {}
    for line in lines:
        name, _, counters = line.partition(":")
        columns = counters.split()
        if len(columns) > _SENT_BYTES_COLUMN:
            sent_bytes[name.strip()] = int(columns[_SENT_BYTES_COLUMN])
    return sent_bytes
