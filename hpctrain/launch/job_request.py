"""Resolves the options of `hpctrain submit` and a site profile into a job specification."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path

from pydantic import ValidationError

from hpctrain.config.loader import load_config, merge_config_layers
from hpctrain.config.resume_check import check_unintended_methods, find_run_config, is_run_complete
from hpctrain.config.run_config import Run
from hpctrain.config.secrets import refuse_withheld_secrets
from hpctrain.config.toml_write import dict_to_toml
from hpctrain.errors import UsageError
from hpctrain.launch import job_spec
from hpctrain.launch.container_binds import find_binds
from hpctrain.launch.download_dirs import configured_download_dirs
from hpctrain.launch.job_experiment import (
    check_named_run,
    check_named_run_is_unedited,
    choose_job_name,
    find_continued_run,
)
from hpctrain.launch.job_mpi import fit_job_to_mpi
from hpctrain.launch.job_spec import BatchJob, HpctrainExecutable, find_hpctrain_executable
from hpctrain.launch.job_validation import find_job_warnings
from hpctrain.launch.launcher_translation import translate_launcher
from hpctrain.launch.own_checkpoints.options import parse_own_checkpoints
from hpctrain.launch.own_checkpoints.submission import review_submission
from hpctrain.launch.site_profile import (
    Site,
    find_site_profile_files,
    is_built_in_profile,
    load_site_profile,
)
from hpctrain.launch.submit import versioned_file_path
from hpctrain.launch.submit_options import JobResourceOptions, SubmitRequest
from hpctrain.launch.sweep_grid import GridSearchTrial, expand_search_grid
from hpctrain.launch.track_detection import calls_track
from hpctrain.runs.experiment.matching import CONTINUE_VAR
from hpctrain.runs.lock.select_run_folder import has_checkpoint
from hpctrain.runs.run_names import make_run_name
from hpctrain.runs.schedulers.base import ResumeMode
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.units import parse_duration_option

_MPI_KEYS = {"mpi", "srun_mpi", "modules", "setup", "container_setup"}
"""The site profile keys that name an MPI library, or that may load a different one."""
_CORE_OR_GPU_DIRECTIVE = re.compile(
    r"(^|\s)(-[cBG]|--(cpus-per|threads-per|ntasks-per-core|hint|extra-node|tres-per|gpus|gres.*gpu))"
)
"""Matches the options of sbatch that assign cores to ranks, or that request GPUs."""


def build_job_from_request(request: SubmitRequest) -> tuple[Site, BatchJob]:
    """Build a batch job's specification from the `hpctrain submit` options and cluster defaults.

    The defaults come from the cluster's settings file (site profile), which is returned too.

    Every configuration of the job is loaded and validated. The paths of the script, the code and
    the configuration are those of a first submission; `store_job` replaces them with the final
    ones.

    Raises:
        UsageError, ConfigError: An option or the configuration is invalid.
        BackendError: The launcher cannot start the job's MPI.
    """
    _check_program_options(request)
    site_name, site = _load_requested_site_profile(request)
    request = translate_launcher(request, site)
    seeds = job_spec.parse_seeds(request.seeds)
    runs = expand_search_grid(request.grid, seeds)
    script = script_name(request.program) if request.program else ""
    name = request.name or _job_name_from_out(request.out) or _default_job_name(request)
    is_queued = partial(_is_queued, request, site)
    if not request.name and not request.out:
        name = choose_job_name(request, name, script, is_queued)
    out = request.out or Path("runs", name)
    folder = f"runs/{name}.job"
    check_named_run(request, Path(folder), out, [run.run_folder(out) for run in runs], script)
    check_named_run_is_unedited(request, name, out, is_queued)
    configs = _load_run_configs(request, runs, out)
    variables = job_spec.parse_env_assignments(request.env)
    if continued := find_continued_run(request):  # PBS passes no variable on by itself
        variables[CONTINUE_VAR] = continued
    container = request.container
    rank_env = site.environment | variables
    binds, bind_warnings = _find_container_mounts(request, runs, out, rank_env)
    gpu_kind, gpus_per_node = job_spec.parse_gpu_type_and_count(request.gpus_per_node)
    options = {field.name: getattr(site, field.name) for field in fields(JobResourceOptions)}
    # Whether the script calls `track` matters only for --stall.
    may_track = bool(request.stall) and not request.checkpoints
    job = BatchJob(
        **{**options, **request.job_options},
        name=name,
        out=str(out),
        folder=folder,
        script=versioned_file_path(folder, "job.sh", 1),
        limit_s=job_spec.parse_time_limit(request.time),
        after_stop=_resolve_requeue_mode(request.after_stop or site.after_stop, site),
        config=versioned_file_path(folder, "config.toml", 1) if request.config else "",
        config_text=dict_to_toml(merge_config_layers(request.config)[0]) if request.config else "",
        user_argv=request.program,
        ddp=request.ddp,
        overrides=tuple(request.set),
        budgets={path: run.train.budget for path, run in configs if run.train.budget},
        ranks_per_node=request.ranks_per_node or max(gpus_per_node, 1),
        gpus_per_node=gpus_per_node,
        gpu_kind=gpu_kind or (site.gpu_kind if gpus_per_node else ""),
        memory=_resolve_memory(request, site),
        container=container,
        binds=tuple(binds),
        download_dirs=tuple(configured_download_dirs(os.environ).items()),
        stages_data=any("TMPDIR" in getattr(run.data, "stage", "") for _, run in configs),
        environment=variables,
        directives=tuple(request.directive),
        seeds=() if request.grid else seeds,
        grid=runs if request.grid else (),
        signal_lead_s=int(parse_duration_option("--signal-lead", request.signal_lead or 0)),
        executable=HpctrainExecutable() if container or site.setup else find_hpctrain_executable(),
        site=site_name,
        submit_argv=request.command,
        code=versioned_file_path(folder, "code.zip", 1) if request.freeze else "",
        retry_errors=request.retry_errors,
        counts_all_attempts="max_attempts" in {*request.job_options, *site.model_fields_set},
        stall_s=job_spec.parse_stall(request.stall) if request.stall else None,
        own_checkpoints=parse_own_checkpoints(
            request.checkpoints, request.resume_args, request.stop_signal
        ),
        watches_itself=may_track and calls_track(request.program),
    )
    warnings = _collect_warnings(configs, job, {**os.environ, **rank_env})
    job = replace(job, warnings=(*warnings, *bind_warnings, *review_submission(job)))
    if request.site is None and is_built_in_profile(site_name):
        if site.scheduler == "slurm" and "cpus_per_rank" not in request.job_options:
            job = replace(job, shares_all_cores=_may_share_all_cores(job, configs))
        return fit_job_to_mpi(site, job, keep_launcher=bool(request.launcher))
    # A profile that chooses its own MPI is used as it is.
    if _MPI_KEYS & site.model_fields_set:
        return site, job
    return fit_job_to_mpi(site, job, keep_launcher="launcher" in site.model_fields_set)


def _is_queued(request: SubmitRequest, site: Site, name: str) -> bool:
    """Return True if a job of this name waits or runs on the cluster of a submission."""
    scheduler = SCHEDULERS[site.scheduler]
    cluster = scheduler.parse_cluster_name("\n".join([*site.directives, *request.directive]))
    return bool(scheduler.describe_job(name=name, cluster=cluster))


def _may_share_all_cores(job: BatchJob, configs: Sequence[tuple[str, Run]]) -> bool:
    """Return True for configured CPU runs on whole nodes whose threads the user has left open."""
    if not job.exclusive or job.user_argv or job.gpus_per_node:
        return False
    if {"OMP_NUM_THREADS", "MKL_NUM_THREADS"} & job.environment.keys():
        return False
    if any(map(_CORE_OR_GPU_DIRECTIVE.search, job.directives)):
        return False
    return all(run.train.threads is None and run.train.device != "cuda" for _, run in configs)


def _check_program_options(request: SubmitRequest) -> None:
    """Refuse options that need a program after `--` without one, and the reverse."""
    if request.checkpoints and (request.config or not request.program):
        raise UsageError("--checkpoints: give one pattern in quotes, and the program after --")
    if request.program and (request.config or request.set or request.seeds or request.grid):
        message = "CONFIG.toml, --set, --seeds and --grid are for runs without a program after --"
        raise UsageError(message)
    if request.ddp and not request.program:
        raise UsageError("--ddp needs a training script that uses DDP or FSDP; give it after --")


def _default_job_name(request: SubmitRequest) -> str:
    """Derive a job's name from its script or its configuration."""
    if request.program:
        stem = script_name(request.program)
    else:
        stem = str(merge_config_layers(request.config, request.set)[0]["name"])
    name = make_run_name(stem)
    return name if name[:1].isalpha() else f"run-{name}"  # job names start with a letter


def _load_run_configs(
    request: SubmitRequest, runs: Sequence[GridSearchTrial], out: Path
) -> list[tuple[str, Run]]:
    """Return each run's folder and validated configuration, so that mistakes show before queueing.

    A job that runs the user's own program has none.
    """
    if request.program:
        return []
    configs = []
    for run in runs:
        folder = run.run_folder(out)
        path = request.config or find_run_config(folder)
        loaded = load_config(path, [*request.set, *run.overrides])
        refuse_withheld_secrets(loaded.run, loaded.source)
        if has_checkpoint(folder):
            check_unintended_methods(loaded, folder)
        is_run_complete(folder, loaded)  # raises if the folder's run cannot continue like this
        configs.append((str(folder), loaded.run))
    return configs


def _resolve_memory(request: SubmitRequest, site: Site) -> str:
    """Return the memory per node from --mem or the site profile, or "" if neither sets it."""
    memory = request.mem
    if memory is None:
        memory = re.sub(r"^([1-9]\d*)$", r"\1M", site.memory)  # SLURM's default unit is MB
    return job_spec.parse_memory_size(memory) if memory else ""


def _collect_warnings(
    configs: Sequence[tuple[str, Run]], job: BatchJob, env: Mapping[str, str]
) -> tuple[str, ...]:
    """Return the job's distinct warnings. Runs that differ only in their seed are checked once."""
    distinct = {run.model_dump_json(exclude={"seed"}): run for _, run in configs}
    warnings = (text for run in distinct.values() for text in find_job_warnings(run, job, env))
    return tuple(dict.fromkeys(warnings))


def script_name(argv: Sequence[str]) -> str:
    """Return the name of a command's Python script without its suffix, or the module after -m."""
    for previous, argument in zip(("", *argv), argv, strict=False):
        if previous == "-m":
            return argument
        if argument.endswith(".py"):
            return Path(argument).stem
    return Path(argv[0]).stem


def _load_requested_site_profile(request: SubmitRequest) -> tuple[str, Site]:
    """Load the cluster settings (site profile) that --site, --scheduler and --launcher select.

    Returns the profile's name and the profile.
    """
    name = request.site
    scheduler = request.scheduler
    launcher = request.launcher
    if scheduler not in (None, *SCHEDULERS):
        raise UsageError(f"--scheduler {scheduler}: give {' or '.join(SCHEDULERS)}")
    if name is None and scheduler is None:
        raise UsageError(
            f"give --scheduler {' or '.join(SCHEDULERS)}, or a site profile: --site "
            + ", ".join(sorted(find_site_profile_files()))
        )
    name = name or f"generic-{scheduler}"
    site = load_site_profile(name)
    if scheduler not in (None, site.scheduler):
        raise UsageError(
            f"--scheduler {scheduler}: --site {name} uses {site.scheduler}; leave out --scheduler, "
            "or give another --site"
        )
    if launcher is None:
        return name, site
    try:
        keys = site.model_dump(exclude_unset=True)
        if launcher == "mpiexec" and request.site is None:
            keys["mpi"] = "mpich"  # the only family that PALS starts
        return name, Site.model_validate({**keys, "launcher": launcher})
    except ValidationError as error:
        reason = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise UsageError(f"--launcher {launcher} at --site {name}: {reason}") from None


def _resolve_requeue_mode(requested: str | None, site: Site) -> ResumeMode:
    """Return what a batch job does when training stops early: requeue, submit a new job, or exit.

    The value of --after-stop is checked against the cluster's scheduler, which supplies the
    default.
    """
    allowed = SCHEDULERS[site.scheduler].resume_modes
    for mode in allowed:
        if requested in (None, mode):
            return mode  # the first one is the default
    raise UsageError(
        f"--after-stop {requested}: under {site.scheduler}, give one of {', '.join(allowed)}"
    )


def _find_container_mounts(
    request: SubmitRequest, runs: Sequence[GridSearchTrial], out: Path, variables: Mapping[str, str]
) -> tuple[list[str], list[str]]:
    """Return the host folders to bind-mount into a batch job's container, and warnings.

    The paths are resolved as this login node sees them.
    """
    if not request.container:
        return [], []
    argv = [str(request.config or ""), f"--out={out}", *request.program]
    argv += [f"--checkpoints={request.checkpoints}"]
    overrides = (*request.set, *(text for run in runs for text in run.overrides))
    argv += [f"--set={text}" for text in overrides]
    # The temporary folder of a login node is not that of the job.
    return find_binds(argv, {**os.environ, **variables, "TMPDIR": ""}, Path.cwd())


def _job_name_from_out(out: Path | None) -> str | None:
    """Return the last component of --out if it is a valid job name, else None."""
    return out.name if out and re.fullmatch(job_spec.JOB_NAME_PATTERN, out.name) else None
