"""One copy of a data set per node: the first rank of the node fills it, the others map it.

Two phases, so that no rank ever holds a private second copy: a survey says how large the arrays
are, then the memory is made, then it is filled in place.

Ranks cut one order of samples, so all nodes must have loaded the same ones.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain import errors
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator, SharedWindow
from hpctrain.units import size_text


def require_equal_counts(data: DataSets, comm: Communicator) -> None:
    """Collective. Compare how many samples and classes there are: copies on local disks may differ.

    Raises:
        DataError: on all ranks alike; names a node with each of the numbers.
    """
    own = f"{len(data.train):,} training and {len(data.test):,} held-out samples"
    if data.spec.task == "classification":
        own += f" of {data.spec.n_outputs:,} classes"
    found: dict[str, str] = {}
    for what, host in comm.allgather_json([own, socket.gethostname()]):
        found.setdefault(what, host)
    if len(found) > 1:
        told = "; ".join(f"{what} on {host}" for what, host in found.items())
        raise DataError(
            f"nodes hold different data: {told}. Make their copies equal, or let data.stage make "
            "them"
        )


_ALIGNMENT_BYTES = 64

Shapes = Mapping[str, tuple[tuple[int, ...], Any]]
"""Array name -> (shape, dtype)."""
Fill = Callable[[dict[str, np.ndarray]], dict[str, Any]]


@dataclass(frozen=True)
class Survey:
    """What is to be loaded."""

    arrays: Shapes
    fill: Fill
    """Writes every array in place and returns further facts, known only now."""
    facts: dict[str, Any] = field(default_factory=dict)
    """Small values for all ranks; what JSON can hold."""


@dataclass(frozen=True)
class NodeCopy:
    """What every rank of the node holds afterwards; the arrays are read-only."""

    arrays: dict[str, np.ndarray]
    facts: dict[str, Any]
    windows: list[SharedWindow]


def free_memory(root: Path = Path("/")) -> int | None:
    """Bytes that programs of this job can still get; None where the node does not say. Local.

    The least of what the node has, and of what each cgroup around this process leaves (--mem).
    """
    try:
        lines = (root / "proc/meminfo").read_text().splitlines()
        free = next(1024 * int(line.split()[1]) for line in lines if "MemAvailable" in line)
    except (OSError, StopIteration, ValueError):
        return None
    return min([free, *_left_by_cgroups(root)])


def _left_by_cgroups(root: Path) -> Iterator[int]:
    """Of version 1 or 2. Files that the kernel keeps in memory make room when it is needed."""
    try:
        rows = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for row in rows:
        _, kind, place = row.split(":", 2)
        if kind not in ("", "memory"):
            continue
        top = root / "sys/fs/cgroup" / kind
        most, used, cached, shared = (
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_cache", "total_shmem")
            if kind
            else ("memory.max", "memory.current", "file", "shmem")
        )
        own = top / place.strip("/")
        for folder in (own, *own.parents[: len(own.parts) - len(top.parts)]):
            try:
                pairs = (line.split() for line in (folder / "memory.stat").read_text().splitlines())
                kept = {name: int(value) for name, value in pairs}
                limit, taken = ((folder / name).read_text() for name in (most, used))
                yield int(limit) - int(taken) + kept[cached] - kept[shared]
            except (OSError, ValueError, KeyError):
                continue  # no limit ("max"), or not to be seen from inside a container


def load_once(node: Communicator, survey: Callable[[], Survey]) -> NodeCopy:
    """Collective over the node. Survey, allocate and fill on its rank 0; map on the others.

    A node of one rank uses ordinary memory. An error of rank 0 is raised on all ranks.

    Raises:
        DataError: as `survey` and its `fill`; or this node has not enough memory.
        BackendError: no room for the shared memory.
    """
    plans: list[Survey] = []

    def look() -> dict[str, Any]:
        plan = survey()
        plans.append(plan)
        _require_room(_layout(plan.arrays)[1])
        shapes = {name: [list(s), np.dtype(d).str] for name, (s, d) in plan.arrays.items()}
        return {"arrays": shapes, "facts": plan.facts}

    seen = agree(node, look)
    layout, nbytes = _layout({name: (tuple(s), d) for name, (s, d) in seen["arrays"].items()})
    windows: list[SharedWindow] = []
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
        later = agree(node, lambda: plans[0].fill(arrays))
    except Exception:  # all ranks come here, or none
        for window in windows:
            window.close()
        raise
    for window in windows:
        window.fence()
    for array in arrays.values():
        array.flags.writeable = False
    return NodeCopy(arrays, {**seen["facts"], **later}, windows)


def agree(node: Communicator, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Collective over the node. The result of rank 0's `work()`, on every rank.

    Raises:
        HpctrainError: what `work` raised, on every rank, before any of them goes on to wait for
            another; for an exception of another kind, that one on rank 0 and its text elsewhere.
    """
    outcome: dict[str, Any] = {}
    failure: Exception | None = None
    if node.rank == 0:
        try:
            outcome = {"result": work()}
        except Exception as error:  # noqa: BLE001 - the other ranks must hear of any failure
            failure = error
            outcome = {"error": type(error).__name__, "message": str(error)}
    outcome = node.broadcast_json(outcome)
    if failure is not None:
        raise failure
    if "error" in outcome:
        kind = getattr(errors, outcome["error"], None)
        if isinstance(kind, type) and issubclass(kind, errors.HpctrainError):
            raise kind(outcome["message"])
        raise errors.HpctrainError(
            f"the first rank of this node failed while it loaded the data: "
            f"{outcome['error']}: {outcome['message']}"
        )
    result: dict[str, Any] = outcome["result"]
    return result


def _require_room(nbytes: int) -> None:
    free = free_memory()
    if free is not None and nbytes > free:
        raise errors.DataError(
            f"the data set needs {size_text(nbytes)} and this node has {size_text(free)} "
            "free: take fewer samples (data.limit_train), or fetch its files again if it is smaller"
        )


def _layout(
    shapes: Shapes,
) -> tuple[dict[str, tuple[int, int, tuple[int, ...], np.dtype[Any]]], int]:
    """Array name -> (start byte, bytes, shape, dtype), and the bytes of all."""
    layout, end = {}, 0
    for name, (shape, given) in shapes.items():
        dtype = np.dtype(given)
        size = math.prod(shape) * dtype.itemsize
        layout[name] = (end, size, shape, dtype)
        end += -(-size // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES
    return layout, end
