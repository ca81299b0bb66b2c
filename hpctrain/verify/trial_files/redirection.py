"""Change a script's system calls so that they act on a `FileLayer`."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import socket
import stat
import struct
from collections import deque
from pathlib import Path

from hpctrain.verify.trial_files.layer import Entry, FileLayer, is_large_original, make_os_error
from hpctrain.verify.trial_files.system_calls import AT_REMOVEDIR, AT_SYMLINK_NOFOLLOW
from hpctrain.verify.trial_files.tracer import StoppedCall

_AT_FDCWD, _AT_SYMLINK_FOLLOW = -100, 0x400
_RENAME_NOREPLACE = 1
_MAP_NORESERVE = 0x4000
_UNIX_FAMILY = struct.pack("H", socket.AF_UNIX)
_DIRENT_HEAD = struct.Struct("=QqHB")
"""The inode, offset, length and type that precede a name in the result of `getdents64`."""


class CallRedirector:
    """The tracer's handler. Each action in `system_calls.py` has a method with its name."""

    def __init__(self, layer: FileLayer) -> None:
        self._layer = layer
        self._listings: dict[tuple[str, int, int], deque[bytes]] = {}
        """The records that are still to be listed, by folder, thread and descriptor."""
        self._socket_folders: dict[str, int] = {}

    def __call__(self, call: StoppedCall) -> None:
        getattr(self, f"_{call.kind.action}")(call)

    def _resolve(self, call: StoppedCall, path: str, folder: int, *, follow: bool) -> Entry:
        return self._layer.resolve(_make_absolute(call, path, folder), follow=follow)[0]

    def _resolve_argument(self, call: StoppedCall, number: int = 0, *, follow: bool) -> Entry:
        """Return the entry that the call's first or second path names."""
        position = call.kind.paths[number]
        path = call.read_path(position)
        if not path:
            raise make_os_error(errno.ENOENT)
        return self._resolve(call, path, _get_folder_descriptor(call, position), follow=follow)

    def _read(self, call: StoppedCall) -> None:
        self._redirect_reading(call, follow=not _get_flags(call) & AT_SYMLINK_NOFOLLOW)

    def _redirect_reading(self, call: StoppedCall, *, follow: bool) -> None:
        position = call.kind.paths[0]
        path = call.read_path(position)
        if not path:  # the call is about an open file
            return
        slash = "/" if path.endswith(("/", "/.")) else ""
        absolute = _make_absolute(call, path, _get_folder_descriptor(call, position))
        entry, is_diverted = self._layer.resolve(absolute, follow=follow or bool(slash))
        if not entry.mode:
            raise make_os_error(errno.ENOENT)
        if is_diverted:
            _replace_path(call, entry.real_path + slash)

    def _open(self, call: StoppedCall) -> None:
        flags = _get_flags(call)
        is_exclusive = bool(flags & os.O_CREAT and flags & os.O_EXCL)
        follow = not (flags & os.O_NOFOLLOW or is_exclusive)
        if not flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC):
            self._redirect_reading(call, follow=follow)
            return
        entry = self._resolve_argument(call, follow=follow)
        if is_exclusive or (flags & os.O_CREAT and not entry.mode):
            path = self._layer.prepare_new(entry, is_file=True)
        elif not entry.mode:
            raise make_os_error(errno.ENOENT)
        elif entry.is_folder:  # O_TMPFILE creates a file without a name in it
            path = self._layer.make_own_folder(entry)
        elif flags & os.O_TRUNC:
            path = self._layer.prepare_write(entry, keep_content=False)
        elif is_large_original(entry) and flags & os.O_ACCMODE != os.O_WRONLY:
            # numpy.memmap and SQLite ask for write access even if they only read.
            assert call.kind.flags is not None
            call.arguments[call.kind.flags] = flags & ~(os.O_ACCMODE | os.O_CREAT)
            path = entry.original
        else:
            path = self._layer.prepare_write(entry, keep_content=True)
        _replace_path(call, path)

    def _map(self, call: StoppedCall) -> None:
        """Make a writable mapping private if `_open` has made its file read-only."""
        _, _, protection, flags, descriptor, _ = call.arguments
        if not protection & mmap.PROT_WRITE or flags & mmap.MAP_ANONYMOUS:
            return
        if not int(_describe_descriptor(call, descriptor)["flags"], 8) & os.O_ACCMODE:
            call.arguments[3] = flags & ~mmap.MAP_SHARED | mmap.MAP_PRIVATE | _MAP_NORESERVE

    def _getcwd(self, call: StoppedCall) -> None:
        """Name a new working folder as the script does, so that relative paths come out right."""
        folder = _read_descriptor_path(call, _AT_FDCWD)
        path = os.fsencode(folder.removeprefix(self._layer.root.own)) + b"\0"
        if len(path) <= call.arguments[1] and os.path.isdir(folder):
            call.output, call.result = (call.arguments[0], path), len(path)

    def _truncate(self, call: StoppedCall) -> None:
        entry = self._resolve_argument(call, follow=True)
        length = call.arguments[1]
        _replace_path(call, self._layer.prepare_write(entry, keep_content=length > 0))

    def _chmod(self, call: StoppedCall) -> None:
        """Copy an original that becomes executable, so that the script can run it."""
        entry = self._resolve_argument(call, follow=True)
        added = call.arguments[call.kind.paths[0] + 1] & ~entry.mode
        if added & stat.S_IXUSR and not is_large_original(entry):
            self._layer.prepare_write(entry, keep_content=True)
        self._set_attribute(call)

    def _set_attribute(self, call: StoppedCall) -> None:
        """Change a mode, an owner or a time. For an original, only report success."""
        if call.kind.paths and call.read_path(call.kind.paths[0]):
            entry = self._resolve_argument(call, follow=not _get_flags(call) & AT_SYMLINK_NOFOLLOW)
            if not entry.mode:
                raise make_os_error(errno.ENOENT)
            _replace_path(call, entry.real_path)
            is_original = entry.real_path == entry.original
        elif call.kind.paths and not call.kind.at:
            raise make_os_error(errno.ENOENT)
        else:
            path = _read_descriptor_path(call, call.arguments[0])
            is_original = not self._layer.is_own(path)
        if is_original:
            call.skip(0)

    def _create(self, call: StoppedCall) -> None:
        entry = self._resolve_argument(call, follow=False)
        _replace_path(call, self._layer.prepare_new(entry, is_file=False))

    def _link(self, call: StoppedCall) -> None:
        source = self._resolve_argument(call, follow=bool(_get_flags(call) & _AT_SYMLINK_FOLLOW))
        target = self._resolve_argument(call, 1, follow=False)
        if not source.mode:
            raise make_os_error(errno.ENOENT)
        if source.is_folder:
            raise make_os_error(errno.EPERM)
        if source.own:
            _replace_path(call, source.own)
            _replace_path(call, self._layer.prepare_new(target, is_file=True), 1)
        else:
            self._layer.link(source, target)
            call.skip(0)

    def _unlink(self, call: StoppedCall) -> None:
        is_folder = bool(_get_flags(call) & AT_REMOVEDIR)
        self._layer.remove(self._resolve_argument(call, follow=False), is_folder=is_folder)
        call.skip(0)

    def _rename(self, call: StoppedCall) -> None:
        flags = _get_flags(call)
        if flags & ~_RENAME_NOREPLACE:  # as on NFS
            raise make_os_error(errno.EINVAL)
        source = self._resolve_argument(call, follow=False)
        target = self._resolve_argument(call, 1, follow=False)
        if flags and target.mode:
            raise make_os_error(errno.EEXIST)
        self._layer.rename(source, target)
        call.skip(0)

    def _list(self, call: StoppedCall) -> None:
        """List a changed folder. The kernel's call still runs, and moves the offset from 0."""
        descriptor, address, capacity = call.arguments[:3]
        path = _read_descriptor_path(call, descriptor)
        key = path, call.thread, descriptor
        if _describe_descriptor(call, descriptor)["pos"] == "0":
            self._listings.pop(key, None)
            folder, _ = self._layer.resolve(path, follow=False)
            if folder.own and folder.own != folder.path:
                names = [".", "..", *self._layer.list_names(folder)]
                self._listings[key] = deque(map(_encode_dirent, names))
        if key in self._listings:
            records = self._listings[key]
            data = bytearray()
            while records and len(data) + len(records[0]) <= capacity:
                data += records.popleft()
            call.output = address, bytes(data)
            call.result = len(data)

    def _bind(self, call: StoppedCall) -> None:
        if entry := self._resolve_socket(call, follow=False):
            if entry.mode:
                raise make_os_error(errno.EADDRINUSE)
            self._replace_socket(call, self._layer.prepare_new(entry, is_file=False))

    def _connect(self, call: StoppedCall) -> None:
        entry = self._resolve_socket(call, follow=True)
        if entry and entry.mode and entry.real_path != entry.path:
            self._replace_socket(call, entry.real_path)

    def _resolve_socket(self, call: StoppedCall, *, follow: bool) -> Entry | None:
        """Return the entry of a socket's address, or None if that is no path."""
        address = call.read(call.arguments[1], ctypes.c_uint8(call.arguments[2]).value)
        path = address[len(_UNIX_FAMILY) :].partition(b"\0")[0]
        if not address.startswith(_UNIX_FAMILY) or not path:
            return None
        return self._resolve(call, os.fsdecode(path), _AT_FDCWD, follow=follow)

    def _replace_socket(self, call: StoppedCall, path: str) -> None:
        # An address holds only 108 bytes, so it names the folder by a descriptor of the tracer.
        folder, name = os.path.split(path)
        if folder not in self._socket_folders:
            self._socket_folders[folder] = os.open(folder, os.O_PATH)
        short_path = f"/proc/{os.getpid()}/fd/{self._socket_folders[folder]}/{name}"
        address = _UNIX_FAMILY + os.fsencode(short_path) + b"\0"
        call.replace_data(1, address)
        call.arguments[2] = len(address)


def _get_flags(call: StoppedCall) -> int:
    kind = call.kind
    return kind.implied if kind.flags is None else ctypes.c_int(call.arguments[kind.flags]).value


def _get_folder_descriptor(call: StoppedCall, position: int) -> int:
    return call.arguments[position - 1] if call.kind.at else _AT_FDCWD


def _make_absolute(call: StoppedCall, path: str, folder: int) -> str:
    return path if path.startswith("/") else f"{_read_descriptor_path(call, folder)}/{path}"


def _read_descriptor_path(call: StoppedCall, descriptor: int) -> str:
    descriptor = ctypes.c_int(descriptor).value  # the register's upper half is arbitrary
    name = "cwd" if descriptor == _AT_FDCWD else f"fd/{descriptor}"
    return os.readlink(f"/proc/{call.thread}/{name}")


def _describe_descriptor(call: StoppedCall, descriptor: int) -> dict[str, str]:
    """Return the offset (`pos`) and the `flags` of an open file."""
    text = Path(f"/proc/{call.thread}/fdinfo/{ctypes.c_int(descriptor).value}").read_text()
    return dict(line.split(":\t") for line in text.splitlines()[:2])


def _replace_path(call: StoppedCall, path: str, number: int = 0) -> None:
    call.replace_data(call.kind.paths[number], os.fsencode(path) + b"\0")


def _encode_dirent(name: str) -> bytes:
    """Return a name's record in a listing. Its type is unknown, so that readers ask for it."""
    encoded = os.fsencode(name)
    length = (_DIRENT_HEAD.size + len(encoded) + 8) & ~7  # with a null byte, aligned to 8 bytes
    return (_DIRENT_HEAD.pack(1, 0, length, 0) + encoded).ljust(length, b"\0")
