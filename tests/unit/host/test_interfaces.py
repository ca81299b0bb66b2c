"""What hpctrain concludes from the files in which Linux describes a network interface."""

from __future__ import annotations

import socket

import pytest

from hpctrain.host import interfaces

DEVICES = {
    "eth0": (1000, "device"),
    "eth1": (10000, "device"),
    "eth2": (5000, "device"),
    "eth3": (5000, "device"),
    "tun0": (10000, ""),
    "tap0": (10, ""),
    "veth0": (10000, ""),
    "wireguard": (-1, ""),
    "vxlan": (1000, "lower_eth0"),
    "vlan": (10000, "lower_eth1"),
    "bond": (10000, "lower_eth2 lower_eth3"),
    "macvlan": (25000, ""),  # in a container, which does not see the parent
    "br0": (10000, "bridge brif/eth0 brif/veth0"),
    "br1": (10000, "bridge brif/bond brif/tap0"),
    "br2": (10000, "bridge brif/tun0"),
}
"""The reported speed of each device, and the entries of its folder."""


@pytest.mark.parametrize(
    ("name", "mbit_s", "is_virtual"),
    [
        ("eth1", 10000, False),
        ("tun0", 0, True),
        ("tap0", 0, True),
        ("veth0", 0, True),
        ("wireguard", 0, True),
        ("vxlan", 1000, True),
        ("vlan", 10000, False),
        ("bond", 10000, False),
        ("macvlan", 25000, True),
        ("br0", 1000, False),
        ("br1", 10000, False),
        ("br2", 0, True),
    ],
)
def test_a_made_up_speed_is_not_believed(name, mbit_s, is_virtual, tmp_path, monkeypatch):
    for device, (speed, entries) in DEVICES.items():
        for entry in ["", *entries.split()]:
            (tmp_path / device / entry).mkdir(parents=True)
        (tmp_path / device / "speed").write_text(f"{speed}\n")
        (tmp_path / device / "uevent").write_text(f"DEVTYPE={device}\nINTERFACE={device}\n")
    monkeypatch.setattr(interfaces, "_DEVICES", tmp_path)
    monkeypatch.setattr(interfaces, "find_virtual_bridges", list)
    monkeypatch.setattr(interfaces, "_ask_kernel", lambda *_: bytes(256))
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(2, name)])
    (found,) = interfaces.list_interfaces()
    assert (found.mbit_s, found.is_virtual) == (mbit_s, is_virtual)
    assert found.is_bridge == name.startswith("br")
