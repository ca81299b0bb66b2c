"""Which network MPI and Gloo are told to use. tests/cluster/test_networks.py has real ones."""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from unittest import mock

import pytest

from hpctrain.errors import UsageError
from hpctrain.host.interfaces import Interface, find_dead_ends
from hpctrain.host.launcher_env import is_single_node
from hpctrain.transport import network_choice
from hpctrain.transport.failure_detection.watchdog import read_first_exchange_limit_s
from hpctrain.transport.openmpi_tuning import choose_mca_params

SLOW = Interface("eth0", "10.1.0.1", "10.1.0.0/16", mbit_s=1000)
FAST = Interface("eth1", "10.2.0.1", "10.2.0.0/16", mbit_s=25000)
UCX = "UCX_NET_DEVICES"
BRIDGES = "UCX_TCP_BRIDGE_ENABLE"
OPEN_MPI = "OMPI_MCA_btl_tcp_if_include"
GLOO = "GLOO_SOCKET_IFNAME"


@pytest.fixture(autouse=True)
def _two_networks(monkeypatch):
    monkeypatch.setattr(network_choice, "list_interfaces", lambda: [SLOW, FAST])
    monkeypatch.setattr(network_choice, "has_fast_fabric", lambda _: False)
    monkeypatch.setattr(network_choice, "find_interface_toward", lambda *_: SLOW)
    with mock.patch.dict(os.environ, clear=True):
        yield


def export(*files, **variables):
    os.environ.update(variables)
    network_choice.export_selected_network(files)
    network_choice.export_gloo_interface()
    return os.environ


@pytest.mark.parametrize("given", ["eth1", "10.2.0.0/16", "ib0, 10.2.3.4/16"])
def test_one_variable_selects_the_network_of_all_libraries(given):
    env = export(HPCTRAIN_NETWORK=given)
    assert {env[name] for name in (OPEN_MPI, GLOO, "UCX_NET_DEVICES", "FI_TCP_IFACE")} == {"eth1"}
    assert not [name for name in env if "NCCL" in name]


def test_a_network_that_the_node_lacks_is_refused():
    with pytest.raises(UsageError, match=r"ib0: .* only eth0 \(10.1.0.0/16\), eth1"):
        export(HPCTRAIN_NETWORK="ib0")


@pytest.mark.parametrize("name", [OPEN_MPI, GLOO, "UCX_NET_DEVICES", "FI_TCP_IFACE"])
def test_a_librarys_own_variable_wins(name):
    assert export(HPCTRAIN_NETWORK="eth1", **{name: "eth0"})[name] == "eth0"


def test_a_sites_file_wins_and_a_fabric_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(network_choice, "has_fast_fabric", lambda _: True)
    file = tmp_path / "mca-params.conf"
    file.write_text("btl_tcp_if_exclude = lo,10.2.0.0/16\n")
    assert set(export(file, HPCTRAIN_NETWORK="eth1")) & {OPEN_MPI, "UCX_NET_DEVICES"} == set()
    assert network_choice.find_mpi_interfaces([SLOW, FAST], [file], is_open_mpi=True) == [SLOW]


@pytest.mark.parametrize(
    ("variables", "ucx_devices"),
    [
        ({}, None),
        ({"FI_PROVIDER": "tcp"}, None),
        ({"OMPI_MCA_pml": "ob1"}, None),
        ({UCX: "mlx5_0:1,mlx5_1:1"}, "mlx5_0:1,mlx5_1:1"),
        ({"UCX_TLS": "rc,tcp,sm"}, None),
        ({"UCX_TLS": "^tcp"}, None),
        ({"UCX_TLS": "^ud"}, None),
        ({"UCX_TLS": "tcp,self,sm,cuda_copy"}, "eth1"),
        ({"UCX_TLS": "^ib"}, "eth1"),
    ],
)
def test_beside_an_rdma_port_tcp_follows_the_choice_and_ucx_keeps_the_fabric(
    variables, ucx_devices, monkeypatch
):
    monkeypatch.setattr(
        network_choice, "has_fast_fabric", lambda env: env.get("OMPI_MCA_pml") != "ob1"
    )
    env = export(HPCTRAIN_NETWORK="eth1", **variables)
    assert env["FI_TCP_IFACE"] == env["MPIR_CVAR_NEMESIS_TCP_NETWORK_IFACE"] == "eth1"
    assert env.get(UCX) == ucx_devices


@pytest.mark.parametrize(
    ("network", "variables", "expected"),
    [
        ("eth0", {}, ("eth0", None)),
        ("br0", {}, ("br0", "y")),
        ("eth0,br0", {}, ("eth0,br0", "y")),
        ("br0", {BRIDGES: "YES"}, ("br0", "YES")),
        ("br0", {BRIDGES: "n"}, (None, "n")),
        ("br0,eth0", {BRIDGES: "n"}, ("eth0", "n")),
        ("br0", {UCX: "eth0"}, ("eth0", None)),
    ],
)
def test_ucx_is_told_to_use_only_a_bridge_that_it_accepts(
    network, variables, expected, monkeypatch
):
    bridge = replace(FAST, name="br0", is_bridge=True)
    monkeypatch.setattr(network_choice, "list_interfaces", lambda: [SLOW, bridge])
    env = export(HPCTRAIN_NETWORK=network, **variables)
    assert (env.get(UCX), env.get(BRIDGES)) == expected


@pytest.mark.parametrize(
    ("own_name", "route", "variables", "expected"),
    [
        (FAST, SLOW, {}, None),
        pytest.param(None, SLOW, {}, None, id="a second address of an interface"),
        ("loopback", SLOW, {}, "eth0"),
        ("loopback", SLOW, {GLOO: "eth1"}, "eth1"),
        (FAST, FAST, {"HPCTRAIN_NETWORK": "eth0,eth1"}, None),
        (SLOW, FAST, {"HPCTRAIN_HOST": "eth1"}, "eth1"),
        pytest.param(FAST, SLOW, {"HPCTRAIN_HOST": "eth0"}, None, id="never a slower one"),
    ],
)
def test_gloo_leaves_the_host_names_network_only_for_a_reason(
    own_name, route, variables, expected, monkeypatch
):
    is_useless = own_name == "loopback"
    monkeypatch.setattr(network_choice, "has_useless_host_name", lambda: is_useless)
    routes = {socket.gethostname(): None if is_useless else own_name, "rank0": route}
    monkeypatch.setattr(network_choice, "find_interface_toward", lambda host, _: routes[host])
    os.environ.update(variables)
    network_choice.export_gloo_interface("rank0")
    assert os.environ.get(GLOO) == expected


def test_unplugged_and_link_local_interfaces_are_dead_ends_but_a_fast_cable_is_not():
    unplugged = Interface("eth2", "10.3.0.1", "10.3.0.0/16", has_link=False)
    usb = Interface("usb0", "169.254.3.1", "169.254.3.0/24", mbit_s=1000)
    cable = Interface("eth3", "169.254.9.1", "169.254.0.0/16", mbit_s=200000)
    assert find_dead_ends([SLOW, unplugged, usb, cable]) == [unplugged, usb]
    assert find_dead_ends([usb]) == []


def test_mixed_networks_keep_the_eager_limit_but_can_receive_from_nodes_that_raise_it():
    variables = choose_mca_params("Open MPI v5.0", {}, [], mixes_networks=True).variables
    assert "OMPI_MCA_btl_tcp_eager_limit" not in variables
    assert int(variables["OMPI_MCA_btl_tcp_max_send_size"]) > 2 << 20


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, 45),
        ({"HPCTRAIN_STALL": "1800"}, 45),
        ({"HPCTRAIN_STALL": "0"}, None),
        ({"HPCTRAIN_HEARTBEAT_TIMEOUT": "0"}, None),
        ({"HPCTRAIN_HEARTBEAT_TIMEOUT": "10m"}, 600),
        ({"HPCTRAIN_HEARTBEAT_TIMEOUT": "5"}, 45),
    ],
)
def test_the_first_exchanges_limit_follows_the_watchdogs_settings(variables, expected):
    os.environ.update(variables)
    assert read_first_exchange_limit_s() == expected


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("", True),
        ("OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_SIZE=2", True),
        ("OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_SIZE=1", False),
        ("SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=4 SLURM_STEP_NUM_NODES=1", True),
        ("SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=4 SLURM_STEP_NUM_NODES=2", False),
        ("PMIX_RANK=1", False),
    ],
)
def test_a_single_node_is_known_before_mpi_starts(variables, expected):
    os.environ.update(word.split("=") for word in variables.split())
    assert is_single_node() == expected
