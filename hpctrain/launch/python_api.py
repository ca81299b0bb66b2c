"""`hpctrain.submit`: a job from Python, on a login node, and how it stands. No MPI."""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from hpctrain.config.loader import from_mapping
from hpctrain.config.toml_write import to_toml
from hpctrain.errors import BackendError, UsageError
from hpctrain.launch import job_monitor
from hpctrain.launch import submit as launch
from hpctrain.launch.job_request import job_for
from hpctrain.launch.submit_options import JobOptions, Request, request, rows
from hpctrain.runs import status_text
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.runs.status import Status, read_status

JobState = Literal["waiting", "running", "complete", "stopped", "failed"]
_PATIENCE_S = 300.0
"""For so long a scheduler may be too busy to answer."""
_NO_LOGS = (".sh", ".toml", ".failures")
"""What else lies in a job's folder."""


@dataclass(frozen=True)
class Submitted:
    """A submitted job and the run that it trains; also those that continue it."""

    id: str
    """The scheduler's."""
    script: Path
    folder: Path
    """The run folder."""
    name: str
    scheduler: str
    _before: Status | None = field(default=None, repr=False)
    """What status.json said then, of an earlier job."""
    cluster: str = ""
    """Where a site has several SLURM clusters: which took it."""

    @property
    def state(self) -> JobState:
        """Where the run stands, asked anew each time; "failed" where it ended without a result.

        Raises:
            BackendError: the scheduler does not answer.
        """
        # By the job's name, which those that continue it share; first, as it may end meanwhile.
        queued = SCHEDULERS[self.scheduler].state(self.name, self.cluster)
        found = read_status(self.folder)
        new = found if found != self._before else None
        if new and new.state == "complete":
            return "complete"
        if queued:
            return queued
        return "stopped" if new and new.state == "stopped" else "failed"

    def wait(self, every_s: float = 10.0) -> JobState:
        """Return when neither the job nor one that continues it is in the queue any more.

        Raises:
            BackendError: the scheduler has not answered for 5 minutes.
        """
        silent_s = 0.0
        while True:
            try:
                if (state := self.state) not in ("waiting", "running"):
                    return state
                silent_s = 0.0
            except BackendError:
                if silent_s >= _PATIENCE_S:
                    raise
                silent_s += every_s
            time.sleep(every_s)

    @property
    def results(self) -> dict[str, float]:
        """`loss`, and `accuracy` or `rmse`, of the last evaluation; {} before it."""
        return status_text.evaluated(self.folder)

    @property
    def log(self) -> str:
        """What the newest of its jobs has printed."""
        files = (path for path in self.script.parent.iterdir() if path.is_file())
        logs = [path for path in files if path.suffix not in _NO_LOGS and path.name[0] != "."]
        newest = max(logs, key=lambda path: path.stat().st_mtime, default=None)
        return newest.read_text(errors="replace") if newest else ""

    def stop(self) -> None:
        """Have the run save and end for good, as `hpctrain stop`.

        Raises:
            UsageError: it neither runs nor waits.
        """
        job_monitor.stop(self.folder)


def submit(
    config: str | os.PathLike[str] | Mapping[str, Any] | None = None,
    *,
    command: Sequence[str] = (),
    **options: Any,
) -> Submitted:
    """Submit a run as `hpctrain submit` does; call it on a login node, in one process.

    Args:
        config: A TOML file, a dictionary of tables, or None for the built-in run.
        command: A program of your own in its place, as ["python", "train.py"].
        options: Those of the command line, with _ for -: scheduler="slurm", nodes=4, time="4h",
            gpus_per_node=4, set=["lr.base=0.1"], exclusive=True.

    Warns where the data are missing, where the configuration does not fit the resources, and where
    a job of the same name is in the queue, as when a notebook's cell runs again.

    Raises:
        HpctrainError: as the command line's messages; `error.exit_code` is its exit code.
    """
    options = _checked(options)
    if isinstance(command, str):
        raise UsageError(f"submit(command={command!r}): a list of words: {command.split()}")
    if isinstance(config, Mapping):
        config = _kept(config, options)
    words = [f"--{name.replace('_', '-')}={text}" for name, text in _typed(options)]
    wanted = request(
        options,
        config=None if config is None else Path(config),
        program=tuple(command),
        command=("hpctrain", "submit", *([str(config)] if config else []), *words)
        + (("--", *command) if command else ()),
    )
    site, job = job_for(wanted)
    if job.container:
        launch.check_image(job, site)
    script = launch.keep_job(job, site)
    folder = Path(job.out)
    before = read_status(folder)
    for text in filter(None, (*job.warnings, launch.same_name(job, site))):
        warnings.warn(text, stacklevel=2)
    job_id, cluster = SCHEDULERS[site.scheduler].submit(script)
    return Submitted(job_id, script, folder, job.name, site.scheduler, before, cluster)


def _checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options that are given, as the command line would read them."""
    known = {row.name: row.kind for row in rows(Request, JobOptions)}
    if wrong := [name for name in options if name not in known]:
        raise UsageError(f"submit({wrong[0]}=...): there are {', '.join(known)}")
    if options.get("seeds") or options.get("grid"):
        raise UsageError(
            'submit(seeds=..., grid=...): call it once per run, with set=["seed=1"] and a name'
        )
    found = {name: value for name, value in options.items() if value is not None}
    for name, value in found.items():
        kind = known[name]
        if kind == Sequence[str] and isinstance(value, str):
            raise UsageError(f"submit({name}={value!r}): a list of texts, such as [{value!r}]")
        if kind is int and not isinstance(value, int):
            raise UsageError(f"submit({name}={value!r}): a whole number")
        if kind in (str, Path):
            found[name] = kind(value)
    return found


def _typed(options: Mapping[str, Any]) -> list[tuple[str, object]]:
    found: list[tuple[str, object]] = []
    for name, value in options.items():
        found += [(name, one) for one in (value if isinstance(value, (list, tuple)) else [value])]
    return found


def _kept(config: Mapping[str, Any], options: Mapping[str, Any]) -> Path:
    """A file with these tables beside the job's script."""
    run = from_mapping(config).run
    given = run.name if "name" in config else None
    name = options.get("name") or (options["out"].name if "out" in options else given)
    if name is None:
        raise UsageError('submit({...}): a run folder is one run: give it a name="..."')
    text = to_toml(run)
    if '"__main__:' in text:
        raise UsageError(
            "submit({...}): a job does not see the functions of this notebook or script: put them "
            "into a file beside it, such as mine.py, import mine, and give mine.net"
        )
    return launch.keep(f"runs/{name}.job", "config.toml", lambda _: text)
