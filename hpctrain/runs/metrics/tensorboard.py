"""Mirrors the values in metrics.jsonl to TensorBoard event files (an optional extra)."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import deque
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.metrics.async_writer import Ask, at_once
from hpctrain.runs.metrics.jsonl import Line
from hpctrain.runs.run_folder import cannot_write

log = logging.getLogger(__name__)

_NOT_PLOTTED = {"kind", "time_s", "attempt", "step", "saved_step", "format"}
_WAITING_LINES = 50_000


class TensorBoard:
    """Writes each number in a metrics line as the TensorBoard scalar "kind/field". Rank 0 only.

    If the disk is full, it warns once and stops writing; metrics.jsonl has all the values. torch's
    `SummaryWriter` is not used, because an error in its writer thread would end the job.

    Args:
        folder: The folder for the event files.
        step: The step at which this attempt starts. TensorBoard hides earlier attempts' later
            steps.
        submit: Schedules the writes, on a `BackgroundWriter` or by default immediately.

    Raises:
        BackendError: The package tensorboard is not installed.
        WriteError: The folder cannot be written.
    """

    def __init__(self, folder: Path, step: int = 0, ask: Ask = at_once) -> None:
        try:
            from tensorboard.compat.proto.event_pb2 import Event, SessionLog
            from tensorboard.compat.proto.summary_pb2 import Summary
            from tensorboard.summary.writer.record_writer import RecordWriter
        except ImportError as error:
            raise BackendError(
                f"record.tensorboard = true needs the package tensorboard ({error}); install it "
                "with `pip install tensorboard`, or set record.tensorboard = false"
            ) from None
        self._event, self._summary = Event, Summary
        name = f"events.out.tfevents.{time.time():010.0f}.{socket.gethostname()}.{os.getpid()}"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._records = RecordWriter(open(folder / name, "ab"))  # noqa: SIM115
            self._write(file_version="brain.Event:2")
            self._write(step=step + 1, session_log=SessionLog(status=SessionLog.START))
            self._records.flush()
        except OSError as error:
            raise cannot_write(folder, error) from None
        self._folder, self._ended = folder, False
        self._ask = ask
        self._waiting: deque[Line] = deque(maxlen=_WAITING_LINES)

    def show(self, line: Line) -> None:
        """Queue the numeric fields of a metrics line to be written as TensorBoard scalars.

        Local.
        """
        self._waiting.append(line)
        self._ask(self._plot)

    def _plot(self) -> None:
        try:
            while self._waiting:
                self._add(self._waiting.popleft())
            if not self._ended:
                self._records.flush()
        except OSError as error:
            self._end(error)

    def _add(self, line: Line) -> None:
        values = [
            self._summary.Value(tag=f"{line['kind']}/{field}", simple_value=value)
            for field, value in line.items()
            if isinstance(value, (int, float)) and not isinstance(value, bool)
            if field not in _NOT_PLOTTED
        ]
        if values and not self._ended:
            self._write(step=line["step"], summary=self._summary(value=values))

    def _write(self, **content: object) -> None:
        self._records.write(self._event(wall_time=time.time(), **content).SerializeToString())

    def _end(self, error: OSError) -> None:
        if not self._ended:
            log.warning("%s: %s; no more is written there", self._folder, reason(error))
        self._ended = True

    def close(self) -> None:
        """Close the TensorBoard event file; a write error is only logged. Local."""
        try:
            self._records.close()
        except OSError as error:
            self._end(error)

    def __enter__(self) -> TensorBoard:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
