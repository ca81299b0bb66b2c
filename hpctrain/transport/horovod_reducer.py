"""Dense gradient all-reduce with Horovod: one tensor per bucket, with tensor fusion disabled.

Horovod schedules the all-reduces, and has no ring of its own here. `HorovodReducer._submit_bucket`
hands it a bucket, and its background thread negotiates which buckets are ready on all ranks. On
CPUs it then calls MPI_Allreduce, which is a ring where `openmpi_tuning.py` or `mpich_ring.py` has
selected one. On GPUs it calls NCCL, which chooses its own algorithm.

Tensor fusion joins the buckets that happen to be ready together, which changes the order of the
additions. With it, equal inputs gave several bit patterns at 3 ranks.

Horovod's thread negotiates once in every cycle, even if no bucket is ready, and spins in MPI until
the other ranks' threads join in. On CPUs, that takes a core from the model. So `hpctrain train`
runs the thread on demand (`horovod_on_demand.py`). Elsewhere a large gradient, whose step is long
anyway, gets a long cycle (`choose_long_cycle_s`).

All reducers of a process share one Horovod runtime. A reducer that finds Horovod not running starts
it on its own ranks only. So each node or group of a job has a Horovod of its own, whose polling
never crosses the slow links. On a single node, where polling is cheap and Horovod may be unable to
restart, a subset of the ranks is a process set of one Horovod instead. All ranks must register
those sets together (`add_process_sets`).

Source: Sergeev and Del Balso 2018, arXiv 1802.05799.
"""

from __future__ import annotations

import ctypes
import importlib.metadata
import importlib.util
import os
import re
import time
from collections.abc import Hashable, Sequence
from threading import Lock
from types import ModuleType
from typing import Any, ClassVar

import torch
import torch.distributed as dist

from hpctrain.errors import BackendError, warn_user
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import time_communication
from hpctrain.transport.failure_detection.io_progress_detection import exclude_threads_from_monitor
from hpctrain.transport.half_allreduce import BucketOrderChecker, WireDtype, cast_to_cached_buffer
from hpctrain.transport.horovod_on_demand import OnDemandMode, is_on_demand_allowed
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.openmpi_tuning import find_loaded_library

_Ranks = tuple[int, ...]

_FUSION_ENV = "HOROVOD_FUSION_THRESHOLD"
_CYCLE_ENV = "HOROVOD_CYCLE_TIME"
_DYNAMIC_SETS_ENV = "HOROVOD_DYNAMIC_PROCESS_SETS"
"""Lets a running Horovod accept further process sets. hpctrain never sets it: if a rank then
freezes, starting an all-reduce blocks while holding the GIL, and the watchdog cannot run.
"""
_CYCLE_MS = "0.1"
"""Horovod's polling interval on a single node; its default of 1 ms exceeds a small step."""
_LONG_CYCLE_FROM_BYTES = 32 << 20
_MAX_CYCLE_S = 0.02
_SUM_BYTES_PER_S = 5e9
"""An optimistic rate at which Horovod's single thread sums a gradient."""
_POLL_S = 5e-5
_POLLS_PER_LONG_CYCLE = 20
_MAX_VERSION_BYTES = 8192
"""MPI_MAX_LIBRARY_VERSION_STRING of MPICH, which exceeds that of Open MPI."""
_CPU = torch.device("cpu")


class _HorovodState:
    """Process-wide record of the ranks and process sets on which Horovod is running.

    All rank numbers are those of the world communicator.
    """

    ranks: _Ranks = ()
    """The ranks on which hpctrain started Horovod; empty if hpctrain did not start it."""
    sets: ClassVar[dict[_Ranks, Any]] = {}
    """The registered process sets, keyed by their ranks."""
    dynamic_sets = False
    """True if process sets can be added at run time."""
    can_restart = True
    """False if a cycle time was given; see `_shutdown_horovod_if_unused`."""
    long_cycle_s = 0.0
    """The cycle time if `choose_long_cycle_s` determined it, or else 0."""
    on_demand: OnDemandMode | None = None
    """Set while Horovod's thread runs on demand."""
    has_warned_of_old_build = False
    open_reducers = 0
    next_id = 0
    """Prefix of the next reducer's tensor names, since Horovod identifies a tensor by its name."""


def choose_long_cycle_s(gradient_bytes: int, device: torch.device) -> float:
    """Return Horovod's cycle time for a large gradient on CPUs, and 0 for any other. Local, pure.

    The last bucket of a step waits for the next cycle, so a cycle is no longer than the sum itself.
    """
    if device.type != "cpu" or gradient_bytes < _LONG_CYCLE_FROM_BYTES:
        return 0.0
    return min(gradient_bytes / _SUM_BYTES_PER_S, _MAX_CYCLE_S)


class _HorovodSumHandle:
    """Handle of one bucket's all-reduce in Horovod, which several threads may use at once."""

    def __init__(
        self, hvd: ModuleType, request: int, bucket: torch.Tensor, sent: torch.Tensor
    ) -> None:
        self._hvd = hvd
        self._request = request
        self._bucket = bucket
        self._sent = sent
        self._is_done = False
        self._lock = Lock()

    def test(self) -> bool:
        with self._lock:  # Horovod forgets a request once it is synchronized
            if not self._is_done and self._hvd.poll(self._request):
                self._hvd.synchronize(self._request)
                if self._sent is not self._bucket:  # the sum is in the float16 copy
                    self._bucket.copy_(self._sent)
                self._is_done = True
            return self._is_done

    def wait(self) -> None:
        # synchronize() spins, and would take the core from the thread that it waits for.
        if _HorovodState.on_demand:
            _HorovodState.on_demand.sleep_until(self.test)
            return
        pause_s = max(_POLL_S, _HorovodState.long_cycle_s / _POLLS_PER_LONG_CYCLE)
        while not self.test():
            time.sleep(pause_s)


def make_horovod_reducer(
    comm: Communicator,
    *,
    names: Sequence[str],
    wire_dtype: WireDtype = "native",
    stall_check_s: float | None = 60.0,
    device: torch.device = _CPU,
    gradient_bytes: int = 0,
) -> HorovodReducer | MpiReducer:
    """Return a `HorovodReducer`, or an `MpiReducer` where Horovod cannot serve. Collective.

    The arguments and errors are those of `HorovodReducer`, but `wire_dtype` may be "bfloat16" too.
    An `MpiReducer` gives the reason in its `algorithm`.
    """
    obstacle = _find_obstacle(comm, wire_dtype)
    if obstacle is None:
        return HorovodReducer(
            comm,
            names=names,
            wire_dtype=wire_dtype,
            stall_check_s=stall_check_s,
            device=device,
            gradient_bytes=gradient_bytes,
        )

    overlap_last = wire_dtype == "native" and device.type != "cuda"
    reducer = MpiReducer(comm, names=names, wire_dtype=wire_dtype, overlap_last=overlap_last)
    reducer.algorithm += f" ({obstacle})"
    return reducer


def _find_obstacle(comm: Communicator, wire_dtype: WireDtype) -> str | None:
    """Return why Horovod cannot sum for these ranks, or None if it can. Collective."""
    if wire_dtype == "bfloat16":
        return "Horovod has no bfloat16"

    gathered = comm.allgather_json((_world_comm().rank, len(_HorovodState.ranks)))
    world_ranks, horovod_sizes = zip(*gathered, strict=True)
    if any(0 < size < comm.size for size in horovod_sizes):
        # A process has only one Horovod, and a running one cannot take in further ranks.
        return "Horovod runs on fewer ranks"

    # With a long cycle, Horovod cannot restart on these ranks.
    ranks = tuple(sorted(world_ranks))
    has_long_cycle = _HorovodState.long_cycle_s > 0
    is_tied_elsewhere = has_long_cycle and _find_process_set(_import_horovod(), ranks) is None
    if any(comm.allgather_json(is_tied_elsewhere)):
        return "Horovod runs on other ranks"
    return None


class HorovodReducer:
    """All-reduces gradient buckets with Horovod, which it imports and initializes. Collective.

    Implements `BucketwiseReducer`. Create it with `make_horovod_reducer`.

    Args:
        comm: The participating ranks: a process set, or all ranks of this Horovod.
        names: One name per bucket, shown in Horovod's stall messages.
        wire_dtype: "native", or "float16", which is rounded before the sum. Horovod adds in
            float32, and rounds at each step of the ring.
        stall_check_s: A polling Horovod warns after waiting this long for a rank; None disables it.
        device: The device of the buckets.
        gradient_bytes: The size of all buckets together, for `choose_long_cycle_s`.

    Raises:
        BackendError: Horovod is missing or incompatible, was built without CUDA and gets GPU
            buckets, or is already running without a process set of these ranks; or MPI lacks
            MPI_THREAD_MULTIPLE.
    """

    name = "horovod"

    def __init__(
        self,
        comm: Communicator,
        *,
        names: Sequence[str],
        wire_dtype: WireDtype = "native",
        stall_check_s: float | None = 60.0,
        device: torch.device = _CPU,
        gradient_bytes: int = 0,
    ) -> None:
        if wire_dtype == "bfloat16":
            raise BackendError("Horovod has no bfloat16; `make_horovod_reducer` sends it over MPI")

        self._on_gpu = device.type == "cuda"
        self._awaited_index = -1
        self.completed = 0
        """The number of all-reduces that Horovod completed in the last step."""
        self._comm = comm
        self._order = BucketOrderChecker(names)
        self._sends_float16 = wire_dtype == "float16"
        self._float16_buffers: dict[int, torch.Tensor] = {}
        self._started: list[_HorovodSumHandle] = []
        self._deferred: list[tuple[int, torch.Tensor]] = []
        """The ready buckets that Horovod must not get yet, with their indices."""

        _require_thread_support(comm)
        self._hvd = _import_matching_horovod()
        if not _supports_device(self._hvd, device):
            # Horovod would accept GPU tensors, its thread would die, and the run would hang.
            raise BackendError(
                "this Horovod was built without CUDA and the gradients are on a GPU; build one "
                "where the CUDA toolkit is loaded (`hpctrain horovod`), or set "
                'exchange.dense_backend = "auto", which takes NCCL or MPI'
            )

        gathered = comm.allgather_json((_world_comm().rank, _HorovodState.next_id))
        world_ranks, next_ids = zip(*gathered, strict=True)
        ranks = tuple(sorted(world_ranks))

        # The ranks may have built different numbers of reducers, but need the same tensor names.
        self._id = max(next_ids)
        _HorovodState.next_id = self._id + 1

        if not self._hvd.is_initialized():
            on_demand = _choose_on_demand(self._hvd, comm, device)
            long_cycle_s = choose_long_cycle_s(gradient_bytes, device)
            _init_horovod(self._hvd, ranks, [], stall_check_s, long_cycle_s, on_demand)
        self._process_set = _find_process_set(self._hvd, ranks)
        if self._process_set is None:
            raise BackendError(
                f"Horovod already runs on {self._hvd.size()} rank(s) and has no process set of the "
                f"{comm.size} rank(s) of this exchange, and only all ranks can add one; set "
                'exchange.dense_backend = "mpi" for this exchange'
            )
        _HorovodState.open_reducers += 1
        self._open = True
        self.algorithm = _describe_algorithm(comm, ranks)

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the gradient bucket whose all-reduce is being waited for, or -1 if none."""
        return self._awaited_index

    def start_bucket_reduce(self, index: int, bucket: torch.Tensor) -> None:
        """Start summing a bucket over the ranks, in place and without waiting. Collective."""
        self._order.check_next_bucket(index, bucket)
        # Horovod's thread would launch NCCL kernels between the script's, in an order that differs
        # by rank and can deadlock. So it gets the buckets only while the script waits for them.
        if self._on_gpu and dist.is_initialized() and "nccl" in dist.get_backend_config():
            self._deferred.append((index, bucket))
        else:
            self._submit_bucket(index, bucket)

    def _submit_bucket(self, index: int, bucket: torch.Tensor) -> None:
        """Hand a bucket to Horovod, whose thread sums it once all ranks have done so."""
        sent = bucket
        if self._sends_float16:
            sent = cast_to_cached_buffer(self._float16_buffers, index, bucket, torch.float16)

        hvd = self._hvd
        request = hvd.allreduce_async_(
            sent,
            name=f"{self._id}.{index}:{self._order.names[index]}",
            op=hvd.Sum,  # not Horovod's default, the average: the caller scales the gradient
            process_set=self._process_set,
        )
        self._started.append(_HorovodSumHandle(hvd, request, bucket, sent))

        # Horovod does not report its traffic, so count what a ring would send.
        nbytes = sent.numel() * sent.element_size()
        intra, inter = self._comm.topology.ring_allreduce_bytes(self._comm.rank, nbytes)
        self._comm.ledger.add(intra=intra, inter=inter, source="formula")

    def _submit_deferred_buckets(self) -> None:
        """Hand the deferred buckets to Horovod, once the script's NCCL kernels have ended."""
        _, first_bucket = self._deferred[0]
        torch.cuda.synchronize(first_bucket.device)
        while self._deferred:
            index, bucket = self._deferred.pop(0)
            self._submit_bucket(index, bucket)

    def bucket_handle(self, index: int) -> AsyncOpHandle:
        """Return a handle that completes when this started CPU bucket holds its sum. Local."""
        return self._started[index]

    def wait_for_all_buckets(self) -> None:
        """Block until every bucket of this step holds its sum. Collective."""
        with time_communication(self._comm.ledger):
            if self._deferred:
                self._submit_deferred_buckets()
            for index, handle in enumerate(self._started):
                self._awaited_index = index
                handle.wait()

        self._awaited_index = -1
        self.completed = len(self._started)
        self._started.clear()
        self._order.reset_for_next_step()

    def close(self) -> None:
        """Release Horovod, and shut it down if nothing else needs it. Collective."""
        if not self._open:
            return
        if self._started or self._deferred:
            # An exception has interrupted the step, so the other ranks may never get here.
            return

        self._open = False
        _HorovodState.open_reducers -= 1
        # A shutdown on one rank ends all process sets, even those that are still all-reducing. With
        # process sets, Horovod therefore runs until the process ends.
        if not _HorovodState.sets:
            _shutdown_horovod_if_unused(self._hvd)


def _choose_on_demand(
    hvd: ModuleType, comm: Communicator, device: torch.device
) -> OnDemandMode | None:
    """Return the on-demand mode if all of a new Horovod's ranks can use it. Collective."""
    wants_polling = _CYCLE_ENV in os.environ or os.environ.get(_DYNAMIC_SETS_ENV) == "1"
    # On GPUs the thread takes no core from the model, and the mode is untested.
    is_wanted = is_on_demand_allowed() and device.type == "cpu" and not wants_polling
    try:
        mode = OnDemandMode(hvd.mpi_ops.mpi_lib.__file__)
    except AttributeError:
        mode = None
    wanted, patched = zip(*comm.allgather_json((is_wanted, mode is not None)), strict=True)
    if not all(wanted):
        return None
    if all(patched):
        return mode
    if _world_comm().rank == 0 and not _HorovodState.has_warned_of_old_build:
        _HorovodState.has_warned_of_old_build = True
        warn_user(
            "this Horovod polls on the cores that compute, which slows short steps. Run "
            "`hpctrain horovod` again, or rebuild the image, to get one that wakes on demand"
        )
    return None


def _describe_algorithm(comm: Communicator, ranks: _Ranks) -> str:
    """Describe MPI's all-reduce, and how Horovod runs on these world ranks. Local."""
    from hpctrain.transport.mpi import describe_horovod_allreduce

    description = describe_horovod_allreduce()
    if ranks in _HorovodState.sets:
        description += f", in a process set of {comm.size} ranks"
    elif comm.size < _world_comm().size:
        description += f", started on {comm.size} ranks"
    description += ", waking on demand" if _HorovodState.on_demand else ", polling"

    fusion_bytes = os.environ.get(_FUSION_ENV, "0")
    if fusion_bytes != "0":
        description += f", {_FUSION_ENV}={fusion_bytes} kept: sums may differ between runs"
    return description


def add_process_sets(comm: Communicator, labels: Sequence[Hashable], stall_check_s: float) -> None:
    """Register a Horovod process set for each group of two or more ranks. Collective.

    Starts Horovod if necessary. It does nothing if no such group is smaller than `comm`, nor on
    several nodes, unless the user has asked for dynamic process sets.

    Args:
        comm: All ranks, including those that are alone in their group.
        labels: One per rank; ranks with equal labels form a group.
        stall_check_s: Horovod warns after waiting this long for a rank.

    Raises:
        BackendError: Horovod cannot run here, or is running and accepts no further sets.
    """
    if comm.topology.n_nodes > 1 and os.environ.get(_DYNAMIC_SETS_ENV) != "1":
        return  # each group will start a Horovod of its own

    world_ranks = comm.allgather_json(_world_comm().rank)
    all_ranks = tuple(sorted(world_ranks))
    groups: dict[Hashable, list[int]] = {}
    for label, rank in zip(labels, world_ranks, strict=True):
        groups.setdefault(label, []).append(rank)

    sets: list[_Ranks] = []
    for group in groups.values():
        # A single rank sums nothing, and all ranks together have Horovod's global set.
        if 1 < len(group) < comm.size:
            sets.append(tuple(sorted(group)))
    if not sets:
        return

    _require_thread_support(comm)
    hvd = _import_matching_horovod()
    if any(ranks not in _HorovodState.sets for ranks in sets):
        # Horovod normally takes its sets only when it starts, so try to restart it.
        _shutdown_horovod_if_unused(hvd)
    if not hvd.is_initialized():
        _init_horovod(hvd, all_ranks, sets, stall_check_s)

    # Sets are still missing only if Horovod could not be restarted.
    missing = [ranks for ranks in sets if ranks not in _HorovodState.sets]
    can_add_sets = _HorovodState.ranks == all_ranks and _HorovodState.dynamic_sets
    if missing and not can_add_sets:
        raise BackendError(
            "Horovod was started earlier in this process and takes no further process sets; set "
            f'exchange.dense_backend = "mpi", or start the program with {_DYNAMIC_SETS_ENV}=1'
        )
    for ranks in missing:
        horovod_ranks = [all_ranks.index(rank) for rank in ranks]
        _HorovodState.sets[ranks] = hvd.add_process_set(horovod_ranks)


def _require_thread_support(comm: Communicator) -> None:
    """Refuse an MPI that only one thread may call at a time; Horovod itself only warns. Local."""
    if not comm.any_thread:
        raise BackendError(
            'exchange.dense_backend = "horovod" needs MPI_THREAD_MULTIPLE, but MPI runs at a lower '
            "thread level, at which Horovod's thread can hang. Use an MPI library that supports it "
            'and leave mpi4py.rc.thread_level unchanged, or set exchange.dense_backend = "mpi"'
        )


def _init_horovod(
    hvd: ModuleType,
    ranks: _Ranks,
    sets: Sequence[_Ranks],
    stall_check_s: float | None,
    long_cycle_s: float = 0.0,
    on_demand: OnDemandMode | None = None,
) -> None:
    """Start Horovod on these ranks, with these process sets. Collective over `ranks`."""
    world = _world_comm()
    is_world = len(ranks) == world.size

    # Horovod reads its settings from the environment when it starts.
    os.environ.setdefault(_FUSION_ENV, "0")
    if stall_check_s is None:
        os.environ["HOROVOD_STALL_CHECK_DISABLE"] = "1"
    else:
        os.environ["HOROVOD_STALL_CHECK_DISABLE"] = "0"
        os.environ["HOROVOD_STALL_CHECK_TIME_SECONDS"] = str(max(1, round(stall_check_s)))
    os.environ["HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"] = "0"  # the watchdog ends a run that hangs
    _HorovodState.on_demand = on_demand
    if on_demand:
        on_demand.switch_on()
    elif long_cycle_s and _CYCLE_ENV not in os.environ:
        os.environ[_CYCLE_ENV] = f"{long_cycle_s * 1000:.0f}"
        _HorovodState.long_cycle_s = long_cycle_s
    elif is_world and world.topology.n_nodes == 1:  # a poll is an all-reduce: costly across nodes
        os.environ.setdefault(_CYCLE_ENV, _CYCLE_MS)
    _HorovodState.can_restart = _CYCLE_ENV not in os.environ
    _HorovodState.dynamic_sets = os.environ.get(_DYNAMIC_SETS_ENV) == "1"

    process_sets = {}
    for group in sets:
        # Horovod numbers its ranks from 0, whichever world ranks they are.
        horovod_ranks = [ranks.index(rank) for rank in group]
        process_sets[group] = hvd.ProcessSet(horovod_ranks)
    with exclude_threads_from_monitor():
        # Without `comm`, a restart keeps the ranks of the last start.
        hvd.init(comm=list(ranks), process_sets=list(process_sets.values()))

    _HorovodState.ranks = ranks
    _HorovodState.sets.clear()
    _HorovodState.sets.update(process_sets)


def _shutdown_horovod_if_unused(hvd: ModuleType) -> None:
    """Shut Horovod down if hpctrain initialized it and no model uses it any more.

    Collective over Horovod's ranks.

    With a cycle time and a fusion threshold given, Horovod crashes when it is started again, so it
    then runs until the process ends.
    """
    started_by_hpctrain = bool(_HorovodState.ranks)
    is_unused = _HorovodState.open_reducers == 0
    if started_by_hpctrain and is_unused and _HorovodState.can_restart:
        hvd.shutdown()
        _HorovodState.ranks = ()
        _HorovodState.on_demand = None
        _HorovodState.sets.clear()


def _find_process_set(hvd: ModuleType, ranks: _Ranks) -> Any:
    """Return the running Horovod's process set of these ranks, or None. Local."""
    if _HorovodState.ranks:
        is_global = ranks == _HorovodState.ranks
    else:
        # The script has called hvd.init(). Its ranks are known only if they are the whole world.
        is_global = hvd.size() == len(ranks) == _world_comm().size
    if is_global:
        return hvd.global_process_set
    return _HorovodState.sets.get(ranks)


def _world_comm() -> Communicator:
    """Return the MPI world communicator. Local, since MPI is already initialized."""
    from hpctrain.transport import mpi

    return mpi.start()


def can_use_horovod(
    comm: Communicator, device: torch.device, wire_dtype: WireDtype
) -> tuple[bool, str]:
    """Return whether Horovod can be selected automatically for these ranks and gradients. Local.

    It must be installed, and `comm` must contain all ranks. Horovod is imported if everything else
    fits, but is not started.

    Returns:
        The answer, and the reason if an installed Horovod cannot be loaded, else "".
    """
    world = _world_comm()
    is_world = comm.rank == world.rank and comm.size == world.size
    runs_on_subset = len(_HorovodState.ranks) not in (0, world.size)
    is_installed = importlib.util.find_spec("horovod") is not None
    if not is_installed or not is_world or runs_on_subset:
        return False, ""
    if not comm.any_thread:  # Horovod calls MPI from a thread of its own
        return False, ""
    if wire_dtype == "bfloat16":  # Horovod has no such type
        return False, ""

    try:
        hvd = _import_matching_horovod()
    except BackendError as error:
        reason, _, _remedy = str(error).partition(";")
        return False, reason
    return _supports_device(hvd, device), ""


def get_horovod_build_info() -> dict[str, str | bool | list[str] | None]:
    """Return the version and build options of the installed Horovod, without starting it. Local.

    `dtypes` are the tensor types of its all-reduce, `mpi_library` the libmpi that it brought into
    this process.

    Raises:
        BackendError: it cannot be loaded, or was built without MPI.
    """
    hvd = _import_horovod()
    # Horovod's extension exports one function per tensor type.
    dtypes = []
    for name in dir(hvd.mpi_ops.mpi_lib):
        match = re.fullmatch(r"horovod_torch_allreduce_async_torch_(\w+)Tensor", name)
        if match and "_" not in match[1]:  # not the GPU variants, such as "cuda_Float"
            dtypes.append(match[1].lower())

    library = find_loaded_library()
    return {
        "version": importlib.metadata.version("horovod"),
        "mpi": bool(hvd.mpi_built()),
        "nccl": bool(hvd.nccl_built()),
        "cuda": bool(hvd.cuda_built() or hvd.rocm_built()),
        "gloo": bool(hvd.gloo_built()),
        "dtypes": sorted(dtypes),
        "mpi_library": None if library is None else str(library),
    }


def _supports_device(hvd: ModuleType, device: torch.device) -> bool:
    """Return whether this Horovod build can all-reduce tensors on `device`."""
    return device.type == "cpu" or bool(hvd.cuda_built() or hvd.rocm_built())


def _import_matching_horovod() -> ModuleType:
    """Return `horovod.torch`, or raise `BackendError` if it cannot run on this MPI. Local."""
    from hpctrain.transport.mpi import MPI

    hvd = _import_horovod()
    # Looked up through Horovod's extension, the function comes from the MPI that Horovod links.
    version = ctypes.create_string_buffer(_MAX_VERSION_BYTES)
    extension = ctypes.CDLL(hvd.mpi_ops.mpi_lib.__file__)
    extension.MPI_Get_library_version(version, ctypes.byref(ctypes.c_int()))
    built_for_open_mpi = b"Open MPI" in version.value
    runs_on_open_mpi = "Open MPI" in MPI.Get_library_version()
    if built_for_open_mpi != runs_on_open_mpi:
        raise BackendError(
            f"Horovod was built for another MPI than the {MPI.get_vendor()[0]} that mpi4py loads; "
            'build it again with `hpctrain horovod`, or set exchange.dense_backend = "mpi"'
        )
    return hvd


def _import_horovod() -> ModuleType:
    """Return `horovod.torch`, or raise `BackendError` if it is unusable. Local."""
    try:
        import horovod.torch as hvd
    except ImportError as error:
        raise BackendError(
            f"Horovod cannot be loaded ({error}); build it for this Python, torch and MPI with "
            '`hpctrain horovod`, or set exchange.dense_backend = "mpi", which needs no build'
        ) from error
    if not hvd.mpi_built():
        raise BackendError(
            "this Horovod was built without MPI; build one with `hpctrain horovod`, or set "
            'exchange.dense_backend = "mpi"'
        )
    module: ModuleType = hvd
    return module
