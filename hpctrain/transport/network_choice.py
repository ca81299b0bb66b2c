"""Tells MPI over TCP and Gloo which network to use between nodes. Loads neither MPI nor torch.

HPCTRAIN_NETWORK names that network. A user sets it, or the job script after it has probed the
nodes. A library's own setting always wins, and InfiniBand, Slingshot and NCCL are left alone.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.host.interfaces import (
    Interface,
    find_dead_ends,
    find_interface_toward,
    has_useless_host_name,
    list_interfaces,
)
from hpctrain.transport.library_settings import read_ucx_settings
from hpctrain.transport.openmpi_tuning import has_fast_fabric, read_mca_param

NETWORK_ENV = "HPCTRAIN_NETWORK"
"""Environment variable that lists interfaces or subnets, separated by commas, the best first."""
HOST_ENV = "HPCTRAIN_HOST"
"""Environment variable that gives rank 0's address or interface; a site profile can set it."""
_GLOO_ENV = "GLOO_SOCKET_IFNAME"
_OPEN_MPI_ENV = "OMPI_MCA_btl_tcp_if_include"
_UCX_ENV = "UCX_NET_DEVICES"
_TCP_ONLY_ENVS = ("FI_TCP_IFACE", "FI_SOCKETS_IFACE", "MPIR_CVAR_NEMESIS_TCP_NETWORK_IFACE")
"""Variables that take one interface, and that have no effect on a fabric."""
_MPICH_ENVS = (_UCX_ENV, *_TCP_ONLY_ENVS)
"""The variables of the transports that MPICH and Intel MPI may use for TCP."""
_OTHER_MPICH_ENVS = ("I_MPI_HYDRA_IFACE", "HYDRA_IFACE", "MPIR_CVAR_CH3_INTERFACE_HOSTNAME")
_UCX_BRIDGE_ENV = "UCX_TCP_BRIDGE_ENABLE"
_UCX_LOCAL_TRANSPORTS = frozenset(
    {"self", "sm", "shm", "mm", "posix", "sysv", "cma", "knem", "xpmem"}
    | {"cuda", "cuda_copy", "cuda_ipc", "gdr_copy", "rocm", "rocm_copy", "rocm_ipc"}
)
"""The values in UCX_TLS for transports within a node."""


def select_interfaces(interfaces: Sequence[Interface]) -> list[Interface]:
    """Return the interfaces that HPCTRAIN_NETWORK names, in its order; none if it is unset.

    Raises:
        UsageError: It names none of them.
    """
    given = os.environ.get(NETWORK_ENV)
    if not given:
        return []
    selected = [each for text in given.split(",") for each in interfaces if each.matches([text])]
    if not selected:
        allowed = ", ".join(f"{each.name} ({each.subnet})" for each in interfaces)
        raise UsageError(
            f"{NETWORK_ENV}={given}: {socket.gethostname()} has no such interface or subnet, only "
            f"{allowed or 'the loopback'}. Name one that all nodes have, or unset the variable"
        )
    return list(dict.fromkeys(selected))


def export_selected_network(conf_files: Sequence[Path]) -> None:
    """Translate HPCTRAIN_NETWORK into MPI's own variables, just before MPI_Init. Local.

    Earlier would be too soon: Open MPI aborts if a script adds a choice of its own to this one.

    Args:
        conf_files: Open MPI's parameter files, in which a site may have chosen the interfaces.

    Raises:
        UsageError: This node has no such network.
    """
    selected = select_interfaces(list_interfaces())
    if not selected:
        return
    if not any(_read_open_mpi_lists(conf_files)):
        os.environ[_OPEN_MPI_ENV] = ",".join(interface.name for interface in selected)
    ucx_devices = read_ucx_settings(os.environ).get(_UCX_ENV)
    # An RDMA port, such as mlx5_0:1, is no choice of an interface for TCP.
    names_interface = ucx_devices and not all(":" in each for each in ucx_devices.split(","))
    if names_interface or any(name in os.environ for name in (*_TCP_ONLY_ENVS, *_OTHER_MPICH_ENVS)):
        return
    os.environ.update(dict.fromkeys(_TCP_ONLY_ENVS, selected[0].name))
    if ucx_devices is None and not _may_ucx_use_fabric():
        _export_ucx_devices(selected)


def export_gloo_interface(rank0_address: str = "") -> None:
    """Tell Gloo its interface, unless the host name's is right. Local; for several nodes.

    By default Gloo listens at the address of the node's host name. It moves to HPCTRAIN_NETWORK. It
    moves to the route to rank 0 if the name is useless, or for HPCTRAIN_HOST unless that is slower.

    Args:
        rank0_address: The address at which this node has reached rank 0, if it has.

    Raises:
        UsageError: This node has no network of the name in HPCTRAIN_NETWORK.
    """
    interfaces = list_interfaces()
    if _GLOO_ENV in os.environ or not interfaces:
        return
    default = find_interface_toward(socket.gethostname(), interfaces)
    route = find_interface_toward(rank0_address, interfaces) if rank0_address else None
    chosen = default
    if selected := select_interfaces(interfaces):
        chosen = default if default in selected else selected[0]
    elif rank0_address and has_useless_host_name():
        chosen = route or interfaces[0]  # rank 0's own node may know only the loopback's route
    elif route and os.environ.get(HOST_ENV):
        # A speed of 0 is unknown. If both are, the user's choice decides.
        may_be_slower = default and route.mbit_s and not 0 < default.mbit_s <= route.mbit_s
        chosen = default if may_be_slower else route
    if chosen and chosen != default:
        os.environ[_GLOO_ENV] = chosen.name


def find_mpi_interfaces(
    interfaces: Sequence[Interface], conf_files: Sequence[Path], *, is_open_mpi: bool
) -> list[Interface]:
    """Return the interfaces among which MPI chooses for TCP. Open MPI uses all of them."""
    if not is_open_mpi:
        settings = os.environ | read_ucx_settings(os.environ)
        listed = [name for env in _MPICH_ENVS for name in settings.get(env, "").split(",")]
        return [each for each in interfaces if each.matches(listed)] or list(interfaces)
    included, excluded = _read_open_mpi_lists(conf_files)
    if included:
        return [each for each in interfaces if each.matches(included.split(","))]
    if excluded:
        return [each for each in interfaces if not each.matches(excluded.split(","))]
    dead_ends = find_dead_ends(interfaces)
    return [each for each in interfaces if each not in dead_ends]


def find_named_interfaces(interfaces: Sequence[Interface], conf_files: Sequence[Path]) -> list[str]:
    """Return the names of the interfaces that any library has been told to use."""
    included, _ = _read_open_mpi_lists(conf_files)
    settings = os.environ | read_ucx_settings(os.environ)
    values = [settings.get(env, "") for env in (NETWORK_ENV, _GLOO_ENV, *_MPICH_ENVS)]
    listed = ",".join([included, *values]).split(",")
    return [interface.name for interface in interfaces if interface.matches(listed)]


def is_selected(used: Sequence[Interface]) -> bool:
    """Return True if HPCTRAIN_NETWORK names all of these interfaces, and so takes them as equal."""
    listed = os.environ.get(NETWORK_ENV, "").split(",")
    return all(interface.matches(listed) for interface in used)


def describe_network(used: Sequence[Interface]) -> str:
    """Describe the network between nodes in a few words, given MPI's interfaces for TCP."""
    text = " and ".join(interface.describe() for interface in used) or "no interface"
    if has_fast_fabric(os.environ):
        return f"the fabric where MPI supports it, and otherwise {text}"
    if not is_selected(used) and os.environ.get(NETWORK_ENV):
        text += ", as MPI has a setting of its own or was started by the script"
    elif not is_selected(used) and len(used) > 1:
        fastest = max(used, key=lambda interface: interface.mbit_s)
        is_known = any(interface.mbit_s < fastest.mbit_s for interface in used)
        example = f"{fastest.name} selects the fastest" if is_known else "NAME selects one"
        text += f"; {NETWORK_ENV}={example}"
    return text


def _may_ucx_use_fabric() -> bool:
    """Return True if UCX may use RDMA, which a list of interfaces would take away from it."""
    # Open MPI's settings do not rule out the fabric for UCX under MPICH or NCCL.
    if not has_fast_fabric({"OMPI_MCA_pml": "ucx"}):
        return False
    listed = read_ucx_settings(os.environ).get("UCX_TLS", "all")
    transports = set(listed.removeprefix("^").split(","))
    if listed.startswith("^"):
        return "ib" not in transports
    return transports - _UCX_LOCAL_TRANSPORTS != {"tcp"}


def _export_ucx_devices(selected: Sequence[Interface]) -> None:
    """Restrict UCX to these interfaces, without the bridges that its own setting forbids."""
    bridge_setting = read_ucx_settings(os.environ).get(_UCX_BRIDGE_ENV, "")
    if not bridge_setting and any(interface.is_bridge for interface in selected):
        # Since 1.16, UCX skips bridges by default, and MPI_Init fails if no device is left.
        bridge_setting = os.environ[_UCX_BRIDGE_ENV] = "y"
    allows_bridges = bridge_setting.lower() in ("y", "yes", "on", "1")
    if names := [each.name for each in selected if allows_bridges or not each.is_bridge]:
        os.environ[_UCX_ENV] = ",".join(names)


def _read_open_mpi_lists(conf_files: Sequence[Path]) -> tuple[str, str]:
    """Return the interfaces that Open MPI is told to include, and those to exclude."""
    return (
        read_mca_param("btl_tcp_if_include", os.environ, conf_files),
        read_mca_param("btl_tcp_if_exclude", os.environ, conf_files),
    )
