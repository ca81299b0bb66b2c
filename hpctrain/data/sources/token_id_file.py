"""Finds the token ids in a binary file, so that they can be memory-mapped.

A raw file does not say how wide its ids are, so a few blocks of it are checked against the
configured type.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpctrain.data.file_io import (
    DecompressingReader,
    check_regular_file,
    is_compressed,
    read_spread_blocks,
)
from hpctrain.errors import DataError

_HEADER_BYTES = 1024
_HEADER_DTYPES = {20240520: "uint16", 20240801: "uint32"}
"""Maps the magic number (first int32) of an llm.c or modded-nanogpt file to its token dtype."""
_CHECKED_BLOCKS = 16
_MIN_EVIDENCE = 64
"""The minimum number of ids needed to conclude that a file has another type than configured."""
_CONTROL_BYTE = re.compile(rb"[\x00-\x08\x0e-\x1a]")
"""Matches control bytes that do not occur in text files."""


@dataclass(frozen=True)
class MappedTokenFile:
    """A file whose `count` tokens of the NumPy type `dtype` begin after `offset` bytes."""

    path: Path
    count: int
    dtype: str = "uint8"
    offset: int = 0


def open_token_id_file(
    path: Path, dtype: str, vocabulary_size: int, *, quick: bool = False
) -> MappedTokenFile:
    """Describe a file of token ids: raw and little-endian, with llm.c's header, or .npy.

    With `quick`, the blocks of a raw file are checked only if its first kilobyte is suspect.

    Raises:
        DataError: The file does not hold one sequence of ids of the type `dtype`, or holds more or
            fewer than its header says.
    """
    wanted = np.dtype(dtype).newbyteorder("<")
    if path.is_dir():
        raise DataError(
            f"{path}: is a folder, but token ids need a file or a pattern; name its shards with a "
            f'pattern such as "{path}/*.bin"'
        )
    check_regular_file(path)
    # Open the file unbuffered. A buffered read fetches a whole block, which can be megabytes on a
    # parallel file system.
    with DecompressingReader(path).wrap_read_errors(), open(path, "rb", buffering=0) as file:
        start = file.read(_HEADER_BYTES)
    if start.startswith(b"\x93NUMPY"):
        return _open_npy_file(path, dtype)
    if path.suffix in (".gz", ".bz2", ".xz") and is_compressed(path):
        raise DataError(f"{path}: token ids are memory-mapped, so unpack the file first")
    announced = _HEADER_DTYPES.get(int.from_bytes(start[:4], "little"))
    if announced not in (None, dtype):
        raise DataError(f'{path}: its header says {announced}; set data.tokens = "{announced}"')
    offset = _HEADER_BYTES if announced else 0
    count, rest = divmod(max(path.stat().st_size - offset, 0), wanted.itemsize)
    if announced:
        announced_count = int.from_bytes(start[8:12], "little")  # the header's third int32
        _check_count_in_header(path, announced_count, count)
    elif not quick or _is_suspect(start, wanted.itemsize, vocabulary_size):
        _check_width(path, wanted, vocabulary_size)
    if rest:
        raise DataError(
            f"{path}: its size is no multiple of {wanted.itemsize} bytes, so it is truncated or "
            f'does not hold the ids of data.tokens = "{dtype}"'
        )
    return MappedTokenFile(path, count, wanted.str, offset)


def looks_like_token_ids(path: Path) -> bool:
    """Return True if a file that is to be read by bytes seems to hold wider ids."""
    sample = read_spread_blocks(path, _CHECKED_BLOCKS)
    if int.from_bytes(sample[:4], "little") in _HEADER_DTYPES:
        return True
    # The low and the high byte of each id, if these were uint16.
    low_N, high_N = _view_as(sample, 2).view(np.uint8).reshape(-1, 2).T
    if not _CONTROL_BYTE.search(sample) or len(np.unique(low_N)) < _MIN_EVIDENCE:
        return False
    # Frequent tokens have small ids, so every second byte is much smaller than its neighbor.
    return bool(high_N.mean() < low_N.mean() / 2)


def _open_npy_file(path: Path, dtype: str) -> MappedTokenFile:
    try:
        array = np.load(path, mmap_mode="r", allow_pickle=False)
    except ValueError as error:
        if "greater than file size" in str(error):
            raise DataError(
                f"{path}: is shorter than its header says, so it is truncated; copy or write it "
                "again"
            ) from None
        raise DataError(f"{path}: cannot be read as an array: {error}") from None
    is_alike = array.dtype.kind in "iu" and array.dtype.itemsize == np.dtype(dtype).itemsize
    if not is_alike:
        raise DataError(
            f'{path}: holds {array.dtype}, which does not match data.tokens = "{dtype}"; correct '
            f'data.tokens, or save array.astype("{dtype}", order="C")'
        )
    if not array.flags.c_contiguous:
        raise DataError(
            f"{path}: is stored column by column (Fortran order), but token ids are read row by "
            f'row; save array.astype("{dtype}", order="C")'
        )
    if surplus := path.stat().st_size - array.offset - array.nbytes:
        raise DataError(
            f"{path}: has {surplus:,} bytes after the {array.size:,} ids that its header "
            "announces, as if several arrays were saved to it; join them with numpy.concatenate, "
            "and save one array"
        )
    # Signed ids are read as unsigned, so a negative one appears as a very large id.
    return MappedTokenFile(path, array.size, array.dtype.str.replace("i", "u"), array.offset)


def _check_count_in_header(path: Path, announced: int, count: int) -> None:
    """Raise `DataError` unless the number of ids matches the count in the file's llm.c header."""
    if count % 2**32 == announced:  # the header has 32 bits for the count
        return
    without_header = f"tail -c +{_HEADER_BYTES + 1} {path.name}"
    problem = f"{path}: its header announces {announced:,} ids, but it holds {count:,}"
    if count < announced:
        raise DataError(
            f"{problem}, so it is truncated; copy or write it again. If you shortened it on "
            f"purpose, remove the header: {without_header} > ids.bin"
        )
    raise DataError(
        f"{problem}, as if shards were joined with their headers; name the shards with a pattern "
        'such as "ids*.bin", or join them without their headers, by '
        f"{without_header} >> ids.bin for each shard"
    )


def _is_suspect(sample: bytes, width: int, vocabulary_size: int) -> bool:
    return _is_text(sample) or _find_width(sample, width, vocabulary_size) != width


def _check_width(path: Path, wanted: np.dtype, vocabulary_size: int) -> None:
    """Raise `DataError` if a raw file holds text, or ids of another width than `wanted`."""
    sample = read_spread_blocks(path, _CHECKED_BLOCKS)
    width = _find_width(sample, wanted.itemsize, vocabulary_size)
    if _is_text(sample):
        found = "text"
        remedy = 'tokenize it, or set data.tokens = "byte", "char" or "tokenizer"'
    elif width == wanted.itemsize:
        return
    elif width == 8:
        found = "int64 ids"
        remedy = f'write it with ids.astype("{wanted.name}").tofile(...)'
    elif width == 1:
        found = "ids of one byte"
        remedy = 'set data.tokens = "byte" without data.vocabulary_size'
    else:
        found = f"uint{8 * width} ids"
        remedy = f'set data.tokens = "uint{8 * width}"'
    raise DataError(
        f'{path}: seems to hold {found}, but data.tokens = "{wanted.name}"; {remedy}. If the type '
        f"is right, check the vocabulary of {vocabulary_size:,} tokens, or save the ids with "
        "numpy.save, which records their type"
    )


def _find_width(sample: bytes, given: int, vocabulary_size: int) -> int:
    """Infer the number of bytes per id from `sample`; return `given` without clear evidence."""
    for width in (8, 4, 2, 1):
        ids_N = _view_as(sample, width)
        if width == given or int(ids_N.max(initial=0)) >= vocabulary_size:
            continue
        if width > given:
            # Two narrow ids read as one wide id would exceed the vocabulary unless the second is
            # almost zero, so valid wide ids are evidence of this width. Zero padding and constant
            # values fit any width, and do not count.
            is_evident = np.count_nonzero(ids_N) >= _MIN_EVIDENCE and ids_N.min() < ids_N.max()
        else:
            # Choose a narrower width only if most ids are invalid at the given width; a vocabulary
            # that is merely too small leaves most ids valid. Single bytes fit any vocabulary above
            # 256, so their fit is no evidence.
            given_N = _view_as(sample, given)
            n_invalid = np.count_nonzero(given_N >= vocabulary_size)
            most_are_invalid = 2 * n_invalid > np.count_nonzero(given_N)
            always_fits = width == 1 and vocabulary_size > 256
            is_evident = most_are_invalid and not always_fits
        if is_evident:
            return width
    return given


def _is_text(sample: bytes) -> bool:
    """Return True if the bytes look like text: they vary and include no control character.

    In a file of token ids, the low bytes would include control characters.
    """
    pairs_N = _view_as(sample, 2)
    high_bytes_N = pairs_N >> 8
    is_varied = len(np.unique(pairs_N)) >= _MIN_EVIDENCE and len(np.unique(high_bytes_N)) >= 8
    return is_varied and not _CONTROL_BYTE.search(sample)


def _view_as(sample: bytes, width: int) -> np.ndarray:
    """Return the bytes as (N,) little-endian unsigned integers of `width` bytes."""
    return np.frombuffer(sample, f"<u{width}", len(sample) // width)
