"""Lists this node's network interfaces and routes. Nothing here sends a packet."""

from __future__ import annotations

import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_DEVICES = Path("/sys/class/net")
# Requests and a flag of Linux's ioctl for interfaces, from netdevice(7).
_SIOCGIFFLAGS = 0x8913
_SIOCGIFADDR = 0x8915
_SIOCGIFNETMASK = 0x891B
_IFF_RUNNING = 0x40
_MAX_USB_MBIT_S = 10_000
_VIRTUAL_PORTS = ("veth", "vnet", "tap", "virbr")
"""Name prefixes of the ports that containers and virtual machines have on their host's bridge."""
_MADE_UP_MBIT_S = (10, 10_000)
"""The fixed speeds of tun, tap and veth devices, whatever carries their packets."""
_TUNNEL_TYPES = {"DEVTYPE=vxlan", "DEVTYPE=geneve"}
"""Lines in the `uevent` file of the tunnels that Linux may list as stacked on an adapter."""


@dataclass(frozen=True)
class Interface:
    """A network interface that has an address."""

    name: str
    address: str
    subnet: str
    """The address's network, such as 10.1.0.0/16."""
    has_link: bool = True
    """False if the interface is turned off, or has no carrier."""
    mbit_s: int = 0
    """The speed that the driver reports, which may be wrong, or 0 if it is unknown."""
    mtu: int = 0
    is_virtual: bool = False
    """True for a tunnel or a container's link, but not for a bond, VLAN or bridge of adapters."""
    is_bridge: bool = False

    def describe(self) -> str:
        """Return the name with the reported speed, such as "eth0 (10 Gbit/s)"."""
        return f"{self.name} ({format_speed(self.mbit_s)})" if self.mbit_s else self.name

    def matches(self, names_and_subnets: Iterable[str]) -> bool:
        """Return True if one of the texts is this interface's name, or a subnet that holds it."""
        for text in map(str.strip, names_and_subnets):
            if text == self.name:
                return True
            with suppress(ValueError):  # the text is another name
                if ipaddress.ip_address(self.address) in ipaddress.ip_network(text, strict=False):
                    return True
        return False


def format_speed(mbit_s: float) -> str:
    """Format a link's speed, such as "100 Mbit/s" or "2.5 Gbit/s"."""
    return f"{mbit_s / 1000:.3g} Gbit/s" if mbit_s >= 999.5 else f"{mbit_s:.3g} Mbit/s"


def list_interfaces() -> list[Interface]:
    """Return the interfaces that may lead to other nodes, which excludes virtual bridges.

    They have IPv4 addresses, unless this node has only IPv6.
    """
    excluded = {"lo", *find_virtual_bridges()}
    names = [name for _, name in socket.if_nameindex() if name not in excluded]
    addresses = _read_ipv4_addresses(names) or _read_ipv6_addresses(names)
    interfaces = []
    for name, text in addresses.items():
        address = ipaddress.ip_interface(text)
        (flags,) = struct.unpack_from("H", _ask_kernel(_SIOCGIFFLAGS, name), 16)
        interface = Interface(
            name,
            str(address.ip),
            str(address.network),
            has_link=bool(flags & _IFF_RUNNING),
            mbit_s=_read_speed(name),
            mtu=_read_number(name, "mtu"),
            is_virtual=_is_virtual(name),
            is_bridge=(_DEVICES / name / "bridge").exists(),
        )
        interfaces.append(interface)
    return interfaces


def find_virtual_bridges(interfaces: Path = _DEVICES) -> list[str]:
    """Return the network bridges that connect only containers and virtual machines."""
    names = []
    for bridge in sorted(interfaces.glob("*/bridge")):
        ports = [port.name for port in bridge.with_name("brif").glob("*")]
        if all(port.startswith(_VIRTUAL_PORTS) for port in ports):
            names.append(bridge.parent.name)
    return names


def find_dead_ends(interfaces: Sequence[Interface]) -> list[Interface]:
    """Return the interfaces that evidently lead to no other node, if there are better ones. Pure.

    A service processor's USB link has a link-local address. So may a direct cable between two
    nodes, but that is faster than their other interfaces.
    """
    linked = [interface for interface in interfaces if interface.has_link]
    ordinary = [interface for interface in linked if not interface.matches(["169.254.0.0/16"])]
    if not ordinary:
        return []
    best_mbit_s = max(interface.mbit_s for interface in ordinary) or _MAX_USB_MBIT_S
    cables = [interface for interface in linked if interface.mbit_s > best_mbit_s]
    return [interface for interface in interfaces if interface not in ordinary + cables]


def find_interface_toward(host: str, interfaces: Sequence[Interface]) -> Interface | None:
    """Return the interface that leads to a host, or None if that is none of the listed ones."""
    with suppress(OSError):
        for family, kind, _, _, target in socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as sock:
                sock.connect(target)  # for UDP, this only looks up the route
                source = sock.getsockname()[0]
                for interface in interfaces:
                    if interface.address == source:
                        return interface
    return None


def has_useless_host_name() -> bool:
    """Return True if this node's name leads to the loopback, as on Debian, or to no address."""
    try:
        *_, first = socket.getaddrinfo(socket.gethostname(), 1, type=socket.SOCK_STREAM)[0]
    except OSError:
        return True
    return ipaddress.ip_address(first[0]).is_loopback


def _read_ipv4_addresses(names: Iterable[str]) -> dict[str, str]:
    addresses = {}
    for name in names:
        with suppress(OSError):  # the interface has no IPv4 address
            # Bytes 20 to 23 of struct ifreq are sin_addr.
            address = socket.inet_ntoa(_ask_kernel(_SIOCGIFADDR, name)[20:24])
            mask = socket.inet_ntoa(_ask_kernel(_SIOCGIFNETMASK, name)[20:24])
            addresses[name] = f"{address}/{mask}"
    return addresses


def _read_ipv6_addresses(names: Sequence[str]) -> dict[str, str]:
    addresses = {}
    with suppress(OSError):  # the kernel has no IPv6
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            digits, _, prefix, scope, _, name = line.split()
            if name in names and scope == "00":  # a global address
                addresses[name] = f"{ipaddress.IPv6Address(int(digits, 16))}/{int(prefix, 16)}"
    return addresses


def _ask_kernel(request: int, name: str) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        return fcntl.ioctl(sock, request, struct.pack("256s", name.encode()))


def _is_virtual(name: str) -> bool:
    """Return True unless the interface is an adapter, or a bond, VLAN or bridge on top of one."""
    if (_DEVICES / name / "device").exists():
        return False
    with suppress(OSError):  # a container may lack /sys
        if _TUNNEL_TYPES.intersection((_DEVICES / name / "uevent").read_text().split()):
            return True
    return all(map(_is_virtual, _list_lower_devices(name)))


def _read_speed(name: str) -> int:
    """Return the interface's reported speed in Mbit/s, or 0 if that is missing or made up."""
    reported = _read_number(name, "speed")
    if reported not in _MADE_UP_MBIT_S or (_DEVICES / name / "device").exists():
        return reported
    # A bridge repeats the speed of its fastest port, which may be a container's. A bond adds them.
    speeds = [_read_speed(lower) for lower in _list_lower_devices(name)]
    return min(reported, sum(speeds))


def _list_lower_devices(name: str) -> set[str]:
    """Return a bridge's ports, a bond's members, or the parent of a VLAN or tunnel."""
    ports = {port.name for port in (_DEVICES / name).glob("brif/*")}
    return ports | {link.name.removeprefix("lower_") for link in (_DEVICES / name).glob("lower_*")}


def _read_number(name: str, file: str) -> int:
    """Return a number that the interface's driver reports, or 0 if it reports none."""
    try:
        return max(int((_DEVICES / name / file).read_text()), 0)
    except (OSError, ValueError):
        return 0
