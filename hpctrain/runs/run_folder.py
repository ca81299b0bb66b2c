"""The run folder: what is where in it, and its status file.

    config.toml  env.json           resolved configuration; versions, hosts, topology, git
    status.json                     state, step, attempt, process; replaced in one step
    metrics.jsonl                   the record (metrics.py)
    batch_plan.jsonl                what the batch policy decided (batch_plan.py)
    logs/rank-00000.log             one per rank (logs.py)
    claims/00000001/                which job has the folder (lease.py)
    checkpoints/step-00000100/      (manifest.py)
    STOP                            its presence asks the run to stop

Rank 0 writes; the others know path and attempt. One that ends all ranks says so in status.json.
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
from hpctrain.runs.bounded_read import read_small
from hpctrain.runs.checkpoint.atomic_io import NO_ROOM, OWNER_ONLY, reason, write_durably
from hpctrain.runs.metrics.async_writer import Ask, at_once
from hpctrain.runs.status import Status, read_status, this_process

log = logging.getLogger(__name__)

_STATUS_EVERY_S = 5.0

Ending = Literal["stopped", "complete", "failed"]
"""How a run ended, as status.json says it."""


@dataclass
class RunFolder:
    """Paths inside one run folder, and its status file.

    `attempt` counts the starts of this run from 1 and names temporary checkpoint folders.
    """

    path: Path
    attempt: int = 1
    ask: Ask = at_once
    """Has status.json written, by a `Writer` beside the training."""
    _told_s: float = float("-inf")
    _latest: Status | None = None

    @property
    def config(self) -> Path:
        return self.path / "config.toml"

    @property
    def environment(self) -> Path:
        return self.path / "env.json"

    @property
    def metrics(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def plan(self) -> Path:
        return self.path / "batch_plan.jsonl"

    @property
    def checkpoints(self) -> Path:
        return self.path / "checkpoints"

    @property
    def stop_file(self) -> Path:
        return self.path / "STOP"

    @property
    def tensorboard(self) -> Path:
        return self.path / "tensorboard"

    def log(self, rank: int) -> Path:
        """Log file of one rank. Local."""
        return log_path(self.path, rank)

    def begin(self, config_text: str | None, environment: Mapping[str, Any]) -> None:
        """Write config.toml and env.json, and say "running". Local, rank 0.

        Without `config_text` config.toml stays as it is, or away: a script of one's own has none.

        Raises:
            WriteError: the folder cannot be written.
        """
        environment_text = json.dumps(environment, indent=1, default=str) + "\n"
        try:
            for path in (self.checkpoints, self.path / "logs"):
                path.mkdir(parents=True, exist_ok=True)
            if config_text is not None:
                self.keep_config(config_text)
            self._replace(self.environment, environment_text, OWNER_ONLY)
            old = read_status(self.path)
            place = (old.step, old.samples, old.epoch) if old else (0, 0, 0.0)
            self._write(self._status("running", *place, None))
        except OSError as error:
            raise cannot_write(self.path, error) from None

    def keep_config(self, text: str) -> None:
        """Write config.toml. Local, rank 0.

        What an earlier attempt wrote differently is kept as `config.attempt-1.toml` and the like.

        Raises:
            WriteError: the folder cannot be written.
        """
        try:
            self._replace(self.config, text)
        except OSError as error:
            raise cannot_write(self.config, error) from None

    def running(self, step: int, samples: int, epoch: float) -> None:
        """Bring status.json up to date, at most every 5 s. Local, rank 0.

        A full disk is logged and does not end the run: whether it may go on is the checkpoints'
        business (`checkpoint.on_error`).
        """
        if time.monotonic() - self._told_s >= _STATUS_EVERY_S:
            self._tell(self._status("running", step, samples, epoch, None))

    def end(
        self,
        state: Ending,
        step: int,
        samples: int,
        epoch: float,
        exit_code: int,
    ) -> None:
        """Write how the run ended. Local, rank 0. A full disk is logged.

        A rank that has ended all of them has said why; what fails here then only follows from it.
        """
        found = read_status(self.path) if state == "failed" else None
        is_reported = found and found.rank and found.attempt == self.attempt
        if found and is_reported and not _is_cause(exit_code, found):
            return
        self._tell(self._status(state, step, samples, epoch, exit_code))

    def cut_short(self, rank: int, exit_code: int) -> None:
        """Another rank than 0 ends all of them, and rank 0 will not say so. Local, that rank."""
        found = read_status(self.path)
        if not found or found.attempt != self.attempt:
            return
        if found.state == "running" or _is_cause(exit_code, found):
            self._latest = replace(
                found, state="failed", exit_code=exit_code, rank=rank, updated_s=time.time()
            )
            self._write_latest()

    def _replace(self, path: Path, text: str, mode: int = 0o666) -> None:
        kept = path.with_name(f"{path.stem}.attempt-{self.attempt - 1}{path.suffix}")
        try:
            if path.exists() and (old := read_small(path)) != text.encode():
                write_durably(kept, old, mode)  # copied: at every moment there is a `path`
        except PermissionError:  # a colleague's env.json, whose run goes on here
            os.replace(path, kept)
        write_durably(path, text.encode(), mode)

    def _status(
        self, state: str, step: int, samples: int, epoch: float, exit_code: int | None
    ) -> Status:
        self._told_s = time.monotonic()
        return Status(
            state=state,
            step=step,
            samples=samples,
            epoch=epoch,
            attempt=self.attempt,
            exit_code=exit_code,
            updated_s=time.time(),
            **this_process(),
        )

    def _tell(self, status: Status) -> None:
        self._latest = status
        self.ask(self._write_latest)

    def _write_latest(self) -> None:
        assert self._latest is not None
        try:
            self._write(self._latest)
        except OSError as error:
            log.warning("%s/status.json is out of date: %s", self.path, reason(error))

    def _write(self, status: Status) -> None:
        path, text = self.path / "status.json", status.to_json().encode()
        try:
            write_durably(path, text)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            # The last word finds room all the same: the block that the file has already.
            with open(path, "r+b", buffering=0) as file:
                file.write(text)
                file.truncate()


def _is_cause(exit_code: int, found: Status) -> bool:
    """Return whether a rank's own failure explains the lost process that the status reports."""
    return found.exit_code == EXIT_PROCESS_LOST != exit_code


def shortest_path(path: Path) -> Path:
    """Return a path below the working directory as a relative one, others unchanged. Local."""
    try:
        return path.relative_to(Path.cwd())
    except (ValueError, OSError):
        return path


def log_path(path: Path, rank: int) -> Path:
    """Log file of one rank of the run at `path`. Local."""
    return path / "logs" / f"rank-{rank:05d}.log"


def cannot_write(path: Path, error: OSError) -> WriteError:
    """The error for a run folder that cannot be written. Local."""
    where = error.filename or path
    return WriteError(
        f"cannot write {where}: {reason(error)}. Free space, correct the permissions, or choose "
        "another place with --out DIR"
    )
