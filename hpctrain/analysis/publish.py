"""`hpctrain publish`: what a run records, sent to a tracker from a login node.

Nothing of it runs inside the job: it reads the run folder, and keeps beside the record, in
published.json, which run of the tracker it is and up to which step it was sent. So the same command
sends only what is new, and a run that was resumed goes on in the tracker as one.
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
"""Steps that are sent before it is written down how far the tracker has the run."""
_MOST_TRIES = 10
_LOOKED_AT = 10_000
"""Lines that are searched for the last one that was sent, before the whole record is read."""


@dataclass(frozen=True)
class Point:
    """The numbers of one step."""

    step: int
    time_s: float
    numbers: dict[str, float]


class Tracker(ABC):
    """Where runs are sent to. All methods are local."""

    starts_over = False
    """Whether what is sent replaces what was sent before."""
    answers = True
    """Whether numbers are there when `send` returns; else they are after `end`."""

    @abstractmethod
    def begin(self, name: str, settings: Mapping[str, str], known: str | None) -> str:
        """A new run, or the `known` one again; its id there."""

    def describe(self, settings: Mapping[str, str]) -> None:  # noqa: B027 - not all need it
        """Send the configuration of a new run, where `begin` does not."""

    @abstractmethod
    def send(self, points: Sequence[Point]) -> None:
        """Numbers of later and later steps."""

    @abstractmethod
    def end(self, state: str) -> None:
        """What status.json says now: "running" leaves the run open."""


class MlflowTracker(Tracker):
    """An MLflow server or folder, through its client.

    Args:
        url: As `MLFLOW_TRACKING_URI`, which is taken where it is "".
        project: The experiment.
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

    def begin(self, name: str, settings: Mapping[str, str], known: str | None) -> str:
        if known:
            self._client.update_run(known, status="RUNNING")
            self._id = known
            return known
        found = self._client.get_experiment_by_name(self._project)
        place = found.experiment_id if found else self._client.create_experiment(self._project)
        self._id = str(self._client.create_run(place, run_name=name).info.run_id)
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
    """Weights & Biases. With WANDB_MODE=offline it writes a folder that `wandb sync` sends.

    Of several such folders of one run the last one counts there, so each holds the whole run.

    Args:
        url: Of a server of one's own; "": as the environment says.
        project: The project.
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

    def begin(self, name: str, settings: Mapping[str, str], known: str | None) -> str:
        self._run = self._wandb.init(
            project=self._project,
            name=name,
            id=known,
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
    """The tracker, through its client. Local.

    Raises:
        BackendError: the client is missing, or refuses.
    """
    with _speaking_for(to):
        return TRACKERS[to](url, project)


def publish(run: Path, to: Kind, tracker: Tracker) -> tuple[int, str]:
    """Send what is new. Local. Whatever happens on the way, the next call goes on with the run.

    Returns:
        How many steps had numbers to send, and the run's id in the tracker.

    Raises:
        UsageError: there is no record.
        DataError: published.json is damaged.
        NewerFormat: a newer hpctrain wrote it.
        BackendError: the tracker refuses, or does not answer.
        WriteError: published.json cannot be written.
    """
    record, file = run / "metrics.jsonl", run / SENT
    if not record.is_file():
        raise UsageError(f"{run}: no run with a record")
    for path in (record, file):
        require_known(path, path.name)
    sent = _sent(file) if file.exists() else {}
    mine: dict[str, Any] = {} if _is_copy(run, to, sent.get(to, {})) else sent.get(to, {})

    def remember(**news: object) -> None:
        mine.update(news)
        told = sent | {"format": FORMATS[SENT], to: mine}
        try:
            write_durably(file, json.dumps(told, indent=1).encode())
        except OSError as error:
            raise cannot_write(file, error) from None

    status, settings = read_status(run), settings_of(run)
    points = list(new_points(record, -1 if tracker.starts_over else int(mine.get("step", -1))))
    if status is None or status.state not in _ENDED:
        points = points[:-1]  # an evaluation of that step may follow
    with _speaking_for(to):
        known = tracker.begin(run.resolve().name, settings, mine.get("id"))
        try:
            if known != mine.get("id"):
                remember(step=-1, described=False)
            remember(id=known, run=str(run.resolve()))
            if not mine.get("described", True):
                tracker.describe(settings)
                remember(described=True)
            for start in range(0, len(points), _AT_ONCE):
                part = points[start : start + _AT_ONCE]
                tracker.send(part)
                if tracker.answers:
                    remember(step=part[-1].step)
        except BaseException:
            with suppress(Exception):
                tracker.end("running")
            raise
        tracker.end(status.state if status else "running")
    if points:
        remember(step=points[-1].step)
    return len(points), known


def follow(
    run: Path, to: Kind, make: Callable[[], Tracker], every_s: float, say: Callable[[str], None]
) -> None:
    """`publish` again and again, until the run is complete. Local.

    What goes wrong after the first time is said, and tried again.

    Raises:
        BackendError: the first time, or ten times in a row once the run is over.
    """
    failed, worked = 0, False
    while True:
        status = read_status(run)
        ended = status is not None and status.state in _ENDED
        try:
            tracker = make()
            if ended or not tracker.starts_over:
                say(f"{publish(run, to, tracker)[0]} steps sent")
            elif not worked:
                say(f"{to} is offline: the whole run is written when it is over")
            failed, worked = 0, True
        except BackendError as error:
            failed += 1
            if not worked or (ended and failed >= _MOST_TRIES):
                raise
            say(f"{error}; tried again in {every_s:g} s")
        if ended and not failed:
            return
        time.sleep(every_s)


@contextmanager
def _speaking_for(to: Kind) -> Iterator[None]:
    """What a tracker's client raises, in its last sentence: that is where the remedy stands."""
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
        said = re.split(r"(?<=[.!?]) ", lines[-1])[-1] if lines else type(error).__name__
        raise BackendError(f"--to {to}: {said.rstrip('.')}") from error


def _sent(file: Path) -> dict[str, Any]:
    """What was sent, by tracker."""
    with suppress(ValueError, RecursionError, AttributeError):
        found = json.loads(read_small(file))
        parts = [part for name, part in found.items() if name != "format"]
        if all(isinstance(part, dict) and isinstance(part.get("step"), int) for part in parts):
            return dict(found)
    raise DataError(
        f"{file}: is damaged, so nobody can tell what the tracker has; remove the file, and all "
        "is sent as a new run"
    )


def _is_copy(run: Path, to: Kind, mine: Mapping[str, Any]) -> bool:
    """Whether another folder sent this to the tracker, and is still there to go on with it."""
    try:
        origin = Path(mine["run"])
        there = json.loads(read_small(origin / SENT))[to]["id"]
    except (KeyError, OSError, ValueError, TypeError):
        return False
    return origin != run.resolve() and there == mine["id"]


def settings_of(run: Path) -> dict[str, str]:
    """Every key of the configuration as text; {} for a script's own run. Local."""
    try:
        return {key: text for key, text, _ in load(run / "config.toml").rows()}
    except ConfigError:
        return {}


def new_points(record: Path, after: int) -> Iterator[Point]:
    """The numbers of the steps after `after`, in order; evaluations have lines of their own."""
    lines = [line for line in _lines_after(record, after) if line.get("kind") in _KINDS]
    for step, group in groupby(lines, key=lambda line: int(line.get("step") or 0)):
        numbers: dict[str, float] = {}
        at = 0.0
        for line in group:
            numbers |= _numbers(line)
            at = max(at, float(line.get("time_s") or 0.0))
        if numbers:
            yield Point(step, at, numbers)


def _lines_after(record: Path, after: int) -> Sequence[Line]:
    found: list[Line] = []
    if after >= 0:
        for number, (_, raw) in enumerate(newest_first(record)):
            line = checked(parse(raw))
            if line and line.get("step", 0) <= after:
                return found[::-1]
            if number > _LOOKED_AT:
                break
            if line:
                found.append(line)
    whole = (checked(line) for line in read(record))
    return [line for line in whole if line and line.get("step", 0) > after]


def _numbers(line: Line) -> dict[str, float]:
    """By name, such as train/loss; what is not known is left out."""
    flat = {name: value for name, value in line.items() if name not in _NO_METRICS}
    for name in ("sync", "regulariser", "metrics"):
        flat |= flat.pop(name, None) or {}
    kind = _KINDS[str(line["kind"])]
    return {
        f"{kind}/{name}": float(value)
        for name, value in flat.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }
