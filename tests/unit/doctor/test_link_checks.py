"""When `doctor` warns that MPI may use the slower of two networks."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from hpctrain.doctor.link_checks import judge_links
from hpctrain.doctor.network_bandwidth import SIZES_BYTES, AllreduceTiming, has_used_rdma
from hpctrain.host.interfaces import Interface
from hpctrain.transport.link_probe import Link, ProbedNode

SPEEDS = {"eth0": 940, "ib0": 20000}


@pytest.mark.parametrize(
    ("fabric", "shares", "warnings"),
    [
        pytest.param(["mlx5_0"], {}, [], id="healthy InfiniBand"),
        pytest.param(["mlx5_0"], {"eth0": 0.08}, [], id="other traffic"),
        pytest.param(["mlx5_0"], {"eth0": 0.1, "ib0": 0.9}, ["network_choice"], id="IP over IB"),
        pytest.param([], {"eth0": 1.02}, ["network_choice"], id="Ethernet"),
        pytest.param([], {}, ["network_choice"], id="no counters"),
    ],
)
def test_the_slower_network_is_a_warning_only_if_mpi_uses_tcp(fabric, shares, warnings):
    nodes = [
        ProbedNode(
            f"n{n}",
            [Interface(name, f"10.{k}.0.{n}", f"10.{k}.0.0/24") for k, name in enumerate(SPEEDS)],
            links=[Link(name, 1 - n, "ok", mbit_s) for name, mbit_s in SPEEDS.items()],
        )
        for n in range(2)
    ]
    samples = [
        AllreduceTiming("node", "n0", 2, SIZES_BYTES[-1], 1e-3, "ring", {}),
        AllreduceTiming("cross", "n0", 2, SIZES_BYTES[-1], 1e-3, "ring", shares),
    ]
    uses_rdma = has_used_rdma(samples, [SimpleNamespace(fabric=fabric)] * 2)
    findings = list(judge_links(nodes, list(SPEEDS), [], uses_rdma=uses_rdma))
    assert [finding.check for finding in findings if finding.level != "ok"] == warnings
