"""Decides what follows an attempt: the job's end, a restart in its allocation, or a requeue.

`decide` is pure, and serves SLURM and PBS alike. `command.py` gathers its inputs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

from hpctrain import errors
from hpctrain.launch.restart.history import History
from hpctrain.transport.failure_detection.failure_kinds import FailureKind
from hpctrain.transport.failure_detection.failure_reports import FailureReport

PERMANENT_EXIT_CODES = (
    errors.EXIT_DATA,
    errors.EXIT_BACKEND,
    errors.EXIT_CANNOT_WRITE,
    errors.EXIT_CONFIG,
)
"""Exit codes that a retry would only repeat."""
_CANNOT_START_CODES = (errors.EXIT_USAGE, 126, 127)
"""The codes of Python and of the shell for a program that they cannot find or read."""
_LOST_CODES = (errors.EXIT_PROCESS_LOST, 14)
"""Open MPI ends the other ranks with 14 when one has been killed."""
_SIGNAL_BASE = 128
_KILLED_BY_LAUNCHER_CODES = (137, 143)
_MAX_NODE_FAILURES = 2
_SECOND_PAUSE_S = 60
"""With two retries, the default, this pause lets a run outlast a minute without its file system."""
_MAX_PAUSE_S = 600
_RESUBMIT = "submit the script again to resume"


@dataclass(frozen=True)
class Limits:
    """The settings at the top of a job script."""

    nodes: int
    min_nodes: int
    max_attempts: int
    max_failures: int
    retry_errors: bool
    min_time_s: int
    """No attempt starts with less time than this before the job's limit."""


@dataclass(frozen=True)
class Attempt:
    """What is known of an attempt that has ended."""

    number: int
    launcher_code: int
    allocated_nodes: Sequence[str]
    active_nodes: Sequence[str]
    time_left_s: int
    """Negative if the job has outlived its limit, which an operator must then have extended."""
    wrote_status: bool = False
    run_code: int | None = None
    """The exit code in status.json, if this attempt has written one."""
    launcher_keeps_code: bool = True
    """False if the launcher returns the signal with which it kills the remaining ranks."""
    interruption: Literal["", "canceled", "time-limit", "preempted"] = ""
    reports: Sequence[FailureReport] = ()
    lost_hosts: Sequence[str] = ()
    """The hosts whose heartbeat the other ranks have missed."""
    healthy_nodes: Sequence[str] | None = None
    """The nodes that have passed the probe, or None if it has not run yet."""
    run: str = ""
    """The folder of the current training."""
    has_trained: bool = False
    """True if this or an earlier attempt has got through its start-up."""
    checkpoint: str = ""
    stopped_by_user: bool = False
    is_superseded: bool = False
    """True if another job trains the run."""


@dataclass(frozen=True)
class Decision:
    """What the job script does next. After "probe" it asks again, with the probe's result."""

    action: Literal["exit", "probe", "restart", "requeue"]
    exit_code: int
    reason: str
    history: History
    pause_s: int = 0
    """How long to wait before the probe."""
    nodes: Sequence[str] = ()
    """The nodes on which to restart, or those to avoid after the requeue."""


def decide(attempt: Attempt, limits: Limits, history: History) -> Decision:
    """Decide what follows an attempt. Local, pure."""
    code = _find_exit_code(attempt)
    if code == errors.EXIT_COMPLETE:
        return Decision("exit", code, "", history)
    if reason := _explain_why_nothing_follows(attempt, limits):
        return Decision("exit", code, reason, history)
    if code == errors.EXIT_STOPPED:
        unfit = _find_unfit_nodes(attempt, history, blamed=())
        return Decision("requeue", code, "", replace(history, failures=0), nodes=unfit)

    if reason := _explain_permanent_failure(attempt, code, limits, history):
        return Decision("exit", code, f"not restarted: {reason}", history)
    if _has_failed_outside_training(attempt, code, history):
        # That is a bug, unless a broken node explains it, as for `assert cuda.is_available()`.
        may_probe = limits.retry_errors and len(attempt.active_nodes) > 1
        if may_probe and attempt.healthy_nodes is None and not attempt.interruption:
            return Decision("probe", code, "", history)
        if not set(_find_blamed_nodes(attempt)) & set(attempt.active_nodes):
            reason = "not restarted: the program failed before its first step or after its last"
            return Decision("exit", code, reason, history)

    history = _count_failure(attempt, history)
    if history.failures > limits.max_failures:
        reason = f"not restarted after failure {history.failures} without a new checkpoint"
        return Decision("exit", code, f"{reason} (--max-failures {limits.max_failures})", history)
    return _place_retry(attempt, code, limits, history)


def find_cause(attempt: Attempt) -> FailureReport | None:
    """Return the report that explains an attempt's failure, or None if a process was lost."""
    order = get_args(FailureKind)
    cause = min(attempt.reports, key=lambda report: order.index(report.kind), default=None)
    if cause is None:
        return None
    if cause.kind == "error" and cause.step is None and _was_rank_killed(attempt):
        return None  # a surviving rank took the other's death for an error of its own
    if cause.kind == "exit":
        # A shell wrapper's earlier program also reports that it has ended.
        is_own_code = attempt.launcher_code < _SIGNAL_BASE and not attempt.wrote_status
        if not is_own_code or attempt.launcher_code == errors.EXIT_PROCESS_LOST:
            return None
    return cause


def choose_nodes(usable: Sequence[str], limits: Limits, failures: Mapping[str, int]) -> list[str]:
    """Choose the nodes that train, and prefer those that have failed least. Local, pure."""
    ranked = sorted(usable, key=lambda node: failures.get(node, 0))
    n_fit = sum(failures.get(node, 0) < _MAX_NODE_FAILURES for node in usable)
    count = min(n_fit, limits.nodes) if n_fit >= limits.min_nodes else limits.nodes
    chosen = set(ranked[:count])
    return [node for node in usable if node in chosen]


def _find_exit_code(attempt: Attempt) -> int:
    """Return the attempt's exit code, and prefer what the ranks wrote to what the launcher says.

    Some launchers hide the code (PALS, srun with pmi2), or crash after all ranks have exited.
    """
    cause = find_cause(attempt)
    if attempt.run_code == errors.EXIT_STOPPED:
        return errors.EXIT_STOPPED
    if cause and cause.exit_code and (attempt.launcher_code or attempt.run_code):
        code = cause.exit_code
    elif attempt.run_code == errors.EXIT_INTERNAL and _was_rank_killed(attempt):
        code = attempt.launcher_code
    elif attempt.run_code is not None:
        code = attempt.run_code
    elif attempt.wrote_status:
        code = attempt.launcher_code or 1  # killed before it wrote an exit code
    else:
        code = attempt.launcher_code
    if code and attempt.interruption == "preempted":
        return errors.EXIT_STOPPED  # ranks that are still starting die of the SIGTERM
    return code


def _was_rank_killed(attempt: Attempt) -> bool:
    """Return True if the launcher's code proves that a rank died before any other failed."""
    # Before MPI starts, nothing aborts the other ranks, so every launcher has to kill them.
    keeps_code = attempt.launcher_keeps_code and attempt.wrote_status
    if attempt.launcher_code in _KILLED_BY_LAUNCHER_CODES and not keeps_code:
        return False
    return attempt.launcher_code > _SIGNAL_BASE


def _explain_why_nothing_follows(attempt: Attempt, limits: Limits) -> str:
    if attempt.interruption == "canceled":
        return f"received SIGTERM. Unless the scheduler requeues the job, {_RESUBMIT}"
    if attempt.stopped_by_user:
        return f"ended by hpctrain stop; {_RESUBMIT}"
    if attempt.is_superseded:
        return f"another job is training {attempt.run}, so this one is not restarted"
    if limits.max_attempts == 1:
        return f"this job has only one attempt; {_RESUBMIT}"
    if attempt.number >= limits.max_attempts:
        return f"all {limits.max_attempts} attempts used; {_RESUBMIT}"
    return ""


def _explain_permanent_failure(
    attempt: Attempt, code: int, limits: Limits, history: History
) -> str:
    """Return why a retry would fail in the same way, or "" if it may not."""
    cause = find_cause(attempt)
    if cause is None:
        is_own_code = code == attempt.run_code and code != errors.EXIT_PROCESS_LOST
        # A program that has started before is still there, and its file system is not back yet.
        cannot_start = code in _CANNOT_START_CODES and not history.failures
        if is_own_code or cannot_start or code in (*PERMANENT_EXIT_CODES, errors.EXIT_INTERNAL):
            return f"exit code {code} is permanent"
        return ""
    if cause.kind == "exit" or cause.origin.startswith("SystemExit"):
        return "the program has called sys.exit"
    if cause.kind == "permanent":
        return f"{cause.origin} is permanent"
    if not limits.retry_errors:
        return f"{cause.origin}, and the job has --no-retry-errors"
    if cause.kind == "error":
        for exception in _list_exceptions(attempt):
            if exception in history.exceptions:
                return f"the same exception came back: {exception}"
    return ""


def _has_failed_outside_training(attempt: Attempt, code: int, history: History) -> bool:
    """Return True for an ordinary error before the first step or after the last."""
    if cause := find_cause(attempt):
        return cause.kind == "error" and not _list_exceptions(attempt)
    is_lost = code in _LOST_CODES or code > _SIGNAL_BASE
    return not (is_lost or attempt.has_trained or history.failures)


def _list_exceptions(attempt: Attempt) -> list[str]:
    """Identify the ordinary exceptions during training, whichever ranks raised them."""
    exceptions = {
        f"{report.origin} after step {report.step} of {attempt.run}"
        for report in attempt.reports
        if report.kind == "error" and report.step is not None
    }
    return sorted(exceptions)


def _count_failure(attempt: Attempt, history: History) -> History:
    has_progressed = attempt.checkpoint != history.checkpoint
    node_failures = Counter(history.node_failures)
    node_failures.update(_find_blamed_nodes(attempt))
    return replace(
        history,
        failures=1 if has_progressed else history.failures + 1,
        checkpoint=attempt.checkpoint,
        exceptions=[*history.exceptions, *_list_exceptions(attempt)],
        node_failures=dict(node_failures),
    )


def _find_blamed_nodes(attempt: Attempt) -> list[str]:
    """Return the nodes whose own GPU has failed, that went silent, or that failed the probe."""
    hosts = [report.host for report in attempt.reports if report.kind == "device"]
    names = {_short_name(host) for host in (*hosts, *attempt.lost_hosts)}
    reported = {node for node in attempt.active_nodes if _short_name(node) in names}
    blamed = _keep_minority(reported, attempt.active_nodes)
    if attempt.healthy_nodes is not None:
        unhealthy = set(attempt.allocated_nodes) - set(attempt.healthy_nodes)
        blamed |= _keep_minority(unhealthy, attempt.allocated_nodes)
    return sorted(blamed)


def _keep_minority(failed: set[str], nodes: Sequence[str]) -> set[str]:
    """Blame nobody if most of several nodes fail: the program or the network is at fault."""
    return failed if len(failed) <= max(len(nodes) // 2, 1) else set()


def _find_unfit_nodes(attempt: Attempt, history: History, blamed: Sequence[str]) -> list[str]:
    """Return the allocated nodes that the next attempt must do without."""
    unfit = []
    for node in attempt.allocated_nodes:
        failed_often = history.node_failures.get(node, 0) >= _MAX_NODE_FAILURES
        # The job could not avoid such a node, and it has worked this time.
        has_recovered = node in attempt.active_nodes and node not in blamed
        failed_probe = attempt.healthy_nodes is not None and node not in attempt.healthy_nodes
        if (failed_often and not has_recovered) or (failed_probe and node in blamed):
            unfit.append(node)
    return unfit


def _place_retry(attempt: Attempt, code: int, limits: Limits, history: History) -> Decision:
    """Retry in this allocation, unless it lacks nodes or time."""
    blamed = _find_blamed_nodes(attempt)
    unfit = _find_unfit_nodes(attempt, history, blamed)
    is_probed = attempt.healthy_nodes is not None
    usable = [node for node in attempt.allocated_nodes if node not in unfit]
    if attempt.healthy_nodes is not None:
        usable = [node for node in usable if node in attempt.healthy_nodes]
    # Waiting does not help if the cause was a node that is now left out.
    needs_pause = not is_probed and not set(blamed) & set(unfit)
    pause_s = _choose_pause_s(history.failures) if needs_pause else 0

    failure = _describe_failure(attempt)
    if attempt.interruption or 0 <= attempt.time_left_s <= pause_s + limits.min_time_s:
        reason = f"{failure}, and too little time is left in this job"
        return Decision("requeue", code, reason, history, nodes=unfit)
    if len(usable) < limits.min_nodes:
        reason = f"{failure}, and only {len(usable)} of {limits.min_nodes} nodes are healthy"
        return Decision("requeue", code, reason, history, nodes=unfit)
    if not is_probed:
        reason = f"{failure}; waiting {pause_s} s" if pause_s else ""
        return Decision("probe", code, reason, history, pause_s)
    nodes = choose_nodes(usable, limits, history.node_failures)
    reason = f"{failure}; restarting in this allocation"
    if left_out := [node for node in attempt.active_nodes if node not in nodes]:
        reason += f" without {' '.join(left_out)}"
    return Decision("restart", code, reason, history, nodes=nodes)


def _choose_pause_s(failures: int) -> int:
    if failures == 1:
        return 0
    return min(_SECOND_PAUSE_S << (failures - 2), _MAX_PAUSE_S)


def _describe_failure(attempt: Attempt) -> str:
    cause = find_cause(attempt)
    if cause is None:
        return "a process was lost or a wait timed out"
    names = {"device": "a GPU error", "io": "an I/O error"}
    return f"{cause.host} raised {names.get(cause.kind, cause.origin)}"


def _short_name(host: str) -> str:
    return host.partition(".")[0]
