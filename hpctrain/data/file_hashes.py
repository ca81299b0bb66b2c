"""Hashes a run's data files, to notice that they were written anew.

A hash depends on the stored bytes only, not on a path or a modification time, so a moved or copied
file keeps it. It is made from a few blocks, and can therefore miss a small edit of a large file.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpctrain.data import config
from hpctrain.data.arrays.formats import ZARR_METADATA
from hpctrain.data.file_io import DecompressingReader, detect_compression, read_spread_blocks
from hpctrain.data.file_patterns import base_folder, is_pattern, list_matches
from hpctrain.data.required_files import find_required_files
from hpctrain.data.sources.image_folder import ImageFileDataset
from hpctrain.data.spec import DataSets, Samples
from hpctrain.data.value_summary import hash_bytes
from hpctrain.errors import DataError

_START_BYTES = 1 << 20
_BLOCKS_PER_FILE = 64
_FILES_PER_FOLDER = 256
_BLOCKS_PER_FOLDER = 2 * _FILES_PER_FOLDER
_GZIP_TRAILER_BYTES = 8
_CHUNKS = " chunks"
"""Ends the key of a Zarr array's second hash, which a checkpoint may lack."""


class _FileHash(NamedTuple):
    """The hashes of one file or folder."""

    start: str
    """The hash of a file's first unpacked bytes, which its compression does not affect."""
    storage: str
    """The extension of the compression, "" for a plain file, or "folder"."""
    rest: str
    """The hash of the stored bytes, which is comparable only within one kind of storage."""

    def differs_from(self, other: _FileHash) -> bool:
        if self.storage == other.storage:
            return self != other
        # A folder's hash cannot be compared with that of the archive from which it was
        # unpacked, so that case counts as unchanged.
        return "folder" not in (self.storage, other.storage) and self.start != other.start


def hash_data_files(source: config.Source, data: DataSets) -> dict[str, _FileHash]:
    """Return the hashes of the files of `source` by their key in [data]. Local.

    It reads at most 8 MiB for each key.
    """
    found = {}
    for key, path in _find_files_if_present(source).items():
        # An unreadable file is skipped here, and reported when a batch is read from it.
        with suppress(OSError, DataError):
            samples = data.test if key == "test" else data.train
            found[key] = _hash_path(source, path, samples)
            if isinstance(source, config.ArrayFiles):
                found |= _hash_zarr_chunks(source, key, path)
    return found


def find_rewritten_files(
    source: config.Source, before: Mapping[str, Any], now: Mapping[str, Any]
) -> dict[str, Path]:
    """Return the files and folders that differ between two results of `hash_data_files`. Local.

    They are returned by their key in [data]. A key that only one result has is no change.
    """
    return {
        key: path
        for key, path in _find_files_if_present(source).items()
        for entry in (key, key + _CHUNKS)
        if entry in before and entry in now
        if _FileHash(*now[entry]).differs_from(_FileHash(*before[entry]))
    }


def has_other_bytes(before: Sequence[str], now: Sequence[str]) -> bool:
    """Return True if two hashes of a single file prove that its unpacked bytes differ."""
    old = _FileHash(*before)
    new = _FileHash(*now)
    if "folder" in (old.storage, new.storage):
        return False
    return old.start != new.start or (old.storage == new.storage == "" and old.rest != new.rest)


def _find_files_if_present(source: config.Source) -> dict[str, Path]:
    try:
        return find_required_files(source)
    except DataError:  # the files were removed after they were read, which does no harm
        return {}


def _hash_path(source: config.Source, path: Path, samples: Samples) -> _FileHash:
    """Return the hash of a file, or of those files of a folder that the reader uses."""
    is_zarr = isinstance(source, config.ArrayFiles) and path.is_dir()
    if is_zarr or is_pattern(path):
        folder = base_folder(path)
        return _hash_folder([_file_to_hash(folder / name) for name in list_matches(path)])
    if not path.is_dir():
        return _hash_file(path)
    if isinstance(samples, ImageFileDataset):
        # Reuse the dataset's file list, because listing the folder again could take minutes.
        return _hash_folder(samples.files)
    if isinstance(source, config.CifarBinary):
        return _hash_folder(sorted(map(str, path.glob("[!.]*_batch*.bin"))))
    # The folder holds a Parquet table. Hash its part files, but not markers such as _SUCCESS or
    # checksums such as .part-0.crc.
    parts = []
    for parent, folders, names in os.walk(path):
        folders[:] = [name for name in folders if not name.startswith((".", "_"))]
        parts += [os.path.join(parent, name) for name in names if not name.startswith((".", "_"))]
    return _hash_folder(sorted(parts))


def _hash_zarr_chunks(source: config.ArrayFiles, key: str, path: Path) -> dict[str, _FileHash]:
    """Return the hash of some chunks of a key's array, or {} if it is not in Zarr."""
    folder = base_folder(path)
    member = source.list_arrays()[key].partition(":")[2].strip("/")
    stores = _spread(list_matches(path), _FILES_PER_FOLDER)
    arrays = [folder / store / member for store in stores if (folder / store).is_dir()]
    chunks = _pick_files(arrays, _FILES_PER_FOLDER)
    return {key + _CHUNKS: _hash_folder(chunks)} if arrays else {}


def _pick_files(paths: list[Path], count: int) -> list[str]:
    """Return about `count` files, evenly spread below `paths`, without listing all folders."""
    files = [str(path) for path in paths if not path.is_dir()]
    folders = [path for path in paths if path.is_dir()]
    for folder in folders:
        share = count // len(folders)
        names = [name for name in list_matches(folder / "*") if name not in ZARR_METADATA]
        files += _pick_files([folder / name for name in _spread(names, share)], share)
    return files


def _spread(names: list[str], count: int) -> list[str]:
    """Return at most `count` evenly spaced names, including the last."""
    count = min(count, len(names))
    return [names[(index + 1) * len(names) // count - 1] for index in range(count)]


def _file_to_hash(path: Path) -> str:
    """Return a file itself, or the metadata of a Zarr store."""
    for name in ZARR_METADATA:
        if (path / name).exists():
            return str(path / name)
    return str(path)


def _hash_file(path: Path) -> _FileHash:
    try:
        with DecompressingReader(path) as stream:
            start = stream.read(_START_BYTES)
        storage = detect_compression(path)
    except DataError:
        # A plain file of token ids can begin with a compression format's magic bytes by chance.
        return _FileHash("", "", _hash_blocks(path, _BLOCKS_PER_FILE))
    if len(start) < _START_BYTES:
        return _FileHash(hash_bytes(start), storage, "")
    if storage == ".gz":
        # gzip ends with a checksum of the unpacked data, whereas its header holds a name and a
        # time. The checksum is zero if the file ends with an empty member, as bgzip writes it.
        with open(path, "rb") as file:
            file.seek(-_GZIP_TRAILER_BYTES, os.SEEK_END)
            trailer = file.read()
        if any(trailer):
            return _FileHash(hash_bytes(start), storage, trailer.hex())
    return _FileHash(hash_bytes(start), storage, _hash_blocks(path, _BLOCKS_PER_FILE))


def _hash_folder(files: Sequence[str]) -> _FileHash:
    """Hash the names of all files, which are sorted by folder, and blocks of some of them."""
    if not files:
        return _FileHash("", "folder", "")
    shared_folder = os.path.commonpath([os.path.dirname(files[0]), os.path.dirname(files[-1])])
    names = "\0".join(file[len(shared_folder) :] for file in files)
    count = min(len(files), _FILES_PER_FOLDER)
    # Evenly spaced files.
    chosen = (Path(files[index * len(files) // count]) for index in range(count))
    n_blocks = min(_BLOCKS_PER_FOLDER // count, _BLOCKS_PER_FILE)
    hashes = [_hash_blocks(file, n_blocks) for file in chosen]
    return _FileHash("", "folder", hash_bytes(os.fsencode(names + "".join(hashes))))


def _hash_blocks(path: Path, n_blocks: int) -> str:
    """Hash the size of a file and some blocks from its start to its end."""
    return hash_bytes(f"{path.stat().st_size} ".encode() + read_spread_blocks(path, n_blocks))
