"""Finds the token ids in a binary file, so that they can be memory-mapped."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpctrain.data.file_io import is_compressed
from hpctrain.errors import DataError

_HEADER_BYTES = 1024
_HEADER_DTYPES = {20240520: "uint16", 20240801: "uint32"}
"""The ids' type by the first int32 of a file with the header of llm.c and modded-nanogpt."""


@dataclass(frozen=True)
class MappedTokenFile:
    """A file whose `count` tokens of the NumPy type `dtype` begin after `offset` bytes."""

    path: Path
    count: int
    dtype: str = "uint8"
    offset: int = 0


def open_token_id_file(path: Path, dtype: str) -> MappedTokenFile:
    """Describe a file of token ids: raw and little-endian, with llm.c's header, or .npy. Local.

    Raises:
        DataError: The file does not hold one sequence of ids of the type `dtype`.
    """
    wanted = np.dtype(dtype).newbyteorder("<")
    with open(path, "rb") as file:
        start = file.read(6)
    if start == b"\x93NUMPY":
        try:
            array = np.load(path, mmap_mode="r", allow_pickle=False)
        except ValueError as error:
            raise DataError(f"{path}: cannot be read as an array: {error}") from None
        is_alike = array.dtype.kind in "iu" and array.dtype.itemsize == wanted.itemsize
        if not (is_alike and array.flags.c_contiguous):
            raise DataError(
                f'{path}: holds {array.dtype}, and data.tokens = "{dtype}" needs integers of that '
                f'size in row order; correct the key, or save array.astype("{dtype}", order="C")'
            )
        return MappedTokenFile(path, array.size, array.dtype.str.replace("i", "u"), array.offset)
    if path.suffix in (".gz", ".bz2", ".xz") and is_compressed(path):
        raise DataError(f"{path}: token ids are memory-mapped, so unpack the file first")
    announced = _HEADER_DTYPES.get(int.from_bytes(start[:4], "little"))
    if announced not in (None, dtype):
        raise DataError(f'{path}: its header says {announced}; set data.tokens = "{announced}"')
    offset = _HEADER_BYTES if announced else 0
    count, rest = divmod(path.stat().st_size - offset, wanted.itemsize)
    if rest:
        raise DataError(
            f"{path}: its size is no multiple of {wanted.itemsize} bytes, so it is truncated or "
            f'does not hold the ids of data.tokens = "{dtype}"'
        )
    return MappedTokenFile(path, count, wanted.str, offset)
