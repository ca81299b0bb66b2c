"""`hpctrain.submit`: submits a batch job from Python on a login node and monitors it. No MPI."""

from __future__ import annotations

import logging
import os
import time
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_write import dict_to_toml
from hpctrain.errors import BackendError, UsageError
from hpctrain.exchange import Topk
from hpctrain.launch import job_monitor, submit_options
from hpctrain.launch import submit as launch
from hpctrain.launch.job_experiment import record_submitted_launch
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.submit_options import JobResourceOptions, SubmitRequest, iter_option_specs
from hpctrain.runs import status_text
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.runs.status import RunStatus, read_status

JobState = Literal["waiting", "running", "complete", "stopped", "failed"]
_SCHEDULER_TIMEOUT_S = 300.0
"""Time for which `wait` tolerates a scheduler that is too busy to respond."""
_NON_LOG_SUFFIXES = (
    ".sh",
    ".toml",
    ".failures",
    ".unanswered",
    ".zip",
    ".json",
    ".jsonl",
    ".nodes",
)
"""Suffixes of the files in a job's folder that are not logs."""


@dataclass(frozen=True)
class SubmittedJob:
    """A submitted SLURM or PBS training job, which you can query, wait for or stop.

    If a follow-up job resumes the training run, the same `SubmittedJob` object also represents the
    follow-up job.
    """

    id: str
    """The job id that the scheduler assigned."""
    script: Path
    """The path of the generated job script."""
    folder: Path
    """The run folder."""
    name: str
    """The name of the job. Follow-up jobs that resume the run have the same name."""
    scheduler: str
    """The batch system: "slurm" or "pbs"."""
    _status_at_submit: RunStatus | None = field(default=None, repr=False)
    """Contents of status.json at submission, which belong to an earlier job."""
    cluster: str = ""
    """The name of the cluster that accepted the job, if your site has several SLURM clusters."""

    @property
    def state(self) -> JobState:
        """The job's current state, which is queried from the scheduler on every access.

        The job's state is "waiting", "running", "complete", "stopped" or "failed". The state
        "failed" means that the job ended before the run had either completed or stopped cleanly.

        Raises:
            BackendError: The scheduler does not answer.
        """
        # Query by name, which follow-up jobs share. Query first: the job may end in between.
        queue_state = SCHEDULERS[self.scheduler].get_job_state(self.name, self.cluster)
        status = read_status(self.folder)
        new_status = status if status != self._status_at_submit else None
        if new_status and new_status.state == "complete":
            return "complete"
        if queue_state:
            return queue_state
        return "stopped" if new_status and new_status.state == "stopped" else "failed"

    def wait(self, every_s: float = 10.0) -> JobState:
        """Wait until the job and all follow-up jobs have ended, and return the final state.

        Args:
            every_s: Seconds between two queries of the scheduler.

        Raises:
            BackendError: The scheduler has not answered for 5 minutes.
        """
        unresponsive_s = 0.0
        while True:
            try:
                if (state := self.state) not in ("waiting", "running"):
                    return state
                unresponsive_s = 0.0
            except BackendError:
                if unresponsive_s >= _SCHEDULER_TIMEOUT_S:
                    raise
                unresponsive_s += every_s
            time.sleep(every_s)

    @property
    def results(self) -> dict[str, float]:
        """The most recent validation metrics (`loss`, `accuracy`, `rmse`).

        The dictionary is empty until the first evaluation has finished.
        """
        return status_text.read_last_evaluation(self.folder)

    @property
    def log(self) -> str:
        """The output of the run's most recent batch job."""
        files = (path for path in self.script.parent.iterdir() if path.is_file())
        logs = [log for log in files if log.suffix not in _NON_LOG_SUFFIXES and log.name[0] != "."]
        newest = max(logs, key=lambda path: path.stat().st_mtime, default=None)
        return newest.read_text(errors="replace") if newest else ""

    def stop(self) -> None:
        """Tell the run to write a checkpoint and exit, like the `hpctrain stop` command.

        A job that you stop in this way is not requeued.

        Raises:
            UsageError: The job is neither running nor pending.
        """
        job_monitor.stop_run(self.folder)


def submit(
    config: str | os.PathLike[str] | Mapping[str, Any] | None = None,
    *,
    command: Sequence[str] = (),
    **options: Any,
) -> SubmittedJob:
    """Submit a training run to SLURM or PBS, like `hpctrain submit`.

    Call this function on a login node, from a single process. The function warns if the data files
    are missing, or if the configuration does not match the requested resources. The function also
    warns if a job with the same name is already queued, for example because you ran a notebook cell
    twice.

    Args:
        config: The path of a TOML file, or a dictionary of configuration sections. Pass None to
            train the built-in digits example.
        command: To submit a training script instead of a configuration, pass the script's command
            line, such as ["python", "train.py"].
        **options: The options of `hpctrain submit`, with underscores in place of hyphens. For
            example, pass
            `scheduler="slurm", nodes=4, time="4h", gpus_per_node=4, set=["lr.base=0.1"]`. The
            option `at_least` is an alias of `min_nodes`. For `--no-freeze` and `--no-retry-errors`,
            pass `freeze=False` and `retry_errors=False`.

    Raises:
        HpctrainError: The function raises the same errors that the `hpctrain submit` command
            reports. The exception's `exit_code` attribute holds the exit code that the command
            would return.
    """
    options = _validate_submit_kwargs(submit_options.resolve_option_aliases(options))
    if isinstance(command, str):
        raise UsageError(f"submit(command={command!r}): give a list of words: {command.split()}")
    if isinstance(config, Mapping):
        config = _write_config_as_toml(config, options)
    flags = []
    for name, value in options.items():
        items = value if isinstance(value, (list, tuple)) else [value]
        flags += [f"--{name.replace('_', '-')}={item}" for item in items]
    command_line = ["hpctrain", "submit"]
    if config:
        command_line.append(str(config))
    command_line += flags
    if command:
        command_line += ["--", *command]
    submit_request = submit_options.make_submit_request(
        options,
        config=None if config is None else Path(config),
        program=tuple(command),
        command=tuple(command_line),
    )
    site, job = build_job_from_request(submit_request)
    if job.container:
        launch.check_job_container_mpi(job, site)
    job = launch.store_job(job, site)
    record_submitted_launch(submit_request, job)
    script = Path(job.script)
    folder = Path(job.out)
    old_status = read_status(folder)
    for text in filter(None, (*job.warnings, launch.duplicate_job_warning(job, site))):
        warnings.warn(text, stacklevel=2)
    logging.getLogger(__name__).info("the job is written for %s", launch.format_job_mpi(site))
    job_id, cluster = launch.submit_stored_job(job, site)
    return SubmittedJob(job_id, script, folder, job.name, site.scheduler, old_status, cluster)


def _validate_submit_kwargs(options: Mapping[str, Any]) -> dict[str, Any]:
    """Check the keyword arguments of `submit`, drop the None values, and convert types."""
    specs = iter_option_specs(SubmitRequest, JobResourceOptions)
    types = {spec.name: spec.value_type for spec in specs}
    if unknown := [name for name in options if name not in types]:
        raise UsageError(
            f"submit({unknown[0]}=...): no such option; the options are {', '.join(types)}"
        )
    if options.get("seeds") or options.get("grid"):
        raise UsageError(
            "submit(seeds=..., grid=...): only the command line submits job arrays. In Python, "
            'call it once per run, with set=["seed=1"] and a name'
        )
    validated = {name: value for name, value in options.items() if value is not None}
    for name, value in validated.items():
        kind = types[name]
        if kind == Sequence[str] and isinstance(value, str):
            raise UsageError(
                f"submit({name}={value!r}): give a list of strings, such as [{value!r}]"
            )
        if name in ("checkpoints", "resume_args") and isinstance(value, list | tuple):
            raise UsageError(f"submit({name}={value!r}): give one string, as on the command line")
        if kind is int and not isinstance(value, int):
            raise UsageError(f"submit({name}={value!r}): give a whole number")
        if name in ("freeze", "retry_errors") and not isinstance(value, bool):
            raise UsageError(f"submit({name}={value!r}): give True or False")
        if kind in (str, Path):
            validated[name] = kind(value)
    return validated


def _write_config_as_toml(config: Mapping[str, Any], options: Mapping[str, Any]) -> Path:
    """Write a configuration dictionary as a TOML file into the job's folder; return its path."""
    run = load_config_from_dict(config).run
    default_name = run.name if "name" in config else None
    if "out" in options:
        default_name = options["out"].name
    name = options.get("name") or default_name
    if name is None:
        raise UsageError(
            'submit({...}): the run needs a folder of its own, so give it a name="..."'
        )
    tree = run.model_dump(exclude_none=True)
    if isinstance(run.exchange, Topk):
        # The job chooses these, and a resumed run keeps the defaults with which it began.
        for key in run.exchange.open_keys:
            del tree["exchange"][key]
    text = dict_to_toml(tree)
    if '"__main__:' in text:
        raise UsageError(
            "submit({...}): a job does not see the functions of this notebook or script: put them "
            "into a file beside it, such as mine.py, import mine, and give mine.net"
        )
    return launch.write_versioned_file(f"runs/{name}.job", "config.toml", lambda _: text)
