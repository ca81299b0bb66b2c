"""Configure Open MPI before MPI_Init: ring all-reduce, eager TCP sends, private shared memory.

`choose_mca_params` decides whether MPI_Allreduce is a ring, for Horovod as well as for mpi4py. (MCA
parameters are Open MPI's settings.) Settings that the site has made always take precedence.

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
MPI takes them for routes between nodes and hangs, so they are excluded, like other dead ends.

Over TCP, Open MPI uses a rendezvous handshake for messages above 64 KiB, and the reply queues
behind that node's other traffic: milliseconds per ring step on a loaded link. Ring steps of up to
`EAGER_BYTES` are therefore sent eagerly. Other fabrics have their own limits. Open MPI weights only
the other messages by the speed of the interfaces, so a node with several keeps its limit.

Open MPI keeps intra-node messages and shared windows in /dev/shm files with predictable names, and
reuses a file that already exists. They are moved to a directory that only this user can open. Its
mpirun has the same weakness with a directory in /tmp. Where hpctrain writes the command, it names
another one (`launch/mpirun_session_dir.py`); where the user does, `check_session_dir_owner` can
only refuse to run.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from glob import glob
from pathlib import Path

from hpctrain.errors import BackendError, UsageError
from hpctrain.host.private_tmpdir import make_private_dir

RING_FROM_BYTES = 1 << 20
"""The smallest all-reduce for which the ring is selected."""
RING_ENV = "HPCTRAIN_RING"
"""Environment variable that chooses where the ring is forced: "auto", "always" or "never"."""
_MIN_PIECE_BYTES = 1 << 16
"""The size of a rank's piece below which the ring's many steps are not worth their latency."""
_MAX_RULE_RANKS = 1 << 14
EAGER_BYTES = 2 << 20
"""The largest message that is sent over TCP without a handshake."""
_HEADER_BYTES = 4096
"""Room for Open MPI's header, which counts toward its eager limit."""
_HCOLL_PARAM = "coll_hcoll_enable"
_SYSTEM_FILE = "openmpi-mca-params.conf"
_OVERRIDE_FILE = "openmpi-mca-params-override.conf"
"""The one parameter file that wins over the environment."""
RING_DESCRIPTION = f"ring from {RING_FROM_BYTES >> 20} MiB on"
_OPEN_MPI_4_LAUNCH_ENV = "OMPI_MCA_orte_launch"
"""Variable that Open MPI 4's mpirun sets. SLURM's pmix sets others with the same prefix."""
_DEFAULT_EXCLUDES = "127.0.0.1/8,sppp"
"""Open MPI's default of `btl_tcp_if_exclude`."""
_NOBODY_UID = 65534
"""The owner that a container shows for files that belong to the host system."""


@dataclass(frozen=True)
class OpenMpiTuning:
    """Open MPI parameters to set before MPI_Init, and a description of the resulting all-reduce."""

    files: dict[str, str]
    """Contents of the rules files, keyed by the environment variable that must name each file."""
    variables: dict[str, str]
    """Further environment variables."""
    description: str
    """Human-readable description of the all-reduce algorithm that will run."""


def _ring_thresholds(*, always: bool) -> dict[int, int]:
    """Map each minimum number of ranks to the smallest message, in bytes, that uses the ring."""
    thresholds = {2: RING_FROM_BYTES}
    if always:
        return thresholds

    # More ranks cut a message into smaller pieces. A rules file holds no formulas, so the threshold
    # doubles whenever the ranks do, beginning where it first exceeds RING_FROM_BYTES.
    ranks = 2 * RING_FROM_BYTES // _MIN_PIECE_BYTES
    while ranks <= _MAX_RULE_RANKS:
        thresholds[ranks] = ranks * _MIN_PIECE_BYTES
        ranks *= 2
    return thresholds


def coll_tuned_rules_file(*, always: bool = False) -> str:
    """Return the text of an Open MPI rules file that selects the ring for large all-reduces.

    It is for the `coll/tuned` component of Open MPI 4.x and 5.0, where algorithm 4 is the ring and
    0 leaves the choice to the library. With `always`, the number of ranks does not matter.
    """
    thresholds = _ring_thresholds(always=always)
    lines = [
        "1  # one collective",
        "2  # all-reduce",
        f"{len(thresholds)}  # rules by number of ranks",
    ]
    for ranks, nbytes in thresholds.items():
        lines += [
            f"{ranks}  # from this many ranks on",
            "2  # two rules by message size",
            "0 0 0 0  # from 0 bytes: the library's decision",
            f"{nbytes} 4 0 0  # ring, no fan-out, no segments",
        ]
    return "\n".join(lines) + "\n"


def coll_han_rules_file(*, always: bool = False) -> str:
    """Return the text of a rules file that lets Open MPI 5 use the ring for large all-reduces.

    It makes the hierarchical `coll/han` component pass them on to `coll/tuned`.
    """
    thresholds = _ring_thresholds(always=always)
    lines = [
        "1  # one collective",
        "allreduce",
        "1  # one topologic level",
        "2  # the whole communicator",
        f"{len(thresholds)}  # rules by number of ranks",
    ]
    for ranks, nbytes in thresholds.items():
        from_ranks = 1 if ranks == 2 else ranks  # the first rule also covers a single rank
        lines += [
            f"{from_ranks}  # from this many ranks on",
            "2  # two rules by message size",
            "0 han  # from 0 bytes: as without this file",
            f"{nbytes} tuned",
        ]
    return "\n".join(lines) + "\n"


def choose_mca_params(
    library: str,
    environ: Mapping[str, str],
    conf_files: Sequence[Path],
    bridges: Sequence[str] = (),
    memory: Path | None = None,
    *,
    has_fabric: bool = False,
    mixes_networks: bool = False,
) -> OpenMpiTuning:
    """Select the Open MPI parameters for this library version, keeping the site's settings.

    Args:
        library: The string from MPI_Get_library_version.
        environ: The environment in which MPI will be initialized.
        conf_files: Open MPI's parameter files, from `find_mca_param_files`.
        bridges: Network interfaces that lead to no other node.
        memory: Directory for shared-memory files, from `private_shm_dir`.
        has_fabric: The result of `has_fast_fabric`.
        mixes_networks: True if Open MPI will use several interfaces that may differ in speed.

    Raises:
        UsageError: HPCTRAIN_RING has an unknown value.
    """
    ring = environ.get(RING_ENV) or "auto"
    if ring not in ("auto", "always", "never"):
        raise UsageError(f"{RING_ENV}={ring}: give auto, always or never")

    # The parameters and file formats below are those of Open MPI 4 and 5.
    version = re.search(r"Open MPI v?(\d+)\.(\d+)", library)
    if version is None:
        return OpenMpiTuning({}, {}, "library default")  # see `mpich_ring.py`
    major, minor = version.groups()
    title = f"Open MPI {major}.{minor}"
    if int(major) not in (4, 5):
        return OpenMpiTuning({}, {}, f"library default ({title})")

    # These apply with or without the ring.
    common = _eager_limit_params(environ, conf_files)
    if mixes_networks:
        # The size of the receive buffers stays, since other nodes may have only one interface.
        common.pop("OMPI_MCA_btl_tcp_eager_limit", None)
    common |= _exclude_bridges_params(bridges, environ, conf_files)
    if memory:
        common |= _shm_dir_params(memory, major, environ, conf_files)
    if major == "5":
        common |= _no_one_sided_params(environ, conf_files)

    # The site's own tuning of any collective takes precedence, even over HPCTRAIN_RING=always.
    site_settings = _describe_site_collectives(environ, conf_files)
    if site_settings:
        return OpenMpiTuning({}, common, f"as the site set it ({title}: {site_settings})")

    uses_han = major == "5"
    if uses_han and _OPEN_MPI_4_LAUNCH_ENV in environ:
        # Under Open MPI 4's mpirun, `han` hangs in the first collective between nodes.
        common["OMPI_MCA_coll_han_priority"] = "0"
        uses_han = False

    if ring == "never":
        return OpenMpiTuning({}, common, f"library default ({title}, {RING_ENV}=never)")
    if ring == "auto" and has_fabric:  # the ring is not known to win there
        return OpenMpiTuning({}, common, f"library default ({title}, on a fast fabric)")

    # In all other cases, a rules file selects the ring.
    always = ring == "always"
    files = {"OMPI_MCA_coll_tuned_dynamic_rules_filename": coll_tuned_rules_file(always=always)}
    variables = {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"} | common
    if uses_han:  # by default, `han` keeps all-reduces between nodes away from `tuned`
        files["OMPI_MCA_coll_han_dynamic_rules_filename"] = coll_han_rules_file(always=always)
        variables["OMPI_MCA_coll_han_use_dynamic_file_rules"] = "1"
    piece = "" if always else f" and {_MIN_PIECE_BYTES >> 10} KiB per rank"
    return OpenMpiTuning(files, variables, f"{RING_DESCRIPTION}{piece} ({title} tuned)")


def _describe_site_collectives(environ: Mapping[str, str], conf_files: Sequence[Path]) -> str:
    """Return the site's own settings of Open MPI's collectives, or "" if it has none."""
    names = sorted(name for name in environ if name.startswith("OMPI_MCA_coll"))
    if names:
        return ", ".join(f"{name}={environ[name]}" for name in names)
    for path in conf_files:
        for name, value in _read_mca_file(path).items():
            if re.fullmatch(r"coll(_\w+)?", name):
                return f"{name} = {value} in {path}"
    return ""


def has_fast_fabric(environ: Mapping[str, str], devices: Path = Path("/sys/class")) -> bool:
    """Return True if MPI can use InfiniBand, RoCE, Omni-Path or Slingshot on this node.

    Ports that are down do not count, and neither does a fabric that Open MPI's settings rule out.

    Args:
        environ: The environment in which MPI is initialized.
        devices: The folder that lists this node's adapters.
    """
    # The messaging layer ob1 uses only the transports in `btl`. "^" stands for all of them.
    transports = set((read_loaded_mca_param("btl", environ) or "^").split(","))
    only_memory_and_tcp = transports <= {"self", "sm", "vader", "tcp"}
    if read_loaded_mca_param("pml", environ) == "ob1" and only_memory_and_tcp:
        return False

    # Linux lists RoCE and Omni-Path adapters under "infiniband" too.
    for state in devices.glob("infiniband/*/ports/*/state"):
        with suppress(OSError):
            if "ACTIVE" in state.read_text():
                return True
    return any(devices.glob("cxi/*"))  # Slingshot


def is_forced_ring(description: str) -> bool:
    """Return True if `describe_mpi_allreduce` names the ring that hpctrain selects."""
    return description.startswith(RING_DESCRIPTION)


def check_same_allreduce(rings: Sequence[bool], hosts: Sequence[str]) -> None:
    """Check that all ranks force the ring or none, since mixed algorithms hang.

    Raises:
        BackendError: The ranks differ.
    """
    if len(set(rings)) > 1:
        host_with_ring = hosts[rings.index(True)]
        host_without_ring = hosts[rings.index(False)]
        raise BackendError(
            f"{host_with_ring} would all-reduce with the ring and "
            f"{host_without_ring} would not, because their networks or MPI settings "
            f"differ; give all ranks {RING_ENV}=always or {RING_ENV}=never"
        )


@contextmanager
def set_mca_params_in_env(tuning: OpenMpiTuning) -> Iterator[None]:
    """Set Open MPI's parameters in the environment for the duration of a `with` block.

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
    """Return the parameter files that Open MPI and its launcher read, the one that wins first.

    Args:
        environ: Provides HOME, and the variables that move an installation or name further files.
        library_path: The path of the loaded libmpi, or of mpirun.
    """

    def named_by(*variables: str) -> list[Path]:
        listed = ",".join(environ.get(variable, "") for variable in variables)
        return [Path(part) for part in re.split("[,:]", listed) if part]

    home = Path(environ.get("HOME", "/root"))
    folders = _find_system_folders(environ, library_path)
    paths = [folder / _OVERRIDE_FILE for folder in folders]
    paths += named_by("OMPI_MCA_mca_base_override_param_file")
    # mpirun passes the files of --tune and -am in these variables.
    paths += named_by("OMPI_MCA_mca_base_envar_file_prefix", "OMPI_MCA_mca_base_param_file_prefix")

    defaults = [home / ".openmpi/mca-params.conf", *(folder / _SYSTEM_FILE for folder in folders)]
    paths += named_by("OMPI_MCA_mca_base_param_files", "OMPI_MCA_mca_param_files") or defaults

    # PRRTE is the launcher of Open MPI 5.
    paths += [*named_by("PRTE_MCA_mca_base_param_files"), home / ".prte/mca-params.conf"]
    paths += [folder / "prte-mca-params.conf" for folder in named_by("PRTE_SYSCONFDIR") + folders]

    distinct_paths = dict.fromkeys(paths)
    return [path for path in distinct_paths if os.path.isfile(path)]


def _find_system_folders(environ: Mapping[str, str], library_path: Path | None) -> list[Path]:
    """Return the folders that may hold the parameter files of an installation of Open MPI."""

    def list_below(prefix: Path) -> list[Path]:
        # Debian has /etc/openmpi, Red Hat has /etc/openmpi-x86_64, and PRRTE may be packaged apart.
        patterns = ("etc", "etc/openmpi*", "etc/prte", "etc/prrte")
        return [Path(prefix, n) for each in patterns for n in sorted(glob(each, root_dir=prefix))]

    if named_folder := environ.get("OPAL_SYSCONFDIR"):
        return [Path(named_folder)]
    folders = list_below(Path(environ["OPAL_PREFIX"])) if "OPAL_PREFIX" in environ else []
    # Installations put the library at different depths below their prefix.
    prefixes = list(library_path.parents)[1:6] if library_path else []
    for prefix in prefixes:
        nearest = list_below(prefix)
        folders += nearest
        if any(os.path.isfile(folder / _SYSTEM_FILE) for folder in nearest):
            break  # the files further up belong to another installation
    return folders


def find_likely_mca_param_files() -> list[Path]:
    """Return the parameter files of every Open MPI that a program of this process might load."""
    folders = [*os.environ.get("LD_LIBRARY_PATH", "").split(":"), f"{sys.prefix}/lib", "/usr/lib"]
    paths = [Path(folder, "libmpi.so") for folder in folders if folder]
    if mpirun := shutil.which("mpirun"):
        paths.append(Path(mpirun).resolve())
    return [file for path in paths for file in find_mca_param_files(os.environ, path)]


def read_mca_param(parameter: str, environ: Mapping[str, str], conf_files: Sequence[Path]) -> str:
    """Return the value that the environment or the files give an MCA parameter, or ""."""
    overrides = [_read_mca_file(path) for path in conf_files if path.name == _OVERRIDE_FILE]
    variable = f"OMPI_MCA_{parameter}"
    in_environ = {parameter: environ[variable]} if variable in environ else {}
    sources = [*overrides, in_environ, *map(_read_mca_file, conf_files)]
    return next((source[parameter] for source in sources if parameter in source), "")


def read_loaded_mca_param(parameter: str, environ: Mapping[str, str]) -> str:
    """Return an MCA parameter like `read_mca_param`, with the files of this process's Open MPI."""
    is_open_mpi = find_loaded_library("libopen-pal") is not None  # MPICH reads no such file
    files = find_mca_param_files(environ, find_loaded_library("libmpi")) if is_open_mpi else []
    return read_mca_param(parameter, environ, files)


def find_loaded_library(name: str = "libmpi") -> Path | None:
    """Return the path of a shared library that this process has loaded, or None."""
    try:
        maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    # The line of a mapped file ends with its absolute path. PyTorch maps so many files that a
    # `Path` for each line would delay every start.
    for line in maps.splitlines():
        if "/" in line and line.rpartition("/")[2].startswith(f"{name}.so"):
            return Path(line[line.index("/") :])
    return None


def describe_mpi_allreduce(tuning: OpenMpiTuning, environ: Mapping[str, str]) -> str:
    """Describe the all-reduce algorithm that is in effect after MPI_Init.

    NVIDIA's builds of Open MPI have a component for all-reduces of its own, which goes before those
    that are tuned here.
    """
    if find_loaded_library("libhcoll") is None:
        return tuning.description
    if read_loaded_mca_param(_HCOLL_PARAM, environ) in ("0", "false"):
        return tuning.description
    remedy = f"OMPI_MCA_{_HCOLL_PARAM}=0 leaves the sums to Open MPI's own ring"
    return f"hcoll, of NVIDIA's HPC-X ({remedy})"


def private_shm_dir(parent: Path = Path("/dev/shm")) -> Path | None:
    """Return a directory in /dev/shm that only this user can open, or None on failure."""
    try:
        if not parent.is_dir():
            return None
        return make_private_dir(parent, f"hpctrain-{os.geteuid()}")
    except OSError:
        return None


def check_session_dir_owner(environ: Mapping[str, str]) -> None:
    """Check that the launcher's temporary directory does not belong to another user.

    Raises:
        BackendError: Another user created it first, and could change what the ranks read there.
    """
    base = Path(environ.get("PMIX_SYSTEM_TMPDIR", "/"))
    session = Path(environ.get("PMIX_SERVER_TMPDIR", "/"))
    folders = [session]
    if session.is_relative_to(base):
        folders.extend(session.parents)  # the owner of a parent could replace the folder
    system_folders = (base, *base.parents)
    for folder in folders:
        if folder in system_folders or not folder.exists():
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
    transport = "btl_sm" if version == "5" else "btl_vader"  # Open MPI 5 renamed it
    variables = {}
    for component in (transport, "osc_sm", "osc_rdma"):
        parameter = f"{component}_backing_directory"
        either_name = parameter.replace("btl_sm", "btl_(sm|vader)")  # the old name still works
        if not _is_param_set(either_name, environ, conf_files):
            variables[f"OMPI_MCA_{parameter}"] = str(memory)
    return variables


def _no_one_sided_params(environ: Mapping[str, str], conf_files: Sequence[Path]) -> dict[str, str]:
    """Return the variables that disable Open MPI 5's unused inter-node one-sided components.

    hpctrain's MPI windows use only shared memory. Where UCX does not work, it prints a harmless
    error for each window, and libfabric sleeps for a second while it looks for devices. Two-sided
    messages over libfabric use another component, and are not affected.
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
    limit = str(EAGER_BYTES + _HEADER_BYTES)
    return {
        "OMPI_MCA_btl_tcp_eager_limit": limit,
        "OMPI_MCA_btl_tcp_max_send_size": limit,
    }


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
    in_files = (name for path in conf_files for name in _read_mca_file(path))
    return in_environ or any(re.fullmatch(parameter, name) for name in in_files)


def _read_mca_file(path: Path) -> dict[str, str]:
    """Return the parameters that a file sets with `NAME = VALUE` or `--mca NAME VALUE`.

    As in Open MPI, the last value of a parameter wins, and an unreadable file sets nothing.
    """
    try:
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return {}
    settings = []
    for line in map(str.strip, lines):
        if line.startswith("-"):
            settings += re.findall(r'--?mca\s+(\w+)\s+("[^"]*"|\S+)', line)
        else:
            settings += re.findall(r"^(\w+)\s*=\s*(.*)", line)
    return {name: value.strip('"') for name, value in settings}
