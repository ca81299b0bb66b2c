"""The layout of a run folder, and the writing of its config.toml, env.json and status.json.

    config.toml  env.json           resolved configuration; versions, hosts, topology, git
    secrets.json                    the configuration's secrets, if any (config/secrets.py)
    status.json                     state, step, attempt, process; replaced atomically
    metrics.jsonl                   the metrics log (metrics/metrics_file.py)
    batch_plan.jsonl                the batch policy's decisions (metrics/batch_size_log.py)
    logs/rank-00000.log             one log per rank (log_files.py)
    seeds/rank-0.json               a script's first random states (custom_loop/core/first_draws.py)
    claims/00000001/                the lease that locks the folder for one job (lock/lease.py)
    checkpoints/step-00000100/      (checkpoint/manifest.py)
    tokens.npz                      the tokens of a text table, which a resume reuses
    STOP                            if present, requests that the run stop

Only rank 0 writes these files; the other ranks know the path and the attempt. As an exception, a
rank that aborts the job records that in status.json.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from hpctrain.errors import EXIT_PROCESS_LOST, WriteError
from hpctrain.runs.checkpoint import atomic_io
from hpctrain.runs.checkpoint.atomic_io import (
    PRIVATE_MODE,
    format_os_error,
    write_atomic,
    write_error_class,
)
from hpctrain.runs.frozen.changes import record_code_and_packages
from hpctrain.runs.metrics.async_writer import Submit, run_synchronously
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import RunStatus, get_process_identity, read_status

log = logging.getLogger(__name__)

BASE_DIR = "lora_base"
"""The folder with the copy of a LoRA model's frozen base, in a run folder or an export."""
TOKENS_FILE = "tokens.npz"
_STATUS_EVERY_S = 5.0

FinalState = Literal["stopped", "complete", "failed"]
"""The state in status.json of a run that has ended."""


@dataclass
class RunFolder:
    """The output folder of a training run: gives its paths, and writes its config and status files.

    `attempt` counts the launches of this run from 1, and names temporary checkpoint folders.
    """

    path: Path
    attempt: int = 1
    submit: Submit = run_synchronously
    """Schedules a write of status.json, on a `BackgroundFileWriter` during training."""
    _last_update_s: float = float("-inf")
    _latest: RunStatus | None = None
    own_checkpoint: str | None = None
    """See `RunStatus.own_checkpoint`."""

    @property
    def config(self) -> Path:
        return self.path / "config.toml"

    @property
    def env_json_path(self) -> Path:
        return self.path / "env.json"

    @property
    def metrics(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def batch_size_log_path(self) -> Path:
        return self.path / "batch_plan.jsonl"

    @property
    def checkpoints(self) -> Path:
        return self.path / "checkpoints"

    @property
    def stop_request_file(self) -> Path:
        return self.path / "STOP"

    @property
    def tensorboard(self) -> Path:
        return self.path / "tensorboard"

    def rank_log_path(self, rank: int) -> Path:
        """Return the path of one rank's log file."""
        return rank_log_file(self.path, rank)

    def write_startup_files(self, config_text: str | None, environment: Mapping[str, Any]) -> None:
        """Write config.toml and env.json, and set the status to "running". Rank 0 only.

        If `config_text` is None, as for a custom training loop, config.toml is not touched.

        Raises:
            WriteError: The folder cannot be written.
        """
        environment = {**environment, **record_code_and_packages(self.path, self.attempt)}
        environment_text = json.dumps(environment, indent=1, default=str) + "\n"
        try:
            for path in (self.checkpoints, self.path / "logs"):
                path.mkdir(parents=True, exist_ok=True)
            if config_text is not None:
                self.write_config(config_text)
            self._write_with_backup(self.env_json_path, environment_text, PRIVATE_MODE)
            old = read_status(self.path)
            progress = (old.step, old.samples, old.epoch) if old else (0, 0, 0.0)
            self._write_status(self._make_status("running", *progress, exit_code=None))
        except OSError as error:
            raise make_write_error(self.path, error) from None

    def write_config(self, text: str) -> None:
        """Write the resolved configuration to config.toml. Rank 0 only.

        A differing file from an earlier attempt is kept, for example as `config.attempt-1.toml`.

        Raises:
            WriteError: The folder cannot be written.
        """
        try:
            self._write_with_backup(self.config, text)
        except OSError as error:
            raise make_write_error(self.config, error) from None

    @property
    def is_status_due(self) -> bool:
        """True if `update_status` would write now."""
        return time.monotonic() - self._last_update_s >= _STATUS_EVERY_S

    def update_status(self, step: int, samples: int, epoch: float, at_once: bool = False) -> None:
        """Write the current progress to status.json, at most every 5 s. Rank 0 only.

        A full disk is logged and does not end the run. `checkpoint.on_error` decides that.
        """
        if at_once or self.is_status_due:
            self._queue_status_write(
                self._make_status("running", step, samples, epoch, exit_code=None)
            )

    def write_final_status(
        self, state: FinalState, step: int, samples: int, epoch: float, exit_code: int
    ) -> None:
        """Write the run's final state and exit code to status.json. Rank 0 only.

        A full disk is logged. If another rank has aborted the job and recorded its failure, that
        status is kept, because a failure on rank 0 is then only a consequence.
        """
        status = read_status(self.path) if state == "failed" else None
        other_rank_failed = status and status.rank != 0 and status.attempt == self.attempt
        if status and other_rank_failed and not _caused_lost_process(exit_code, status):
            return
        self._queue_status_write(self._make_status(state, step, samples, epoch, exit_code))

    def record_abort(self, rank: int, exit_code: int) -> None:
        """Mark the run as failed in status.json before a rank other than 0 aborts the job.

        The aborting rank calls this, because rank 0 will be killed before it can write.
        """
        status = read_status(self.path)
        if not status or status.attempt != self.attempt:
            return
        if status.state == "running" or _caused_lost_process(exit_code, status):
            self._latest = replace(
                status, state="failed", exit_code=exit_code, rank=rank, updated_s=time.time()
            )
            self._write_latest_status()

    def revoke_completion(self, exit_code: int) -> None:
        """Mark a complete run as failed, because its script has failed afterward. Rank 0 only."""
        status = read_status(self.path)
        # The run folder's lock has been released, so another job may have begun meanwhile.
        if status and status.state == "complete" and status.attempt == self.attempt:
            self._latest = replace(status, state="failed", exit_code=exit_code)
            self._write_latest_status()

    def _write_with_backup(self, path: Path, text: str, mode: int = 0o666) -> None:
        """Replace a file, and back up differing old content under the previous attempt's name."""
        backup = path.with_name(f"{path.stem}.attempt-{self.attempt - 1}{path.suffix}")
        try:
            if path.exists() and (old := read_with_size_limit(path)) != text.encode():
                write_atomic(backup, old, mode)  # a copy, so that `path` always exists
        except PermissionError:  # another user's env.json, whose run is resumed here
            os.replace(path, backup)
        write_atomic(path, text.encode(), mode)

    def _make_status(
        self, state: str, step: int, samples: int, epoch: float, exit_code: int | None
    ) -> RunStatus:
        self._last_update_s = time.monotonic()
        fields = get_process_identity() | {"updated_s": time.time()}
        fields["own_checkpoint"] = self.own_checkpoint
        return RunStatus(state, step, samples, epoch, self.attempt, exit_code, **fields)

    def _queue_status_write(self, status: RunStatus) -> None:
        self._latest = status
        self.submit(self._write_latest_status)

    def _write_latest_status(self) -> None:
        assert self._latest is not None
        try:
            self._write_status(self._latest)
        except OSError as error:
            log.warning("%s/status.json is out of date: %s", self.path, format_os_error(error))

    def _write_status(self, status: RunStatus) -> None:
        path = self.path / "status.json"
        text = status.to_json().encode()
        try:
            write_atomic(path, text)
        except OSError as error:
            if error.errno not in atomic_io.DISK_FULL_ERRNOS:
                raise
            # On a full disk, overwrite in place: the file's existing block needs no new space.
            with open(path, "r+b", buffering=0) as file:
                file.write(text)
                file.truncate()


def _caused_lost_process(exit_code: int, status: RunStatus) -> bool:
    """Return True if this rank's error should replace the failure recorded in status.json.

    It should if the file only says that a process was lost and this rank has a more specific exit
    code, which explains that loss.
    """
    return status.exit_code == EXIT_PROCESS_LOST and exit_code != EXIT_PROCESS_LOST


def relative_to_cwd(path: Path) -> Path:
    """Return a path below the working directory as a relative one, others unchanged."""
    try:
        return path.relative_to(Path.cwd())
    except (ValueError, OSError):
        return path


def rank_log_file(path: Path, rank: int) -> Path:
    """Return the path of one rank's log file in the run folder `path`."""
    return path / "logs" / f"rank-{rank:05d}.log"


def make_write_error(path: Path, error: OSError) -> WriteError:
    """Turn an OSError from writing to the output folder into a `WriteError` with advice."""
    where = error.filename or path
    kind = write_error_class(error.errno)
    remedy = "Free space, correct the permissions, or choose another place with --out DIR"
    if kind is not WriteError:
        remedy = "The file system has failed; run the same command again"
    return kind(f"cannot write {where}: {format_os_error(error)}. {remedy}")


def find_enclosing_run_folder(path: Path) -> Path | None:
    """Return the folder with a run's config.toml that is or contains `path`, or None. Local."""
    # A checkpoint lies two levels below its run: RUN/checkpoints/step-N. Either may be a link.
    for folder in (path, *path.resolve().parents[:2], *Path(os.path.abspath(path)).parents[:2]):
        if RunFolder(folder).config.is_file():
            return folder
    return None
