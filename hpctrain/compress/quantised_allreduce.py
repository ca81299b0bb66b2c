"""Sums over ranks in few bits: each rank owns a slice, adds it up and tells all what it has become.

    S <- own slice, as it is, + what the others have of it, rounded, in rank order
    S -> all, rounded

Both ways carry few bits, and all ranks end with the same bits. A rank sends 2 (N-1)/N times the
vector in few bits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from torch import Tensor

from hpctrain.compress.int4 import Bfloat16, FourBits
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator, Handle

_TO_OWNER, _TO_ALL = range(2)
"""Tags."""


def allreduce(comm: Communicator, code: FourBits | Bfloat16, vector_N: Tensor) -> None:
    """Collective. In place: the sum over ranks; what rounding loses is lost.

    inf or NaN in a rank's vector is heard by all. `vector_N` is on the host.
    """
    if comm.size == 1 or not len(vector_N):
        return
    slices = cut(vector_N, comm.size)
    for handle in to_owner(comm, code, slices):
        handle.wait()
    told = [np.empty(code.message_bytes(len(part)), np.uint8) for part in slices]
    tell(comm, code, slices, told).wait()
    for message, part in zip(told, slices, strict=True):
        code.add(message, part, to_zero=True)


def to_owner(
    comm: Communicator, code: FourBits | Bfloat16, slices: Sequence[Tensor]
) -> Iterator[Handle]:
    """Collective. Add what the others have of this rank's slice to it.

    In the others stays what rounding has lost of them.
    """
    mine = comm.rank
    leaving = [np.empty(code.message_bytes(len(part)), np.uint8) for part in slices]
    arriving = [np.empty_like(leaving[mine]) for _ in slices]
    for owner, message in enumerate(leaving):
        if owner != mine:
            code.write(slices[owner], message)
    yield _swap(comm, _TO_OWNER, leaving, arriving)
    for source, message in enumerate(arriving):
        if source != mine:
            code.add(message, slices[mine])


def tell(
    comm: Communicator,
    code: FourBits | Bfloat16,
    slices: Sequence[Tensor],
    told: Sequence[np.ndarray],
) -> Handle:
    """Collective. `told` becomes what each owner says of its slice.

    In this rank's own slice stays what that does not say.
    """
    code.write(slices[comm.rank], told[comm.rank])
    return _swap(comm, _TO_ALL, [told[comm.rank]] * comm.size, told)


def cut(vector_N: Tensor, count: int) -> list[Tensor]:
    """The slices of a vector, by owner. Local."""
    bounds = (shard_bounds(len(vector_N), owner, count) for owner in range(count))
    return list(vector_N.split_with_sizes([stop - start for start, stop in bounds]))


class HandleGroup:
    """Several communications as one."""

    def __init__(self, handles: list[Handle]) -> None:
        self._left = handles

    def test(self) -> bool:
        """True once all are complete."""
        while self._left and self._left[-1].test():  # asking one moves all on
            self._left.pop()
        return not self._left

    def wait(self) -> None:
        """Block until all are complete."""
        for handle in self._left:
            handle.wait()
        self._left = []


def _swap(
    comm: Communicator, tag: int, leaving: Sequence[np.ndarray], arriving: Sequence[np.ndarray]
) -> Handle:
    """Collective. `leaving[r]` goes to rank r; `arriving[r]` takes what rank r sends here."""
    handles: list[Handle] = []
    for step in range(1, comm.size):
        source, dest = (comm.rank - step) % comm.size, (comm.rank + step) % comm.size
        handles.append(comm.irecv(arriving[source], source, tag))
        handles.append(comm.isend(leaving[dest], dest, tag))
    return HandleGroup(handles)
