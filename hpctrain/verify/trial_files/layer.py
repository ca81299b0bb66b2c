"""A copy-on-write view of the file system, whose changes are stored in one folder.

The folder mirrors the absolute paths of what has changed. It holds the whole state, so the ranks of
a job, and the jobs of a chain, share a view by naming the same folder. Nothing here writes to an
original, which is a file or a folder outside the layer.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

MAX_COPY_BYTES = 256 * 2**20
"""A larger original is taken for a data set, and is never copied into the layer."""
SHARED_MEMORY = "/dev/shm"
SEGMENT_LIST = "segments"
"""The layer's file that lists the segments of shared memory that the script has created."""
_SEGMENT_NAME = re.compile(r"sem\.mp-|psm_|torch_\d+_\d+|(sm|vader)_segment\.")
"""Python, torch and Open MPI make these names unique, so no other job uses such a segment."""
_KERNEL_FOLDERS = ("/proc", "/sys")
_MAX_LINKS = 40

# A folder of the layer that covers an original folder has this subfolder, which listings omit.
_NOTES = ".hpctrain-layer"
_ORIGINAL_LINK = f"{_NOTES}/original"
_DELETED_NAMES = f"{_NOTES}/deleted"
_STAND_IN = "hpctrain-original:"
"""Begins the target of a link that stands for an original, which was renamed without a copy."""


@dataclass
class Entry:
    """A name in the script's view of the file system, and where its content is."""

    path: str
    """The absolute path in the script's view, without links."""
    parent: Entry | None
    mode: int = 0
    """The type and permissions; 0 if nothing has this name."""
    own: str = ""
    """The real path that the script may change, if there is one."""
    original: str = ""
    """The real path that the script may only read. A folder can have both."""

    @property
    def name(self) -> str:
        return os.path.basename(self.path)

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def real_path(self) -> str:
        """The path at which the kernel finds the content."""
        return self.path if self.original == self.path else self.own or self.original


def make_os_error(code: int) -> OSError:
    """Return the exception for an error number."""
    return OSError(code, os.strerror(code))


class FileLayer:
    """Resolves a script's paths, and carries out its changes in `folder`.

    The methods raise the `OSError` that the script's system call should return.

    Args:
        folder: Holds the changes; it is created if necessary.
        unprotected: Folders in which the script works on the real files.
        protected_shared_memory: The names in /dev/shm from before the trial. Other files there are
            real, because MPI and NCCL need their segments in memory.
    """

    def __init__(
        self, folder: str, unprotected: Collection[str], protected_shared_memory: Collection[str]
    ) -> None:
        os.makedirs(folder, exist_ok=True)
        self._folder = os.path.realpath(folder)
        self._unprotected = {os.path.realpath(path) for path in unprotected}
        self._protected_shared_memory = set(protected_shared_memory)
        self.root = Entry("/", None, stat.S_IFDIR, f"{self._folder}/root", "/")
        self._cover_folder("/", self.root.own)

    def resolve(self, path: str, *, follow: bool) -> tuple[Entry, bool]:
        """Find the entry of an absolute path, whose last part need not exist.

        Args:
            path: The path as the script names it, or as the kernel names an open file.
            follow: If True, follow a symbolic link in the last part too.

        Returns:
            The entry, and whether the kernel would miss it if it were given `path`.
        """
        entry = self.root
        is_diverted = False
        n_links = 0
        names = _split_reversed(path)
        while names:
            if not entry.is_folder:
                raise make_os_error(errno.ENOTDIR if entry.mode else errno.ENOENT)
            name = names.pop()
            if name == "..":
                entry = entry.parent or entry
                continue
            child = self._look_up(entry, name)
            if child.path in _KERNEL_FOLDERS:  # their links mean something else in each process
                path = os.path.join(child.path, *reversed(names))
                return Entry(path, None, stat.S_IFCHR, own=path), is_diverted
            is_diverted |= child.real_path != child.path
            if child.path == self.root.own:  # as in the kernel's name for a new folder
                entry = self.root
                is_diverted = True
            elif stat.S_ISLNK(child.mode) and (names or follow):
                n_links += 1
                if n_links > _MAX_LINKS:
                    raise make_os_error(errno.ELOOP)
                target = os.readlink(child.real_path)
                names += _split_reversed(target)
                entry = self.root if target.startswith("/") else entry
            else:
                entry = child
        if entry.is_folder and entry.original != entry.path:
            # Below a renamed folder, an open original would be known only by its former path.
            self.make_own_folder(entry)
        return entry, is_diverted

    def _look_up(self, parent: Entry, name: str) -> Entry:
        path = os.path.join(parent.path, name)
        if path in self._unprotected:
            return Entry(path, parent, _read_mode(path), own=path)
        if parent.own:
            own = f"{parent.own}/{name}"
            mode = _read_mode(own)
            if stat.S_ISDIR(mode):
                return Entry(path, parent, mode, own, _read_link(f"{own}/{_ORIGINAL_LINK}"))
            if stat.S_ISLNK(mode) and (target := os.readlink(own)).startswith(_STAND_IN):
                original = target.removeprefix(_STAND_IN)
                return Entry(path, parent, _read_mode(original), original=original)
            if mode:
                return Entry(path, parent, mode, own)
            if not parent.original or _read_mode(f"{parent.own}/{_DELETED_NAMES}/{name}"):
                return Entry(path, parent)
        original = os.path.join(parent.original, name)
        mode = _read_mode(original)
        if stat.S_ISREG(mode) and self._is_new_shared_memory(path):
            return Entry(path, parent, mode, own=path)
        return Entry(path, parent, mode, original=original if mode else "")

    def _is_new_shared_memory(self, path: str) -> bool:
        folder, name = os.path.split(path)
        return folder == SHARED_MEMORY and name not in self._protected_shared_memory

    def is_own(self, real_path: str) -> bool:
        """Return True if the script may change the file that the kernel knows by this path."""
        folders = (self._folder, *self._unprotected)
        is_inside = any(real_path.startswith(f"{folder}/") for folder in folders)
        return is_inside or self._is_new_shared_memory(real_path)

    def list_names(self, folder: Entry) -> list[str]:
        """Return the names in a folder, with the script's changes."""
        names = os.listdir(folder.original) if folder.original else []
        if not folder.own:
            return names
        deleted = set(os.listdir(f"{folder.own}/{_DELETED_NAMES}") if folder.original else ())
        kept = [name for name in names if name not in deleted]
        added = [name for name in os.listdir(folder.own) if name != _NOTES]
        return list(dict.fromkeys(kept + added))

    def make_own_folder(self, folder: Entry) -> str:
        """Return the real folder that takes the new files of `folder`; create it if necessary."""
        if not folder.own:
            folder.own = self._prepare_place(folder)
            self._cover_folder(folder.original, folder.own)
        return folder.own

    def _cover_folder(self, original: str, own: str) -> None:
        """Create `own` as an unchanged view of `original`, unless another rank has done so."""
        # It is built aside, so that no other rank sees it empty.
        draft = tempfile.mkdtemp(dir=self._folder)
        os.makedirs(f"{draft}/{_DELETED_NAMES}")
        os.symlink(original, f"{draft}/{_ORIGINAL_LINK}")
        try:
            os.rename(draft, own)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise

    def _prepare_place(self, entry: Entry) -> str:
        """Return the real path for the script's version of an entry, whose folder then exists."""
        if entry.parent is None:
            raise make_os_error(errno.EACCES)
        return entry.own or f"{self.make_own_folder(entry.parent)}/{entry.name}"

    def prepare_new(self, entry: Entry, *, is_file: bool) -> str:
        """Return the real path at which to create an entry that must not exist yet."""
        if entry.mode:
            raise make_os_error(errno.EEXIST)
        if is_file and self._is_new_shared_memory(entry.path):
            if _SEGMENT_NAME.match(entry.name):
                with open(f"{self._folder}/{SEGMENT_LIST}", "a") as segments:
                    print(entry.name, file=segments)
            return entry.path
        return self._prepare_place(entry)

    def prepare_write(self, entry: Entry, *, keep_content: bool) -> str:
        """Return the real path at which to change an existing file; copy an original first."""
        if entry.own or not stat.S_ISREG(entry.mode):  # devices and pipes store nothing
            return entry.real_path
        if keep_content and is_large_original(entry):
            raise make_os_error(errno.EFBIG)
        place = self._prepare_place(entry)
        with tempfile.TemporaryDirectory(dir=self._folder) as aside:
            draft = f"{aside}/draft"
            shutil.copyfile(entry.original if keep_content else os.devnull, draft)
            os.chmod(draft, stat.S_IMODE(entry.mode))
            if _read_link(place).startswith(_STAND_IN):
                os.replace(draft, place)
            else:
                with suppress(FileExistsError):  # another rank's copy may already have changed
                    os.link(draft, place)
        return place

    def link(self, original: Entry, new: Entry) -> None:
        """Give an original a further name. A hard link would let the script write to it."""
        os.symlink(_STAND_IN + original.original, self.prepare_new(new, is_file=False))

    def remove(self, entry: Entry, *, is_folder: bool) -> None:
        """Remove a file, or an empty folder."""
        self._check_removable(entry, is_folder=is_folder)
        place = self._prepare_place(entry)
        self._hide_original(entry)
        if is_folder and entry.own and entry.original:
            shutil.rmtree(place)  # it holds only its notes
        elif is_folder and entry.own:
            os.rmdir(place)
        elif _read_mode(place):
            os.unlink(place)

    def _check_removable(self, entry: Entry, *, is_folder: bool) -> None:
        if not entry.mode:
            raise make_os_error(errno.ENOENT)
        if entry.is_folder != is_folder:
            raise make_os_error(errno.ENOTDIR if is_folder else errno.EISDIR)
        if is_folder and self.list_names(entry):
            raise make_os_error(errno.ENOTEMPTY)

    def rename(self, source: Entry, target: Entry) -> None:
        """Rename a file or a folder without copying it, and replace `target` if that exists."""
        if not source.mode:
            raise make_os_error(errno.ENOENT)
        if source.path == target.path:
            return
        if target.path.startswith(source.path + "/"):
            raise make_os_error(errno.EINVAL)
        if target.mode:
            self._check_removable(target, is_folder=source.is_folder)
        if target.is_folder:
            self.remove(target, is_folder=True)
        place = self.make_own_folder(source) if source.is_folder else self._prepare_place(source)
        if not _read_mode(place):
            os.symlink(_STAND_IN + source.original, place)
        self._hide_original(source)
        os.rename(place, self._prepare_place(target))

    def _hide_original(self, entry: Entry) -> None:
        """Note that the original with this entry's name, if there is one, counts as deleted."""
        parent = entry.parent
        if parent and parent.original and entry.own != entry.path:
            with open(f"{parent.own}/{_DELETED_NAMES}/{entry.name}", "w"):
                pass


def is_large_original(entry: Entry) -> bool:
    """Return True for a file that the script cannot change in place, since it is not copied."""
    is_original_file = stat.S_ISREG(entry.mode) and not entry.own
    return is_original_file and os.path.getsize(entry.original) > MAX_COPY_BYTES


def _split_reversed(path: str) -> list[str]:
    return [name for name in reversed(path.split("/")) if name not in ("", ".")]


def _read_mode(path: str) -> int:
    try:
        return os.lstat(path).st_mode
    except FileNotFoundError:
        return 0


def _read_link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""
