"""Reads the files of a verified checkpoint, one tensor at a time."""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable, Collection
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hpctrain.errors import DataError, check_format_version
from hpctrain.runs.checkpoint import manifest
from hpctrain.state import FlatVectorLayout, Placed


class LazyCheckpointTensor(Placed):
    """A checkpoint tensor that stays on disk: each access to `tensor` reads it into new memory.

    A resume that copies one tensor after the other therefore never holds the whole checkpoint.
    """

    is_read_anew = True
    _read: Callable[[], Tensor]
    _shape: torch.Size

    def __init__(
        self, read: Callable[[], Tensor], entry: dict[str, Any], pieces: FlatVectorLayout | None
    ) -> None:
        fields = {name: entry.get(name) for name in ("placement", "resize", "owner")}
        vars(self).update(fields, pieces=pieces, _read=read, _shape=torch.Size(entry["shape"]))

    @property
    def tensor(self) -> Tensor:
        """The tensor's values, read from the checkpoint file on every access. Local."""
        return self._read()

    @property
    def shape(self) -> torch.Size:
        return self._shape


class CheckpointReader:
    """Reads tensors from a checkpoint's files, opening each file once on first use. Local.

    Args:
        folder: The checkpoint folder.
        lazy: The components whose tensors are loaded as `LazyCheckpointTensor`.
    """

    def __init__(self, folder: Path, lazy: Collection[str] = ()) -> None:
        self.folder, self._lazy = folder, frozenset(lazy)
        self._entries_by_rank: dict[int, dict[str, Any]] = {}
        self._open_files: dict[str, tuple[BufferedReader, int, dict[str, Any]]] = {}

    def tensor_metadata(self, rank: int) -> dict[str, Any]:
        """Return the shape, dtype and other metadata of each tensor that a rank checkpointed.

        The keys have the form "component/name".
        """
        if rank not in self._entries_by_rank:
            index = read_checkpoint_index(self.folder / f"{manifest.rank_file_stem(rank)}.json")
            self._entries_by_rank[rank] = index["tensors"]
        return self._entries_by_rank[rank]

    def read_tensor(self, rank: int, key: str) -> Tensor:
        """Read one tensor from the safetensors file of the given rank."""
        return self._read_from_file(rank, key, self.tensor_metadata(rank)[key])

    def load_with_placement(
        self,
        rank: int | None,
        key: str,
        entry: dict[str, Any],
        pieces: FlatVectorLayout | None = None,
    ) -> Placed:
        """Load a checkpoint tensor together with how it is distributed over the ranks.

        It is read from the file of `rank`, or from the file of replicated tensors if `rank` is
        None.
        """
        read = partial(self._read_from_file, rank, key, entry)
        if key.partition("/")[0] in self._lazy:
            return LazyCheckpointTensor(read, entry, pieces)
        return Placed(read(), entry["placement"], entry["resize"], pieces, entry.get("owner"))

    def _read_from_file(self, rank: int | None, key: str, entry: dict[str, Any]) -> Tensor:
        # Not `safe_open`, which maps the file: its pages would count as this process's memory, and
        # reading one after the checkpoint has been deleted on NFS ends the process.
        name = manifest.REPLICATED_FILE
        if rank is not None:
            name = f"{manifest.rank_file_stem(rank)}.safetensors"
        if name not in self._open_files:
            file = open(self.folder / name, "rb")  # noqa: SIM115 (it stays open for later reads)
            weakref.finalize(self, file.close)
            length = int.from_bytes(file.read(8), "little")
            self._open_files[name] = file, 8 + length, json.loads(file.read(length))
        file, data_start, header = self._open_files[name]
        start, end = header[key]["data_offsets"]
        dtype = getattr(torch, entry["dtype"])
        tensor = torch.empty(header[key]["shape"], dtype=dtype, device="cpu")
        raw = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
        file.seek(data_start + start)
        if not file.readinto(raw.data) == end - start == tensor.nbytes:
            raise DataError(f"{self.folder / name}: {key} is truncated or has another type")
        return tensor


def read_checkpoint_index(path: Path) -> dict[str, Any]:
    """Read a checkpoint's state.json or rank-XXXXX.json, and check its format version. Local.

    Raises:
        NewerFormatError: A newer hpctrain wrote it.
    """
    content: dict[str, Any] = json.loads(path.read_bytes())
    supported = (
        manifest.VERSION_SHARDED_RULES if path.name == manifest.STATE_FILE else manifest.VERSION
    )
    check_format_version(content.get("format"), supported, path)
    return content
