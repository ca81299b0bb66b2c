"""Streams and events of the simulated GPU, which reject memory accesses that nothing orders.

Every stream has a vector clock: the number of operations of each stream that come before its next
one. The host of each rank has one too, for the work that it has waited for. A storage remembers
which bytes each stream has read and written, and when. Two overlapping accesses, of which one
writes, must be ordered by these clocks.

A tensor counts as all bytes from its first element to its last. The caching allocator is not
simulated, so a missing `record_stream` goes unnoticed.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import count, repeat
from typing import TYPE_CHECKING

import torch
from torch import Tensor

if TYPE_CHECKING:
    from tests.support.fake_gpu import FakeGpu

Clock = dict["FakeStream", int]
GPU = torch.device("cuda", 0)
REGISTERED: dict[int, int] = {}
"""The size of each range that `cudaHostRegister` has pinned, by its address."""
TICKS = count(1)
"""Orders the records of events and the waits of all threads."""
_LOCK = threading.RLock()


@dataclass(slots=True)
class Memory:
    """The history of one allocation."""

    is_pinned: bool = False
    accesses: dict[FakeStream, dict[tuple[int, int, bool], tuple[int, str]]] = field(
        default_factory=dict
    )
    """The time and the name of the last operation, by stream and (start, stop, writes)."""
    latest: Clock = field(default_factory=dict)
    """The time of each stream's last access. A clock that has reached it needs no search."""


def find_memory(tensor: Tensor) -> Memory | None:
    """Return the history of a tensor's storage; None if it has no plain storage."""
    if hasattr(tensor, "__tensor_flatten__") or not torch._C._has_storage(tensor):
        return None
    storage = tensor.untyped_storage()
    attributes = vars(storage)
    if "memory" not in attributes:
        is_registered = (
            bool(REGISTERED) and not storage.resizable() and storage.data_ptr() in REGISTERED
        )
        attributes.setdefault("memory", Memory(is_registered))
    return attributes["memory"]


def is_pinned(tensor: Tensor) -> bool:
    memory = find_memory(tensor)
    return memory is not None and memory.is_pinned


def advance(clock: Clock, other: Clock) -> None:
    """Put everything that precedes `other` before `clock` too."""
    with _LOCK:
        for stream, time in other.items():
            if time > clock.get(stream, 0):
                clock[stream] = time


def _count_spanned_bytes(tensor: Tensor) -> int:
    if tensor.is_contiguous():
        return tensor.nbytes
    last = sum((n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True))
    return (last + 1) * tensor.element_size()


def check_accesses(
    name: str,
    reads: Iterable[Tensor],
    writes: Iterable[Tensor],
    clock: Clock,
    stream: FakeStream | None = None,
) -> None:
    """Fail if an operation of a stream, or of the host, races with an earlier one."""
    with _LOCK, torch._C.DisableTorchFunction():
        for tensor, is_write in [*zip(reads, repeat(False)), *zip(writes, repeat(True))]:
            memory = find_memory(tensor)
            if memory is None or not tensor.numel():
                continue
            start = tensor.data_ptr()
            stop = start + _count_spanned_bytes(tensor)
            for other, accesses in list(memory.accesses.items()):
                if other is stream or memory.latest[other] <= (known := clock.get(other, 0)):
                    continue
                for (low, high, wrote), (time, earlier) in accesses.items():
                    if time > known and (wrote or is_write) and low < stop and start < high:
                        raise AssertionError(
                            f"{name} on {stream or 'the host'} {'writes' if is_write else 'reads'} "
                            f"what {earlier} on {other} {'writes' if wrote else 'reads'}, and no "
                            "event orders them"
                        )
            if stream is not None:
                memory.latest[stream] = clock[stream]
                memory.accesses.setdefault(stream, {})[start, stop, is_write] = clock[stream], name


class FakeStream:
    """A stand-in for `torch.cuda.Stream`."""

    device = GPU

    def __init__(self, gpu: FakeGpu, name: str) -> None:
        self._gpu = gpu
        self._name = name
        self.clock: Clock = {self: 0}

    def __repr__(self) -> str:
        return self._name

    def launch(self, name: str, reads: Iterable[Tensor], writes: Iterable[Tensor]) -> None:
        """Queue an operation, which also follows all work that the host has waited for."""
        with _LOCK:
            advance(self.clock, self._gpu.host.clock)
            self.clock[self] += 1
            check_accesses(name, reads, writes, self.clock, self)

    def wait_event(self, event: FakeEvent | FakeStream) -> None:
        advance(self.clock, event.clock)

    wait_stream = wait_event

    def record_event(self, event: FakeEvent | None = None) -> FakeEvent:
        event = event or FakeEvent(self._gpu)
        event.record(self)
        return event

    def synchronize(self) -> None:
        self._gpu.wait(self.clock)


class FakeEvent:
    """A stand-in for `torch.cuda.Event`."""

    def __init__(self, gpu: FakeGpu) -> None:
        self._gpu = gpu
        self._tick = 0
        self._at = 0.0
        self.clock: Clock = {}

    def record(self, stream: FakeStream | None = None) -> None:
        self.clock = dict((stream or self._gpu.current_stream()).clock)
        self._tick = next(TICKS)
        self._at = self._gpu.free_at

    def wait(self, stream: FakeStream | None = None) -> None:
        (stream or self._gpu.current_stream()).wait_event(self)

    def synchronize(self) -> None:
        self._gpu.wait(self.clock)

    def query(self) -> bool:
        """Return whether this thread has waited for the GPU since `record`."""
        self._gpu.touch()
        if is_complete := self._gpu.last_wait_here > self._tick:
            advance(self._gpu.host.clock, self.clock)
        return is_complete

    def elapsed_time(self, later: FakeEvent) -> float:
        assert later.query(), "the GPU has not come so far"
        return 1e3 * (later._at - self._at)
