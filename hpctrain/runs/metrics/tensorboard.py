"""Mirrors the values in metrics.jsonl to TensorBoard event files (an optional extra)."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import deque
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.metrics.async_writer import Submit, run_synchronously
from hpctrain.runs.metrics.jsonl import Line
from hpctrain.runs.run_folder import make_write_error

log = logging.getLogger(__name__)

_SKIPPED_FIELDS = {"kind", "time_s", "attempt", "step", "saved_step", "format"}
_MAX_PENDING_LINES = 50_000


class TensorBoardWriter:
    """Writes the numeric training and evaluation metrics as TensorBoard scalars. Rank 0 only.

    Tags have the form "kind/field", such as "eval/loss".

    If the disk is full, it warns once and stops writing; metrics.jsonl has all the values. torch's
    `SummaryWriter` is not used, because an error in its writer thread would end the job.

    Args:
        folder: The folder for the event files.
        step: The step at which this attempt starts. TensorBoard hides earlier attempts' later
            steps.
        submit: Schedules the writes, on a `BackgroundFileWriter` or by default immediately.

    Raises:
        BackendError: The package tensorboard is not installed.
        WriteError: The folder cannot be written.
    """

    def __init__(self, folder: Path, step: int = 0, submit: Submit = run_synchronously) -> None:
        try:
            from tensorboard.compat.proto.event_pb2 import Event, SessionLog
            from tensorboard.compat.proto.summary_pb2 import Summary
            from tensorboard.summary.writer.record_writer import RecordWriter
        except ImportError as error:
            raise BackendError(
                f"record.tensorboard = true needs the package tensorboard ({error}); install it "
                "with `pip install tensorboard`, or set record.tensorboard = false"
            ) from None
        self._event = Event
        self._summary = Summary
        name = f"events.out.tfevents.{time.time():010.0f}.{socket.gethostname()}.{os.getpid()}"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._records = RecordWriter(open(folder / name, "ab"))  # noqa: SIM115
            self._write_event(file_version="brain.Event:2")
            self._write_event(step=step + 1, session_log=SessionLog(status=SessionLog.START))
            self._records.flush()
        except OSError as error:
            raise make_write_error(folder, error) from None
        self._folder = folder
        self._is_disabled = False
        self._submit = submit
        self._pending: deque[Line] = deque(maxlen=_MAX_PENDING_LINES)

    def log_metrics(self, line: Line) -> None:
        """Queue the numeric fields of a metrics line to be written as TensorBoard scalars."""
        self._pending.append(line)
        self._submit(self._write_queued_metrics)

    def _write_queued_metrics(self) -> None:
        try:
            while self._pending:
                self._write_scalars(self._pending.popleft())
            if not self._is_disabled:
                self._records.flush()
        except OSError as error:
            self._disable_after_error(error)

    def _write_scalars(self, line: Line) -> None:
        line = dict(line)
        first = line.pop("loss_from_step", None)
        last = line.pop("loss_to_step", None)
        # A loss that replicas report late belongs in the middle of the steps that it covers.
        if first is not None:
            late = {name: line.pop(name) for name in ("loss", "accuracy")}
            self._write_scalars({"kind": line["kind"], "step": (first + last) // 2, **late})
        values = [
            self._summary.Value(tag=f"{line['kind']}/{field}", simple_value=value)
            for field, value in line.items()
            if isinstance(value, (int, float)) and not isinstance(value, bool)
            if field not in _SKIPPED_FIELDS
        ]
        if values and not self._is_disabled:
            self._write_event(step=line["step"], summary=self._summary(value=values))

    def _write_event(self, **content: object) -> None:
        self._records.write(self._event(wall_time=time.time(), **content).SerializeToString())

    def _disable_after_error(self, error: OSError) -> None:
        if not self._is_disabled:
            log.warning("%s: %s; no more is written there", self._folder, format_os_error(error))
        self._is_disabled = True

    def close(self) -> None:
        """Close the TensorBoard event file; a write error is only logged."""
        try:
            self._records.close()
        except OSError as error:
            self._disable_after_error(error)

    def __enter__(self) -> TensorBoardWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
