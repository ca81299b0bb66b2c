"""Uploads a run's metrics to MLflow or Weights & Biases from a login node (`hpctrain publish`).

Nothing here runs inside the job. It reads the run folder and stores the tracker's run id and the
last uploaded step in published.json. Repeating the command therefore uploads only new steps, and a
resumed run remains one run in the tracker.
"""

from __future__ import annotations

import json
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Any, Literal

from hpctrain.config.loader import load
from hpctrain.errors import BackendError, ConfigError, DataError, HpctrainError, UsageError
from hpctrain.runs.bounded_read import read_small
from hpctrain.runs.checkpoint.atomic_io import write_durably
from hpctrain.runs.file_formats import FORMATS, require_known
from hpctrain.runs.metrics.jsonl import Line, parse, read
from hpctrain.runs.metrics.metrics_file import checked
from hpctrain.runs.metrics.reverse_reader import newest_first
from hpctrain.runs.run_folder import cannot_write
from hpctrain.runs.status import read_status

Kind = Literal["mlflow", "wandb"]
SENT = "published.json"
_KINDS = {"step": "train", "eval": "eval"}
_NO_METRICS = {"kind", "time_s", "attempt", "step", "format"}
_ENDED = ("complete", "failed")
_AT_ONCE = 500
"""Number of steps uploaded between two updates of published.json."""
_MOST_TRIES = 10
_LOOKED_AT = 10_000
"""Lines searched backwards for the last uploaded step before the whole file is read instead."""


@dataclass(frozen=True)
class Point:
    """The metric values of one training step, with its timestamp."""

    step: int
    time_s: float
    numbers: dict[str, float]


class Tracker(ABC):
    """Interface to an experiment tracker, such as MLflow, that receives a run's metrics. Local."""

    starts_over = False
    """True if each upload replaces the earlier ones, so it must contain the whole run."""
    answers = True
    """True if metrics are stored when `log_metrics` returns, False if only after `end_run`."""

    @abstractmethod
    def begin(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        """Create a run in the tracker, or reopen the one with `run_id`; return its id."""

    def describe(self, settings: Mapping[str, str]) -> None:  # noqa: B027 - not all need it
        """Upload the configuration of a new run, unless `start_run` already does."""

    @abstractmethod
    def send(self, points: Sequence[Point]) -> None:
        """Upload the metrics of several steps, in ascending order of step."""

    @abstractmethod
    def end(self, state: str) -> None:
        """Set the tracker run's final state from status.json; "running" leaves it open."""


class MlflowTracker(Tracker):
    """Uploads metrics to an MLflow server or local store through the MLflow client.

    Args:
        url: The tracking URI; "" uses `MLFLOW_TRACKING_URI`.
        project: The experiment name.
    """

    _MOST_METRICS, _MOST_PARAMS, _LONGEST = 1000, 100, 6000
    _STATES: dict[str, str] = {"complete": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}

    def __init__(self, url: str, project: str) -> None:
        try:
            from mlflow import MlflowClient
            from mlflow.entities import Metric, Param
        except ImportError:
            raise BackendError("--to mlflow needs its client: pip install mlflow") from None
        self._client: Any = MlflowClient(tracking_uri=url or None)
        self._metric, self._param = Metric, Param
        self._project, self._id = project, ""

    def begin(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        if run_id:
            self._client.update_run(run_id, status="RUNNING")
            self._id = run_id
            return run_id
        existing = self._client.get_experiment_by_name(self._project)
        exp_id = (
            existing.experiment_id if existing else self._client.create_experiment(self._project)
        )
        self._id = str(self._client.create_run(exp_id, run_name=name).info.run_id)
        return self._id

    def describe(self, settings: Mapping[str, str]) -> None:
        params = [self._param(key, text[: self._LONGEST]) for key, text in settings.items()]
        for start in range(0, len(params), self._MOST_PARAMS):
            self._client.log_batch(self._id, params=params[start : start + self._MOST_PARAMS])

    def send(self, points: Sequence[Point]) -> None:
        metrics = (
            self._metric(re.sub(r"[^\w. :/-]", "_", name), value, int(1e3 * at.time_s), at.step)
            for at in points
            for name, value in at.numbers.items()
        )
        while batch := list(islice(metrics, self._MOST_METRICS)):
            self._client.log_batch(self._id, metrics=batch)

    def end(self, state: str) -> None:
        if state in self._STATES:
            self._client.set_terminated(self._id, status=self._STATES[state])


class WandbTracker(Tracker):
    """Uploads metrics to Weights & Biases.

    With WANDB_MODE=offline it writes a folder for `wandb sync`. Only the last folder of a run
    counts there, so each one holds the whole run.

    Args:
        url: The URL of a self-hosted server; "" uses the environment's setting.
        project: The project name.
    """

    answers = False

    def __init__(self, url: str, project: str) -> None:
        try:
            import wandb
        except ImportError:
            raise BackendError("--to wandb needs its client: pip install wandb") from None
        self._wandb: Any = wandb
        self._settings = wandb.Settings(silent=True, **({"base_url": url} if url else {}))
        self.starts_over = wandb.setup(settings=self._settings).settings.mode != "online"
        self._project = project
        self._run: Any = None

    def begin(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        self._run = self._wandb.init(
            project=self._project,
            name=name,
            id=run_id,
            resume="allow",
            config=dict(settings),
            settings=self._settings,
        )
        return str(self._run.id)

    def send(self, points: Sequence[Point]) -> None:
        for point in points:
            self._run.log({**point.numbers, "time_s": point.time_s}, step=point.step)

    def end(self, state: str) -> None:
        self._run.finish(exit_code=int(state == "failed"))


TRACKERS: dict[Kind, Callable[[str, str], Tracker]] = {
    "mlflow": MlflowTracker,
    "wandb": WandbTracker,
}


def connect(to: Kind, url: str, project: str) -> Tracker:
    """Create the MLflow or W&B client for uploading metrics. Local.

    Raises:
        BackendError: the client is missing, or refuses.
    """
    with _speaking_for(to):
        return TRACKERS[to](url, project)


def publish(run: Path, to: Kind, tracker: Tracker) -> tuple[int, str]:
    """Upload a run's new metrics to the tracker; after a failure, the next call resumes. Local.

    Returns:
        The number of steps uploaded, and the run's id in the tracker.

    Raises:
        UsageError: The folder has no metrics.jsonl.
        DataError: published.json is corrupt.
        NewerFormat: A newer hpctrain wrote it.
        BackendError: The tracker rejects the upload or does not respond.
        WriteError: published.json cannot be written.
    """
    metrics, file = run / "metrics.jsonl", run / SENT
    if not metrics.is_file():
        raise UsageError(f"{run}: no run with a metrics.jsonl")
    for path in (metrics, file):
        require_known(path, path.name)
    sent = _sent(file) if file.exists() else {}
    progress: dict[str, Any] = {} if _is_copy(run, to, sent.get(to, {})) else sent.get(to, {})

    def save_progress(**changes: object) -> None:
        progress.update(changes)
        content = sent | {"format": FORMATS[SENT], to: progress}
        try:
            write_durably(file, json.dumps(content, indent=1).encode())
        except OSError as error:
            raise cannot_write(file, error) from None

    status, settings = read_status(run), settings_of(run)
    points = list(new_points(metrics, -1 if tracker.starts_over else int(progress.get("step", -1))))
    if status is None or status.state not in _ENDED:
        points = points[:-1]  # an evaluation of that step may follow
    with _speaking_for(to):
        run_id = tracker.begin(run.resolve().name, settings, progress.get("id"))
        try:
            if run_id != progress.get("id"):
                save_progress(step=-1, described=False)
            save_progress(id=run_id, run=str(run.resolve()))
            if not progress.get("described", True):
                tracker.describe(settings)
                save_progress(described=True)
            for start in range(0, len(points), _AT_ONCE):
                part = points[start : start + _AT_ONCE]
                tracker.send(part)
                if tracker.answers:
                    save_progress(step=part[-1].step)
        except BaseException:
            with suppress(Exception):
                tracker.end("running")
            raise
        tracker.end(status.state if status else "running")
    if points:
        save_progress(step=points[-1].step)
    return len(points), run_id


def follow(
    run: Path, to: Kind, make: Callable[[], Tracker], every_s: float, log: Callable[[str], None]
) -> None:
    """Upload a run's new metrics periodically until the run has ended. Local.

    Errors after the first successful upload are logged and retried.

    Raises:
        BackendError: The first upload fails, or ten in a row after the run has ended.
    """
    failed, worked = 0, False
    while True:
        status = read_status(run)
        ended = status is not None and status.state in _ENDED
        try:
            tracker = make()
            if ended or not tracker.starts_over:
                log(f"{publish(run, to, tracker)[0]} steps sent")
            elif not worked:
                log(f"{to} is offline: the whole run is written when it is over")
            failed, worked = 0, True
        except BackendError as error:
            failed += 1
            if not worked or (ended and failed >= _MOST_TRIES):
                raise
            log(f"{error}; tried again in {every_s:g} s")
        if ended and not failed:
            return
        time.sleep(every_s)


@contextmanager
def _speaking_for(to: Kind) -> Iterator[None]:
    """Convert a tracker client's exceptions to `BackendError`.

    Only the last sentence of the message is kept, since that is where the remedy stands.
    """
    try:
        yield
    except HpctrainError:
        raise
    except ImportError as error:
        raise BackendError(
            f"--to {to}: {error}; the whole client has it: pip install {to}"
        ) from None
    except Exception as error:
        lines = [line.strip() for line in str(error).splitlines() if line.strip()]
        message = re.split(r"(?<=[.!?]) ", lines[-1])[-1] if lines else type(error).__name__
        raise BackendError(f"--to {to}: {message.rstrip('.')}") from error


def _sent(file: Path) -> dict[str, Any]:
    """Read published.json and return the upload progress by tracker name."""
    with suppress(ValueError, RecursionError, AttributeError):
        state = json.loads(read_small(file))
        parts = [part for name, part in state.items() if name != "format"]
        if all(isinstance(part, dict) and isinstance(part.get("step"), int) for part in parts):
            return dict(state)
    raise DataError(
        f"{file}: is damaged, so the uploaded steps are unknown; remove the file to upload "
        "everything as a new run"
    )


def _is_copy(run: Path, to: Kind, progress: Mapping[str, Any]) -> bool:
    """Return True if the upload state was copied from another run folder that still uses it."""
    try:
        origin = Path(progress["run"])
        origin_id = json.loads(read_small(origin / SENT))[to]["id"]
    except (KeyError, OSError, ValueError, TypeError):
        return False
    return origin != run.resolve() and origin_id == progress["id"]


def settings_of(run: Path) -> dict[str, str]:
    """Return a run's configuration as flat key-to-text pairs; {} for a custom loop. Local."""
    try:
        return {key: text for key, text, _ in load(run / "config.toml").rows()}
    except ConfigError:
        return {}


def new_points(path: Path, after: int) -> Iterator[Point]:
    """Yield the merged training and evaluation metrics of each step after `after`, in order."""
    lines = [line for line in _lines_after(path, after) if line.get("kind") in _KINDS]
    for step, group in groupby(lines, key=lambda line: int(line.get("step") or 0)):
        numbers: dict[str, float] = {}
        at = 0.0
        for line in group:
            numbers |= _numbers(line)
            at = max(at, float(line.get("time_s") or 0.0))
        if numbers:
            yield Point(step, at, numbers)


def _lines_after(path: Path, after: int) -> Sequence[Line]:
    """Return the metrics rows after a step, reading only the file's tail if possible."""
    tail: list[Line] = []
    if after >= 0:
        for number, (_, raw) in enumerate(newest_first(path)):
            line = checked(parse(raw))
            if line and line.get("step", 0) <= after:
                return tail[::-1]
            if number > _LOOKED_AT:
                break
            if line:
                tail.append(line)
    rows = (checked(line) for line in read(path))
    return [line for line in rows if line and line.get("step", 0) > after]


def _numbers(line: Line) -> dict[str, float]:
    """Return a row's numeric values under names such as train/loss, omitting unknown ones."""
    flat = {name: value for name, value in line.items() if name not in _NO_METRICS}
    for name in ("sync", "regulariser", "metrics"):
        flat |= flat.pop(name, None) or {}
    kind = _KINDS[str(line["kind"])]
    return {
        f"{kind}/{name}": float(value)
        for name, value in flat.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }
