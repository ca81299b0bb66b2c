"""What a job concludes from the probe of its networks, and what its script does with that."""

from __future__ import annotations

import json
import socket
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from hpctrain.host.interfaces import Interface
from hpctrain.launch.restart.network_probe import choose_network
from hpctrain.launch.submit import render_job_script
from hpctrain.transport import link_probe
from hpctrain.transport.link_probe import Link, ProbedNode, list_ring_peers
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import CHAIN, SLURM

SPEEDS = {"eth0": 1000, "eth1": 9000}


def probed(
    n_nodes,
    fails=lambda name, source, target: False,
    speeds=SPEEDS,
    named=("eth1",),
    how="unreachable",
):
    """Return the results of nodes with these networks, on which the given links fail."""
    nodes = []
    for n in range(n_nodes):
        interfaces = [Interface(name, f"10.{name[-1]}.0.{n}", f"net{name[-1]}") for name in speeds]
        node = ProbedNode(f"n{n}", interfaces, named=list(named))
        for name, mbit_s in speeds.items():
            for peer in list_ring_peers(n, n_nodes):
                works = Link(name, peer, "ok", mbit_s if peer == (n + 1) % n_nodes else 0)
                node.links.append(Link(name, peer, how) if fails(name, n, peer) else works)
        nodes.append(node)
    return nodes


def choose(nodes, *, spares=0, has_failed=False, **options):
    choice = choose_network(nodes, n_needed=len(nodes) - spares, has_failed=has_failed, **options)
    return choice.network, choice.left_out


def cut_off(*dead):
    return lambda name, source, target: name == "eth1" and (source in dead or target in dead)


@pytest.mark.parametrize("n_nodes", [2, 3, 1024])
def test_the_fastest_network_is_chosen_with_few_links_per_node(n_nodes):
    nodes = probed(n_nodes)
    assert choose(nodes) == choose(nodes, has_failed=True) == ("eth1", [])
    assert max(len(node.links) for node in nodes) <= 2 * len(SPEEDS)


def test_equal_networks_are_all_kept():
    assert choose(probed(4, speeds={"eth0": 9000, "eth1": 8000})) == ("eth0,eth1", [])


@pytest.mark.parametrize(
    ("tunnel_mbit_s", "reported", "expected"),
    [(720, 0, "eth1"), (950, 0, "eth1"), (720, 25000, "eth1"), (9000, 0, "tun0")],
)
def test_a_virtual_network_is_chosen_only_if_it_is_clearly_faster(
    tunnel_mbit_s, reported, expected
):
    nodes = probed(3, speeds={"tun0": tunnel_mbit_s, "eth1": 940})
    for node in nodes:
        tunnel, adapter = node.interfaces
        node.interfaces[0] = replace(tunnel, is_virtual=True, mbit_s=reported)
        node.interfaces[1] = replace(adapter, mbit_s=1000)
    assert choose(nodes) == (expected, [])


def test_equal_networks_of_unknown_speed_are_listed_with_the_faster_one_first():
    assert choose(probed(4, speeds={"eth0": 8000, "eth1": 9000})) == ("eth1,eth0", [])


def test_a_network_of_two_islands_is_not_chosen():
    nodes = probed(8, lambda name, source, target: name == "eth1" and source // 4 != target // 4)
    assert choose(nodes) == choose(nodes, has_failed=True) == ("eth0", [])


@pytest.mark.parametrize("dead", [(0,), (7,), (2, 4)])
def test_only_the_nodes_that_are_cut_off_are_left_out(dead):
    nodes = probed(8, cut_off(*dead))
    names = [f"n{n}" for n in dead]
    assert choose(nodes) == ("eth0", []), "all nodes are needed"
    assert choose(nodes, spares=2) == choose(nodes, has_failed=True) == ("eth1", names)


def test_a_dead_link_on_a_network_that_nobody_uses_drops_no_node():
    assert choose(probed(4, cut_off(1), named=["eth0"]), has_failed=True) == ("eth0", [])


@pytest.mark.parametrize("n_nodes", [2, 3, 5, 6])
def test_no_set_of_firewalls_drops_a_node(n_nodes):
    for mask in range(1 << n_nodes):
        nodes = probed(n_nodes, lambda name, source, target, mask=mask: mask >> target & 1)
        network, left_out = choose(nodes, spares=1, has_failed=True)
        assert (network in ("eth1", ""), left_out) == (True, []), bin(mask)


@pytest.mark.parametrize(
    "fails", [cut_off(2), lambda name, source, target: (name, source, target) == ("eth1", 2, 3)]
)
def test_blocked_ports_on_the_fast_network_leave_the_choice_to_mpi_until_it_fails(fails):
    nodes = probed(8, fails, how="blocked")
    assert choose(nodes) == choose(nodes, has_failed=True) == ("", [])
    assert choose(nodes, has_failed=True, cannot_connect=True) == ("eth0", [])


def test_an_unplugged_network_of_all_nodes_drops_none():
    nodes = probed(4, lambda name, *_: name == "eth0", named=SPEEDS)
    for node in nodes:
        node.interfaces[0] = replace(node.interfaces[0], has_link=False)
    assert choose(nodes, has_failed=True) == ("eth1", [])


def test_a_network_whose_interfaces_differ_in_name_is_selected_by_its_subnet():
    nodes = probed(3)
    nodes[2].interfaces[1] = replace(nodes[2].interfaces[1], name="ens5")
    nodes[2].links = [
        replace(each, interface=each.interface.replace("eth1", "ens5")) for each in nodes[2].links
    ]
    assert choose(nodes) == ("net1", [])


def test_the_probe_contacts_no_address_that_its_own_node_has(monkeypatch):
    monkeypatch.setattr(socket, "create_connection", lambda *_: pytest.fail("it has connected"))
    shared = [Interface("usb0", "192.0.2.1", "192.0.2.0/24")]
    links = link_probe.probe_links(ProbedNode("n0", shared), {1: ProbedNode("n1", shared)})
    assert links == [Link("usb0", 1, "unreachable")]


@pytest.mark.slow
@pytest.mark.parametrize("given", ["", "ib0"])
def test_the_job_passes_its_choice_to_the_ranks_but_not_to_its_successor(given, tmp_path):
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("sbatch", '#!/bin/bash\necho "${HPCTRAIN_NETWORK-}" >"$FAKE/inherited"')
    (fakes.folder / "0").mkdir()
    for n, node in enumerate(probed(3, cut_off(0))):
        Path(fakes.folder, f"0/{n}.result").write_text(json.dumps(asdict(node)))
    (fakes.bin / "job-script").rename(fakes.bin / "real")
    wrapper = """#!/bin/bash
    case $1 in
        begin) echo "$(real "$@") probes_network=yes" ;;
        links) mkdir -p "${2#folder=}"; cp -r "$FAKE/0" "${2#folder=}" ;;
        *) real "$@" ;;
    esac"""
    fakes.add("job-script", wrapper)
    (tmp_path / CHAIN.folder).mkdir(parents=True)
    fakes.plan("saves:75")
    script = render_job_script(replace(CHAIN, nodes=2, spare=1), SLURM)
    variables = {"HPCTRAIN_NETWORK": given} if given else {}
    code, log = fakes.run(script, tmp_path, SLURM_JOB_NODELIST="n0,n1,n2", **variables)
    assert code == 75, log
    assert "eth1 does not connect n0" in log
    assert "--nodelist=n1,n2" in fakes.recorded_argv("launcher")
    assert fakes.environment()["HPCTRAIN_NETWORK"] == (given or "eth1")
    assert (fakes.folder / "inherited").read_text() == f"{given}\n"
    assert not list(tmp_path.glob("runs/run.job/*.network"))
