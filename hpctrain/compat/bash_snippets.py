"""Builds a job script from the bash snippets with which releases up to 0.10.0 added a scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpctrain.compat.released_constructors import accept_released_parts
from hpctrain.launch.job_script.render import SchedulerLines, render_user_part
from hpctrain.launch.job_script.restart_logic import read_functions
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site


@accept_released_parts
@dataclass(frozen=True)
class SchedulerBashSnippets:
    """A scheduler's lines of bash. They define what the function of that name in pbs.sh does."""

    submit_command: str
    directives: Sequence[str]
    array_index_var: str
    signal_traps: Sequence[str]
    identify_job: Sequence[str]
    threads: str
    launch: Sequence[str]
    """Lines that define `build_launch`."""
    read_job_state: Sequence[str]
    before_attempt: Sequence[str]
    run_on_nodes: Sequence[str]
    """Lines that define `probe_on`."""
    requeue: Sequence[str]
    before_probe: Sequence[str] = ()
    editable_settings: Sequence[str] = ()
    find_preemptible: Sequence[str] = ()
    watchdogs: Sequence[str] = ()


def assemble_job_script(job: BatchJob, site: Site, snippets: SchedulerBashSnippets) -> str:
    """Return a job script whose scheduler's functions are made of the snippets.

    Raises:
        TypeError: The snippets have the fields of a release before 0.5.0.
    """
    if not isinstance(snippets, SchedulerBashSnippets):
        raise TypeError(
            "snippets with these outdated fields do not fit today's job script. "
            "Give the fields of SchedulerBashSnippets"
        )
    lines = SchedulerLines(
        submit_command=snippets.submit_command,
        directives=snippets.directives,
        array_index_var=snippets.array_index_var,
        settings=snippets.editable_settings,
        before_setup=["SECONDS=0 warned='' terminated='' launcher_pid=''", *snippets.signal_traps],
        threads="",
    )
    threads = f"export OMP_NUM_THREADS={job.environment.get('OMP_NUM_THREADS', snippets.threads)}"
    watchdogs = f"watchdogs+=({' '.join(snippets.watchdogs)})"
    bodies = {
        "catch_signals": [],
        "identify_job": [*snippets.identify_job, threads, "script=${job_script-}"],
        "is_preemptible": ["preemptible=''", *snippets.find_preemptible, '[ -n "$preemptible" ]'],
        "prepare_launcher": [*snippets.launch, "launcher_kind=${mpi_family-}", watchdogs],
        "before_attempt": snippets.before_attempt,
        "before_probe": snippets.before_probe,
        # The snippets may call two functions by their earlier names.
        "current": ["print_training_folder"],
        "read_run_code": ["print_run_code"],
    }
    logic = [read_functions(), *snippets.read_job_state, *snippets.run_on_nodes, *snippets.requeue]
    for name, body in bodies.items():
        logic += [f"{name}() {{", ":", *body, "}"]
    return render_user_part(job, site, lines) + "\n".join([*logic, "run_job\n"])
