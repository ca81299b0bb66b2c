"""Writes a safetensors file in chunks, so that hashing, writing and the disk's work overlap.

The library's `save_file` writes the whole file in one call, so hashing could only start afterward.
"""

from __future__ import annotations

import ctypes
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torch import Tensor

from hpctrain.atomic_file import fsync
from hpctrain.runs.checkpoint.hashing import hash_chunks
from hpctrain.runs.checkpoint.tensor_reader import as_chunks

try:
    from safetensors import TensorSpec
except ImportError as error:
    # A training script bypasses the command line's check for outdated packages, so check here.
    from hpctrain.host.outdated_packages import describe_outdated_packages

    raise ImportError(describe_outdated_packages() or error.msg) from error

_WRITEBACK_BYTES = 1 << 24
_SYNC_FILE_RANGE_WRITE = 2
LIBC = ctypes.CDLL(None)


def write_safetensors(
    path: Path, tensors: dict[str, Tensor], metadata: dict[str, str] | None = None
) -> dict[str, Any]:
    """Write tensors to a safetensors file, fsync it, and return its size and hash.

    Raises:
        OSError: The disk is full or the folder is not writable.
        safetensors.SafetensorError: The format lacks a tensor's dtype.
    """
    return hash_chunks(_write_chunks(path, _encode(tensors, metadata)))


def _encode(tensors: dict[str, Tensor], metadata: dict[str, str] | None) -> Iterator[memoryview]:
    """Yield the bytes of a safetensors file: the header's length, the header and the tensors."""
    # Wide types come first, so that every tensor is aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))
    header: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    start = 0
    for name in names:
        tensor = tensors[name]
        dtype = str(tensor.dtype).removeprefix("torch.")
        # This only translates the dtype and the shape into the format's terms.
        spec = TensorSpec(dtype=dtype, shape=tensor.shape, data_ptr=0, data_len=0)
        end = start + tensor.nbytes
        header[name] = {"dtype": spec.dtype, "shape": spec.shape, "data_offsets": [start, end]}
        start = end
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    padding = -len(text) % 8  # the tensors begin at a multiple of 8 bytes
    text += b" " * padding
    yield memoryview(len(text).to_bytes(8, "little") + text)
    for name in names:
        yield from as_chunks(tensors[name].detach().cpu().contiguous())


def _write_chunks(path: Path, chunks: Iterator[memoryview]) -> Iterator[memoryview]:
    """Yield each chunk and then write it to a file, which is fsynced after the last one."""
    with open(path, "wb") as file:
        cached_bytes = 0
        for chunk in chunks:
            yield chunk
            cached_bytes += file.write(chunk)
            if cached_bytes >= _WRITEBACK_BYTES:
                _start_writeback(file.fileno())
                cached_bytes = 0
        file.flush()
        fsync(file.fileno())


def _start_writeback(descriptor: int) -> None:
    """Ask Linux to begin writing a file's cached pages, so that the disk does not idle.

    This is only a hint. The fsync makes the file durable, and reports the errors.
    """
    if hasattr(LIBC, "sync_file_range"):
        whole_file = ctypes.c_int64(0)
        LIBC.sync_file_range(descriptor, whole_file, whole_file, _SYNC_FILE_RANGE_WRITE)
