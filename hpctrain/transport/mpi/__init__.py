"""Initialize MPI and create the world communicator.

Importing this module loads the MPI library but does not initialize it, so that `start()` can first
select the all-reduce algorithm. Only this package imports mpi4py.
"""

from __future__ import annotations

import faulthandler
import os
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from pathlib import Path
from types import ModuleType

import mpi4py

from hpctrain.errors import EXIT_PROCESS_LOST, BackendError, warn_user
from hpctrain.host import exit_handlers
from hpctrain.host.compile_caches import ThisNode, use_private_compile_caches
from hpctrain.host.interfaces import (
    Interface,
    find_dead_ends,
    find_virtual_bridges,
    list_interfaces,
)
from hpctrain.host.launcher_env import (
    check_launcher_matches_mpi,
    detect_launcher_from_env,
    is_single_node,
)
from hpctrain.host.open_files import raise_open_file_limit
from hpctrain.host.openmp_binding import release_openmp_binding
from hpctrain.transport import network_choice, openmpi_tuning
from hpctrain.transport.communicator import TrafficCounter
from hpctrain.transport.failure_detection.abort import AbortAllRanksGuard
from hpctrain.transport.failure_detection.exit_timeout import read_exit_timeout_s
from hpctrain.transport.failure_detection.failed_nodes import record_failed_nodes
from hpctrain.transport.failure_detection.failure_reports import report_crashes
from hpctrain.transport.failure_detection.node_heartbeat import (
    NodeFailureDetector,
    read_node_timeout_s,
)
from hpctrain.transport.failure_detection.watchdog import (
    read_first_exchange_limit_s,
    stop_all_watchdogs,
)
from hpctrain.transport.init_barrier import wait_until_mpi_is_initialized
from hpctrain.transport.mpi.communicator import MpiCommunicator
from hpctrain.transport.mpi.exit_channel import ExitChannel
from hpctrain.transport.mpi.first_exchange import FirstExchange, warn_if_init_hangs
from hpctrain.transport.mpi.load_library import MPI
from hpctrain.transport.mpi.resource_cleanup import free_unused_mpi_resources
from hpctrain.transport.mpich_ring import MpichRing
from hpctrain.transport.topology import Topology

__all__ = [
    "MPI",
    "call_after_all_ranks_end",
    "call_before_finalize",
    "find_finalizing_functions",
    "free_previous_communicators",
    "get_abort_guard",
    "get_mpi_info",
    "start",
]

_ABORT_TIMEOUT_S = 10
"""Time after which a rank exits by itself, since MPI_Abort may wait for a lost node."""
_UNKNOWN_ALLREDUCE = "unknown: MPI was started before hpctrain"


class _MpiState:
    """Process-wide state set by MPI initialization: world communicator, error handler and so on."""

    world: MpiCommunicator | None = None
    guard: AbortAllRanksGuard | None = None
    heartbeat: NodeFailureDetector | None = None
    allreduce = _UNKNOWN_ALLREDUCE
    """The algorithm of the library's MPI_Allreduce."""
    mpich_ring: MpichRing | None = None
    launcher: str = ""
    interfaces: Sequence[Interface] = ()
    """The interfaces that MPI may use for TCP between nodes."""
    comm: MPI.Intracomm | None = None
    """The mpi4py communicator behind `world`."""
    has_trained = False
    after_end: Callable[[], None] = lambda: None


def start(*, has_time_limit: bool = True) -> MpiCommunicator:
    """Initialize MPI once, and return the world communicator. Collective over all ranks.

    Selects the network and the all-reduce algorithm, requests MPI_THREAD_MULTIPLE, rejects a
    launcher of another MPI family, installs the abort guard, raises the limit on open files, and
    makes the compile caches private. A second call returns the same communicator.

    Args:
        has_time_limit: False to only warn if the first messages between nodes do not arrive.

    Raises:
        BackendError: The launcher started several processes that MPI does not see, or another
            user owns its temporary directory.
    """
    if _MpiState.world is not None:
        return _MpiState.world
    release_openmp_binding()  # before MPI and Horovod start their threads
    use_private_compile_caches()
    raise_open_file_limit()
    # Validate the timeout variables now, before any other rank can be waiting for this one.
    read_node_timeout_s()
    read_exit_timeout_s()
    limit_s = read_first_exchange_limit_s() if has_time_limit else None

    launch = detect_launcher_from_env()
    library = MPI.Get_library_version().strip("\0\n ")
    conf_files = openmpi_tuning.find_mca_param_files(
        os.environ, openmpi_tuning.find_loaded_library()
    )
    have_arrived = _waits_in_mpi_init(conf_files)
    _initialize_mpi(library, launch.family, conf_files)
    check_launcher_matches_mpi(launch, MPI.COMM_WORLD.Get_size(), library)
    _MpiState.launcher = launch.title

    # On a duplicate, hpctrain's messages cannot match those of the script.
    with _duplicate_world(limit_s, have_arrived=have_arrived) as comm:
        world = _make_world_communicator(comm)
    _MpiState.world = world
    _MpiState.comm = comm
    ThisNode.is_first = world.topology.node_of[world.rank] == world.topology.node_of[0]
    if world.algorithm != _UNKNOWN_ALLREDUCE:  # `_warn_if_ring_is_lost` covers the unknown case
        _warn_unless_ring(world.algorithm, "the all-reduce")

    is_alone = launch.family == "none"
    _MpiState.guard = AbortAllRanksGuard(
        label=f"rank {world.rank}/{world.size} {world.topology.hosts[world.rank]}",
        rank=world.rank,
        abort_all=os._exit if is_alone else _abort_all_ranks,
        exits=ExitChannel(comm),
    )
    _MpiState.guard.install_excepthooks()
    report_crashes()
    _MpiState.heartbeat = NodeFailureDetector(world, _abort_on_node_loss)
    # These run in reverse order, and before `_finalize_mpi`, which was registered earlier.
    exit_handlers.register(lambda: _MpiState.after_end())
    exit_handlers.register(_MpiState.guard.wait_for_others_at_exit)
    exit_handlers.register(_MpiState.heartbeat.close)
    exit_handlers.register(stop_all_watchdogs)
    exit_handlers.register(_MpiState.guard.abort_after_hidden_exception)
    return world


def _waits_in_mpi_init(conf_files: Sequence[Path]) -> bool:
    """Return True if MPI_Init is still to come, and will wait for all ranks. Local."""
    asynchronous = ("pmix_base_async_modex", "async_mpi_init")
    values = [openmpi_tuning.read_mca_param(name, os.environ, conf_files) for name in asynchronous]
    return not MPI.Is_initialized() and all(value in ("", "0", "false") for value in values)


def _duplicate_world(
    limit_s: float | None, *, have_arrived: bool
) -> AbstractContextManager[MPI.Intracomm]:
    """Return a context with a duplicate of MPI_COMM_WORLD, as `FirstExchange` does. Collective."""
    if is_single_node() or MPI.COMM_WORLD.Get_size() == 1:
        return nullcontext(MPI.COMM_WORLD.Dup())
    return FirstExchange(_MpiState.interfaces, limit_s, have_arrived=have_arrived).connect()


def _log_network() -> None:
    """On rank 0 of several nodes, name their network, and warn if no heartbeat crosses it."""
    world = _MpiState.world
    if world is None or world.rank != 0 or world.topology.n_nodes == 1:
        return
    heartbeat_problem = _MpiState.heartbeat.note if _MpiState.heartbeat else ""
    warn_user(f"network between nodes: {network_choice.describe_network(_MpiState.interfaces)}")
    if heartbeat_problem:
        warn_user(
            f"warning: a lost node will be noticed late, because {heartbeat_problem}. A firewall "
            "may block all ports but MPI's"
        )


def _initialize_mpi(library: str, launcher_family: str, conf_files: Sequence[Path]) -> None:
    """Call MPI_Init_thread with the settings for the network and the all-reduce. Collective."""
    dead_ends = find_virtual_bridges()
    if not is_single_node():
        if not MPI.Is_initialized():
            network_choice.export_selected_network(conf_files)
        interfaces = list_interfaces()
        dead_ends += [interface.name for interface in find_dead_ends(interfaces)]
        _MpiState.interfaces = network_choice.find_mpi_interfaces(
            interfaces, conf_files, is_open_mpi="Open MPI" in library
        )
    used = _MpiState.interfaces
    has_fabric = openmpi_tuning.has_fast_fabric(os.environ)
    tuning = openmpi_tuning.choose_mca_params(
        library,
        os.environ,
        conf_files,
        dead_ends,
        openmpi_tuning.private_shm_dir(),
        has_fabric=has_fabric,
        mixes_networks=len(used) > 1 and not network_choice.is_selected(used),
    )
    ring = None
    if "Open MPI" not in library:
        is_tcp = os.environ.get("FI_PROVIDER") == "tcp"  # libfabric then leaves a fabric unused
        ring = MpichRing(library, os.environ, has_fabric and not is_tcp)
        tuning.variables.update(ring.variables | ring.eager_limit)
    _MpiState.mpich_ring = ring
    if MPI.Is_initialized():
        # The script has initialized MPI already, and the library reads its settings only once.
        _warn_if_ring_is_lost(tuning)
        return

    openmpi_tuning.check_session_dir_owner(os.environ)
    if ring and launcher_family == "mpich":
        _claim_launcher_socket()
    # Of the first two ranks, at least one is not the late one.
    warns = detect_launcher_from_env().rank <= 1 and not is_single_node()
    with (
        openmpi_tuning.set_mca_params_in_env(tuning),
        warn_if_init_hangs() if warns else nullcontext(),
    ):
        MPI.Init_thread(MPI.THREAD_MULTIPLE)  # the reducers call MPI from background threads
    # Open MPI 5 crashes if a message reaches a rank that is still in MPI_Init, and under these
    # launchers the ranks leave it at different times.
    if launcher_family in ("slurm", "pmix") and library.startswith("Open MPI v5"):
        wait_until_mpi_is_initialized(MPI.COMM_WORLD.Get_size())
    exit_handlers.register(_finalize_mpi)
    _MpiState.allreduce = openmpi_tuning.describe_mpi_allreduce(tuning, os.environ)
    if ring:
        _MpiState.allreduce = ring.describe(is_ring=bool(ring.variables))


def _claim_launcher_socket() -> None:
    """Keep subprocesses from inheriting MPICH's socket to the launcher. Local.

    The socket can serve only one process.

    Raises:
        BackendError: This process lacks the connection, so MPI_Init would abort. It does not run
            alone instead, because all ranks behind a wrapper would then train separately.
    """
    descriptor = os.environ.get("PMI_FD")
    if not descriptor:
        return
    if not Path("/proc/self/fd", descriptor).is_socket():
        raise BackendError(
            "this is a subprocess of an MPI rank: it has the launcher's variables, but not its "
            f"connection (PMI_FD={descriptor}). To run it alone, start it with `env -u PMI_FD "
            "-u PMI_RANK -u PMI_SIZE -u SLURM_PROCID`. A wrapper that starts a rank must pass "
            "the connection on, as subprocess.run(..., close_fds=False) does"
        )
    os.set_inheritable(int(descriptor), False)


def _make_world_communicator(comm: MPI.Intracomm) -> MpiCommunicator:
    """Find each rank's node, check that all agree on the ring, and wrap `comm`. Collective."""
    # A node is a set of ranks that can share memory, and its first rank serves as its label.
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    node_label = node.bcast(comm.Get_rank())
    node.Free()

    is_ring = openmpi_tuning.is_forced_ring(_MpiState.allreduce)
    is_tcp_ring = is_ring and not openmpi_tuning.has_fast_fabric(os.environ)
    gathered = comm.allgather((node_label, socket.gethostname(), is_ring, is_tcp_ring))
    node_labels, hosts, rings, tcp_rings = zip(*gathered, strict=True)
    openmpi_tuning.check_same_allreduce(rings, hosts)
    ring = _MpiState.mpich_ring
    if ring:
        ring.agree(comm.allgather((ring.mode, ring.is_fixed)))

    return MpiCommunicator(
        comm,
        Topology.from_node_labels(node_labels, hosts),
        TrafficCounter(),
        _MpiState.allreduce,
        own_ring=all(tcp_rings),
        mpich_ring=ring,
    )


def free_previous_communicators() -> None:
    """Free the MPI communicators and shared memory left by earlier training runs of this process.

    Call it whenever a training run starts. The first call logs the network instead, so that
    commands which do not train stay quiet. Collective over all ranks.
    """
    assert _MpiState.comm is not None, "mpi.start() comes first"
    if _MpiState.has_trained:
        free_unused_mpi_resources(_MpiState.comm)
    else:
        _log_network()
    _MpiState.has_trained = True


def find_finalizing_functions() -> list[tuple[ModuleType, str]]:
    """Return the module and name of each function with which the script can finalize MPI. Local.

    `hvd.shutdown` finalizes MPI only if `hvd.init` has initialized it.
    """
    functions: list[tuple[ModuleType, str]] = [(MPI, "Finalize")]
    hvd = sys.modules.get("horovod.torch")
    was_started_by_script = _MpiState.allreduce == _UNKNOWN_ALLREDUCE
    if was_started_by_script and hvd is not None and hvd.is_initialized():
        functions.append((hvd, "shutdown"))
    return functions


def call_before_finalize(callback: Callable[[], None]) -> None:
    """Run `callback` before the script's own call of `MPI.Finalize` or `hvd.shutdown`. Local."""
    for module, name in find_finalizing_functions():
        _prepend_once(callback, module, name)


def _prepend_once(callback: Callable[[], None], module: ModuleType, name: str) -> None:
    """Make the next call of a module's function run `callback` first."""
    function = getattr(module, name)

    def call_both() -> None:
        setattr(module, name, function)
        callback()
        function()

    setattr(module, name, call_both)


def call_after_all_ranks_end(callback: Callable[[], None]) -> None:
    """Run `callback` at exit, once this rank has waited for the others. Local."""
    _MpiState.after_end = callback


def get_abort_guard() -> AbortAllRanksGuard:
    """Return the exception handler that aborts all MPI ranks when one of them fails. Local.

    It is installed when MPI is initialized.
    """
    assert _MpiState.guard is not None, "mpi.start() comes first"
    return _MpiState.guard


def get_mpi_info() -> dict[str, str]:
    """Return a description of the MPI setup, to be saved with a training run. Local.

    It names the MPI library, its thread level, the launcher, the all-reduce algorithm, and how a
    failed node is detected.
    """
    assert _MpiState.world is not None, "mpi.start() comes first"
    levels = {
        MPI.THREAD_SINGLE: "single",
        MPI.THREAD_FUNNELED: "funneled",
        MPI.THREAD_SERIALIZED: "serialized",
        MPI.THREAD_MULTIPLE: "multiple",
    }
    note = _MpiState.heartbeat.note if _MpiState.heartbeat else ""
    if note:
        lost_node = f"noticed by the launcher alone: {note}"
    else:
        lost_node = f"after {read_node_timeout_s()} s"
    return {
        "lost_node": lost_node,
        "interfaces": ",".join(interface.name for interface in _MpiState.interfaces),
        "mpi_library": MPI.Get_library_version().splitlines()[0].strip(" \0"),
        "mpi_standard": ".".join(map(str, MPI.Get_version())),
        "mpi_thread_level": levels[MPI.Query_thread()],
        "mpi4py": mpi4py.__version__,
        "launcher": _MpiState.launcher,
        "allreduce": _MpiState.world.algorithm,
    }


@cache
def describe_horovod_allreduce() -> str:
    """Describe the library's MPI_Allreduce, and warn once if only Horovod lacks the ring. Local."""
    ring = _MpiState.mpich_ring
    if ring and ring.mode == "always":
        _warn_unless_ring(_MpiState.allreduce, "Horovod's all-reduce")
    return _MpiState.allreduce


def _warn_unless_ring(algorithm: str, subject: str) -> None:
    """Warn on rank 0 if the user has asked for the ring, and `algorithm` is another. Local."""
    is_requested = os.environ.get(openmpi_tuning.RING_ENV) == "always"
    if is_requested and not openmpi_tuning.is_forced_ring(algorithm) and MPI.COMM_WORLD.rank == 0:
        warn_user(
            f"warning: HPCTRAIN_RING=always, but {subject} stays: {algorithm}. For the ring, unset "
            'any tuning that is named here, or else set exchange.dense_backend = "mpi"'
        )


def _warn_if_ring_is_lost(tuning: openmpi_tuning.OpenMpiTuning) -> None:
    """Warn on rank 0 if hpctrain would have selected the ring, had it initialized MPI. Local."""
    wanted = openmpi_tuning.describe_mpi_allreduce(tuning, os.environ)
    world = MPI.COMM_WORLD
    if openmpi_tuning.is_forced_ring(wanted) and world.Get_size() > 1 and world.Get_rank() == 0:
        warn_user(
            "warning: the script has initialized MPI itself, so hpctrain cannot select the ring "
            "all-reduce, and large sums over MPI or Horovod may be slower. Call hpctrain.rank() "
            "before `from mpi4py import MPI` and hvd.init(), or accept Open MPI's own algorithm "
            f"with {openmpi_tuning.RING_ENV}=never"
        )


def _abort_on_node_loss(reason: str) -> None:
    """Abort all ranks because a node has become unreachable.

    The thread that monitors the nodes calls it, since the main thread is stuck waiting for that
    node.
    """
    # faulthandler serves as an exit timer that needs no GIL. Its traceback is discarded.
    devnull = os.open(os.devnull, os.O_WRONLY)
    faulthandler.dump_traceback_later(_ABORT_TIMEOUT_S, exit=True, file=devnull)
    if detector := _MpiState.heartbeat:
        record_failed_nodes(detector.lost_hosts, detector.n_nodes)
    text = f"{reason}: ending all ranks; the run continues from its last checkpoint"
    get_abort_guard().abort_all_ranks(EXIT_PROCESS_LOST, text)


def _abort_all_ranks(code: int) -> None:
    if MPI.Is_finalized():  # MPI_Abort would fail, and replace the exit code with its own
        os._exit(code)
    MPI.COMM_WORLD.Abort(code)


def _finalize_mpi() -> None:
    if not MPI.Is_finalized():
        MPI.Finalize()
