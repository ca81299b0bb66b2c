"""Locates and reads data files, with errors that name the searched paths or the byte offset."""

from __future__ import annotations

import bz2
import codecs
import gzip
import lzma
import os
import shlex
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from itertools import chain
from pathlib import Path
from typing import IO, Any, NoReturn

import numpy as np

from hpctrain.data.dataset_registry import NOVELS, find_dataset_name_by_path
from hpctrain.data.file_patterns import base_folder, list_matches
from hpctrain.data.text_encoding import find_encoding
from hpctrain.errors import DataError

COMPRESSED: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""The function that opens a compressed file, by file extension."""

_MAGIC_BYTES = {b"\x1f\x8b": ".gz", b"BZh": ".bz2", b"\xfd7zXZ\x00": ".xz"}
"""The extension of each compression format, by its magic bytes."""

CHUNK_BYTES = 4 << 20
_BLOCK_BYTES = 16 << 10

_WORKING_DIRECTORY = "the working directory"


@dataclass(frozen=True)
class DataSearchPath:
    """The folders in which dataset files are looked up when the config gives a relative path."""

    folders: Sequence[Path]
    chosen_by: str
    """The setting that selected the first folder, for error messages."""

    @classmethod
    def resolve(cls, root: str, environment: Mapping[str, str] = os.environ) -> DataSearchPath:
        """Choose the folders in which to look for dataset files.

        They are the `data.root` setting if it is given, else $HPCTRAIN_DATA (if set) and the
        working directory.
        """
        if root:
            return cls([Path(os.path.expanduser(root)).absolute()], "data.root")
        if from_environment := environment.get("HPCTRAIN_DATA"):
            site = Path(os.path.expanduser(from_environment)).absolute()
            return cls(list(dict.fromkeys([site, Path.cwd()])), "$HPCTRAIN_DATA")
        return cls([Path.cwd()], _WORKING_DIRECTORY)

    def find_file(self, description: str, names: Sequence[str], *, key: str) -> Path:
        """Return the first of the candidate paths `names` that exists, or raise.

        Args:
            description: The file's name in the error message, such as "the training images".
            names: Paths relative to the root; absolute ones stay, and ~ is home.
            key: The configuration key that names the file.

        Raises:
            DataError: none exists; lists every path looked at and what to do.
        """
        if path := self.first_existing_path(names):
            return path
        places = "\n".join(f"  {path}" for path in self._candidate_paths(names))
        raise DataError(
            f"{description} not found. Looked for:\n{places}\nThe folder {self.folders[0]} "
            f"comes from {self.chosen_by}. {self.format_missing_file_hint(names, key)}"
        )

    def first_existing_path(self, names: Sequence[str]) -> Path | None:
        """Return the first of the file `names` that exists in a data folder, or None.

        A pattern exists if it has a match, and it is returned with its wildcards.
        """
        return next(filter(list_matches, self._candidate_paths(names)), None)

    def find_base_folder(self, name: str, first_match: str) -> Path:
        """Return this node's folder of the files that another rank has listed for `name`.

        It lists no folder, which would be slow on thousands of ranks.

        Raises:
            DataError: This node lacks the first file.
        """
        for path in self._candidate_paths([name]):
            folder = base_folder(path)
            if os.path.exists(folder / first_match):
                return folder
        raise DataError(
            f"{name}: rank 0 has found {first_match}, but {os.uname().nodename} has no such file. "
            "Put the data where all nodes can read them"
        )

    def format_missing_file_hint(self, names: Sequence[str], key: str) -> str:
        """Return advice on how to get a missing file, with a download command if known."""
        elsewhere = (
            "Set data.root or $HPCTRAIN_DATA to the folder that holds the dataset, or name the "
            f"file with data.{key}."
        )
        data_set = find_dataset_name_by_path(names)
        if data_set is None:
            return elsewhere
        action = "For how to make it, run" if data_set == NOVELS else "To download it, run"
        return f"{elsewhere} {action}:\n  {self.download_command(data_set)}"

    def download_command(self, data_set: str) -> str:
        """Return the shell command (`hpctrain data`) that downloads an example dataset.

        The command puts it into the folder that is searched first.
        """
        # A job's $HPCTRAIN_DATA need not be set in the shell where the command is typed.
        root = [] if self.chosen_by == _WORKING_DIRECTORY else ["--root", str(self.folders[0])]
        return shlex.join(["hpctrain", "data", data_set, *root])

    def _candidate_paths(self, names: Sequence[str]) -> list[Path]:
        paths = (folder / os.path.expanduser(name) for folder in self.folders for name in names)
        return list(dict.fromkeys(paths))


def compressed_name_variants(name: str) -> list[str]:
    """List the names that a data file may have: as given, uncompressed, .gz, .bz2 and .xz."""
    stem, ending = os.path.splitext(name)
    plain = stem if ending in COMPRESSED else name
    return list(dict.fromkeys([name, plain, *(plain + other for other in COMPRESSED)]))


def is_compressed(path: Path) -> bool:
    """Return True if a file is compressed, judging by its magic bytes.

    The extension is unreliable: browsers decompress downloads and keep the name.

    Raises:
        DataError: The file cannot be read.
    """
    with DecompressingReader(path).wrap_read_errors():
        return bool(detect_compression(path))


def check_regular_file(path: Path) -> None:
    """Raise a `DataError` for a device, pipe or socket, where reading may never end."""
    if path.exists() and not path.is_file() and not path.is_dir():
        raise DataError(f"{path}: is a device, pipe or socket; it must be a regular file")


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a plain or compressed file for reading, and raise `OSError` if that fails."""
    stream: IO[bytes] = COMPRESSED.get(detect_compression(path), open)(path, "rb")
    return stream


def detect_compression(path: Path) -> str:
    """Return the extension of a file's compression, from its magic bytes; "" if none."""
    check_regular_file(path)
    with open(path, "rb") as file:
        start = file.read(6)  # the length of the longest magic bytes, those of xz
    kinds = [ending for first, ending in _MAGIC_BYTES.items() if start.startswith(first)]
    return kinds[0] if kinds else ""


def read_spread_blocks(path: Path, n_blocks: int) -> bytes:
    """Read two or more blocks of 16 KiB, evenly spread from a file's start to its end.

    A file that is no larger than the blocks is read whole. Each block begins at a multiple of 8
    bytes, so that the result can be viewed as the numbers that the file holds.
    """
    size = path.stat().st_size
    with open(path, "rb") as file:
        if size <= n_blocks * _BLOCK_BYTES:
            return file.read(size)
        blocks = []
        for index in range(n_blocks):
            start = index * (size - _BLOCK_BYTES) // (n_blocks - 1)
            aligned_start = (start + 7) // 8 * 8
            file.seek(aligned_start)
            blocks.append(file.read(_BLOCK_BYTES))
    return b"".join(blocks)


def strip_bom(path: Path, start: bytes) -> bytes:
    """Remove the UTF-8 byte-order mark, if any, from the start of a file that is read by bytes.

    Raises:
        DataError: the mark is that of UTF-16 or UTF-32.
    """
    if find_encoding(start) in ("utf-16", "utf-32"):
        raise DataError(
            f"{path}: is UTF-16 or UTF-32, as PowerShell's > writes it, not UTF-8; convert it: "
            f"iconv -f UTF-16 -t UTF-8 {path.name} > new.txt"
        )
    return start.removeprefix(codecs.BOM_UTF8)


def check_memmap_not_truncated(array: Any) -> None:
    """Check that the file behind a memory-mapped array has not been truncated.

    Reading a truncated mapping kills the process with SIGBUS, so this runs before each batch; it
    takes a microsecond. Arrays that are not memory-mapped always pass.

    Raises:
        DataError: The file became shorter.
    """
    if not isinstance(array, np.memmap):
        return
    needed = array.offset + array.nbytes
    size = array._mmap.size()  # type: ignore[attr-defined]
    if size < needed:
        raise DataError(
            f"{array.filename}: became shorter while the run read it: {size:,} bytes of "
            f"{needed:,}. Write new data to another file, or wait until the run has ended"
        )


def stat_data_files(files: Mapping[str, Path]) -> dict[str, dict[str, str | int]]:
    """Return the size and modification time of each dataset file that exists.

    They are saved in env.json, so that a job can tell at its end whether they were written to.
    """
    stats: dict[str, dict[str, str | int]] = {}
    for key, path in files.items():
        with suppress(OSError):
            folder = base_folder(path)
            parts = [(folder / name).stat() for name in list_matches(path)]
            if not parts:
                continue
            newest = max(part.st_mtime for part in parts)
            written = datetime.fromtimestamp(newest, timezone.utc).isoformat()
            size = sum(part.st_size for part in parts)
            stats[key] = {"file": str(path), "bytes": size, "written": written}
    return stats


def describe_changed_files(before: Any, now: Mapping[str, dict[str, str | int]]) -> list[str]:
    """Return a warning for each dataset file that has changed since training last started.

    Files are compared by size and modification time. Both arguments are results of
    `stat_data_files`.
    """
    warnings = []
    for key, new in now.items():
        old = before.get(key) if isinstance(before, dict) else None
        if isinstance(old, dict) and any(old.get(n) != new[n] for n in ("bytes", "written")):
            warnings.append(
                f"data.{key}: {new['file']} has changed since this run last started: "
                f"{old.get('bytes')} bytes of {old.get('written')}, now {new['bytes']} of "
                f"{new['written']}"
            )
    return warnings


def walk_following_links(folder: Path) -> Iterator[tuple[str, list[str], list[str]]]:
    """Walk a tree like `os.walk`, following symbolic links except those that form a cycle.

    Raises:
        DataError: a folder cannot be read; `os.walk` would take it for an empty one.
    """

    def raise_unreadable(error: OSError) -> NoReturn:
        raise DataError(f"{error.filename}: cannot be read: {error.strerror}") from error

    def identity(path: str | Path) -> tuple[int, int]:
        try:
            stat = os.stat(path)
        except OSError as error:
            raise_unreadable(error)
        return stat.st_dev, stat.st_ino

    above = {identity(p) for p in (*folder.absolute().parents, *folder.resolve().parents)}
    # For each folder that is yet to be visited: the identities of its ancestors, and its own.
    inside = {os.fspath(folder): (frozenset(above), identity(folder))}
    for path, folders, names in os.walk(folder, onerror=raise_unreadable, followlinks=True):
        ancestors, inode = inside.pop(path)
        ancestors |= {inode}
        below = {name: identity(os.path.join(path, name)) for name in folders}
        folders[:] = [name for name in folders if below[name] not in ancestors]
        inside |= {os.path.join(path, name): (ancestors, below[name]) for name in folders}
        yield path, folders, names


class DecompressingReader:
    """A file reader that decompresses transparently and tracks the offset for error messages.

    Not thread-safe.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0
        """Number of decompressed bytes read so far."""
        self._file: IO[bytes] | None = None

    def __enter__(self) -> DecompressingReader:
        with self.wrap_read_errors():
            self._file = open_decompressed(self.path)
        return self

    def __exit__(self, *_: Any) -> None:
        if self._file is not None:
            self._file.close()

    def read(self, limit_bytes: int | None = None) -> bytes:
        """Read up to `limit_bytes` (default: one chunk); the result is empty only at EOF.

        Raises:
            DataError: the file is cut short or corrupt; names it and the offset.
        """
        assert self._file is not None
        with self.wrap_read_errors():
            piece = self._file.read(limit_bytes or CHUNK_BYTES)
        self.offset += len(piece)
        return piece

    def read_into(self, target: np.ndarray, content: str) -> None:
        """Fill the contiguous array `target` with the next bytes of the file.

        Raises:
            DataError: the file ends before; says how many bytes are missing.
        """
        view = target.reshape(-1).view(np.uint8)
        start = self.offset
        done = 0
        while done < len(view):
            piece = self.read(min(CHUNK_BYTES, len(view) - done))
            if not piece:
                raise DataError(
                    f"{self.path}: ends at byte {self.offset}, but {content} should extend to byte "
                    f"{start + len(view)}: the file is truncated; fetch it again"
                )
            view[done : done + len(piece)] = np.frombuffer(piece, np.uint8)
            done += len(piece)

    def iter_chunks(self, chunk_bytes: int | None = None) -> Iterator[bytes]:
        """Yield the rest of the file in chunks.

        Raises:
            DataError: The file is truncated or corrupt.
        """
        while piece := self.read(chunk_bytes):
            yield piece

    def iter_text(self, chunk_bytes: int | None = None) -> Iterator[str]:
        """Yield the whole file as text, in chunks of whole characters.

        Raises:
            DataError: The file is truncated or corrupt, or is no Unicode text.
        """
        start = self.read(chunk_bytes)
        chunks = chain([start], self.iter_chunks(chunk_bytes))
        try:
            yield from codecs.iterdecode(chunks, find_encoding(start))
        except UnicodeDecodeError as error:
            # `error.object` holds the decoder's input, which ends at the current offset.
            offset = self.offset - len(error.object) + error.start
            raise DataError(
                f"{self.path}: not {error.encoding.upper()} at byte {offset} of the text; use "
                'data.tokens = "byte", or convert the file, for example with '
                f"iconv -f LATIN1 -t UTF-8 {self.path.name} > new.txt"
            ) from error

    def check_at_end_of_file(self, expected: str) -> None:
        """Check that the whole file has been read.

        Raises:
            DataError: there are bytes beyond this offset.
        """
        if self.read(1):
            raise DataError(
                f"{self.path}: has extra data after byte {self.offset - 1}, where {expected} "
                "ends: its header is wrong or it is another kind of file"
            )

    @contextmanager
    def wrap_read_errors(self) -> Iterator[None]:
        """Convert I/O and decompression errors to a `DataError` with the file and offset."""
        unpacked = " of the unpacked data" if self.path.suffix in COMPRESSED else ""
        try:
            yield
        except (EOFError, zlib.error, lzma.LZMAError, OSError) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise DataError(f"{self.path}: cannot be read: {error.strerror}") from error
            kind = "truncated" if isinstance(error, EOFError) else "corrupt"
            raise DataError(
                f"{self.path}: {kind} after byte {self.offset}{unpacked} ({error}); fetch the "
                "file again"
            ) from error
