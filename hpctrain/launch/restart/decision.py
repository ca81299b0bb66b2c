"""Decides whether a job exits, restarts in its allocation or is requeued after an attempt.

An attempt is one launch of the ranks. It has made progress if it wrote a checkpoint at a later step
than any before, and then by default does not count toward the limit on attempts. A probe is a
health check of the nodes after a failure.

`decide` is pure, and serves SLURM and PBS alike. `command.py` gathers its inputs.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

from hpctrain import errors
from hpctrain.launch.restart.history import History
from hpctrain.transport.failure_detection.failure_kinds import KERNEL_ADVICE, FailureKind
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
_KILLED_BY_LAUNCHER_CODES = (137, 143, 255)
"""Intel MPI's launcher returns 255 for every signal."""
_MAX_NODE_FAILURES = 2
_MAX_IDLE_TIME_LIMITS = 2
_SECOND_PAUSE_S = 60
"""With two retries, the default, this pause lets a run outlast a minute without its file system."""
_MAX_PAUSE_S = 600
_RESUBMIT = "submit the script again to resume"
_FAILURE_NAMES = {
    "device": "a GPU error",
    "gpu": "an error of a GPU kernel",
    "call": "a refused CUDA call",
    "io": "an I/O error",
    "memory": "an out-of-memory error",
    "nan": "inf or NaN",
}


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
    counts_all_attempts: bool = True
    """False if attempts with progress do not count toward `max_attempts`."""
    max_total: int | None = None
    """The limit on all attempts together, for a program that could advance for ever."""


@dataclass(frozen=True)
class Attempt:
    """The exit codes, failure reports and progress of an attempt that has ended."""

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
    """True if this or an earlier attempt has made a step."""
    checkpoint_step: int = 0
    """The step of the current training's newest checkpoint."""
    progress: int = 0
    """The sum of the newest checkpoints' steps over all trainings of the script."""
    shows_progress: bool = False
    """True if hpctrain sees the program's checkpoints."""
    has_open_end: bool = False
    """True if the training loop has no end that hpctrain knows."""
    needs_all_nodes: bool = False
    """True if the ranks have reported that the run cannot resume on fewer nodes."""
    may_start_over: bool = False
    """True if the new checkpoint could also be that of a program that has started over."""
    stopped_by_user: bool = False
    is_superseded: bool = False
    """True if another job trains the run."""
    no_progress_advice: str = ""
    """Advice that is appended to the reason if the job ends for lack of progress."""


@dataclass(frozen=True)
class Decision:
    """The job script's next action. After "probe", the script asks again with the result."""

    action: Literal["exit", "probe", "restart", "requeue"]
    exit_code: int
    reason: str
    history: History
    pause_s: int = 0
    """How long to wait before the probe."""
    nodes: Sequence[str] = ()
    """The nodes on which to restart, or those to avoid after the requeue."""


def decide(attempt: Attempt, limits: Limits, history: History) -> Decision:
    """Decide what follows an attempt. Pure."""
    code = _find_exit_code(attempt)
    if code == errors.EXIT_COMPLETE:
        return Decision("exit", code, "", history)
    has_progressed = attempt.progress > history.progress
    history = _count_progress(attempt, code, history)
    if reason := _explain_why_nothing_follows(attempt, limits, history):
        return Decision("exit", code, reason, history)
    if code == errors.EXIT_STOPPED:
        unfit = _find_unfit_nodes(attempt, history, blamed=())
        return Decision("requeue", code, "", history, nodes=unfit)

    may_retry = limits.retry_errors and history.failures < limits.max_failures
    if may_retry and _needs_later_job(attempt, code):
        reason = "the disk is full" if code == errors.EXIT_CANNOT_WRITE else "the GPU models differ"
        history = replace(history, failures=history.failures + 1)
        unfit = _find_unfit_nodes(attempt, history, blamed=())
        return Decision("requeue", code, f"{reason}, so a later job tries", history, nodes=unfit)
    suspects = _find_reporting_nodes(attempt, "gpu")
    is_unclear = suspects or _find_reporting_nodes(attempt, "call")
    if may_retry and is_unclear and attempt.healthy_nodes is None and not attempt.interruption:
        return Decision("probe", code, "", history)  # its result tells the node from the program

    reason = _explain_permanent_failure(attempt, code, limits, history)
    if not reason and _has_failed_before_training(attempt, code, history):
        # A failure before the first step is a bug in the program, unless a broken node explains it,
        # as with `assert cuda.is_available()`.
        may_probe = limits.retry_errors and len(attempt.active_nodes) > 1
        if may_probe and attempt.healthy_nodes is None and not attempt.interruption:
            return Decision("probe", code, "", history)
        if not _is_explained_by_node(attempt, history):
            reason = "the program failed before its first step"
    if not reason and history.failures >= limits.max_failures:
        reason = (
            f"{_describe_failure(attempt)}, which is failure {history.failures + 1} without a new "
            f"checkpoint (--max-failures {limits.max_failures}){attempt.no_progress_advice}"
        )
    if not reason:
        blamed = _find_blamed_nodes(attempt, history)
        return _place_retry(attempt, code, limits, _count_failure(attempt, history), blamed)

    if not has_progressed and _may_need_all_nodes(attempt, limits):
        reason = f"the run cannot resume on {len(attempt.active_nodes)} of its {limits.nodes} nodes"
        history = replace(history, failures=0, steps_to_pass={}, needs_all_nodes=True)
        left_out = [node for node in attempt.allocated_nodes if node not in attempt.active_nodes]
        return Decision("requeue", code, reason, history, nodes=left_out)
    advice = f". {KERNEL_ADVICE}" if suspects else ""
    return Decision("exit", code, f"not restarted: {reason}{advice}", history)


def find_cause(attempt: Attempt) -> FailureReport | None:
    """Return the report that explains an attempt's failure, or None if a process was lost."""
    cause = find_first_report(attempt)
    if cause is None or cause.kind in ("lost", "crash"):
        return None
    if cause.kind == "error" and _was_killed_at_time_limit(attempt):
        return None  # a rank has outlived its launcher, and could not even print
    if cause.kind == "error" and cause.step is None and _was_rank_killed(attempt):
        return None  # a surviving rank has reported the killed rank's loss as its own error
    if cause.kind == "exit":
        # An "exit" report may come from an earlier command of a shell wrapper, so trust it only if
        # the launcher's code fits a deliberate exit.
        is_own_code = attempt.launcher_code < _SIGNAL_BASE and not attempt.wrote_status
        if not is_own_code or attempt.launcher_code == errors.EXIT_PROCESS_LOST:
            return None
    return cause


def find_first_report(attempt: Attempt) -> FailureReport | None:
    """Return the report whose kind comes first in `FailureKind`. Pure."""
    order = get_args(FailureKind)
    return min(attempt.reports, key=lambda report: order.index(report.kind), default=None)


def has_hit_time_limit(attempt: Attempt, code: int) -> bool:
    """Return True if the job's time limit has ended an attempt with this exit code. Pure."""
    if code == errors.EXIT_COMPLETE or attempt.stopped_by_user:
        return False
    # The job script does not see a warning signal or a deadline that only the ranks get.
    is_own_stop = code == errors.EXIT_STOPPED and not attempt.interruption
    return is_own_stop or attempt.interruption == "time-limit"


def explain_used_attempts(number: int, limits: Limits, history: History) -> str:
    """Return which limit forbids an attempt after the one with this number, or "". Pure."""
    n_free = 0 if limits.counts_all_attempts else history.free_attempts
    if number - n_free >= limits.max_attempts:
        return f"all {limits.max_attempts} attempts used (--max-attempts)"
    if limits.max_total and number >= limits.max_total:
        return f"all {limits.max_total} attempts used, with or without progress (--max-attempts)"
    return ""


def choose_nodes(usable: Sequence[str], limits: Limits, failures: Mapping[str, int]) -> list[str]:
    """Choose the nodes that train, and prefer those that have failed least. Pure."""
    ranked = sorted(usable, key=lambda node: failures.get(node, 0))
    n_fit = len([node for node in usable if failures.get(node, 0) < _MAX_NODE_FAILURES])
    # Do without the nodes that have failed often, unless too few others remain.
    count = min(n_fit, limits.nodes) if n_fit >= limits.min_nodes else limits.nodes
    chosen = set(ranked[:count])
    return [node for node in usable if node in chosen]


def _find_exit_code(attempt: Attempt) -> int:
    """Return the attempt's exit code, preferring the code that the ranks wrote to the launcher's.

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
    if _was_killed_at_time_limit(attempt):
        return True
    # Before MPI starts, nothing aborts the other ranks, so every launcher has to kill them.
    keeps_code = attempt.launcher_keeps_code and attempt.wrote_status
    if attempt.launcher_code in _KILLED_BY_LAUNCHER_CODES and not keeps_code:
        return False
    return attempt.launcher_code > _SIGNAL_BASE


def _was_killed_at_time_limit(attempt: Attempt) -> bool:
    """Return True if the launcher has ended by SIGKILL after the job's time was up."""
    was_killed = attempt.launcher_code == _SIGNAL_BASE + signal.SIGKILL
    return was_killed and attempt.interruption == "time-limit"


def _count_progress(attempt: Attempt, code: int, history: History) -> History:
    is_time_limit = has_hit_time_limit(attempt, code)
    if attempt.progress > history.progress:
        history = replace(history, progress=attempt.progress, failures=0, idle_time_limits=0)
        if attempt.may_start_over or (is_time_limit and attempt.has_open_end):
            return history  # count this attempt, or the job could be requeued forever
        return replace(history, free_attempts=history.free_attempts + 1)
    if is_time_limit and attempt.shows_progress:
        return replace(history, idle_time_limits=history.idle_time_limits + 1)
    if code == errors.EXIT_STOPPED:
        return replace(history, failures=0)  # the program may have saved where hpctrain cannot see
    return history


def _explain_why_nothing_follows(attempt: Attempt, limits: Limits, history: History) -> str:
    if attempt.interruption == "canceled":
        return f"received SIGTERM. Unless the scheduler requeues the job, {_RESUBMIT}"
    if attempt.stopped_by_user:
        return f"ended by hpctrain stop; {_RESUBMIT}"
    if attempt.is_superseded:
        return f"another job is training {attempt.run}, so this one is not restarted"
    if limits.max_attempts == 1:
        return f"this job has only one attempt; {_RESUBMIT}"
    if reason := explain_used_attempts(attempt.number, limits, history):
        return f"{reason}; {_RESUBMIT}"
    if history.idle_time_limits >= _MAX_IDLE_TIME_LIMITS:
        return (
            "not restarted: two time limits in a row have passed without a later checkpoint. Give "
            "a longer --time, or a longer --signal-lead if saving was cut short"
        ) + attempt.no_progress_advice
    return ""


def _needs_later_job(attempt: Attempt, code: int) -> bool:
    if cause := find_cause(attempt):
        return cause.kind == "later"
    # A full disk has no room for a report, and a run that has trained was writable before.
    return code == errors.EXIT_CANNOT_WRITE and attempt.has_trained


def _explain_permanent_failure(
    attempt: Attempt, code: int, limits: Limits, history: History
) -> str:
    """Return why a retry would fail in the same way, or "" if it may not."""
    cause = find_cause(attempt)
    if cause is None:
        is_own_code = code == attempt.run_code and code != errors.EXIT_PROCESS_LOST
        # On a retry the program is known to exist, so a failure to start it means that its file
        # system is still down.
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
    if cause.kind in ("gpu", "call") and _is_explained_by_node(attempt, history):
        return ""
    for report in _list_repeatable_errors(attempt):
        name = _name_error(report)
        if report.step is not None and _has_recurred_in_step(report, attempt, history):
            return f"{name} recurred after step {report.step}"
        # An error that has not occurred before gets -1, so that it is always retried.
        step_to_pass = history.steps_to_pass.get(f"{name} of {attempt.run}", -1)
        if attempt.checkpoint_step <= step_to_pass:
            return f"{name} recurred before the run had saved a checkpoint past it"
    return ""


def _has_failed_before_training(attempt: Attempt, code: int, history: History) -> bool:
    """Return True for an ordinary error in a run that has never made a step."""
    if attempt.has_trained or any(report.step for report in attempt.reports):
        return False
    if cause := find_cause(attempt):
        return cause.kind == "error"
    is_lost = code in _LOST_CODES or code > _SIGNAL_BASE or _has_stalled(attempt)
    return not (is_lost or attempt.wrote_status or history.failures)


def _may_need_all_nodes(attempt: Attempt, limits: Limits) -> bool:
    """Return True if the smaller world size may be the cause, as for ZeRO or partitioned data."""
    cause = find_cause(attempt)
    if cause is None or len(attempt.active_nodes) >= limits.nodes:
        return False
    is_refusal = cause.kind in ("permanent", "error") and cause.step is None
    return is_refusal or attempt.needs_all_nodes or cause.kind == "memory"


def _list_repeatable_errors(attempt: Attempt) -> list[FailureReport]:
    """Return the reports of errors that may be the program's own, whichever ranks raised them."""
    cause = find_cause(attempt)
    if cause is None or cause.kind not in ("gpu", "call", "memory", "nan", "error"):
        return []
    reports = [report for report in attempt.reports if report.kind == cause.kind]
    if cause.kind == "error":
        # Ignore errors during startup. An earlier start has worked, so an unavailable service is
        # likelier than a bug.
        return [report for report in reports if report.step is not None or report.is_after_loop]
    return reports


def _name_error(report: FailureReport) -> str:
    if report.kind == "error" and report.is_after_loop:
        return "an exception after the loop"  # a retry skips the loop, and may fail elsewhere
    return _FAILURE_NAMES.get(report.kind, report.origin)


def _identify_with_step(report: FailureReport, attempt: Attempt) -> str:
    return f"{_name_error(report)} after step {report.step} of {attempt.run}"


def _has_recurred_in_step(report: FailureReport, attempt: Attempt, history: History) -> bool:
    steps = [report.step]
    if report.kind == "gpu" and report.step is not None:
        steps += [report.step - 1, report.step + 1]  # a later call reports a kernel's failure
    names = (_identify_with_step(replace(report, step=step), attempt) for step in steps)
    return any(name in history.exceptions for name in names)


def _count_failure(attempt: Attempt, history: History) -> History:
    blamed = _find_blamed_nodes(attempt, history)
    node_failures = Counter(history.node_failures)
    node_failures.update(blamed)
    node_failures.update(set(blamed) & set(history.suspects))  # their earlier error counts now
    is_explained = _is_explained_by_node(attempt, history)
    history = replace(history, failures=history.failures + 1, node_failures=dict(node_failures))
    if is_explained:
        return history

    suspects = sorted({*history.suspects, *_find_reporting_nodes(attempt, "gpu")})
    exceptions = set(history.exceptions)
    steps_to_pass = dict(history.steps_to_pass)
    for report in _list_repeatable_errors(attempt):
        step_to_pass = attempt.checkpoint_step
        exceptions.add(_identify_with_step(report, attempt))
        if report.kind == "nan" and report.step is not None:
            # A script's NaN shows at the next checkpoint, whose step varies between attempts.
            step_to_pass = report.step
        steps_to_pass[f"{_name_error(report)} of {attempt.run}"] = step_to_pass
    return replace(
        history, exceptions=sorted(exceptions), steps_to_pass=steps_to_pass, suspects=suspects
    )


def _has_stalled(attempt: Attempt) -> bool:
    return any(report.kind == "lost" for report in attempt.reports)


def _is_explained_by_node(attempt: Attempt, history: History) -> bool:
    return bool(set(_find_blamed_nodes(attempt, history)) & set(attempt.active_nodes))


def _find_reporting_nodes(attempt: Attempt, kind: str, others: Sequence[str] = ()) -> set[str]:
    hosts = [report.host for report in attempt.reports if report.kind == kind]
    names = {_short_name(host) for host in (*hosts, *others)}
    return {node for node in attempt.active_nodes if _short_name(node) in names}


def _find_blamed_nodes(attempt: Attempt, history: History) -> list[str]:
    """Return the nodes that had a GPU error, crashed first, went silent or failed the probe."""
    # After another failure, a crash is only its consequence.
    kind = "device" if find_cause(attempt) or _has_stalled(attempt) else "crash"
    reported = _find_reporting_nodes(attempt, kind, attempt.lost_hosts)
    if not any(_has_recurred_in_step(report, attempt, history) for report in attempt.reports):
        # A program's error stays with its step, and a device's with its node.
        reported |= _find_reporting_nodes(attempt, "gpu") & set(history.suspects)
    blamed = _keep_minority(reported, attempt.active_nodes)
    if attempt.healthy_nodes is not None:
        unhealthy = set(attempt.allocated_nodes) - set(attempt.healthy_nodes)
        blamed |= _keep_minority(unhealthy, attempt.allocated_nodes)
    return sorted(blamed)


def _keep_minority(failed: set[str], nodes: Sequence[str]) -> set[str]:
    """Return the failed nodes, or none if most of several nodes have failed.

    In that case, the program or the network is the likelier cause.
    """
    return failed if len(failed) <= max(len(nodes) // 2, 1) else set()


def _find_unfit_nodes(attempt: Attempt, history: History, blamed: Sequence[str]) -> list[str]:
    """Return the allocated nodes that the next attempt must do without."""
    unfit = []
    for node in attempt.allocated_nodes:
        failed_often = history.node_failures.get(node, 0) >= _MAX_NODE_FAILURES
        # A node that trained in this attempt without being blamed is kept despite earlier failures.
        has_recovered = node in attempt.active_nodes and node not in blamed
        failed_probe = attempt.healthy_nodes is not None and node not in attempt.healthy_nodes
        if (failed_often and not has_recovered) or (failed_probe and node in blamed):
            unfit.append(node)
    return unfit


def _place_retry(
    attempt: Attempt, code: int, limits: Limits, history: History, blamed: Sequence[str]
) -> Decision:
    """Retry in this allocation, unless it lacks nodes or time."""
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
    is_explained = blamed or find_cause(attempt) or _has_stalled(attempt)
    is_loss = code in _LOST_CODES or code > _SIGNAL_BASE
    if history.failures > 1 and is_loss and not is_explained:
        # An intermittent fault can pass the probe.
        reason = f"{failure}, again without a known cause, so other nodes may help"
        return Decision("requeue", code, reason, history, nodes=unfit)
    nodes = choose_nodes(usable, limits, history.node_failures)
    reason = f"{failure}; restarting in this allocation"
    if left_out := [node for node in attempt.active_nodes if node not in nodes]:
        reason += f" without {' '.join(left_out)}"
    return Decision("restart", code, reason, history, nodes=nodes)


def _choose_pause_s(failures: int) -> int:
    if failures == 1:
        return 0
    pause_s: int = _SECOND_PAUSE_S * 2 ** (failures - 2)  # it doubles with each failure
    return min(pause_s, _MAX_PAUSE_S)


def _describe_failure(attempt: Attempt) -> str:
    if cause := find_cause(attempt):
        if cause.kind == "nan":  # all ranks raise this error, so the host says nothing
            return "training met inf or NaN"
        return f"{cause.host} raised {_FAILURE_NAMES.get(cause.kind, cause.origin)}"
    for report in attempt.reports:
        if report.kind in ("lost", "crash"):
            return report.origin
    return "a process was lost or a wait timed out"


def _short_name(host: str) -> str:
    return host.partition(".")[0]
