"""Makes Open MPI run big all-reduces as a ring, unless the site decided otherwise.

Open MPI's own choice at these sizes is not a ring between nodes and costs up to 2.1 times the
link's limit (docs/architecture.md). Its `tuned` component reads a file of rules when MPI starts:
from `RING_FROM_BYTES` on the ring runs, below it the library decides as always. In Open MPI 5 the
hierarchical component `han` would keep the all-reduce between nodes away from `tuned`, so it gets
a file of rules too, which hands big all-reduces of the whole communicator on to `tuned`. Where
Open MPI 4 launches a program of Open MPI 5 (an image on a host that is older), `han` hangs in the
first collective between nodes, so there it is switched off.

Bridges that container engines and virtual machines make have the same address on every node. Open
MPI takes them for ways between nodes, and waits for ever; they are left out.

Over TCP, Open MPI asks the receiver before it sends more than 64 KiB, and the answer waits behind
whatever else leaves that node: milliseconds per ring step on a loaded link. Ring steps of up to
`EAGER_BYTES` are therefore sent at once. Fabrics other than TCP have limits of their own.

Open MPI keeps messages within a node, and shared windows, in files of /dev/shm whose names anybody
can foretell, and takes a file that is there already. They go to a folder that only this user can
open. Its mpirun does the like with a folder in /tmp. Where hpctrain writes the command it names
another one (`launch/mpirun_session_dir.py`); where a person does, `check_session` can only refuse.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.transport.private_tmpdir import private_folder

RING_FROM_BYTES = 1 << 20
EAGER_BYTES = 2 << 20
_HEADER_BYTES = 4096
_OPEN_MPI_4_LAUNCHES = "OMPI_MCA_orte_launch"
"""What the mpirun of Open MPI 4 sets for its ranks. SLURM's pmix sets others that begin alike."""
_LEFT_OUT_ANYWAY = "127.0.0.1/8,sppp"
"""Open MPI's default of `btl_tcp_if_exclude`."""
_NOBODY = 65534
"""Owner, as a container shows it, of what belongs to the system outside."""
_INNER_PORTS = ("veth", "vnet", "tap")
"""How the ends of containers and virtual machines are called on the host."""


@dataclass(frozen=True)
class Tuning:
    """What to tell Open MPI before it starts, and what to tell people."""

    files: dict[str, str]
    """Variable -> text of the file that it must name."""
    variables: dict[str, str]
    """Further environment variables."""
    report: str
    """Which all-reduce runs, for people."""


_HCOLL = "OMPI_MCA_coll_hcoll_enable"


def tuned_rules(ring_from_bytes: int = RING_FROM_BYTES) -> str:
    """Text of a rules file for Open MPI's `coll/tuned` (read alike by 4.x and 5.0). Local.

    Algorithm 0 leaves a size to the library's decision; 4 is the ring.
    """
    return "\n".join(
        (
            "1  # one collective",
            "2  # all-reduce",
            "1  # one rule by number of ranks",
            "2  # from 2 ranks on",
            "2  # two rules by message size",
            "0 0 0 0  # from 0 bytes: the library's decision",
            f"{ring_from_bytes} 4 0 0  # ring, no fan-out, no segments",
            "",
        )
    )


def han_rules(ring_from_bytes: int = RING_FROM_BYTES) -> str:
    """Text of a rules file for Open MPI 5's `coll/han`: big all-reduces go to `tuned`. Local."""
    return "\n".join(
        (
            "1  # one collective",
            "allreduce",
            "1  # one topologic level",
            "2  # the whole communicator",
            "1  # one rule by number of nodes or ranks",
            "1  # from 1 on",
            "2  # two rules by message size",
            "0 han  # from 0 bytes: as without this file",
            f"{ring_from_bytes} tuned",
            "",
        )
    )


def choose(
    library: str,
    environ: Mapping[str, str],
    configuration: Sequence[Path],
    bridges: Sequence[str] = (),
    memory: Path | None = None,
) -> Tuning:
    """Decide from the library's version text and what the site set. Local.

    Args:
        library: MPI_Get_library_version's text.
        environ: The environment in which MPI will start.
        configuration: Open MPI's parameter files, see `configuration_files`.
        bridges: Network interfaces that lead to no other node, see `inner_bridges`.
        memory: Folder for files of shared memory, see `private_memory`.
    """
    version = re.search(r"Open MPI v?(\d+)\.(\d+)", library)
    if version is None:
        return Tuning({}, {}, _describe_other(library, environ))
    title = f"Open MPI {version[1]}.{version[2]}"
    if int(version[1]) not in (4, 5):
        return Tuning({}, {}, f"library default ({title})")
    others = _eager(environ, configuration) | _without(bridges, environ, configuration)
    if memory:
        others |= _backed_by(memory, version[1], environ, configuration)
    if version[1] == "5":
        others |= _only_what_is_used(environ, configuration)
    set_by_site = sorted(name for name in environ if name.startswith("OMPI_MCA_coll"))
    if set_by_site:
        shown = ", ".join(f"{name}={environ[name]}" for name in set_by_site)
        return Tuning({}, others, f"as the site set it ({title}: {shown})")
    for path in configuration:
        if line := _line_about(r"coll(_\w+)?", path):
            return Tuning({}, others, f"as the site set it ({title}: {line} in {path})")
    files = {"OMPI_MCA_coll_tuned_dynamic_rules_filename": tuned_rules()}
    variables = {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"} | others
    if version[1] == "5" and _OPEN_MPI_4_LAUNCHES in environ:
        variables["OMPI_MCA_coll_han_priority"] = "0"
    elif version[1] == "5":
        files["OMPI_MCA_coll_han_dynamic_rules_filename"] = han_rules()
        variables["OMPI_MCA_coll_han_use_dynamic_file_rules"] = "1"
    return Tuning(
        files,
        variables,
        f"ring from {RING_FROM_BYTES >> 20} MiB on, library default below ({title} tuned)",
    )


@contextmanager
def applied(tuning: Tuning) -> Iterator[None]:
    """Tell Open MPI while it starts inside the block, then take it back. Local.

    Open MPI reads its parameters and the files once, in MPI_Init; afterwards nothing remains, in
    particular not in the environment of child processes.
    """
    with tempfile.TemporaryDirectory(prefix="hpctrain-mpi-") as folder:
        variables = dict(tuning.variables)
        for number, (name, text) in enumerate(tuning.files.items()):
            path = Path(folder) / f"rules-{number}.conf"
            path.write_text(text, encoding="ascii")
            variables[name] = str(path)
        os.environ.update(variables)
        try:
            yield
        finally:
            for name in variables:
                os.environ.pop(name, None)


def configuration_files(environ: Mapping[str, str], library_path: Path | None) -> list[Path]:
    """Open MPI's parameter files that exist here. Local.

    Args:
        environ: HOME, OPAL_PREFIX and the variables that name further files are read from it.
        library_path: The libmpi that is loaded, see `loaded_library`; or mpirun.
    """
    home = Path(environ.get("HOME", "/root"))
    paths = [home / name / "mca-params.conf" for name in (".openmpi", ".prte")]
    prefixes = [Path(environ["OPAL_PREFIX"])] if "OPAL_PREFIX" in environ else []
    if library_path is not None:
        prefixes += list(library_path.parents)[1:5]
    for prefix in prefixes:
        for name in ("openmpi-mca-params", "openmpi-mca-params-override", "prte-mca-params"):
            paths += [prefix / "etc" / below / f"{name}.conf" for below in ("", "openmpi")]
    for variable in (
        "OMPI_MCA_mca_base_param_files",
        "OMPI_MCA_mca_param_files",
        "OMPI_MCA_mca_base_override_param_file",
    ):
        paths += [Path(part) for part in re.split("[,:]", environ.get(variable, "")) if part]
    return [path for path in dict.fromkeys(paths) if path.is_file()]


def inner_bridges(interfaces: Path = Path("/sys/class/net")) -> list[str]:
    """Bridges of this node with nothing but containers and virtual machines on them. Local."""
    found = []
    for bridge in sorted(interfaces.glob("*/bridge")):
        ports = [port.name for port in bridge.with_name("brif").glob("*")]
        if all(port.startswith(_INNER_PORTS) for port in ports):
            found.append(bridge.parent.name)
    return found


def loaded_library(name: str = "libmpi") -> Path | None:
    """The libmpi that this process has loaded, None where /proc does not say. Local."""
    try:
        maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    files = {Path(line[line.index("/") :]) for line in maps.splitlines() if "/" in line}
    return next((file for file in files if file.name.startswith(f"{name}.so")), None)


def what_runs(tuning: Tuning, environ: Mapping[str, str]) -> str:
    """The report of a tuning once MPI has started, and its components are there. Local.

    NVIDIA's builds of Open MPI have a component for all-reduces of its own, which goes before those
    that are tuned here.
    """
    if loaded_library("libhcoll") is None or environ.get(_HCOLL) == "0":
        return tuning.report
    return f"hcoll, of NVIDIA's HPC-X ({_HCOLL}=0 leaves the sums to Open MPI's own ring)"


def private_memory(place: Path = Path("/dev/shm")) -> Path | None:
    """A folder of this user's own in the node's shared memory; None where there is none. Local."""
    try:
        return private_folder(place, f"hpctrain-{os.geteuid()}") if place.is_dir() else None
    except OSError:
        return None


def check_session(environ: Mapping[str, str]) -> None:
    """Refuse a launcher whose folder of temporary files belongs to somebody else. Local.

    Raises:
        BackendError: another user made it first, and could change what the ranks read there.
    """
    base = Path(environ.get("PMIX_SYSTEM_TMPDIR", "/"))
    session = Path(environ.get("PMIX_SERVER_TMPDIR", "/"))
    made = [session, *session.parents] if session.is_relative_to(base) else [session]
    for folder in made:
        if folder in (base, *base.parents) or not folder.exists():
            continue
        owner = folder.lstat().st_uid
        if owner not in (0, os.geteuid(), _NOBODY):
            raise BackendError(
                f"{folder}, where the launcher keeps its files, was made by another user (uid "
                f"{owner}), who can change them. Start again with a folder of your own: "
                "export TMPDIR=$(mktemp -d)"
            )


def _backed_by(
    memory: Path, version: str, environ: Mapping[str, str], configuration: Sequence[Path]
) -> dict[str, str]:
    """Variables that put shared memory into this folder, unless the site chose another."""
    names = ("btl_sm" if version == "5" else "btl_vader", "osc_sm", "osc_rdma")
    return {
        f"OMPI_MCA_{name}_backing_directory": str(memory)
        for name in names
        if not _site_set(f"{name}_backing_directory", environ, configuration)
    }


def _only_what_is_used(environ: Mapping[str, str], configuration: Sequence[Path]) -> dict[str, str]:
    """Variables that leave out what Open MPI 5 would start for one-sided messages between nodes.

    hpctrain's windows live in shared memory. Where UCX does not work it prints an error for each of
    them although nothing is wrong; libfabric sleeps for a second while it looks for its devices.
    Two-sided messages over libfabric are the affair of another component.
    """
    unused = {"osc": "^ucx", "btl": "^ofi"}
    return {
        f"OMPI_MCA_{name}": without
        for name, without in unused.items()
        if not _site_set(name, environ, configuration)
    }


def _eager(environ: Mapping[str, str], configuration: Sequence[Path]) -> dict[str, str]:
    """Variables that let ring steps go at once over TCP, unless the site tuned its TCP."""
    if _site_set("btl_tcp_(eager_limit|max_send_size)", environ, configuration):
        return {}
    names = [f"OMPI_MCA_btl_tcp_{name}" for name in ("eager_limit", "max_send_size")]
    return dict.fromkeys(names, str(EAGER_BYTES + _HEADER_BYTES))


def _without(
    bridges: Sequence[str], environ: Mapping[str, str], configuration: Sequence[Path]
) -> dict[str, str]:
    """Variables that keep TCP off some interfaces, unless the site chose among them."""
    if not bridges or _site_set("btl_tcp_if_(in|ex)clude", environ, configuration):
        return {}
    return {"OMPI_MCA_btl_tcp_if_exclude": ",".join([_LEFT_OUT_ANYWAY, *bridges])}


def _site_set(parameter: str, environ: Mapping[str, str], configuration: Sequence[Path]) -> bool:
    """Whether a variable or a file sets a parameter of Open MPI's, given as a pattern."""
    return any(re.fullmatch(f"OMPI_MCA_{parameter}", name) for name in environ) or any(
        _line_about(parameter, path) for path in configuration
    )


def _line_about(parameter: str, path: Path) -> str:
    try:
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    pattern = rf"\s*{parameter}\s*="
    return next((line.strip() for line in lines if re.match(pattern, line)), "")


def _describe_other(library: str, environ: Mapping[str, str]) -> str:
    title = library.strip().splitlines()[0].strip() if library.strip() else "unknown MPI"
    for name in ("MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM", "I_MPI_ADJUST_ALLREDUCE"):
        if name in environ:
            return f"{name}={environ[name]} ({title})"
    return f"library default ({title})"
