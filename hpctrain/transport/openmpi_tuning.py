"""Configure Open MPI before MPI_Init: ring all-reduce, eager TCP sends, private shared memory.

Settings that the site has made always take precedence.

For large all-reduces, Open MPI does not select a ring between nodes, and takes up to 2.1 times the
link's limit (docs/development/architecture.md). Its `tuned` component reads a rules file at
initialization, which selects the ring from `RING_FROM_BYTES` on and leaves smaller sizes to the
library. The ring needs two steps per rank, so the library also chooses where a rank's piece would
be tiny, and on a fast fabric, where the ring is not known to win. In Open MPI 5, the hierarchical
component `han` would keep inter-node all-reduces away from `tuned`, so a second rules file passes
large all-reduces of the whole communicator on to `tuned`. When Open MPI 4 launches an Open MPI 5
program (a container on an older host), `han` hangs in the first inter-node collective, so it is
disabled there.

Bridges created by container engines and virtual machines have the same address on every node. Open
MPI takes them for routes between nodes and hangs, so they are excluded.

Over TCP, Open MPI uses a rendezvous handshake for messages above 64 KiB, and the reply queues
behind that node's other traffic: milliseconds per ring step on a loaded link. Ring steps of up to
`EAGER_BYTES` are therefore sent eagerly. Other fabrics have their own limits.

Open MPI keeps intra-node messages and shared windows in /dev/shm files with predictable names, and
reuses a file that already exists. They are moved to a directory that only this user can open. Its
mpirun has the same weakness with a directory in /tmp. Where hpctrain writes the command, it names
another one (`launch/mpirun_session_dir.py`); where the user does, `check_session_dir_owner` can
only refuse to run.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import BackendError, UsageError
from hpctrain.transport.private_tmpdir import make_private_dir

RING_FROM_BYTES = 1 << 20
RING_ENV = "HPCTRAIN_RING"
"""Environment variable that chooses where the ring is forced: "auto", "always" or "never"."""
_MIN_PIECE_BYTES = 1 << 16
_MAX_RULE_RANKS = 1 << 14
EAGER_BYTES = 2 << 20
_HEADER_BYTES = 4096
_RING_DESCRIPTION = f"ring from {RING_FROM_BYTES >> 20} MiB on, library default below"
_OPEN_MPI_4_LAUNCH_ENV = "OMPI_MCA_orte_launch"
"""Variable that Open MPI 4's mpirun sets. SLURM's pmix sets others with the same prefix."""
_DEFAULT_EXCLUDES = "127.0.0.1/8,sppp"
"""Open MPI's default of `btl_tcp_if_exclude`."""
_NOBODY_UID = 65534
"""The owner that a container shows for files that belong to the host system."""
_VIRTUAL_PORTS = ("veth", "vnet", "tap")
"""Name prefixes of the host-side network interfaces of containers and virtual machines."""


@dataclass(frozen=True)
class OpenMpiTuning:
    """Open MPI parameters to set before MPI_Init, and a description of the resulting all-reduce."""

    files: dict[str, str]
    """Contents of the rules files, keyed by the environment variable that must name each file."""
    variables: dict[str, str]
    """Further environment variables."""
    description: str
    """Human-readable description of the all-reduce algorithm that will run."""


_HCOLL_ENV = "OMPI_MCA_coll_hcoll_enable"


def _ring_thresholds(*, always: bool) -> dict[int, int]:
    """Return the bytes from which the ring is used, by the ranks from which that applies."""
    thresholds = {2: RING_FROM_BYTES}
    ranks = 2 * RING_FROM_BYTES // _MIN_PIECE_BYTES
    while ranks <= _MAX_RULE_RANKS and not always:
        thresholds[ranks] = ranks * _MIN_PIECE_BYTES
        ranks *= 2
    return thresholds


def coll_tuned_rules_file(*, always: bool = False) -> str:
    """Return the text of an Open MPI rules file that selects the ring for large all-reduces.

    It is for the `coll/tuned` component of Open MPI 4.x and 5.0, where algorithm 4 is the ring and
    0 leaves the choice to the library. With `always`, the number of ranks does not matter. Local.
    """
    thresholds = _ring_thresholds(always=always)
    rules = (
        f"{ranks}  # from this many ranks on\n"
        "2  # two rules by message size\n"
        "0 0 0 0  # from 0 bytes: the library's decision\n"
        f"{nbytes} 4 0 0  # ring, no fan-out, no segments\n"
        for ranks, nbytes in thresholds.items()
    )
    header = (
        f"1  # one collective\n2  # all-reduce\n{len(thresholds)}  # rules by number of ranks\n"
    )
    return header + "".join(rules)


def coll_han_rules_file(*, always: bool = False) -> str:
    """Return the text of a rules file that lets Open MPI 5 use the ring for large all-reduces.

    It makes the hierarchical `coll/han` component pass them on to `coll/tuned`. Local.
    """
    thresholds = _ring_thresholds(always=always)
    rules = (
        f"{1 if ranks == 2 else ranks}  # from this many ranks on\n"
        "2  # two rules by message size\n"
        "0 han  # from 0 bytes: as without this file\n"
        f"{nbytes} tuned\n"
        for ranks, nbytes in thresholds.items()
    )
    return (
        "1  # one collective\n"
        "allreduce\n"
        "1  # one topologic level\n"
        "2  # the whole communicator\n"
        f"{len(thresholds)}  # rules by number of ranks\n"
    ) + "".join(rules)


def choose_mca_params(
    library: str,
    environ: Mapping[str, str],
    conf_files: Sequence[Path],
    bridges: Sequence[str] = (),
    memory: Path | None = None,
    *,
    has_fabric: bool = False,
) -> OpenMpiTuning:
    """Select the Open MPI parameters for this library version, keeping the site's settings.

    Local.

    Args:
        library: The string from MPI_Get_library_version.
        environ: The environment in which MPI will be initialized.
        conf_files: Open MPI's parameter files, from `find_mca_param_files`.
        bridges: Network interfaces that lead to no other node, from `find_virtual_bridges`.
        memory: Directory for shared-memory files, from `private_shm_dir`.
        has_fabric: The result of `has_fast_fabric`.

    Raises:
        UsageError: HPCTRAIN_RING has an unknown value.
    """
    if (ring := environ.get(RING_ENV) or "auto") not in ("auto", "always", "never"):
        raise UsageError(f"{RING_ENV}={ring}: give auto, always or never")
    version = re.search(r"Open MPI v?(\d+)\.(\d+)", library)
    if version is None:
        return OpenMpiTuning({}, {}, _describe_non_ompi_allreduce(library, environ))
    title = f"Open MPI {version[1]}.{version[2]}"
    if int(version[1]) not in (4, 5):
        return OpenMpiTuning({}, {}, f"library default ({title})")
    others = _eager_limit_params(environ, conf_files)
    others |= _exclude_bridges_params(bridges, environ, conf_files)
    if memory:
        others |= _shm_dir_params(memory, version[1], environ, conf_files)
    if version[1] == "5":
        others |= _no_one_sided_params(environ, conf_files)
    if set_by_site := sorted(name for name in environ if name.startswith("OMPI_MCA_coll")):
        shown = ", ".join(f"{name}={environ[name]}" for name in set_by_site)
        return OpenMpiTuning({}, others, f"as the site set it ({title}: {shown})")
    for path in conf_files:
        if line := _find_mca_param_line(r"coll(_\w+)?", path):
            return OpenMpiTuning({}, others, f"as the site set it ({title}: {line} in {path})")
    is_under_open_mpi_4 = version[1] == "5" and _OPEN_MPI_4_LAUNCH_ENV in environ
    if is_under_open_mpi_4:
        others["OMPI_MCA_coll_han_priority"] = "0"
    if ring == "never" or (has_fabric and ring == "auto"):
        reason = f"{RING_ENV}=never" if ring == "never" else "on a fast fabric"
        return OpenMpiTuning({}, others, f"library default ({title}, {reason})")
    always = ring == "always"
    files = {"OMPI_MCA_coll_tuned_dynamic_rules_filename": coll_tuned_rules_file(always=always)}
    variables = {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"} | others
    if version[1] == "5" and not is_under_open_mpi_4:
        files["OMPI_MCA_coll_han_dynamic_rules_filename"] = coll_han_rules_file(always=always)
        variables["OMPI_MCA_coll_han_use_dynamic_file_rules"] = "1"
    return OpenMpiTuning(files, variables, f"{_RING_DESCRIPTION} ({title} tuned)")


def has_fast_fabric(environ: Mapping[str, str], devices: Path = Path("/sys/class")) -> bool:
    """Return True if MPI can use InfiniBand, RoCE, Omni-Path or Slingshot on this node. Local.

    Ports that are down do not count, and neither does a fabric that the environment rules out.

    Args:
        environ: The environment in which MPI is initialized.
        devices: The folder that lists this node's adapters.
    """
    transports = set(environ.get("OMPI_MCA_btl", "^").split(","))
    if environ.get("OMPI_MCA_pml") == "ob1" and transports <= {"self", "sm", "vader", "tcp"}:
        return False
    for state in devices.glob("infiniband/*/ports/*/state"):
        with suppress(OSError):
            if "ACTIVE" in state.read_text():
                return True
    return any(devices.glob("cxi/*"))


def is_forced_ring(description: str) -> bool:
    """Return True if `describe_mpi_allreduce` names the ring that hpctrain selects. Local."""
    return description.startswith(_RING_DESCRIPTION)


def check_same_allreduce(rings: Sequence[bool], hosts: Sequence[str]) -> None:
    """Check that all ranks force the ring or none, since mixed algorithms hang. Local.

    Raises:
        BackendError: The ranks differ.
    """
    if len(set(rings)) > 1:
        raise BackendError(
            f"{hosts[rings.index(True)]} would all-reduce with the ring and "
            f"{hosts[rings.index(False)]} would not, because their networks or MPI settings "
            f"differ; give all ranks {RING_ENV}=always or {RING_ENV}=never"
        )


@contextmanager
def set_mca_params_in_env(tuning: OpenMpiTuning) -> Iterator[None]:
    """Set Open MPI's parameters in the environment for the duration of a `with` block. Local.

    Open MPI reads its parameters and the rules files once, in MPI_Init. Nothing remains after the
    block, so child processes do not inherit them.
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


def find_mca_param_files(environ: Mapping[str, str], library_path: Path | None) -> list[Path]:
    """Return the paths of the Open MPI parameter files (mca-params.conf) that exist. Local.

    Args:
        environ: Provides HOME, OPAL_PREFIX and the variables that name further files.
        library_path: The path of the loaded libmpi, or of mpirun.
    """
    home = Path(environ.get("HOME", "/root"))
    paths = [home / name / "mca-params.conf" for name in (".openmpi", ".prte")]
    prefixes = [Path(environ["OPAL_PREFIX"])] if "OPAL_PREFIX" in environ else []
    if library_path is not None:
        prefixes += list(library_path.parents)[1:5]
    for prefix in prefixes:
        for name in ("openmpi-mca-params", "openmpi-mca-params-override", "prte-mca-params"):
            paths += [prefix / "etc" / subdir / f"{name}.conf" for subdir in ("", "openmpi")]
    for name in ("base_param_files", "param_files", "base_override_param_file"):
        variable = f"OMPI_MCA_mca_{name}"
        paths += [Path(part) for part in re.split("[,:]", environ.get(variable, "")) if part]
    return [path for path in dict.fromkeys(paths) if path.is_file()]


def find_virtual_bridges(interfaces: Path = Path("/sys/class/net")) -> list[str]:
    """Return the network bridges that connect only containers and virtual machines. Local."""
    names = []
    for bridge in sorted(interfaces.glob("*/bridge")):
        ports = [port.name for port in bridge.with_name("brif").glob("*")]
        if all(port.startswith(_VIRTUAL_PORTS) for port in ports):
            names.append(bridge.parent.name)
    return names


def find_loaded_library(name: str = "libmpi") -> Path | None:
    """Return the path of a shared library that this process has loaded, or None. Local."""
    try:
        maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    files = {Path(line[line.index("/") :]) for line in maps.splitlines() if "/" in line}
    return next((file for file in files if file.name.startswith(f"{name}.so")), None)


def describe_mpi_allreduce(tuning: OpenMpiTuning, environ: Mapping[str, str]) -> str:
    """Describe the all-reduce algorithm that is in effect after MPI_Init. Local.

    NVIDIA's builds of Open MPI have a component for all-reduces of its own, which goes before those
    that are tuned here.
    """
    if find_loaded_library("libhcoll") is None or environ.get(_HCOLL_ENV) == "0":
        return tuning.description
    return f"hcoll, of NVIDIA's HPC-X ({_HCOLL_ENV}=0 leaves the sums to Open MPI's own ring)"


def private_shm_dir(parent: Path = Path("/dev/shm")) -> Path | None:
    """Return a directory in /dev/shm that only this user can open, or None on failure. Local."""
    try:
        return make_private_dir(parent, f"hpctrain-{os.geteuid()}") if parent.is_dir() else None
    except OSError:
        return None


def check_session_dir_owner(environ: Mapping[str, str]) -> None:
    """Check that the launcher's temporary directory does not belong to another user. Local.

    Raises:
        BackendError: Another user created it first, and could change what the ranks read there.
    """
    base = Path(environ.get("PMIX_SYSTEM_TMPDIR", "/"))
    session = Path(environ.get("PMIX_SERVER_TMPDIR", "/"))
    folders = [session, *session.parents] if session.is_relative_to(base) else [session]
    for folder in folders:
        if folder in (base, *base.parents) or not folder.exists():
            continue
        owner = folder.lstat().st_uid
        if owner not in (0, os.geteuid(), _NOBODY_UID):
            raise BackendError(
                f"{folder}, where the launcher keeps its files, was made by another user (uid "
                f"{owner}), who can change them. Start again with a folder of your own: "
                "export TMPDIR=$(mktemp -d)"
            )


def _shm_dir_params(
    memory: Path, version: str, environ: Mapping[str, str], conf_files: Sequence[Path]
) -> dict[str, str]:
    """Return environment variables that make Open MPI keep shared-memory files in `memory`.

    Parameters that the site has already set are left out.
    """
    names = ("btl_sm" if version == "5" else "btl_vader", "osc_sm", "osc_rdma")
    return {
        f"OMPI_MCA_{name}_backing_directory": str(memory)
        for name in names
        if not _is_param_set(f"{name}_backing_directory", environ, conf_files)
    }


def _no_one_sided_params(environ: Mapping[str, str], conf_files: Sequence[Path]) -> dict[str, str]:
    """Return the variables that disable Open MPI 5's unused inter-node one-sided components.

    hpctrain's windows live in shared memory. Where UCX does not work it prints an error for each of
    them although nothing is wrong; libfabric sleeps for a second while it looks for its devices.
    Two-sided messages over libfabric are the affair of another component.
    """
    unused = {"osc": "^ucx", "btl": "^ofi"}
    return {
        f"OMPI_MCA_{name}": exclusion
        for name, exclusion in unused.items()
        if not _is_param_set(name, environ, conf_files)
    }


def _eager_limit_params(environ: Mapping[str, str], conf_files: Sequence[Path]) -> dict[str, str]:
    """Return environment variables that raise Open MPI's size limit for eager TCP sends.

    The result is empty if the site has already set these TCP sizes.
    """
    if _is_param_set("btl_tcp_(eager_limit|max_send_size)", environ, conf_files):
        return {}
    names = [f"OMPI_MCA_btl_tcp_{name}" for name in ("eager_limit", "max_send_size")]
    return dict.fromkeys(names, str(EAGER_BYTES + _HEADER_BYTES))


def _exclude_bridges_params(
    bridges: Sequence[str], environ: Mapping[str, str], conf_files: Sequence[Path]
) -> dict[str, str]:
    """Return environment variables that keep Open MPI from using these virtual network bridges.

    The result is empty if the site has already chosen the TCP interfaces.
    """
    if not bridges or _is_param_set("btl_tcp_if_(in|ex)clude", environ, conf_files):
        return {}
    return {"OMPI_MCA_btl_tcp_if_exclude": ",".join([_DEFAULT_EXCLUDES, *bridges])}


def _is_param_set(parameter: str, environ: Mapping[str, str], conf_files: Sequence[Path]) -> bool:
    """Return whether the environment or a file sets an MCA parameter that matches a regex."""
    in_environ = any(re.fullmatch(f"OMPI_MCA_{parameter}", name) for name in environ)
    return in_environ or any(_find_mca_param_line(parameter, path) for path in conf_files)


def _find_mca_param_line(parameter: str, path: Path) -> str:
    """Return the first line of an Open MPI config file that sets a parameter, or "" if none.

    `parameter` is a regular expression for the parameter's name.
    """
    try:
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    pattern = rf"\s*{parameter}\s*="
    return next((line.strip() for line in lines if re.match(pattern, line)), "")


def _describe_non_ompi_allreduce(library: str, environ: Mapping[str, str]) -> str:
    """Describe the all-reduce algorithm of an MPI library other than Open MPI."""
    title = library.strip().splitlines()[0].strip() if library.strip() else "unknown MPI"
    for name in ("MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM", "I_MPI_ADJUST_ALLREDUCE"):
        if name in environ:
            return f"{name}={environ[name]} ({title})"
    return f"library default ({title})"
