"""Freezes a job's source files, and selects the copy that a batch job runs. No torch or MPI.

The files in the job's folder, all private:

    code-001.zip      the sources of one submission (runs/frozen/archive.py)
    code-001.json     the job that `submit` created for that archive
    CHAIN.code.json   the archive that each job of a job script and array task has run
"""

from __future__ import annotations

import io
import json
import os
import re
import time
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import DataError, WriteError, check_format_version, warn_user
from hpctrain.launch.source_search import SourceSearch
from hpctrain.runs.checkpoint.atomic_io import PRIVATE_MODE, write_atomic
from hpctrain.runs.frozen import archive, import_hooks
from hpctrain.runs.frozen.archive import FROZEN_CODE_ENV as FROZEN_CODE_ENV
from hpctrain.runs.frozen.archive import ArchiveError, FrozenCode
from hpctrain.runs.frozen.changes import LIBRARY_FOLDERS
from hpctrain.runs.frozen.config_files import read_checksum, select_config_files
from hpctrain.runs.frozen.import_hooks import add_startup_hook
from hpctrain.runs.status import get_job_number, parse_job_number

_JOBS_FORMAT = 1


class FrozenCodeError(DataError):
    """The frozen code cannot be used. After an I/O error, the exit code asks for a retry."""

    def __init__(self, error: ArchiveError) -> None:
        super().__init__(str(error))
        self.exit_code = error.exit_code


def freeze_code(folder: Path, program: Sequence[str] = ()) -> Path:
    """Archive the .py files below the working directory and the script's folder.

    Every call writes a new archive, and so leads to a new job script. That is how `select_code`
    tells a second `hpctrain submit` from a second `sbatch`.

    Args:
        folder: The job's folder; created if necessary.
        program: The command line of the user's script, if there is one.

    Returns:
        The archive's path.

    Raises:
        WriteError: The sources cannot be read, or the archive cannot be written.
    """
    try:
        data = _build_archive(folder, program)
        path = _reserve_archive_path(folder)
        write_atomic(path, data, PRIVATE_MODE)
        owner = path.stat().st_uid
    except OSError as error:
        raise WriteError(
            f"cannot write the frozen code: {error.filename or folder}: {error.strerror}. Free "
            "space, correct the permissions, or submit with --no-freeze"
        ) from None
    if owner != os.geteuid():
        path.unlink()
        raise WriteError(
            f"{folder} shows your files as those of user {owner}, so the job could not tell that "
            "its frozen code is your own. Submit with --no-freeze, or use another file system"
        )
    return path


def record_submission(submitted: Path, job_id: str) -> None:
    """Record which job `submit` created, since it may be canceled before it starts."""
    with suppress(WriteError):  # the job is queued, and runs without this record too
        _write_jobs(submitted.with_suffix(".json"), {parse_job_number(job_id): submitted.name})


def select_code(submitted: Path, chain: Path, attempt: int) -> Path:
    """Return the absolute path of the archive that this batch job runs.

    If a person has submitted the job script again, the present code is frozen first. Call it once
    per batch job, in the folder of the submission.

    Args:
        submitted: The archive that `submit` wrote.
        chain: A path prefix in the job's folder, unique for the job script and the array task.
        attempt: 1 if a person or `submit` submitted the script; greater after a requeue or an
            automatic resubmission.

    Raises:
        HpctrainError: The files in the job's folder cannot be read or written.
    """
    job = get_job_number()
    state = chain.with_name(f"{chain.name}.code.json")
    jobs = _read_jobs(state)
    # SLURM may requeue the first job before that job has recorded its archive.
    was_only_requeued = os.environ.get("SLURM_RESTART_COUNT") == str(attempt - 1)
    starts_chain = attempt == 1 or (was_only_requeued and job not in jobs)
    # The script was submitted by hand if it has run before, or if `submit` recorded a different job
    # id.
    if starts_chain and (jobs or not _is_from_submit(submitted, job)):
        name = _freeze_again(submitted).name
    else:
        # A follow-up job has a new id, and continues the job that ran last.
        name = jobs.get(job) or next(reversed(jobs.values()), submitted.name)
    jobs.pop(job, None)  # so that this job becomes the last entry
    _write_jobs(state, {**jobs, job: name})
    return submitted.with_name(name).absolute()


def use_frozen_code(*, in_this_process: bool) -> None:
    """Make the Python programs that this process starts run the job's frozen code, if any.

    Args:
        in_this_process: Also use it for this process's own imports.

    Raises:
        FrozenCodeError: The archive cannot be used.
    """
    if not os.environ.get(FROZEN_CODE_ENV):
        return
    path = os.environ[FROZEN_CODE_ENV] = os.path.abspath(os.environ[FROZEN_CODE_ENV])
    try:
        code = FrozenCode(path)
    except ArchiveError as error:
        raise FrozenCodeError(error) from None
    add_startup_hook()
    if in_this_process:
        import_hooks.install_hooks(code)


def _is_from_submit(submitted: Path, job: str) -> bool:
    """Return True unless the first job of a script is known to come from a person's `sbatch`."""
    if created := _read_jobs(submitted.with_suffix(".json")):
        return not job or job in created
    # A script printed by --dry-run names an archive that was never written.
    return submitted.exists()


def _freeze_again(submitted: Path) -> Path:
    """Archive the current code with an earlier archive's scripts and configs, and tell the user."""
    try:
        manifest = FrozenCode(str(submitted)).manifest if submitted.exists() else {}
    except ArchiveError as error:
        raise FrozenCodeError(error) from None
    configs = [f"--config={name}" for name in manifest.get("configs", ())]
    path = freeze_code(submitted.parent, manifest.get("scripts", []) + configs)
    warn_user(
        f"the job script was submitted by hand, so it runs the present code, frozen in {path}"
    )
    return path


def _find_scripts(program: Sequence[str]) -> list[str]:
    """Return the first Python script and the first shell script of a command line."""
    words = [word for text in program for word in (text, *text.split())]  # as in bash -c "..."
    scripts = []
    for suffix in (".py", ".sh"):
        for word in words:
            if word.endswith(suffix) and os.path.isfile(word):
                scripts.append(word)
                break
    return [path for path in scripts if LIBRARY_FOLDERS.isdisjoint(Path(path).parts)]


def _build_archive(folder: Path, program: Sequence[str]) -> bytes:
    """Search for the sources, and return the bytes of their archive."""
    from hpctrain.runs.environment_info import get_git_state  # too slow for the start of each rank

    root = os.getcwd()
    scripts = _find_scripts(program)
    script_folders = [os.path.dirname(os.path.realpath(script)) for script in scripts]
    roots = list(dict.fromkeys([*script_folders, root]))
    found = SourceSearch(roots)
    if found.stopped_at:
        warn_user(
            f"warning: {root} is too large to search completely. {len(found.sources):,} .py files "
            f"are frozen, and the search ended at {found.stopped_at}. Submit from a folder that "
            "holds only your project"
        )
    links = dict(found.links)
    for script in map(os.path.abspath, scripts):  # in a container, a link may be a mount instead
        for path in (script, os.path.dirname(script)):
            links[path] = os.path.realpath(path)
    code_folders = {root, *map(os.path.dirname, found.sources)}
    # A job that trains a TOML configuration has no user program, and reads a stored copy of that
    # configuration.
    configs = select_config_files(program, found.config_candidates, code_folders) if program else []
    checksums = {path: read_checksum(path) for path in configs}

    def shorten(path: str) -> str:
        return "." if path == root else path.removeprefix(os.path.join(root, ""))

    manifest = {
        "format": archive.FORMAT,
        "frozen_s": time.time(),
        "git": next(filter(None, (get_git_state(Path(path)) for path in roots)), None),
        "root": root,
        "job_folder": os.path.relpath(folder),
        "real_job_folder": os.path.realpath(folder),
        "scripts": scripts,
        "script_folders": list(map(shorten, script_folders)),
        "files": {shorten(path): stamp for path, stamp in found.stamps.items()},
        "configs": {shorten(path): crc for path, crc in checksums.items() if crc is not None},
        "folders": sorted(map(shorten, found.folders)),
        "skipped": sorted(map(shorten, found.skipped)),
        "links": {shorten(link): shorten(real) for link, real in links.items() if link != real},
    }
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as file:
        # The comment ends the zip file, and reserves the place of the checksum.
        file.comment = bytes(archive.CHECKSUM_BYTES)
        file.writestr(archive.MANIFEST, json.dumps(manifest))
        for path, source in found.sources.items():
            file.writestr(archive.member_name(shorten(path)), source)
    data = buffer.getvalue()
    return data[: -archive.CHECKSUM_BYTES] + archive.compute_checksum(data)


def _reserve_archive_path(folder: Path) -> Path:
    """Create an empty archive with the next number. Array tasks may do so at the same time."""
    folder.mkdir(parents=True, exist_ok=True)
    matches = (re.match(r"code-(\d+)\.", name) for name in os.listdir(folder))
    number = max((int(match[1]) for match in matches if match), default=0)
    while True:
        number += 1
        path = folder / f"code-{number:03}.zip"
        with suppress(FileExistsError):
            path.touch(PRIVATE_MODE, exist_ok=False)
            return path


def _read_jobs(path: Path) -> dict[str, str]:
    """Return the name of each job's archive by the job's number, with the latest job last."""
    try:
        with suppress(FileNotFoundError):
            path.stat()  # unlike `exists`, it never takes an I/O error for a missing file
            record = json.loads(archive.read_own_file(str(path)))
            check_format_version(record["format"], _JOBS_FORMAT, path)
            return dict(record["jobs"])
    except ArchiveError as error:
        raise FrozenCodeError(error) from None
    except OSError as error:
        raise FrozenCodeError(archive.make_read_error(str(path), error)) from None
    except (ValueError, KeyError, TypeError):
        raise FrozenCodeError(ArchiveError(str(path), "has a damaged record")) from None
    return {}


def _write_jobs(path: Path, jobs: dict[str, str]) -> None:
    text = json.dumps({"format": _JOBS_FORMAT, "jobs": jobs})
    try:
        write_atomic(path, text.encode(), PRIVATE_MODE)
    except OSError as error:
        raise WriteError(
            f"cannot write {path}: {error.strerror}. Free space or correct the permissions"
        ) from None
