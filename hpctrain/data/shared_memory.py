"""Loads one copy of a dataset per node into shared memory, which all local ranks map.

The node's first rank determines the array shapes, then the memory is allocated, then that rank
fills it in place. No rank ever holds a second, private copy.

All ranks index into one global sample order, so all nodes must load the same samples.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator, SharedMemoryWindow
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.units import format_bytes


def check_equal_sample_counts(data: DataSets, comm: Communicator) -> None:
    """Check that all ranks have the same numbers of samples and classes. Collective.

    Copies on node-local disks may differ.

    Raises:
        DataError: On all ranks; names one node for each distinct count.
    """
    local = f"{len(data.train):,} training and {len(data.test):,} validation samples"
    if data.spec.task == "classification":
        local += f" of {data.spec.n_outputs:,} classes"
    hosts: dict[str, str] = {}
    for counts, host in comm.allgather_json([local, socket.gethostname()]):
        hosts.setdefault(counts, host)
    if len(hosts) > 1:
        text = "; ".join(f"{counts} on {host}" for counts, host in hosts.items())
        raise DataError(
            f"nodes hold different data: {text}. Make their copies equal, or set data.stage to "
            "copy one shared dataset to all nodes"
        )


_ALIGNMENT_BYTES = 64

Shape = tuple[int, ...]
Shapes = Mapping[str, tuple[Shape, Any]]
"""Array name -> (shape, dtype)."""
Fill = Callable[[dict[str, np.ndarray]], dict[str, Any]]


@dataclass(frozen=True)
class ArrayLoadPlan:
    """Describes how to load a dataset into shared memory without making a second copy.

    It holds the shapes of the arrays to allocate, and a function that then fills them in place.
    """

    arrays: Shapes
    fill: Fill
    """Writes every array in place, and returns metadata that is only known afterwards."""
    metadata: dict[str, Any] = field(default_factory=dict)
    """Small JSON-serializable values to broadcast to the node's ranks."""


@dataclass(frozen=True)
class NodeSharedArrays:
    """A dataset's read-only arrays in node-shared memory, with their metadata."""

    arrays: dict[str, np.ndarray]
    metadata: dict[str, Any]
    windows: list[SharedMemoryWindow]


def available_memory_bytes(root: Path = Path("/")) -> int | None:
    """Return the bytes of host memory still available to this job, or None if unknown. Local.

    This is the minimum of the node's available memory and the headroom of each enclosing cgroup,
    such as the one of SLURM's --mem.
    """
    try:
        lines = (root / "proc/meminfo").read_text().splitlines()
        free = next(1024 * int(line.split()[1]) for line in lines if "MemAvailable" in line)
    except (OSError, StopIteration, ValueError):
        return None
    return min([free, *_cgroup_free_bytes(root)])


def _cgroup_free_bytes(root: Path) -> Iterator[int]:
    """Yield the bytes left under each cgroup (v1 or v2) memory limit that applies to this process.

    Page cache counts as free.
    """
    try:
        rows = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for row in rows:
        _, kind, path = row.split(":", 2)
        if kind not in ("", "memory"):  # cgroup v2 names no controller
            continue
        top = root / "sys/fs/cgroup" / kind
        is_v1 = kind == "memory"
        maximum = "memory.limit_in_bytes" if is_v1 else "memory.max"
        used = "memory.usage_in_bytes" if is_v1 else "memory.current"
        cached = "total_cache" if is_v1 else "file"
        shared = "total_shmem" if is_v1 else "shmem"
        cgroup = top / path.strip("/")
        depth = len(cgroup.parts) - len(top.parts)
        for folder in (cgroup, *cgroup.parents[:depth]):
            try:
                pairs = (line.split() for line in (folder / "memory.stat").read_text().splitlines())
                stats = {name: int(value) for name, value in pairs}
                limit, usage = ((folder / name).read_text() for name in (maximum, used))
                # The page cache includes shared memory, which cannot be dropped.
                yield int(limit) - int(usage) + stats[cached] - stats[shared]
            except (OSError, ValueError, KeyError):
                continue  # no limit ("max"), or not visible from inside a container


def load_into_shared_memory(
    node: Communicator, make_plan: Callable[[], ArrayLoadPlan]
) -> NodeSharedArrays:
    """Load a dataset into shared memory on the node's rank 0 and map it on the other ranks.

    A node with one rank uses ordinary memory. An error on rank 0 is raised on all ranks. Collective
    over the node.

    Raises:
        DataError: `make_plan` or its `fill` raised it, or the node has too little memory.
        BackendError: The shared memory cannot be allocated.
    """
    plans: list[ArrayLoadPlan] = []  # holds the one plan on rank 0, and stays empty elsewhere

    def plan_and_describe() -> dict[str, Any]:
        plan = make_plan()
        plans.append(plan)
        _, needed_bytes = _compute_array_offsets(plan.arrays)
        _check_free_memory(needed_bytes)
        shapes = {name: [list(s), np.dtype(d).str] for name, (s, d) in plan.arrays.items()}
        return {"arrays": shapes, "facts": plan.metadata}

    header = run_on_rank_zero(node, plan_and_describe)
    shapes = {name: (tuple(shape), dtype) for name, (shape, dtype) in header["arrays"].items()}
    layout, nbytes = _compute_array_offsets(shapes)
    windows: list[SharedMemoryWindow] = []
    if node.size > 1 and nbytes:
        windows.append(node.window(nbytes if node.rank == 0 else 0))
        memory = windows[0].slices[0]
    else:
        memory = np.empty(nbytes, np.uint8)
    arrays = {
        name: memory[start : start + size].view(dtype).reshape(shape)
        for name, (start, size, shape, dtype) in layout.items()
    }
    try:
        metadata = run_on_rank_zero(node, lambda: plans[0].fill(arrays))
    except Exception:
        # An error is raised on all ranks or on none, so all ranks reach the collective `close`.
        for window in windows:
            window.close()
        raise
    for window in windows:
        window.fence()
    for array in arrays.values():
        array.flags.writeable = False
    return NodeSharedArrays(arrays, {**header["facts"], **metadata}, windows)


def _check_free_memory(nbytes: int) -> None:
    free = available_memory_bytes()
    if free is not None and nbytes > free:
        raise DataError(
            f"the dataset needs {format_bytes(nbytes)} and this node has {format_bytes(free)} "
            "free: take fewer samples (data.limit_train). If the dataset should be smaller, a "
            "header may be damaged: fetch its files again"
        )


def _compute_array_offsets(shapes: Shapes) -> tuple[dict[str, tuple[int, int, Shape, Any]], int]:
    """Lay out several arrays one after the other, aligned, in one shared-memory buffer.

    Returns each array's (offset, bytes, shape, dtype), and the size of the buffer.
    """
    layout = {}
    end = 0
    for name, (shape, dtype_like) in shapes.items():
        dtype = np.dtype(dtype_like)
        size = math.prod(shape) * dtype.itemsize
        layout[name] = (end, size, shape, dtype)
        n_blocks = (size + _ALIGNMENT_BYTES - 1) // _ALIGNMENT_BYTES
        end += n_blocks * _ALIGNMENT_BYTES
    return layout, end
