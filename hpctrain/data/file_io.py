"""Finding and reading input files: where was looked, how far a file could be read."""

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
from pathlib import Path
from typing import IO, Any, NoReturn

import numpy as np

from hpctrain.data.dataset_registry import NOVELS, data_set_with
from hpctrain.errors import DataError

COMPRESSED: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""File name ending -> how to open such a file."""

_STARTS = {b"\x1f\x8b": ".gz", b"BZh": ".bz2", b"\xfd7zXZ\x00": ".xz"}
"""First bytes of such files."""

CHUNK_BYTES = 4 << 20

_WORKING_DIRECTORY = "the working directory"


@dataclass(frozen=True)
class Root:
    """The folders in which relative paths of a data table are looked for."""

    folders: Sequence[Path]
    chosen_by: str
    """Who chose the first of them."""

    @classmethod
    def of(cls, configured: str, environment: Mapping[str, str] = os.environ) -> Root:
        """`configured` (data.root), else $HPCTRAIN_DATA, then the working directory. Local."""
        if configured:
            return cls([Path(os.path.expanduser(configured)).absolute()], "data.root")
        if from_environment := environment.get("HPCTRAIN_DATA"):
            site = Path(os.path.expanduser(from_environment)).absolute()
            return cls(list(dict.fromkeys([site, Path.cwd()])), "$HPCTRAIN_DATA")
        return cls([Path.cwd()], _WORKING_DIRECTORY)

    def find(self, what: str, names: Sequence[str], *, key: str) -> Path:
        """The first of `names` that exists. Local.

        Args:
            what: For the message: "the training images".
            names: Paths relative to the root; absolute ones stay, and ~ is home.
            key: The configuration key that names the file.

        Raises:
            DataError: none exists; lists every path looked at and what to do.
        """
        if path := self.first(names):
            return path
        places = "\n".join(f"  {path}" for path in self._paths(names))
        raise DataError(
            f"{what} not found. Looked for:\n{places}\nThe folder {self.folders[0]} comes from "
            f"{self.chosen_by}. {self.remedy(names, key)}"
        )

    def first(self, names: Sequence[str]) -> Path | None:
        """Return the first of `names` that exists, or None. Local."""
        return next(filter(os.path.exists, self._paths(names)), None)

    def remedy(self, names: Sequence[str], key: str) -> str:
        """Say how to get a missing file, with the command if it belongs to an example. Local."""
        elsewhere = (
            "Set data.root or $HPCTRAIN_DATA to the folder that holds the data set, or name the "
            f"file with data.{key}."
        )
        data_set = data_set_with(names)
        if data_set is None:
            return elsewhere
        action = "For how to make it, run" if data_set == NOVELS else "To download it, run"
        return f"{elsewhere} {action}:\n  {self.download_command(data_set)}"

    def download_command(self, data_set: str) -> str:
        """Return the command that puts a data set where this root finds it. Local."""
        # A job's $HPCTRAIN_DATA need not be set in the shell where the command is typed.
        root = [] if self.chosen_by == _WORKING_DIRECTORY else ["--root", str(self.folders[0])]
        return shlex.join(["hpctrain", "data", data_set, *root])

    def _paths(self, names: Sequence[str]) -> list[Path]:
        paths = (folder / os.path.expanduser(name) for folder in self.folders for name in names)
        return list(dict.fromkeys(paths))


def with_endings(name: str) -> list[str]:
    """`name` as given, then with and without the endings of compressed files. Local."""
    stem, ending = os.path.splitext(name)
    plain = stem if ending in COMPRESSED else name
    return list(dict.fromkeys([name, plain, *(plain + other for other in COMPRESSED)]))


def is_packed(path: Path) -> bool:
    """Whether a file is compressed, by its content: browsers unpack, and keep the name. Local.

    Raises:
        DataError: it cannot be read.
    """
    with Stream(path).reporting():
        return _opener(path) is not open


def require_regular(path: Path) -> None:
    """Raise a `DataError` for a device, pipe or socket, where reading may never end. Local."""
    if path.exists() and not path.is_file() and not path.is_dir():
        raise DataError(f"{path}: is a device, pipe or socket; it must be a regular file")


def _opener(path: Path) -> Callable[[Path, str], Any]:
    require_regular(path)
    with open(path, "rb") as file:
        start = file.read(6)
    kinds = [ending for first, ending in _STARTS.items() if start.startswith(first)]
    return COMPRESSED[kinds[0]] if kinds else open


def without_mark(path: Path, start: bytes) -> bytes:
    """The first bytes of a text, without the mark that Windows programs put before UTF-8. Local.

    Raises:
        DataError: the mark is that of UTF-16 or UTF-32.
    """
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)):
        raise DataError(
            f"{path}: is UTF-16 or UTF-32, as PowerShell's > writes it, not UTF-8; convert it: "
            f"iconv -f UTF-16 -t UTF-8 {path.name} > new.txt"
        )
    return start.removeprefix(codecs.BOM_UTF8)


def require_whole(array: Any) -> None:
    """See that the file of a mapped array still has all of it. Local.

    Memory whose file is gone ends the process without a word (SIGBUS), so this comes before each
    batch; it takes a microsecond. Other arrays pass.

    Raises:
        DataError: the file became shorter.
    """
    if not isinstance(array, np.memmap):
        return
    needed, there = array.offset + array.nbytes, array._mmap.size()  # type: ignore[attr-defined]
    if there < needed:
        raise DataError(
            f"{array.filename}: became shorter while the run read it: {there:,} bytes of "
            f"{needed:,}. Write new data beside the old, or wait until the run has ended"
        )


def dates(files: Mapping[str, Path]) -> dict[str, dict[str, str | int]]:
    """Size and last change of the files or folders that are there, as env.json has them. Local."""
    found: dict[str, dict[str, str | int]] = {}
    for key, path in files.items():
        with suppress(OSError):
            state = path.stat()
            written = datetime.fromtimestamp(state.st_mtime, timezone.utc).isoformat()
            found[key] = {"file": str(path), "bytes": state.st_size, "written": written}
    return found


def written_anew(before: Any, now: Mapping[str, dict[str, str | int]]) -> list[str]:
    """A sentence for each file whose `dates` are not those of an earlier start. Local, pure."""
    found = []
    for key, state in now.items():
        was = before.get(key) if isinstance(before, dict) else None
        if isinstance(was, dict) and any(was.get(n) != state[n] for n in ("bytes", "written")):
            found.append(
                f"data.{key}: {state['file']} was written anew since this run last started: "
                f"{was.get('bytes')} bytes of {was.get('written')}, now {state['bytes']} of "
                f"{state['written']}"
            )
    return found


def walk(folder: Path) -> Iterator[tuple[str, list[str], list[str]]]:
    """As `os.walk`, also through links, but for those back to a folder that holds them. Local.

    Raises:
        DataError: a folder cannot be read; `os.walk` would take it for an empty one.
    """

    def refuse(error: OSError) -> NoReturn:
        raise DataError(f"{error.filename}: cannot be read: {error.strerror}") from error

    def identity(path: str | Path) -> tuple[int, int]:
        try:
            found = os.stat(path)
        except OSError as error:
            refuse(error)
        return found.st_dev, found.st_ino

    above = {identity(p) for p in (*folder.absolute().parents, *folder.resolve().parents)}
    inside = {os.fspath(folder): (frozenset(above), identity(folder))}
    for place, folders, names in os.walk(folder, onerror=refuse, followlinks=True):
        around, own = inside.pop(place)
        around |= {own}
        below = {name: identity(os.path.join(place, name)) for name in folders}
        folders[:] = [name for name in folders if below[name] not in around]
        inside |= {os.path.join(place, name): (around, below[name]) for name in folders}
        yield place, folders, names


class Stream:
    """Bytes of a file, unpacked on the way, with the offset for messages. Used by one thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0
        """Bytes read so far, counted in the unpacked data."""
        self._file: IO[bytes] | None = None

    def __enter__(self) -> Stream:
        with self.reporting():
            self._file = _opener(self.path)(self.path, "rb")
        return self

    def __exit__(self, *_: Any) -> None:
        if self._file is not None:
            self._file.close()

    def read(self, limit_bytes: int | None = None) -> bytes:
        """At most so many bytes (by default one piece); empty only at the end.

        Raises:
            DataError: the file is cut short or corrupt; names it and the offset.
        """
        assert self._file is not None
        with self.reporting():
            piece = self._file.read(limit_bytes or CHUNK_BYTES)
        self.offset += len(piece)
        return piece

    def fill(self, target: np.ndarray, what: str) -> None:
        """Read exactly as much as the contiguous array `target` holds.

        Raises:
            DataError: the file ends before; says how many bytes are missing.
        """
        view = target.reshape(-1).view(np.uint8)
        start, done = self.offset, 0
        while done < len(view):
            piece = self.read(min(CHUNK_BYTES, len(view) - done))
            if not piece:
                raise DataError(
                    f"{self.path}: ends at byte {self.offset}, but {what} should go on to byte "
                    f"{start + len(view)}: the file is truncated; fetch it again"
                )
            view[done : done + len(piece)] = np.frombuffer(piece, np.uint8)
            done += len(piece)

    def chunks(self) -> Iterator[bytes]:
        """The rest of the file in pieces.

        Raises:
            DataError: as `read`.
        """
        while piece := self.read():
            yield piece

    def require_end(self, expected: str) -> None:
        """Check that nothing follows.

        Raises:
            DataError: there are bytes beyond this offset.
        """
        if self.read(1):
            raise DataError(
                f"{self.path}: goes on after byte {self.offset - 1}, where {expected} ends: its "
                "header is wrong or it is another kind of file"
            )

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Turn what decompression raises into an error with file and offset."""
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
