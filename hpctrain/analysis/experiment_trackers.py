"""Uploads a run's metrics to MLflow or Weights & Biases from a login node (`hpctrain publish`).

Nothing here runs inside the job. It reads the run folder and stores the tracker's run id and the
last uploaded step in published.json. Repeating the command therefore uploads only new steps, and a
resumed run remains one run in the tracker.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Any, Literal

from hpctrain.config.loader import load_config
from hpctrain.config.resume_check import load_checkpoint_config
from hpctrain.errors import BackendError, ConfigError, DataError, HpctrainError, UsageError
from hpctrain.redaction import redact_text
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.file_formats import FORMATS, check_file_format_version
from hpctrain.runs.metrics.jsonl import Line, parse_json_line, read_jsonl
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import read_status

TrackerName = Literal["mlflow", "wandb"]
STATE_FILE = "published.json"
_PREFIXES = {"step": "train", "eval": "eval"}
_NON_METRICS = {"kind", "time_s", "attempt", "step", "format"}
_ENDED = ("complete", "failed")
_UPLOAD_STEPS = 500
"""Number of steps uploaded between two updates of published.json."""
_MAX_RETRIES = 10
_MAX_TAIL_LINES = 10_000
"""Lines searched backwards for the last uploaded step before the whole file is read instead."""


@dataclass(frozen=True)
class StepMetrics:
    """The metric values of one training step, with its timestamp."""

    step: int
    time_s: float
    values: dict[str, float]
    has_late_loss: bool = False
    """True if the training loss among the values was logged at a later step."""


class ExperimentTracker(ABC):
    """Interface to an experiment tracker, such as MLflow, that receives a run's metrics."""

    server = ""
    """The tracker's address; "" stands for its default."""
    replaces_history = False
    """True if each upload replaces the earlier ones, so it must contain the whole run."""
    is_synchronous = True
    """True if metrics are stored when `log_metrics` returns, False if only after `end_run`."""

    @abstractmethod
    def start_run(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        """Create a run in the tracker, or reopen the one with `run_id`; return its id."""

    def log_config(self, settings: Mapping[str, str]) -> None:  # noqa: B027 - not all need it
        """Upload a new run's hyperparameters to the tracker, unless `start_run` already does."""

    @abstractmethod
    def log_metrics(self, points: Sequence[StepMetrics]) -> None:
        """Upload the metrics of several steps, in ascending order of step."""

    @abstractmethod
    def end_run(self, state: str) -> None:
        """Mark the run in the experiment tracker as complete, stopped or failed.

        `state` is the one in the run's status.json; "running" leaves the run open.
        """


class MlflowTracker(ExperimentTracker):
    """Uploads metrics to an MLflow server or local store through the MLflow client.

    Args:
        url: The tracking URI; "" uses `MLFLOW_TRACKING_URI`.
        project: The experiment name.
    """

    _MAX_METRICS = 1000
    _MAX_PARAMS = 100
    _MAX_LENGTH = 6000
    _STATES: dict[str, str] = {"complete": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}

    def __init__(self, url: str, project: str) -> None:
        try:
            from mlflow import MlflowClient
            from mlflow.entities import Metric, Param
        except ImportError:
            raise BackendError("--to mlflow needs its client: pip install mlflow") from None
        self._client: Any = MlflowClient(tracking_uri=url or None)
        self.server = url or os.environ.get("MLFLOW_TRACKING_URI", "")
        self._metric = Metric
        self._param = Param
        self._project = project
        self._id = ""

    def start_run(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        if run_id:
            self._client.update_run(run_id, status="RUNNING")
            self._id = run_id
            return run_id
        known = self._client.get_experiment_by_name(self._project)
        exp_id = known.experiment_id if known else self._client.create_experiment(self._project)
        self._id = str(self._client.create_run(exp_id, run_name=name).info.run_id)
        return self._id

    def log_config(self, settings: Mapping[str, str]) -> None:
        params = [self._param(key, text[: self._MAX_LENGTH]) for key, text in settings.items()]
        for start in range(0, len(params), self._MAX_PARAMS):
            self._client.log_batch(self._id, params=params[start : start + self._MAX_PARAMS])

    def log_metrics(self, points: Sequence[StepMetrics]) -> None:
        metrics = (
            self._metric(re.sub(r"[^\w. :/-]", "_", name), value, int(1e3 * at.time_s), at.step)
            for at in points
            for name, value in at.values.items()
        )
        while batch := list(islice(metrics, self._MAX_METRICS)):
            self._client.log_batch(self._id, metrics=batch)

    def end_run(self, state: str) -> None:
        if state in self._STATES:
            self._client.set_terminated(self._id, status=self._STATES[state])


class WandbTracker(ExperimentTracker):
    """Uploads metrics to Weights & Biases.

    With WANDB_MODE=offline it writes a folder for `wandb sync`. Only the last folder of a run
    counts there, so each one holds the whole run.

    Args:
        url: The URL of a self-hosted server; "" uses the environment's setting.
        project: The project name.
    """

    is_synchronous = False

    def __init__(self, url: str, project: str) -> None:
        try:
            import wandb
        except ImportError:
            raise BackendError("--to wandb needs its client: pip install wandb") from None
        self._wandb: Any = wandb
        self.server = url or os.environ.get("WANDB_BASE_URL", "")
        # W&B would upload this command line and the git remote, either of which may hold a login.
        self._settings = wandb.Settings(
            silent=True, x_disable_meta=True, disable_git=True, **({"base_url": url} if url else {})
        )
        self.replaces_history = wandb.setup(settings=self._settings).settings.mode != "online"
        self._project = project
        self._run: Any = None

    def start_run(self, name: str, settings: Mapping[str, str], run_id: str | None) -> str:
        self._run = self._wandb.init(
            project=self._project,
            name=name,
            id=run_id,
            resume="allow",
            config=dict(settings),
            settings=self._settings,
        )
        return str(self._run.id)

    def log_metrics(self, points: Sequence[StepMetrics]) -> None:
        for point in points:
            self._run.log({**point.values, "time_s": point.time_s}, step=point.step)

    def end_run(self, state: str) -> None:
        self._run.finish(exit_code=1 if state == "failed" else 0)


TRACKERS: dict[TrackerName, Callable[[str, str], ExperimentTracker]] = {
    "mlflow": MlflowTracker,
    "wandb": WandbTracker,
}


def connect_tracker(to: TrackerName, url: str, project: str) -> ExperimentTracker:
    """Create the MLflow or W&B client for uploading metrics.

    Raises:
        BackendError: the client is missing, or refuses.
    """
    with _wrap_tracker_errors(to):
        return TRACKERS[to](url, project)


def upload_run_metrics(run: Path, to: TrackerName, tracker: ExperimentTracker) -> tuple[int, str]:
    """Upload a training run's new metrics to MLflow or Weights & Biases.

    After a failure, the next call continues where this one stopped.

    Returns:
        The number of steps uploaded, and the run's id in the tracker.

    Raises:
        UsageError: The folder has no metrics.jsonl.
        DataError: published.json is corrupt.
        NewerFormatError: A newer hpctrain wrote it.
        BackendError: The tracker rejects the upload or does not respond.
        WriteError: published.json cannot be written.
    """
    metrics = run / "metrics.jsonl"
    file = run / STATE_FILE
    if not metrics.is_file():
        raise UsageError(f"{run}: no run with a metrics.jsonl")
    for path in (metrics, file):
        check_file_format_version(path, path.name)
    sent = _read_upload_state(file) if file.exists() else {}
    is_copy = _is_copied_run_folder(run, to, sent.get(to, {}))
    # Without its password, which could be guessed from the hash, and which may be renewed.
    server = _hash_address(redact_text(tracker.server))
    known_server = sent.get(to, {}).get("server", server)
    is_other_server = known_server not in (server, _hash_address(tracker.server))
    progress: dict[str, Any] = {} if is_copy or is_other_server else sent.get(to, {})

    def save_progress(**changes: object) -> None:
        progress.update(changes)
        content = sent | {"format": FORMATS[STATE_FILE], to: progress}
        try:
            write_atomic(file, json.dumps(content, indent=1).encode())
        except OSError as error:
            raise make_write_error(file, error) from None

    status = read_status(run)
    settings = read_flat_config(run)
    # The last step that is uploaded already; -1 for none.
    after = -1 if tracker.replaces_history else int(progress.get("step", -1))
    points = list(iter_new_metrics(metrics, after))
    if status is None or status.state not in _ENDED:
        points = _drop_open_steps(run, points)
    with _wrap_tracker_errors(to):
        run_id = tracker.start_run(run.resolve().name, settings, progress.get("id"))
        try:
            if run_id != progress.get("id"):
                save_progress(step=-1, described=False)
            save_progress(id=run_id, run=str(run.resolve()), server=server)
            # "described" says whether the run's settings have been uploaded.
            if not progress.get("described", True):
                tracker.log_config(settings)
                save_progress(described=True)
            for start in range(0, len(points), _UPLOAD_STEPS):
                part = points[start : start + _UPLOAD_STEPS]
                tracker.log_metrics(part)
                if tracker.is_synchronous:
                    save_progress(step=part[-1].step)
        except BaseException:
            with suppress(Exception):
                tracker.end_run("running")
            raise
        tracker.end_run(status.state if status else "running")
    if points:
        save_progress(step=points[-1].step)
    return len(points), run_id


def _hash_address(address: str) -> str:
    return hashlib.sha256(os.fsencode(address.rstrip("/"))).hexdigest()[:12]


def _drop_open_steps(run: Path, points: list[StepMetrics]) -> list[StepMetrics]:
    """Leave out the steps that may still get metrics, since W&B cannot add to an earlier step."""
    config = load_checkpoint_config(run, "")
    may_log_late = config is not None and bool(config.sync) and not config.is_asynchronous
    points_with_loss = [point for point in points if "train/loss" in point.values]
    if may_log_late and not points_with_loss:
        return []
    if points_with_loss and points_with_loss[-1].has_late_loss:
        # The next loss may belong to any step after this one.
        return [point for point in points[:-1] if point.step <= points_with_loss[-1].step]
    return points[:-1]  # an evaluation of the last step may still be logged


def upload_until_run_ends(
    run: Path,
    to: TrackerName,
    make: Callable[[], ExperimentTracker],
    every_s: float,
    log: Callable[[str], None],
) -> None:
    """Upload a run's new metrics periodically until the run has ended.

    Errors after the first successful upload are logged and retried.

    Raises:
        BackendError: The first upload fails, or ten in a row after the run has ended.
    """
    failed = 0
    has_succeeded = False
    while True:
        status = read_status(run)
        ended = status is not None and status.state in _ENDED
        try:
            tracker = make()
            if ended or not tracker.replaces_history:
                n_steps, _ = upload_run_metrics(run, to, tracker)
                log(f"{n_steps} steps sent")
            elif not has_succeeded:
                log(f"{to} is offline: the whole run is written when it is over")
            failed = 0
            has_succeeded = True
        except BackendError as error:
            failed += 1
            if not has_succeeded or (ended and failed >= _MAX_RETRIES):
                raise
            log(f"{error}; tried again in {every_s:g} s")
        if ended and not failed:
            return
        time.sleep(every_s)


@contextmanager
def _wrap_tracker_errors(to: TrackerName) -> Iterator[None]:
    """Convert a tracker client's exceptions to `BackendError`.

    Only the last sentence of the message is kept, since that is where the remedy stands.
    """
    try:
        yield
    except HpctrainError:
        raise
    except ImportError as error:
        message = f"{error}; install the full client with pip install {to}"
        raise BackendError(f"--to {to}: {message}") from None
    except Exception as error:
        lines = [line.strip() for line in str(error).splitlines() if line.strip()]
        message = re.split(r"(?<=[.!?]) ", lines[-1])[-1] if lines else type(error).__name__
        raise BackendError(f"--to {to}: {message.rstrip('.')}") from error


def _read_upload_state(file: Path) -> dict[str, Any]:
    """Read from published.json how far a run's metrics have been uploaded to each tracker."""
    with suppress(ValueError, RecursionError, AttributeError):
        state = json.loads(read_with_size_limit(file))
        parts = [part for name, part in state.items() if name != "format"]
        if all(isinstance(part, dict) and isinstance(part.get("step"), int) for part in parts):
            return dict(state)
    advice = "remove the file to upload everything as a new run"
    raise DataError(f"{file}: is damaged, so the uploaded steps are unknown; {advice}")


def _is_copied_run_folder(run: Path, to: TrackerName, progress: Mapping[str, Any]) -> bool:
    """Return True if this run folder is a copy of another whose metrics were already uploaded.

    The copy then needs its own run in the experiment tracker, since the original still uses that
    id.
    """
    try:
        origin = Path(progress["run"])
        origin_id = json.loads(read_with_size_limit(origin / STATE_FILE))[to]["id"]
    except (KeyError, OSError, ValueError, TypeError):
        return False
    return origin != run.resolve() and origin_id == progress["id"]


def read_flat_config(run: Path) -> dict[str, str]:
    """Read a run's config.toml as {"section.key": text}, to log as hyperparameters.

    Returns {} for a run of the user's own training loop, which has no such file.
    """
    try:
        entries = load_config(run / "config.toml").iter_values_with_sources()
        return {key: text for key, text, _ in entries}
    except ConfigError:
        return {}


def iter_new_metrics(path: Path, after: int) -> Iterator[StepMetrics]:
    """Yield the merged training and evaluation metrics of each step after `after`, in order."""
    lines: list[Line] = []
    for row in _read_metrics_after_step(path, after):
        if row.get("kind") in _PREFIXES:
            lines += [line for line in _split_off_late_loss(row) if line["step"] > after]
    lines.sort(key=lambda line: line["step"])
    for step, group in groupby(lines, key=lambda line: int(line.get("step") or 0)):
        numbers: dict[str, float] = {}
        at = 0.0
        has_late_loss = False
        for line in group:
            numbers |= _flatten_metrics(line)
            at = max(at, float(line.get("time_s") or 0.0))
            has_late_loss |= "is_late" in line
        if numbers:
            yield StepMetrics(step, at, numbers, has_late_loss)


def _split_off_late_loss(line: Line) -> list[Line]:
    """Move a loss and accuracy that were logged late to the middle of the steps that they cover."""
    rest = dict(line)
    first = rest.pop("loss_from_step", None)
    last = rest.pop("loss_to_step", None)
    if first is None or last is None:
        return [rest]
    late = {
        "kind": line["kind"],
        "step": (first + last) // 2,
        "time_s": line.get("time_s"),
        "loss": rest.pop("loss", None),
        "accuracy": rest.pop("accuracy", None),
        "is_late": True,
    }
    return [late, rest]


def _read_metrics_after_step(path: Path, after: int) -> Sequence[Line]:
    """Return the metrics rows after a step, reading only the file's tail if possible."""
    tail: list[Line] = []
    if after >= 0:
        for number, (_, raw) in enumerate(read_lines_reversed(path)):
            line = drop_mistyped_fields(parse_json_line(raw))
            if line and line.get("step", 0) <= after:
                return tail[::-1]
            if number > _MAX_TAIL_LINES:
                break
            if line:
                tail.append(line)
    rows = (drop_mistyped_fields(line) for line in read_jsonl(path))
    return [line for line in rows if line and line.get("step", 0) > after]


def _flatten_metrics(line: Line) -> dict[str, float]:
    """Return a row's numeric values under names such as train/loss, omitting unknown ones."""
    flat = {name: value for name, value in line.items() if name not in _NON_METRICS}
    for name in ("sync", "regulariser", "metrics"):
        flat |= flat.pop(name, None) or {}
    kind = _PREFIXES[str(line["kind"])]
    return {
        f"{kind}/{name}": float(value)
        for name, value in flat.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }
