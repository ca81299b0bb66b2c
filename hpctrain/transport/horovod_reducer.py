"""Dense gradient sums by Horovod, one bucket a tensor, Horovod's own fusion off.

Horovod's background thread agrees over ranks which buckets are ready and calls MPI_Allreduce, on
its own duplicate of the world communicator: the algorithm that `mpi.start()` chose runs here too.
With fusion, equal inputs gave several bit patterns at 3 ranks.

A process has one Horovod, which all of its reducers share. A sum over some of the ranks runs in a
process set, and each set negotiates its own tensors, so sets may make different numbers of sums.
All ranks must register the sets together (`add_process_sets`). A reducer that finds Horovod not
running starts it on its own ranks alone, because the other ranks may never call hpctrain.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import re
import time
from collections.abc import Hashable, Sequence
from types import ModuleType
from typing import Any, ClassVar

import torch

from hpctrain.errors import BackendError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.communicator_base import timed
from hpctrain.transport.half_allreduce import BucketOrder, WireDtype
from hpctrain.transport.io_activity import in_background
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.openmpi_tuning import loaded_library

_FUSION = "HOROVOD_FUSION_THRESHOLD"
_CYCLE = "HOROVOD_CYCLE_TIME"
_CYCLE_MS = "0.1"
"""How often Horovod looks for gradients on one node; its own 1 ms is longer than a small step."""
_POLL_S = 5e-5
_CPU = torch.device("cpu")


class _Running:
    """The Horovod of this process. Ranks are numbered as the launcher numbers them."""

    ranks: tuple[int, ...] = ()
    """The ranks on which hpctrain started it; empty if hpctrain did not."""
    sets: ClassVar[dict[tuple[int, ...], Any]] = {}
    """The process sets that were registered, by their ranks."""
    takes_sets = False
    """Whether sets can be added while it runs; such a Horovod cannot be restarted."""
    open_reducers = 0
    next_number = 0
    """Goes into the names of the next reducer's tensors: Horovod knows a tensor by its name."""


class HorovodReducer:
    """A `DenseReducer` over Horovod; Horovod is loaded and started here, not before. Collective.

    With wire_dtype = "bfloat16", which Horovod lacks, buckets travel as bytes over MPI and Horovod
    is not started.

    Args:
        comm: The ranks that take part: a process set, or all ranks of this Horovod.
        names: One name per bucket; Horovod's stall messages show them.
        wire_dtype: "native", "float16" (rounded before the sum; Horovod adds in float32 and rounds
            at each step of the ring) or "bfloat16".
        stall_check_s: Horovod warns after so many seconds of waiting for a rank; None: never.
        device: Where the buckets live.

    Raises:
        BackendError: Horovod is not installed, does not fit, was built without CUDA and gets
            buckets on a GPU, or runs already and has no process set of these ranks.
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
    ) -> None:
        self._bytes: MpiReducer | None = None
        self._current = -1
        self.completed = 0
        """The number of all-reduces that Horovod completed in the last step."""
        if wire_dtype == "bfloat16":
            self._bytes = MpiReducer(comm, names=names, wire_dtype=wire_dtype)
            self.algorithm = f"{self._bytes.algorithm} (by mpi4py: Horovod has no bfloat16)"
            return
        self._comm = comm
        self._half = wire_dtype == "float16"
        self._order = BucketOrder(names)
        self._wires: dict[int, torch.Tensor] = {}
        self._started: list[tuple[int, torch.Tensor, torch.Tensor]] = []
        self._hvd = _load()
        if not _takes(self._hvd, device):
            # It would accept them, and its thread would die on the first one: a run that hangs.
            raise BackendError(
                "this Horovod was built without CUDA and the gradients are on a GPU; build one "
                "where the CUDA toolkit is loaded (`hpctrain horovod`), or set "
                'exchange.dense_backend = "auto", which takes NCCL or MPI'
            )
        launched, numbers = zip(
            *comm.allgather_json((_world().rank, _Running.next_number)), strict=True
        )
        ranks = tuple(sorted(launched))
        self._number = max(numbers)
        _Running.next_number = self._number + 1
        if not self._hvd.is_initialized():
            _start(self._hvd, ranks, [], stall_check_s)
        self._set = _process_set(self._hvd, ranks)
        if self._set is None:
            raise BackendError(
                f"Horovod already runs on {self._hvd.size()} rank(s) and has no process set of the "
                f"{comm.size} rank(s) of this exchange, which cannot add one on their own; set "
                'exchange.dense_backend = "mpi" for this exchange'
            )
        _Running.open_reducers += 1
        self._open = True
        self.algorithm = comm.algorithm
        if ranks in _Running.sets:
            self.algorithm += f", in a process set of {comm.size} ranks"
        if (fusion := os.environ.get(_FUSION, "0")) != "0":
            self.algorithm += f", {_FUSION}={fusion} kept: sums may differ between runs"

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none."""
        return self._current if self._bytes is None else self._bytes.current

    def start(self, index: int, bucket: torch.Tensor) -> None:
        if self._bytes is not None:
            self._bytes.start(index, bucket)
            return
        self._order.check(index, bucket)
        wire = self._rounded(index, bucket) if self._half else bucket
        name = f"{self._number}.{index}:{self._order.names[index]}"
        handle = self._hvd.allreduce_async_(
            wire, name=name, op=self._hvd.Sum, process_set=self._set
        )
        self._started.append((handle, bucket, wire))
        nbytes = wire.numel() * wire.element_size()
        intra, inter = self._comm.topology.ring_bytes(self._comm.rank, nbytes)
        self._comm.ledger.add(intra=intra, inter=inter, source="formula")

    def finish(self) -> None:
        if self._bytes is not None:
            self._bytes.finish()
            return
        with timed(self._comm.ledger):
            for index, (handle, bucket, wire) in enumerate(self._started):
                self._current = index
                # synchronize() spins, and would take the core from the thread that it waits for.
                while not self._hvd.poll(handle):
                    time.sleep(_POLL_S)
                self._hvd.synchronize(handle)
                if wire is not bucket:
                    bucket.copy_(wire)
        self._current = -1
        self.completed = len(self._started)
        self._started.clear()
        self._order.restart()

    def close(self) -> None:
        if self._bytes is not None:
            self._bytes.close()
        elif self._open and not self._started:
            self._open = False
            _Running.open_reducers -= 1
            # One rank's shutdown ends all process sets, of which others may still be summing. With
            # sets, Horovod therefore runs until the process ends.
            if not _Running.sets:
                _shut_down_if_unused(self._hvd)

    def _rounded(self, index: int, bucket: torch.Tensor) -> torch.Tensor:
        wire = self._wires.get(index)
        if wire is None or wire.shape != bucket.shape or wire.device != bucket.device:
            wire = self._wires[index] = torch.empty_like(bucket, dtype=torch.float16)
        return wire.copy_(bucket)


def add_process_sets(comm: Communicator, labels: Sequence[Hashable], stall_check_s: float) -> None:
    """Register a process set for each group of two or more ranks. Collective.

    Starts Horovod if necessary, and does nothing if no such group is smaller than `comm`.

    Args:
        comm: All ranks, also those that are alone in their group.
        labels: One per rank; ranks with equal labels are a group.
        stall_check_s: As of `HorovodReducer`.

    Raises:
        BackendError: Horovod cannot be loaded, or runs already and takes no further sets.
    """
    groups: dict[Hashable, list[int]] = {}
    for label, rank in zip(labels, comm.allgather_json(_world().rank), strict=True):
        groups.setdefault(label, []).append(rank)
    everyone = tuple(sorted(rank for group in groups.values() for rank in group))
    sets = [tuple(sorted(group)) for group in groups.values() if 1 < len(group) < comm.size]
    if not sets:
        return
    hvd = _load()
    if any(ranks not in _Running.sets for ranks in sets):
        _shut_down_if_unused(hvd)
    if not hvd.is_initialized():
        _start(hvd, everyone, sets, stall_check_s)
    missing = [ranks for ranks in sets if ranks not in _Running.sets]
    if missing and not (_Running.ranks == everyone and _Running.takes_sets):
        raise BackendError(
            "Horovod was started earlier in this process and takes no further process sets; close "
            'what uses it first, or set exchange.dense_backend = "mpi"'
        )
    for ranks in missing:
        _Running.sets[ranks] = hvd.add_process_set([everyone.index(rank) for rank in ranks])


def _start(
    hvd: ModuleType,
    ranks: tuple[int, ...],
    sets: Sequence[tuple[int, ...]],
    stall_check_s: float | None,
) -> None:
    """Start Horovod on these ranks, with these process sets. Collective over `ranks`."""
    world = _world()
    whole = len(ranks) == world.size
    os.environ.setdefault(_FUSION, "0")
    os.environ["HOROVOD_STALL_CHECK_DISABLE"] = "1" if stall_check_s is None else "0"
    if stall_check_s is not None:
        os.environ["HOROVOD_STALL_CHECK_TIME_SECONDS"] = str(max(1, round(stall_check_s)))
    os.environ["HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"] = "0"  # the watchdog ends a run that hangs
    if whole and world.topology.n_nodes == 1:  # each look is an all-reduce, too dear for a network
        os.environ.setdefault(_CYCLE, _CYCLE_MS)
    # Looking for new sets adds a collective to every cycle, so only a Horovod that cannot be
    # restarted with other sets does it.
    _Running.takes_sets = _CYCLE in os.environ
    if _Running.takes_sets:
        os.environ["HOROVOD_DYNAMIC_PROCESS_SETS"] = "1"
    made = {group: hvd.ProcessSet([ranks.index(rank) for rank in group]) for group in sets}
    with in_background():  # without `comm`, a restart keeps the ranks of the last start
        hvd.init(comm=list(ranks), process_sets=list(made.values()))
    _Running.ranks = ranks
    _Running.sets.clear()
    _Running.sets.update(made)


def _shut_down_if_unused(hvd: ModuleType) -> None:
    """End a Horovod that hpctrain started and no reducer uses. Collective over its ranks.

    With a cycle time and a fusion threshold given, Horovod crashes when it is started again, so it
    then runs until the process ends.
    """
    if _Running.ranks and not _Running.open_reducers and not _Running.takes_sets:
        hvd.shutdown()
        _Running.ranks = ()
        _Running.sets.clear()


def _process_set(hvd: ModuleType, ranks: tuple[int, ...]) -> Any:
    """Return the running Horovod's process set of these ranks, or None. Local."""
    by_script = not _Running.ranks and hvd.size() == len(ranks) == _world().size
    if by_script or ranks == _Running.ranks:
        return hvd.global_process_set
    return _Running.sets.get(ranks)


def _world() -> Communicator:
    """Return the communicator of all ranks. Local, since MPI runs already."""
    from hpctrain.transport import mpi

    return mpi.start()


def fits(comm: Communicator, device: torch.device, wire_dtype: WireDtype) -> tuple[bool, str]:
    """Whether "auto" may choose Horovod: it is there, and these are all ranks. Local.

    Loads Horovod where everything else fits, and does not start it.

    Returns:
        The answer, and why not where an installed Horovod cannot be loaded; else "".
    """
    world = _world()
    whole = (comm.rank, comm.size) == (world.rank, world.size)
    whole &= len(_Running.ranks) in (0, world.size)
    installed = importlib.util.find_spec("horovod") is not None
    if not (installed and whole and comm.any_thread) or wire_dtype == "bfloat16":
        return False, ""
    try:
        return _takes(_load(), device), ""
    except BackendError as error:
        return False, str(error).partition(";")[0]


def features() -> dict[str, str | bool | list[str] | None]:
    """What the installed Horovod was built with. Local; loads Horovod and does not start it.

    `dtypes` are the tensor types of its all-reduce, `mpi_library` the libmpi that it brought into
    this process.

    Raises:
        BackendError: it cannot be loaded, or was built without MPI.
    """
    hvd = _load()
    names = dir(hvd.mpi_ops.mpi_lib)
    found = (re.fullmatch(r"horovod_torch_allreduce_async_torch_(\w+)Tensor", n) for n in names)
    library = loaded_library()
    return {
        "version": importlib.metadata.version("horovod"),
        "mpi": bool(hvd.mpi_built()),
        "nccl": bool(hvd.nccl_built()),
        "cuda": bool(hvd.cuda_built() or hvd.rocm_built()),
        "gloo": bool(hvd.gloo_built()),
        "dtypes": sorted(match[1].lower() for match in found if match and "_" not in match[1]),
        "mpi_library": None if library is None else str(library),
    }


def _takes(hvd: ModuleType, device: torch.device) -> bool:
    """Whether this build sums tensors of a device."""
    return device.type == "cpu" or bool(hvd.cuda_built() or hvd.rocm_built())


def _load() -> ModuleType:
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
