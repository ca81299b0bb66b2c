"""The layout of a virtual cluster: node names, addresses, switches, link rates and folders."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

HEAD, CORE = "head", "core"
NETWORK = "10.77.0.0/24"
_PREFIX = "10.77.0."
DATA_NETWORK = "10.78.0.0/24"
BRIDGE = "172.17.0.1/16"
"""Address of the unconnected bridge that container engines create on every machine."""
OWN_NAMES = ("address", "loopback", "missing")
_UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}


def bits_per_s(rate: str) -> float | None:
    """A rate as a number, None where there is no limit.

    Raises:
        ValueError: it is none.
    """
    if rate == "none":
        return None
    parsed = re.fullmatch(r"(\d+(?:\.\d+)?)(kbit|mbit|gbit)", rate)
    if not parsed or float(parsed[1]) <= 0:
        raise ValueError(f'rate = "{rate}": allowed is e.g. "1gbit", "100mbit" or "none"')
    return float(parsed[1]) * _UNITS[parsed[2]]


@dataclass(frozen=True)
class Plan:
    """One cluster; written to its folder so that every process of it reads the same."""

    folder: str
    """State of the cluster: sockets, logs, private folders of the nodes. Seen by all nodes."""
    nodes: int = 4
    rate: str = "1gbit"
    """Rate of each node's link in each direction: kbit, mbit or gbit per second, or "none"."""
    switches: int = 1
    """Number of switches; each connects an equal number of consecutive nodes."""
    uplink: str = "none"
    """Rate of the link from each switch to the others and to the head."""
    data_rate: str = ""
    """Rate of a second, data-only link per node; empty: one link.

    This models clusters whose host names belong to a slow network. The nodes then also have a
    bridge like those of container engines.
    """
    shared: tuple[str, ...] = field(default=())
    """Folders below /tmp that all nodes see; all else below /tmp is private to each node."""
    mpi_folder: str = ""
    """Folder of an environment of `mpi_environments`; empty: the MPI on PATH."""
    own_name: str = "address"
    """What a node's own name leads to in its hosts file: its "address", the "loopback" as on Debian
    and Ubuntu, or nothing for "missing"."""

    def __post_init__(self) -> None:
        if not 1 <= self.nodes <= 64:
            raise ValueError(f"nodes = {self.nodes}: a virtual cluster has 1 to 64")
        if not 1 <= self.switches <= self.nodes:
            raise ValueError(f"switches = {self.switches}: {self.nodes} nodes have 1 to as many")
        if self.switches == 1 and self.uplink != "none":
            raise ValueError(f'uplink = "{self.uplink}" is between switches, and there is one')
        if self.own_name not in OWN_NAMES:
            raise ValueError(f'own_name = "{self.own_name}": allowed are {", ".join(OWN_NAMES)}')
        _ = bits_per_s(self.rate), bits_per_s(self.uplink), bits_per_s(self.data_rate or "none")

    @property
    def names(self) -> list[str]:
        return [f"node{number}" for number in range(1, self.nodes + 1)]

    def switch(self, name: str) -> str:
        """Return a node's switch: "leaf1", "leaf2", ..., or "core" (one switch, or the head)."""
        if name == HEAD or self.switches == 1:
            return CORE
        return f"leaf{self.names.index(name) * self.switches // self.nodes + 1}"

    def bits_between(self, source: str, other: str) -> float | None:
        """Rate of the slowest link between two nodes, None where none is limited."""
        rates = [self.rate] if {source, other} != {HEAD} else []
        if self.switch(source) != self.switch(other):
            rates.append(self.uplink)
        limits = [limit for rate in rates if (limit := bits_per_s(rate)) is not None]
        return min(limits, default=None)

    def address(self, name: str) -> str:
        if name == HEAD:
            return f"{_PREFIX}254"
        return f"{_PREFIX}{self.names.index(name) + 1}"

    def hosts_text(self, node: str = HEAD) -> str:
        """/etc/hosts of a node."""
        addresses = {name: self.address(name) for name in [*self.names, HEAD]}
        if node != HEAD and self.own_name == "loopback":
            addresses[node] = "127.0.1.1"
        elif node != HEAD and self.own_name == "missing":
            del addresses[node]
        rows = ["127.0.0.1 localhost", *(f"{at} {name}" for name, at in addresses.items())]
        return "\n".join(rows) + "\n"

    def path(self, *parts: str) -> Path:
        return Path(self.folder, *parts)

    @property
    def slurm_conf(self) -> Path:
        """Path of SLURM's configuration, which exists once SLURM has been started."""
        return self.path("slurm", "slurm.conf")

    def pid(self, name: str) -> int | None:
        """Process 1 of a node, as numbered inside the cluster; None while the node is down."""
        try:
            return int(self.path("pids", name).read_text())
        except FileNotFoundError:
            return None

    def save(self) -> None:
        self.path("plan.json").write_text(json.dumps(asdict(self), indent=1))

    @staticmethod
    def load(folder: str) -> Plan:
        parsed = json.loads(Path(folder, "plan.json").read_text())
        return Plan(**parsed | {"shared": tuple(parsed["shared"])})
