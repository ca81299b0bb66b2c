"""Resolves the options of `hpctrain submit` and a site profile into a job specification."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path

from pydantic import ValidationError

from hpctrain.config.loader import load, merged
from hpctrain.config.resume_check import config_of, require_same_settings
from hpctrain.config.toml_write import tree_to_toml
from hpctrain.errors import UsageError
from hpctrain.launch.hybrid_container_mpi import folders_of
from hpctrain.launch.job_spec import (
    NAME,
    Job,
    Program,
    parse_environment,
    parse_gpus,
    parse_limit,
    parse_memory,
    parse_seeds,
    this_program,
)
from hpctrain.launch.job_validation import find_mismatches
from hpctrain.launch.site_profile import Site, known_sites, load_site
from hpctrain.launch.submit import kept_path
from hpctrain.launch.submit_options import JobOptions, Request
from hpctrain.launch.sweep_grid import Variant, expand
from hpctrain.runs.run_names import name_for
from hpctrain.runs.schedulers.base import Continue
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.units import option_seconds


def job_for(request: Request) -> tuple[Site, Job]:
    """Load the site profile and build the `Job` for the given submit options. Local.

    Every configuration of the job is loaded and validated. The paths of the script and
    configuration are those of a first submission; `write_job_files` replaces them with the final
    ones.

    Raises:
        UsageError, ConfigError: An option or the configuration is invalid.
    """
    if request.program and (request.config or request.set or request.seeds or request.grid):
        raise UsageError(
            "CONFIG.toml, --set, --seeds and --grid are for runs without a program after --"
        )
    if request.ddp and not request.program:
        raise UsageError("--ddp: for a training script with torch's DDP or FSDP; give it after --")
    site_name, site = _choose_site(request)
    seeds = parse_seeds(request.seeds)
    runs = expand(request.grid, seeds)
    name = request.name or _name_of(request.out)
    if not name:
        argv, path = request.program, request.config
        name = name_for(script_of(argv) if argv else str(merged(path, request.set)[0]["name"]))
        name = name if name[:1].isalpha() else f"run-{name}"  # job names start with a letter
    out = request.out or Path("runs", name)
    staged, budgets, configs = False, {}, {}
    for run in () if request.program else runs:  # report mistakes now, not after queueing
        config = request.config or config_of(run.folder(out))
        loaded = load(config, [*request.set, *run.settings])
        require_same_settings(run.folder(out), loaded)
        configs[loaded.run.model_dump_json(exclude={"seed"})] = loaded.run
        if budget := loaded.run.train.budget:
            budgets[str(run.folder(out))] = budget
        staged |= "TMPDIR" in getattr(loaded.run.data, "stage", "")
    variables = parse_environment(request.env)
    container = request.container
    gpu_kind, gpus_per_node = parse_gpus(request.gpus_per_node)
    folder = f"runs/{name}.job"
    memory = request.mem
    if memory is None:
        memory = re.sub(r"^([1-9]\d*)$", r"\1M", site.memory)  # SLURM's default unit is MB
    options = {field.name: getattr(site, field.name) for field in fields(JobOptions)}
    job = Job(
        **{**options, **request.given},
        name=name,
        out=str(out),
        folder=folder,
        script=kept_path(folder, "job.sh", 1),
        limit_s=parse_limit(request.time),
        after_stop=_choose_ending(request.after_stop, site),
        config=kept_path(folder, "config.toml", 1) if request.config else "",
        tables=tree_to_toml(merged(request.config)[0]) if request.config else "",
        words=request.program,
        ddp=request.ddp,
        settings=tuple(request.set),
        budgets=budgets,
        ranks_per_node=request.ranks_per_node or max(gpus_per_node, 1),
        gpus_per_node=gpus_per_node,
        gpu_kind=gpu_kind or (site.gpu_kind if gpus_per_node else ""),
        memory=parse_memory(memory) if memory else "",
        container=container,
        binds=_binds(request, runs, out, site.environment | variables) if container else (),
        staged=staged,
        environment=variables,
        directives=tuple(request.directive),
        seeds=() if request.grid else seeds,
        grid=runs if request.grid else (),
        lead_s=int(option_seconds("--signal-lead", request.signal_lead or 0)),
        program=Program() if container or site.setup else this_program(),
        site=site_name,
        command=request.command,
    )
    environment = {**os.environ, **site.environment, **variables}
    warnings = (text for run in configs.values() for text in find_mismatches(run, job, environment))
    return site, replace(job, warnings=tuple(dict.fromkeys(warnings)))


def script_of(argv: Sequence[str]) -> str:
    """Return the name of a command's Python script without its suffix, or the module after -m."""
    for previous, argument in zip(("", *argv), argv, strict=False):
        if previous == "-m":
            return argument
        if argument.endswith(".py"):
            return Path(argument).stem
    return Path(argv[0]).stem


def _choose_site(request: Request) -> tuple[str, Site]:
    """Return the name and profile of the site chosen by --site, --scheduler and --launcher."""
    name, scheduler, launcher = request.site, request.scheduler, request.launcher
    if scheduler not in (None, *SCHEDULERS):
        raise UsageError(f"--scheduler {scheduler}: {' or '.join(SCHEDULERS)}")
    if name is None and scheduler is None:
        raise UsageError(
            f"give --scheduler {' or '.join(SCHEDULERS)}, or a site profile: --site "
            + ", ".join(sorted(known_sites()))
        )
    name = name or f"generic-{scheduler}"
    site = load_site(name)
    if scheduler not in (None, site.scheduler):
        raise UsageError(f"--scheduler {scheduler}: --site {name} is one of {site.scheduler}")
    if launcher is None:
        return name, site
    try:
        return name, Site.model_validate({**site.model_dump(), "launcher": launcher})
    except ValidationError as error:
        reason = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise UsageError(f"--launcher {launcher} at --site {name}: {reason}") from None


def _choose_ending(requested: str | None, site: Site) -> Continue:
    """Validate --after-stop for the site's scheduler, or return the scheduler's default."""
    allowed = SCHEDULERS[site.scheduler].endings
    for mode in allowed:
        if requested in (None, mode):
            return mode
    raise UsageError(f"--after-stop {requested}: {site.scheduler} knows {', '.join(allowed)}")


def _binds(
    request: Request, runs: Sequence[Variant], out: Path, variables: Mapping[str, str]
) -> tuple[str, ...]:
    """Return the folders that the job's runs need bind-mounted, as visible from this login node."""
    argv = ["train", *([str(request.config)] if request.config else []), f"--out={out}"]
    overrides = (*request.set, *(text for run in runs for text in run.settings))
    argv += [f"--set={text}" for text in overrides]
    # The temporary folder of a login node is not that of the job.
    return tuple(folders_of(argv, {**os.environ, **variables, "TMPDIR": ""}))


def _name_of(out: Path | None) -> str | None:
    """Return the last component of --out if it is a valid job name, else None."""
    return out.name if out and re.fullmatch(NAME, out.name) else None
