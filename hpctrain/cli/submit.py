"""`hpctrain submit`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from hpctrain.cli.options import takes
from hpctrain.cli.output import say
from hpctrain.launch.submit_options import JobOptions, Request, request


@takes(Request, JobOptions)
def submit(
    context: typer.Context,
    config: Annotated[
        Path | None,
        typer.Argument(metavar="CONFIG.toml", help="Default: the built-in digits run."),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Print the script, and write and submit nothing. Where SLURM answers, it checks "
            "the script (sbatch --test-only).",
        ),
    ] = False,
    **options: Any,
) -> None:
    """Write a job script for SLURM or PBS, keep it in runs/NAME.job, and submit it.

    The job writes a checkpoint before its time limit and continues, for up to --max-attempts.

    Options that are not given come from the site's profile.

    To submit a script that calls hpctrain.track or sync.track, omit CONFIG.toml and end with: --
    python train.py
    """
    from hpctrain.errors import UsageError
    from hpctrain.launch import submit as launch
    from hpctrain.launch.job_request import job_for
    from hpctrain.runs.schedulers.registry import SCHEDULERS

    if context.obj == []:
        raise UsageError("give the program after --: hpctrain submit ... -- python train.py")

    words = ("hpctrain", *(word for word in sys.argv[1:] if word != "--dry-run"))
    profile, job = job_for(
        request(options, config=config, program=tuple(context.obj or ()), command=words)
    )
    asked = SCHEDULERS[profile.scheduler]
    if job.container and (remark := launch.check_image(job, profile)):
        _remark(remark)
    for remark in filter(None, (launch.budget_left(job), launch.few_cores(job))):
        _remark(remark)
    if dry_run:
        text = launch.render(job, profile)
        say(text, end="", flush=True)
        _warn(job.warnings)
        if said := asked.verdict(text):
            _remark(said)
        return
    script = launch.keep_job(job, profile)
    twice = launch.same_name(job, profile)
    _warn(job.warnings)
    say(f"script      {script}")
    job_id, cluster = asked.submit(script)
    at = f"{profile.scheduler}{cluster and f', cluster {cluster}'}"
    folder = job.out + ("-seed-N" if job.seeds else "-SETTINGS" if job.grid else "")
    say(f"job         {job_id} ({at}), its log in {job.folder}/")
    say(f"run folder  {folder}: hpctrain status, hpctrain stop, hpctrain logs")
    for said in filter(None, (twice, asked.doubt(job_id, cluster))):
        _remark(said)


def _warn(warnings: Sequence[str]) -> None:
    for text in warnings:
        _remark(f"warning: {text}")


def _remark(text: str) -> None:
    say(f"hpctrain: {text}", file=sys.stderr)
