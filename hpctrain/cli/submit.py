"""The `hpctrain submit` command, which writes and submits a SLURM or PBS job script."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from hpctrain.cli.arguments import Config
from hpctrain.cli.options import add_submit_options
from hpctrain.cli.output import print_notice, say
from hpctrain.launch.submit_options import request


@add_submit_options
def submit(
    context: typer.Context,
    config: Config = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only print the script; sbatch --test-only checks it."),
    ] = False,
    **options: Any,
) -> None:
    """Write a SLURM or PBS job script and submit it.

    The script is kept in runs/NAME.job. The job writes a checkpoint before its time limit and is
    requeued, for up to --max-attempts. Options that are not given come from the site profile.

    To submit a script that calls hpctrain.track or sync.track, omit CONFIG.toml and put its command
    line after --.

    Example: hpctrain submit --scheduler slurm --nodes 4 -- python train.py
    """
    from hpctrain.errors import UsageError
    from hpctrain.launch import submit as launch
    from hpctrain.launch.job_request import job_for
    from hpctrain.runs.schedulers.registry import SCHEDULERS

    if context.obj == []:
        raise UsageError("give the program after --: hpctrain submit ... -- python train.py")

    argv = ("hpctrain", *(argument for argument in sys.argv[1:] if argument != "--dry-run"))
    profile, job = job_for(
        request(options, config=config, program=tuple(context.obj or ()), command=argv)
    )
    scheduler = SCHEDULERS[profile.scheduler]
    if job.container and (note := launch.check_image(job, profile)):
        print_notice(note)
    for note in filter(None, (launch.budget_left(job), launch.few_cores(job))):
        print_notice(note)
    if dry_run:
        text = launch.render(job, profile)
        say(text, end="", flush=True)
        _warn(job.warnings)
        if message := scheduler.verdict(text):
            print_notice(message)
        return
    script = launch.keep_job(job, profile)
    duplicate = launch.same_name(job, profile)
    _warn(job.warnings)
    say(f"script      {script}")
    job_id, cluster = scheduler.submit(script)
    location = f"{profile.scheduler}{cluster and f', cluster {cluster}'}"
    folder = job.out + ("-seed-N" if job.seeds else "-SETTINGS" if job.grid else "")
    say(f"job         {job_id} ({location}), its log in {job.folder}/")
    say(f"run folder  {folder}: hpctrain status, hpctrain stop, hpctrain logs")
    for message in filter(None, (duplicate, scheduler.doubt(job_id, cluster))):
        print_notice(message)


def _warn(warnings: tuple[str, ...]) -> None:
    for text in warnings:
        print_notice(f"warning: {text}")
