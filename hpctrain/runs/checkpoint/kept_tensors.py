"""Caches the tensors read while verifying a checkpoint, so that loading need not reread them.

At the same world size, a rank verifies the files that it wrote. Their tensors take as much memory
as the host buffers for its next checkpoint, which are allocated only after the resume.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import DataError
from hpctrain.params.vector_ops import empty_vector
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.hashing import hash_chunks
from hpctrain.runs.checkpoint.tensor_reader import KeptBytes, as_chunks
from hpctrain.runs.checkpoint.tensor_writer import LIBC

_MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""


class TensorKeeper:
    """Hashes this rank's checkpoint files, and keeps their tensors.

    The kept tensors are used only after the checkpoint has passed verification on all ranks.
    """

    def __init__(self) -> None:
        self.kept: KeptBytes = {}

    def hash_file(self, path: Path) -> dict[str, Any]:
        """Return a file's size and hash, like `manifest.hash_file`.

        Raises:
            DataError: The file's header is damaged.
        """
        if path.suffix != ".safetensors":
            return manifest.hash_file(path)
        with open(path, "rb") as file:
            return hash_chunks(self._read_chunks(path.absolute(), file))

    def release(self) -> None:
        """Free the tensors that were not loaded, and return freed memory to the system."""
        self.kept.clear()
        # glibc would otherwise keep the freed memory, and pinned host buffers could not reuse it.
        if hasattr(LIBC, "malloc_trim"):
            LIBC.malloc_trim(0)

    def _read_chunks(self, path: Path, file: BufferedReader) -> Iterator[bytes | memoryview]:
        # A safetensors file begins with the length of its JSON header, in 8 bytes.
        length = file.read(8)
        header = file.read(min(int.from_bytes(length, "little"), _MAX_HEADER_BYTES))
        yield length + header
        for key, size in _tensor_sizes(path, header, path.stat().st_size - file.tell()).items():
            self.kept[path, key] = empty_vector(size, torch.uint8, torch.device("cpu"))
            for chunk in as_chunks(self.kept[path, key]):
                n_read = file.readinto(chunk)
                yield chunk[:n_read]


def _tensor_sizes(path: Path, header: bytes, data_bytes: int) -> dict[str, int]:
    """Return the bytes of each tensor in the file's order, from a header that may be damaged."""
    with suppress(ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        offsets = sorted((entry["data_offsets"], key) for key, entry in json.loads(header).items())
        # Unlike `end - start`, this rejects offsets that are not integers, and is never negative.
        sizes = {key: len(range(start, end)) for (start, end), key in offsets}
        if sum(sizes.values()) == data_bytes:
            return sizes
    raise DataError(f"{path}: is damaged (its header does not describe its tensors)")
