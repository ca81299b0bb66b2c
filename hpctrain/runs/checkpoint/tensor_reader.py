"""Reads the files of a verified checkpoint, one tensor at a time."""

from __future__ import annotations

import json
import math
import weakref
from collections.abc import Callable, Iterator
from io import BufferedReader
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import DataError, check_format_version
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import raise_transient_read_errors
from hpctrain.runs.checkpoint.hashing import CHUNK_BYTES
from hpctrain.state import FlatVectorLayout, Placed

_MAX_OPEN_FILES = 64

KeptBytes = dict[tuple[Path, str], Tensor]
"""The bytes of tensors that a verification has read, by file and key. Each is handed out once."""


class LazyCheckpointTensor(Placed):
    """A checkpoint tensor that stays on disk: each access to `tensor` reads it into new memory.

    A resume that copies one tensor after the other therefore never holds the whole checkpoint.
    An access is collective over the ranks that share the tensor, if the load was collective.
    """

    is_read_anew = True
    _read: Callable[[], Tensor]
    _shape: torch.Size

    def __init__(
        self, read: Callable[[], Tensor], entry: dict[str, Any], pieces: FlatVectorLayout | None
    ) -> None:
        fields = {name: entry[name] for name in ("placement", "resize")}
        # `Placed` is a frozen dataclass, which refuses ordinary assignments.
        vars(self).update(fields, pieces=pieces, _read=read, _shape=torch.Size(entry["shape"]))

    @property
    def tensor(self) -> Tensor:
        """The tensor's values, read from the checkpoint file on every access."""
        return self._read()

    @property
    def shape(self) -> torch.Size:
        return self._shape


class CheckpointReader:
    """Reads tensors from the files of the checkpoint in `folder`, which it keeps open. Local."""

    def __init__(self, folder: Path, kept: KeptBytes | None = None) -> None:
        self.folder = folder
        self._kept = kept or {}
        self._entries_by_rank: dict[int, dict[str, Any]] = {}
        self._headers: dict[str, tuple[int, dict[str, Any]]] = {}
        self._open_files: dict[str, BufferedReader] = {}
        weakref.finalize(self, _close_all, self._open_files)

    def tensor_metadata(self, rank: int) -> dict[str, Any]:
        """Return the shape, dtype and other metadata of each tensor that a rank checkpointed.

        The keys have the form "component/name".
        """
        if rank not in self._entries_by_rank:
            index = read_checkpoint_index(self.folder / f"{manifest.rank_file_stem(rank)}.json")
            self._entries_by_rank[rank] = index["tensors"]
        return self._entries_by_rank[rank]

    def read(
        self, writer: int | None, key: str, entry: dict[str, Any], where: slice | None = None
    ) -> Tensor:
        """Read a tensor, or the slice `where` of its elements, into new host memory.

        The tensor is in the file of the rank `writer`, or for None in the file of replicated
        tensors.
        """
        with raise_transient_read_errors(self.folder):
            return self._read_from_file(writer, key, entry, where)

    def _read_from_file(
        self, writer: int | None, key: str, entry: dict[str, Any], where: slice | None
    ) -> Tensor:
        # `safe_open` is avoided because it memory-maps the file: its pages would count as this
        # process's memory, and reading one after the checkpoint has been deleted on NFS ends the
        # process.
        name = manifest.REPLICATED_FILE
        if writer is not None:
            name = f"{manifest.rank_file_stem(writer)}.safetensors"
        file = self._open(name)
        if name not in self._headers:
            # A safetensors file begins with the length of its JSON header, in 8 bytes.
            length = int.from_bytes(file.read(8), "little")
            self._headers[name] = 8 + length, json.loads(file.read(length))
        data_start, header = self._headers[name]
        start, end = header[key]["data_offsets"]
        shape = header[key]["shape"]
        dtype = dtype_of(entry)
        is_intact = end - start == math.prod(shape) * dtype.itemsize
        kept = self._kept.pop((self.folder / name, key), None)
        if kept is not None and is_intact and not where:
            # View the bytes that the verification has read as the tensor, without a copy.
            shares_memory = kept.new_empty(0, dtype=dtype)
            shares_memory.set_(kept.untyped_storage(), 0, shape)  # type: ignore[call-overload]
            return shares_memory
        if where:
            shape = [where.stop - where.start]
            start += where.start * dtype.itemsize
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        file.seek(data_start + start)
        if not is_intact or file.readinto(as_bytes(tensor).data) != tensor.nbytes:
            raise DataError(f"{self.folder / name}: {key} is truncated or has another type")
        return tensor

    def _open(self, name: str) -> BufferedReader:
        if name not in self._open_files:
            if len(self._open_files) == _MAX_OPEN_FILES:
                oldest = next(iter(self._open_files))
                self._open_files.pop(oldest).close()
            self._open_files[name] = open(self.folder / name, "rb")  # noqa: SIM115 (for later reads)
        return self._open_files[name]


def _close_all(files: dict[str, BufferedReader]) -> None:
    for file in files.values():
        file.close()


def dtype_of(entry: dict[str, Any]) -> torch.dtype:
    """Return the dtype that a checkpointed tensor's metadata names. Local."""
    dtype: torch.dtype = getattr(torch, entry["dtype"])
    return dtype


def as_bytes(tensor: Tensor) -> np.ndarray:
    """View a contiguous host tensor as uint8, without a copy. Local."""
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()


def as_chunks(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the memory of a contiguous host tensor in chunks, without a copy. Local."""
    memory = as_bytes(tensor).data
    for start in range(0, len(memory), CHUNK_BYTES):
        yield memory[start : start + CHUNK_BYTES]


def read_checkpoint_index(path: Path) -> dict[str, Any]:
    """Read a checkpoint's state.json or rank-XXXXX.json, and check its format version. Local.

    Raises:
        NewerFormatError: A newer hpctrain wrote it.
    """
    with raise_transient_read_errors(path):
        content: dict[str, Any] = json.loads(path.read_bytes())
    supported = manifest.STATE_VERSION if path.name == manifest.STATE_FILE else manifest.VERSION
    version = content.setdefault("format", 1)  # a file without a version has the first
    check_format_version(version, supported, path)
    return content
