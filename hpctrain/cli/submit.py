"""The `hpctrain submit` command, which writes and submits a SLURM or PBS job script."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from hpctrain.cli.arguments import ConfigArgument
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.cli.shared_options import add_submit_options
from hpctrain.launch.submit_options import make_submit_request


@add_submit_options
def submit(
    context: typer.Context,
    config: ConfigArgument = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Print the job script without submitting it. Under SLURM, `sbatch --test-only` "
            "also checks the script.",
        ),
    ] = False,
    **options: Any,
) -> None:
    """Write a SLURM or PBS job script and submit it.

    The job script is saved in the folder runs/NAME.job. Shortly before its time limit, the job
    writes a checkpoint and is requeued. The job keeps being requeued until training is complete or
    makes no more progress. If you omit an option, its value comes from the site
    profile, which holds the settings for your cluster.

    To submit your own training script, omit CONFIG.toml and put the script's command line after
    `--`. `torchrun` and `accelerate launch` are translated into hpctrain's own launch. To resume,
    the script either calls `hpctrain.track(...)`, or you name its own files with --checkpoints.

    Example: hpctrain submit --scheduler slurm --nodes 4 -- python train.py
    """
    from hpctrain.errors import UsageError
    from hpctrain.launch import submit as launch
    from hpctrain.launch.job_experiment import record_submitted_launch
    from hpctrain.launch.job_request import build_job_from_request
    from hpctrain.launch.job_script.restart_logic import cut_user_part
    from hpctrain.runs.schedulers.registry import SCHEDULERS

    # main.py puts the words after `--` into `context.obj`, which is None without a `--`.
    if context.obj == []:
        raise UsageError("give the program after --: hpctrain submit ... -- python train.py")

    argv = ("hpctrain", *(argument for argument in sys.argv[1:] if argument != "--dry-run"))
    program = tuple(context.obj or ())
    request = make_submit_request(options, config=config, program=program, command=argv)
    profile, job = build_job_from_request(request)
    scheduler = SCHEDULERS[profile.scheduler]
    if job.container and (note := launch.check_job_container_mpi(job, profile)):
        print_to_stderr(note)
    notes = (launch.format_remaining_budget(job), launch.one_core_per_gpu_warning(job))
    for note in filter(None, notes):
        print_to_stderr(note)
    resources = launch.format_requested_resources(job, profile)
    if dry_run:
        text = launch.render_job_script(job, profile)
        shown = launch.redact_job_script(text)
        if sys.stdout.isatty():  # the restart logic would scroll the user's part off the screen
            print_escaped(cut_user_part(shown), flush=True)
            print_to_stderr("the restart logic follows here if you redirect the output to a file")
        else:
            print_escaped(shown, end="", flush=True)
        print_to_stderr(f"the job would request {resources}")
        print_to_stderr(f"it is written for {launch.format_job_mpi(profile)}")
        _print_warnings(job.warnings)
        if message := scheduler.validate_job_script(text):
            print_to_stderr(message)
        return
    job = launch.store_job(job, profile)
    record_submitted_launch(request, job)
    duplicate = launch.duplicate_job_warning(job, profile)
    _print_warnings(job.warnings)
    print_escaped(f"requested   {resources}")
    print_escaped(f"MPI         {launch.format_job_mpi(profile)}")
    print_escaped(f"script      {job.script}")
    if job.code:
        print_escaped(f"code        {job.code}: the job runs this copy of the project's .py files")
    job_id, cluster = launch.submit_stored_job(job, profile)
    location = f"{profile.scheduler}, cluster {cluster}" if cluster else profile.scheduler
    folder = job.out
    if job.seeds:
        folder += "-seed-N"
    elif job.grid:
        folder += "-SETTINGS"
    print_escaped(f"job         {job_id} ({location}), its log in {job.folder}/")
    print_escaped(f"run folder  {folder}: hpctrain status, hpctrain stop, hpctrain logs")
    for message in filter(None, (duplicate, scheduler.diagnose_stuck_job(job_id, cluster))):
        print_to_stderr(message)


def _print_warnings(warnings: tuple[str, ...]) -> None:
    for text in warnings:
        print_to_stderr(f"warning: {text}")
