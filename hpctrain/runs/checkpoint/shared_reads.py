"""The collectives through which ranks share the checkpoint data that each of them has read."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import DataError, TransientIOError, is_transient_io_error
from hpctrain.runs.checkpoint.tensor_reader import as_bytes
from hpctrain.transport.communicator import Communicator

_READ_FAILED = -1
_FILE_SYSTEM_FAILED = -2


class SharedReads:
    """Divides the reading of a checkpoint among the ranks.

    The files of the old rank r belong to rank r modulo the world size, which has also verified
    them. Every method is collective, unless `comm` is None: then this rank reads all it needs.
    """

    def __init__(self, comm: Communicator | None) -> None:
        self._comm = comm if comm is not None and comm.size > 1 else None
        self.is_collective = self._comm is not None
        self._rank = self._comm.rank if self._comm else 0
        self._size = self._comm.size if self._comm else 1

    def own_writers(self, old_size: int) -> range:
        """Return the old ranks whose files belong to this rank. Local."""
        return range(self._rank, old_size, self._size)

    def gather(self, value: Any) -> list[Any]:
        """All-gather a JSON value."""
        return self._comm.allgather_json(value) if self._comm else [value]

    def merge(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """Return the union of the ranks' dictionaries, in which the lowest rank's value counts.

        Only the keys that rank 0 lacks are gathered, so the cost does not grow with the ranks.
        """
        merged = dict(self._comm.broadcast_json(own) if self._comm else own)
        for other in self.gather({key: v for key, v in own.items() if key not in merged}):
            merged |= {key: value for key, value in other.items() if key not in merged}
        return merged

    def sum(self, tensor: Tensor) -> Tensor:
        """Sum a contiguous host tensor over the ranks, in place."""
        if self._comm and tensor.numel():
            real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
            self._comm.allreduce(real.view(-1).numpy())
        return tensor

    def check_same_tensor(self, key: str) -> None:
        """Raise unless all ranks are restoring `key`, since a sum would mix unrelated tensors."""
        if self._comm:
            name = crc32(key.encode())
            # One all-reduce gives the maximum and the negated minimum.
            extremes = np.array([name, -name], np.int64)
            self._comm.allreduce(extremes, "max")
            if extremes[0] != -extremes[1]:
                raise RuntimeError(
                    "all ranks must load a checkpoint's tensors in the same order, but "
                    f"rank {self._rank} restores {key}, and others another tensor"
                )

    def ranks_that_agree(self, claims: Mapping[str, str]) -> dict[str, list[int]]:
        """Return, for each label in `claims`, the ranks that pass the same value as this rank."""
        by_rank = self.gather(claims)
        return {
            label: [rank for rank, other in enumerate(by_rank) if other.get(label) == claim]
            for label, claim in claims.items()
        }

    def read_once(
        self,
        key: str,
        read: Callable[[], Tensor],
        like: tuple[Sequence[int], torch.dtype],
        among: Sequence[int],
        writer: int,
    ) -> Tensor:
        """Read a tensor on one rank, and broadcast it. Collective over `among` only.

        Args:
            key: The tensor's name in the checkpoint.
            read: Reads the tensor; only one rank calls it.
            like: The tensor's shape and dtype.
            among: The ranks that need the tensor.
            writer: The old rank that has written it.

        Raises:
            DataError: The rank could not read it.
            TransientIOError: The file system has failed on that rank.
        """
        if self._comm is None or len(among) == 1:
            return read()
        reader = writer % self._size  # the rank that has verified the writer's files
        if reader not in among:
            reader = among[writer % len(among)]
        name = crc32(key.encode())
        # The reader first sends the key's hash, or a negative code if it could not read.
        header = np.array([name], np.int64)
        if self._rank == reader:
            try:
                tensor = read()
            except (OSError, DataError, TransientIOError) as error:
                header[0] = _FILE_SYSTEM_FAILED if is_transient_io_error(error) else _READ_FAILED
                self._comm.broadcast(header, reader, among=among)
                raise
        else:
            shape, dtype = like
            tensor = torch.empty(tuple(shape), dtype=dtype, device="cpu")
        self._comm.broadcast(header, reader, among=among)
        if header[0] in (_READ_FAILED, _FILE_SYSTEM_FAILED):
            kind = DataError if header[0] == _READ_FAILED else TransientIOError
            raise kind(f"rank {reader} could not read {key} from the checkpoint; see its log")
        if header[0] != name:
            raise RuntimeError(
                "all ranks must load a checkpoint's tensors in the same order, but "
                f"rank {self._rank} restores {key}, and rank {reader} another tensor"
            )
        self._comm.broadcast(as_bytes(tensor), reader, among=among)
        return tensor
