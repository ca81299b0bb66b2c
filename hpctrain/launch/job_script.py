"""Generates the parts of a batch job script that SLURM and PBS share, as text.

A script has these sections, in order: header comment, directives, editable settings, environment
setup, the scheduler's and the launcher's commands, and the loop over attempts. What follows an
attempt is decided in `restart/decision.py`. The script has no `set -e`, because it acts on every
exit code.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hpctrain import errors
from hpctrain.compat.released_constructors import accept_released_parts
from hpctrain.host.compile_caches import JOB_CACHE_DIR_ENV
from hpctrain.launch import attempt_loop, hydra_script, launcher_args
from hpctrain.launch.container_job_script import render_container_launch
from hpctrain.launch.job_spec import BatchJob, disambiguate_path_arg, shell_quote
from hpctrain.launch.launcher_args import env_vars_for_ranks, shell_join, uses_open_mpi_mpirun
from hpctrain.launch.site_profile import Site
from hpctrain.runs.node_hours import ALLOCATION_ENV

_USE_ALL_NODES = "nodes=${#allocated[@]} min_nodes=${#allocated[@]}"
_SET_NOUNSET = "[[ $BASH_VERSION = 4.[0-3].* ]] || set -u  # those take an empty array for unset"
_DEFAULT_STALL_S = 1800
_PROBE_S = 20
_GPU_PROBE_S = 180
"""The probe of GPUs imports torch, which can take a minute on a parallel file system."""


@accept_released_parts
@dataclass(frozen=True)
class SchedulerBashSnippets:
    """The scheduler-specific bash snippets of a job script; each sequence item is one line."""

    submit_command: str
    """The command that submits a script: sbatch or qsub."""
    directives: Sequence[str]
    array_index_var: str
    """Name of the variable that holds the task's index in a job array."""
    signal_traps: Sequence[str]
    """Signal traps, which set `terminated` on SIGTERM, and other lines that precede the setup."""
    identify_job: Sequence[str]
    """Lines that set `job` as the scheduler's commands take it, `job_id` as hpctrain records it,
    `attempt` as far as the scheduler counts it, and the array `allocated` of the nodes' names.
    """
    threads: str
    """Quoted bash expression for the number of threads per rank."""
    launch: Sequence[str]
    """Lines that define `build_launch NODE...`, which puts the launcher into the array `launch`."""
    read_job_state: Sequence[str]
    """Lines that define `read_job_state`, which sets `interruption` and `left_s`."""
    before_attempt: Sequence[str]
    """Lines that precede each launch, and that set the array `walltime`."""
    run_on_nodes: Sequence[str]
    """Lines that define `probe_on NODE...`, which runs the array `probe` once on each node."""
    requeue: Sequence[str]
    """Lines that define `requeue`, which queues the next attempt without the nodes in `chosen`."""
    before_probe: Sequence[str] = ()
    """Lines that make the scheduler kill the remaining processes of a failed attempt."""
    editable_settings: Sequence[str] = ()
    """Extra variable assignments for the script's section of editable settings."""
    find_preemptible: Sequence[str] = ()
    """Lines that set `preemptible` to a non-empty value if the job can be preempted."""
    watchdogs: Sequence[str] = ()
    """Functions of `launch` that run in the background while the launcher does."""


def assemble_job_script(job: BatchJob, site: Site, snippets: SchedulerBashSnippets) -> str:
    """Build a complete batch job script from common sections and SLURM- or PBS-specific lines.

    Raises:
        UsageError: The job has spare nodes or --min-nodes, but never restarts.
        TypeError: The snippets have other fields than `SchedulerBashSnippets`.
    """
    if not isinstance(snippets, SchedulerBashSnippets):
        raise TypeError(
            "snippets with these outdated fields do not fit today's job script. "
            "Give the fields of SchedulerBashSnippets, as hpctrain/launch/pbs_script.py does"
        )
    if job.survives_node_failure and job.after_stop == "exit":
        raise errors.UsageError(
            "--spare and --min-nodes: nothing restarts with --after-stop exit, so they would have "
            "no effect. Leave them out, or choose another --after-stop"
        )
    commands = _render_commands(job, site, snippets)
    watchdogs = list(snippets.watchdogs)
    after_launch = []
    if launcher_args.uses_hydra(site):
        after_launch = attempt_loop.split_bash(hydra_script.RESTORE_EXIT_CODE)
        if job.user_argv and not job.container:  # --sharens needs ranks with the same parent
            commands += attempt_loop.split_bash(hydra_script.RECORD_RANK_CODES)
            watchdogs.append("end_failed_launch")
    blocks: list[Iterable[str]] = [
        ["#!/bin/bash", *_render_header_comment(job, site, snippets), *snippets.directives],
        _render_editable_variables(job, snippets),
        [
            "terminated='' warned='' made_stop_file='' launcher_pid=''  # for the signal traps",
            "temporary=()  # files to remove at the end",
            "SECONDS=0  # do not inherit the submitting shell's value",
            *snippets.signal_traps,
        ],
        _render_env_setup(job, site),
        _render_env_defaults(job, site, snippets),
        commands,
        snippets.read_job_state,
        attempt_loop.render_run_attempt(
            snippets.before_attempt,
            watchdogs,
            after_launch=after_launch,
            watch_output=bool(job.user_argv and job.stall_s) and not job.watches_itself,
        ),
        attempt_loop.render_decide(job, launcher_keeps_code=_launcher_keeps_exit_code(site)),
    ]
    if job.after_stop == "exit":
        blocks.append(attempt_loop.render_single_attempt())
    else:
        probe = attempt_loop.render_probe(job, snippets.before_probe)
        blocks += [[*snippets.run_on_nodes, *probe], snippets.requeue, attempt_loop.render_loop()]
    return "\n\n".join("\n".join(block) for block in blocks) + "\n"


def _render_header_comment(job: BatchJob, site: Site, snippets: SchedulerBashSnippets) -> list[str]:
    """Return a job script's opening comment: what it trains, and how to submit and stop it."""
    argv = job.user_argv
    subject = f"`{shell_join(argv)}`" if argv else shell_quote(job.config or job.out)
    tasks = ""
    if job.grid:
        tasks = f", one task for each of {len(job.grid)} settings"
    elif len(job.seeds) > 1:
        tasks = f", one task for each of {len(job.seeds)} seeds"
    profile = f" ({site.title})" if site.title else ""
    suffix = ""
    if job.seeds:
        suffix = f"-seed-{job.seeds[0]}"
    elif job.grid:
        suffix = f"-{job.grid[0].name}"
    folder = shell_quote(job.out + suffix)
    lines = [
        f"Trains {subject} on {job.nodes} x {job.ranks_per_node} ranks{tasks}. Generated by",
        f"    {shell_join(job.submit_argv)}",
        f"for the site {shell_quote(job.site)}{profile}.",
        "You may edit this script. Submit it from the directory in which it was generated:",
        f"    {snippets.submit_command} {shell_quote(job.script)}",
        f"Show its progress: hpctrain status {folder}",
        f"Checkpoint and stop without a requeue: hpctrain stop {folder}",
        "shellcheck disable=SC1091,SC2016,SC2034,SC2043,SC2100,SC2119,SC2120,SC2317",
    ]
    return [f"# {line}" for line in lines]


def _render_editable_variables(job: BatchJob, snippets: SchedulerBashSnippets) -> list[str]:
    """Return the job script's bash variables that a user may edit: limits, seed, output folder."""
    max_attempts = 1 if job.after_stop == "exit" else job.max_attempts
    count_all = "yes" if job.counts_all_attempts or job.after_stop == "exit" else "no"
    stall_s = _DEFAULT_STALL_S if job.stall_s is None else job.stall_s
    retry_errors = "yes" if job.retry_errors else "no"
    lines = [
        f"limit_s={job.limit_s}  # the time limit above, in seconds",
        f"ranks_per_node={job.ranks_per_node}",
        *snippets.editable_settings,
        f"max_attempts={max_attempts}  # limit on attempts, the first included",
        f"count_all={count_all}  # whether attempts that make progress count toward it",
        f"export HPCTRAIN_STALL={stall_s}  # seconds without life that end an attempt; 0 is off",
        f"max_failures={job.max_failures}  # limit on retries without a new checkpoint",
        f"retry_errors={retry_errors}  # retry exceptions too, and not only lost processes",
        f"code={shell_quote(job.code)}  # the frozen code; if empty, the files as they are",
    ]
    if job.user_argv:
        pattern = shell_quote(job.own_checkpoints.pattern if job.own_checkpoints else "")
        lines.append(f"checkpoints={pattern}  # what the program saves without hpctrain.track")
    if job.survives_node_failure:
        lines.append(f"nodes={job.nodes}  # nodes that train; the others are spares")
        lines.append(f"min_nodes={job.min_nodes or job.nodes}  # fewest nodes to continue on")
    if job.after_stop != "exit":
        probe_s = _GPU_PROBE_S if job.gpus_per_node else _PROBE_S
        lines.append(f"probe_s={probe_s}  # time for a node to pass its probe after a failure")
        lines.append("max_probes=32  # nodes that are probed separately at a time")
    if job.after_stop == "chain":
        lines.append(f"script={shell_quote(job.script)}  # to resubmit; update it if you move it")
    out = shell_quote(disambiguate_path_arg(job.out))
    state = shell_quote(job.script.removesuffix(".sh"))
    if job.seeds:
        if job.is_job_array:
            lines.append(f"seeds=({' '.join(map(str, job.seeds))})")
            lines.append(f"seed=${{seeds[${snippets.array_index_var}]}}")
        else:
            lines.append(f"seed={job.seeds[0]}")
        out = f'{out}-seed-"$seed"'
        state = f'{state}-seed-"$seed"'
    if job.grid:
        lines += _render_array_task_overrides(job, snippets)
        out = f'{out}-"$variant"'
        state = f'{state}-"$variant"'
    lines.append(f"out={out}  # the run folder")
    lines.append(f"state={state}  # prefix of the files that remember earlier attempts")
    return lines


def _render_array_task_overrides(job: BatchJob, snippets: SchedulerBashSnippets) -> list[str]:
    """Return the job script lines that select each array task's hyperparameters in a grid search.

    They set the bash variables `variant`, a name for the combination, and `settings`, its values.
    """
    quoted = [(shell_quote(run.name), shell_join(run.overrides)) for run in job.grid]
    assignments = [f"variant={name} settings=({overrides})" for name, overrides in quoted]
    if len(assignments) == 1:
        return assignments
    cases = [f"{index}) {line} ;;" for index, line in enumerate(assignments)]
    return [f'case "${snippets.array_index_var}" in', *cases, "esac"]


def _render_env_setup(job: BatchJob, site: Site) -> list[str]:
    """Return job script lines that load modules, put hpctrain on PATH and export user variables."""
    lines = ["# Environment setup. No `set -u` yet: activation scripts often use unset variables."]
    lines += [f"export {name}={shell_quote(path)}" for name, path in job.download_dirs]
    lines += launcher_args.render_modules_and_setup(job, site)
    path = job.executable.path
    python_path = job.executable.python_path
    if path and not job.container:
        lines.append(f'export PATH={shell_quote(path)}:"$PATH"  # the submitting hpctrain')
    if python_path and not job.container:
        search_path = shell_quote(python_path) + '"${PYTHONPATH:+:$PYTHONPATH}"'
        lines.append(f"export PYTHONPATH={search_path}  # hpctrain runs from its source folder")
    env = env_vars_for_ranks(job, site)
    lines += [f"export {name}={shell_quote(value)}" for name, value in env.items()]
    return [*lines, _SET_NOUNSET]


def _render_env_defaults(job: BatchJob, site: Site, snippets: SchedulerBashSnippets) -> list[str]:
    """Return job script lines that set the job id and export defaults such as OMP_NUM_THREADS.

    A variable that the user has set is left alone.
    """
    base = "/tmp" if job.container else "${TMPDIR:-/tmp}"
    lines = {
        JOB_CACHE_DIR_ENV: f'export {JOB_CACHE_DIR_ENV}="{base}"  # for the caches of each node',
        "OMP_NUM_THREADS": f"export OMP_NUM_THREADS={snippets.threads}",
        "PYTHONUNBUFFERED": "export PYTHONUNBUFFERED=1",
    }
    if job.container:
        lines["PYTHONNOUSERSITE"] = "export PYTHONNOUSERSITE=1  # ignore the host's ~/.local"
    user_env = env_vars_for_ranks(job, site)
    # Without spares, the counts follow the allocation, which sbatch or qsub may have overridden.
    all_nodes = [] if job.survives_node_failure else [_USE_ALL_NODES]
    allocation = "$job_id ${#allocated[@]} $(($(date +%s) - SECONDS))"
    return [
        *snippets.identify_job,
        "unset HPCTRAIN_ATTEMPT HPCTRAIN_CODE  # a job that submits another must not pass them on",
        *all_nodes,
        'active=("${allocated[@]:0:nodes}")  # the nodes that train',
        f'export {ALLOCATION_ENV}="{allocation}"  # to count node-hours',
        *(line for name, line in lines.items() if name not in user_env),
    ]


def _render_commands(job: BatchJob, site: Site, snippets: SchedulerBashSnippets) -> list[str]:
    """Return the job script lines that define the launcher and the command of each rank.

    A rank runs the arrays `train` and `arguments`, and the script itself calls `hpctrain`.
    """
    program = site.container if job.container else job.executable.argv[0]
    lines = [
        f"for program in {shell_join([site.launcher, program])}; do",
        '    command -v "$program" >/dev/null && continue',
        '    echo "job $job: no $program on PATH after the setup" >&2',
        f"    exit {errors.EXIT_BACKEND}",
        "done",
        *snippets.launch,
    ]
    command = "run" if job.user_argv else "train"
    if job.container:
        lines += render_container_launch(job, site, snippets.find_preemptible)
        lines.append(f'train=("${{container[@]}}" hpctrain {command})')
    else:
        lines.append(f"hpctrain=({shell_join(job.executable.argv)})")
        lines.append(f'train=("${{hpctrain[@]}}" {command})')
    if job.ddp:
        lines.append("train+=(--ddp)  # sets RANK, MASTER_ADDR etc., like torchrun")
    if own := job.own_checkpoints:
        resume_args = shell_quote(shlex.join(own.resume_args))
        lines += [
            f'train+=(--checkpoints="$checkpoints" --resume-args={resume_args})',
            f"train+=(--stop-signal={own.stop_signal} --signal-lead={job.signal_before_limit_s})",
        ]
    if job.user_argv:
        return [*lines, 'train+=(--out="$out")', f"arguments=(-- {shell_join(job.user_argv)})"]
    if job.config:
        lines.append(f"train+=({shell_quote(disambiguate_path_arg(job.config))})")
    lines += [f"train+=(--set={shell_quote(text)})" for text in job.overrides]
    if job.seeds:
        lines.append('train+=(--set=seed="$seed")')
    if job.grid:
        lines.append('train+=("${settings[@]/#/--set=}")')
    return [*lines, 'train+=(--out="$out" --resume=auto)', "arguments=()"]


def _launcher_keeps_exit_code(site: Site) -> bool:
    """Return True if the launcher returns the exit code of a rank that aborts.

    Others return the 137 or 143 of the ranks that they kill.
    """
    srun_with_pmix = site.launcher == "srun" and site.srun_mpi.startswith("pmix")
    return srun_with_pmix or uses_open_mpi_mpirun(site)
