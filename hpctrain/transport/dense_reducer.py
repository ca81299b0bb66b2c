"""Chooses what carries dense sums: Horovod, MPI, NCCL, or threads in tests."""

from __future__ import annotations

import sys
from collections.abc import Hashable, Sequence
from typing import Literal

import torch

from hpctrain.transport.communicator import Communicator, DenseReducer
from hpctrain.transport.half_allreduce import WireDtype

_FOR_EVER_S = 1e8


def make_reducer(
    backend: Literal["auto", "horovod", "mpi", "nccl"],
    wire_dtype: Literal["native", "float32", "float16", "bfloat16"],
    names: Sequence[str],
    comm: Communicator,
    device: torch.device,
    stall_check_s: float,
    abort_s: float | None = None,
    *,
    scatter: bool = False,
) -> DenseReducer | None:
    """Collective. The configured transport of dense sums; None where there is one rank.

    Args:
        backend: What carries the buckets between processes.
        wire_dtype: Number format on the network.
        names: One name per bucket.
        comm: The ranks that take part.
        device: Where the gradients live.
        stall_check_s: After so long Horovod's own stall check speaks.
        abort_s: After so long NCCL gives a sum up; None: never.

        scatter: Leave each rank its part of a sum only; `spread` then brings what was made of it to
            all. Horovod does not do it.

    Raises:
        BackendError: the backend is not available here.
    """
    if comm.size == 1:
        return None
    wire: WireDtype = "native" if wire_dtype == "float32" else wire_dtype
    if _is_of_threads(comm):
        from hpctrain.transport.threads import ThreadReducer

        return ThreadReducer(comm, names=names, wire_dtype=wire, scatter=scatter)
    from hpctrain.transport.backend_selection import choose_backend

    chosen, remark = choose_backend(backend, comm, device, wire)
    if scatter and chosen == "horovod":
        chosen = "mpi"
    if chosen == "nccl":
        from hpctrain.transport.nccl_reducer import NcclReducer

        return NcclReducer(
            comm,
            names=names,
            wire_dtype=wire,
            scatter=scatter,
            timeout_s=abort_s or _FOR_EVER_S,
        )
    if chosen == "horovod":
        from hpctrain.transport.horovod_reducer import HorovodReducer

        return HorovodReducer(
            comm, names=names, wire_dtype=wire, stall_check_s=stall_check_s, device=device
        )
    from hpctrain.transport.mpi_reducer import MpiReducer

    reducer = MpiReducer(comm, names=names, wire_dtype=wire, scatter=scatter)
    reducer.algorithm += f" ({remark})" if remark else ""
    return reducer


def prepare_horovod(comm: Communicator, labels: Sequence[Hashable], stall_check_s: float) -> None:
    """Let ranks with equal labels make Horovod reducers of their own. Collective over all ranks.

    Raises:
        BackendError: Horovod is not available here.
    """
    if not _is_of_threads(comm):
        from hpctrain.transport.horovod_reducer import add_process_sets

        add_process_sets(comm, labels, stall_check_s)


def reducer_tally(reducer: DenseReducer | None) -> dict[str, float]:
    """Return what metrics.jsonl records of a reducer's last step. Local."""
    completed = getattr(reducer, "completed", 0)
    return {"horovod_allreduces": completed} if completed else {}


def _is_of_threads(comm: Communicator) -> bool:
    threads = sys.modules.get("hpctrain.transport.threads")  # only who uses them loads them
    return threads is not None and isinstance(comm, threads.ThreadCommunicator)
