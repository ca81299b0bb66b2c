"""Packs and unpacks the run folders and job folders that releases wrote.

Each release has one archive, `tests/released/RELEASE/runs.tar.gz`. This command moves the folders
that the release's `make.py.txt` has written into it:

    python -m tests.support.stored_runs RELEASE
"""

from __future__ import annotations

import argparse
import functools
import gzip
import shutil
import tarfile
import tempfile
from pathlib import Path

RELEASED = Path(__file__).resolve().parents[1] / "released"
ARCHIVE = "runs.tar.gz"
MODIFIED_S = 1_577_836_800
"""The modification time of every packed file, January 1, 2020."""


def stored_path(path: str) -> Path:
    """Return the unpacked form of a path such as "0.3.0/full".

    The tests of a process share it, so a test that writes must work on a copy.
    """
    _unpack(Path(path).parts[0])
    return Path(_scratch().name, path)


def all_stored_runs() -> Path:
    """Return a folder that holds the unpacked archive of every release."""
    for archive in RELEASED.glob(f"*/{ARCHIVE}"):
        _unpack(archive.parent.name)
    return Path(_scratch().name)


def clean_up() -> None:
    """Remove everything that this process has unpacked."""
    _scratch().cleanup()
    _scratch.cache_clear()
    _unpack.cache_clear()


@functools.cache
def _scratch() -> tempfile.TemporaryDirectory[str]:
    """Create a folder for this process alone, so that xdist workers and ranks need no lock."""
    return tempfile.TemporaryDirectory(prefix="stored-runs-")


@functools.cache
def _unpack(release: str) -> None:
    with tarfile.open(RELEASED / release / ARCHIVE) as archive:
        # Python 3.12 warns without a filter, and versions before 3.10.12 have none.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(Path(_scratch().name, release))


def pack(release: Path) -> None:
    """Move the subfolders of a release's folder into its archive. Equal files give equal bytes."""
    folders = sorted(path for path in release.iterdir() if path.is_dir())
    if not folders:
        raise SystemExit(f"{release} has no folders to pack. Run its make.py.txt first.")
    with (
        gzip.GzipFile(release / ARCHIVE, "wb", mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as archive,
    ):
        for folder in folders:
            archive.add(folder, folder.name, filter=_normalize)
    for folder in folders:
        shutil.rmtree(folder)


def _normalize(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Keep only what git keeps of a file, so that the user, umask and time do not matter."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mtime = MODIFIED_S
    is_executable = member.mode & 0o100
    member.mode = 0o755 if is_executable else 0o644
    return member


if __name__ == "__main__":
    releases = sorted(script.parent.name for script in RELEASED.glob("*/make.py.txt"))
    parser = argparse.ArgumentParser(description=pack.__doc__)
    parser.add_argument("release", choices=releases)
    pack(RELEASED / parser.parse_args().release)
