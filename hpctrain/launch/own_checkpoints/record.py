"""Stores in saves.json which attempt wrote each match of --checkpoints, and in which order.

A "match" is a file or folder that matches the pattern. An "attempt" is one launch of the program.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.errors import DataError, check_format_version
from hpctrain.launch.own_checkpoints.listing import Checkpoint
from hpctrain.runs.checkpoint.atomic_io import write_atomic

FOLDER_KIND = "/"
"""The `Entry.kind` of a match that is a folder."""
_FILE = "saves.json"
_FORMAT = 3

Save = list[Checkpoint]
"""The matches that were saved together, such as one file for each rank, in the order of writing."""


@dataclass
class Entry:
    """The recorded writer, sizes and timestamps of one match. Each field is optional in a file."""

    attempt: int = 0
    """The attempt that wrote the match, or 0 if this run did not write it."""
    ranks: int = 0
    """That attempt's world size."""
    order: int = 0
    """A sequence number of the observed writes, which does not depend on the nodes' clocks."""
    save: int = 0
    """An id that all matches of one save share."""
    kind: str = ""
    """A file's suffix, or `FOLDER_KIND`."""
    size: int = 0
    largest_size: int = 0
    n_large: int = 0
    """The number of large files in the match (see `LARGE_SHARE`)."""
    saved_ns: int = 0
    """The modification time of the newest large file."""
    first_file: str = ""
    """The oldest large file. An old save is rescanned only if this file's timestamp changes."""
    first_ns: int = 0
    first_inode: int = 0
    stamp: int = 0
    """A fingerprint that changes with the size or modification time of any file."""
    changed_s: float = 0
    """When the stamp last changed, by the clock of rank 0."""
    is_outlived: bool = False
    """True if the program kept running after writing the match, which is thus probably complete."""
    outlived_ns: Sequence[int] = (0, 0)
    """`first_ns` and `saved_ns` of the last outlived version, for a folder that is overwritten."""
    outlived_n_large: int = 0
    is_reused: bool = False
    """True if an attempt has reused this name, so that its number does not show progress."""
    checksums: dict[str, int] = field(default_factory=dict)
    """Sampled checksums of the largest files; 0 for a torn one."""
    original_ns: int = 0
    """`saved_ns` before the match was touched, or 0."""
    repeated_by: int = 0
    """The last attempt that rewrote identical content, as when training starts over."""
    has_exited_cleanly: bool = False
    """True if all ranks of the attempt exited with code 0."""

    @property
    def last_writer(self) -> int:
        """The last attempt that wrote the match, with new content or not."""
        return max(self.attempt, self.repeated_by)

    @property
    def content_ns(self) -> int:
        """When the content was written."""
        return self.original_ns or self.saved_ns

    def mark_outlived(self) -> None:
        """Record that the program has kept running after writing this version of the match."""
        self.is_outlived = True
        self.outlived_ns = (self.first_ns, self.saved_ns)
        self.outlived_n_large = self.n_large


@dataclass
class SaveRecord:
    """A run's saves, and the checkpoint from which its latest attempt resumed."""

    entries: dict[str, Entry] = field(default_factory=dict)
    """The entries by path.

    Vanished paths stay until the next resume, since a listing can fail silently.
    """
    attempt: int = 0
    ranks: int = 0
    is_open: bool = False
    """True until the matches have been listed after the attempt's end."""
    resumed: str = ""
    """The checkpoint from which the attempt resumed."""
    last_numbered: str = ""
    """The run's newest numbered checkpoint when the attempt began."""
    has_failed: bool = False
    """True if the program failed with an error of its own before it saved again."""
    suspects: dict[str, str] = field(default_factory=dict)
    """The new path of each match that was moved aside because it might be incomplete."""
    matches: dict[str, Checkpoint] = field(default_factory=dict)
    """The latest listing, which is not stored."""

    def __getitem__(self, match: Checkpoint) -> Entry:
        return self.entries[match.path]

    def list_saves(self) -> list[Save]:
        """Group the recorded matches into saves, of which the last was written last."""
        known = [match for path, match in self.matches.items() if path in self.entries]
        saves: dict[int, Save] = {}
        for match in sorted(known, key=self.get_order):
            saves.setdefault(self[match].save, []).append(match)
        return sorted(saves.values(), key=lambda save: self.get_order(save[-1]))

    def get_order(self, match: Checkpoint) -> tuple[int, int]:
        """Return a key that sorts matches in the order of their writing."""
        return self[match].attempt, self[match].order


def read_record(run: Path) -> SaveRecord:
    """Read a run's record, which is empty if the run has no saves.json.

    Raises:
        DataError, NewerFormatError: The file is damaged, or a newer hpctrain wrote it.
    """
    path = run / _FILE
    try:
        content = json.loads(path.read_bytes())
        check_format_version(content.pop("format"), _FORMAT, path)
        entries = {name: Entry(**entry) for name, entry in content.pop("entries").items()}
        return SaveRecord(entries, **content)
    except FileNotFoundError:
        return SaveRecord()
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"{path} is damaged ({error}). Remove it, and hpctrain will order the checkpoints by "
            "their file times"
        ) from None


def write_record(run: Path, record: SaveRecord) -> None:
    """Write a run's record atomically. The caller holds the run folder's lock."""
    content = {"format": _FORMAT, **vars(record)}
    del content["matches"]
    write_atomic(run / _FILE, json.dumps(content, default=vars).encode())
