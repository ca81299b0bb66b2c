"""Implements `hpctrain job-script`, the command through which a job script asks what to do.

    logic SCHEDULER          prints the restart logic, for a script that is written by hand
    begin NAME=VALUE ...     before a job's first attempt: its number, its nodes and its code
    decide NAME=VALUE ...    after each attempt
    probe gpus=N             on each node, after a failure
    links folder=DIR ...     on each node, to probe the networks
    network NAME=VALUE ...   after that probe: the network to use, and the nodes that it connects

The names are those of the script's variables, and the reply is one line of bash assignments. Queued
scripts call a later release too, so a name that is added needs a default. The command may run in a
container, and therefore calls no program of the scheduler.
"""

from __future__ import annotations

import glob
import os
import shlex
import shutil
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpctrain import errors
from hpctrain.host.interfaces import list_interfaces
from hpctrain.launch.frozen_code import select_code
from hpctrain.launch.job_script.restart_logic import read_restart_logic
from hpctrain.launch.own_checkpoints.options import JOB_STOP, TOTAL_ATTEMPTS_FACTOR
from hpctrain.launch.own_checkpoints.progress import OwnProgress, measure_own_progress
from hpctrain.launch.restart import network_probe
from hpctrain.launch.restart.decision import (
    Attempt,
    Decision,
    Limits,
    choose_nodes,
    decide,
    explain_used_attempts,
    find_first_report,
    has_hit_time_limit,
)
from hpctrain.launch.restart.gpu_probe import probe_gpus
from hpctrain.launch.restart.history import History, read_history, write_history
from hpctrain.runs.account.job_records import record_launch_end
from hpctrain.runs.checkpoint.atomic_io import DISK_FULL_ERRNOS
from hpctrain.runs.checkpoint.manifest import find_newest_step
from hpctrain.runs.last_failure import write_last_failure
from hpctrain.runs.lock.lease import (
    DEFAULT_TIMING,
    LEASES_DIR,
    find_lock_owner,
    latest_lock_number,
)
from hpctrain.runs.lock.lock_owner import PREDECESSOR_ENV
from hpctrain.runs.nested_runs import SCRIPT_UNFINISHED_FILE, find_current_training
from hpctrain.runs.resume_warnings import add_resume_warning
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.stall_history import STALLS_FILE
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import (
    ALL_NODES_FILE,
    CANNOT_CONNECT,
    OPEN_END_FILE,
    FailureReport,
    read_reports,
)
from hpctrain.transport.network_choice import NETWORK_ENV

_Variables = Mapping[str, Any]


def answer_job_script(arguments: Sequence[str]) -> int:
    """Run one of the commands in this module's docstring, and return its exit code."""
    if list(arguments) in (["logic", "slurm"], ["logic", "pbs"]):
        print(read_restart_logic(arguments[1]), end="")
        return errors.EXIT_COMPLETE
    commands = {
        "begin": _begin_job,
        "decide": _decide_after_attempt,
        "probe": _probe_node,
        "links": _probe_links,
        "network": _choose_network,
    }
    if len(arguments) < 2 or arguments[0] not in commands:
        errors.warn_user("job-script is only for job scripts. Give `logic slurm` or `logic pbs`")
        return errors.EXIT_USAGE
    variables = dict(argument.split("=", 1) for argument in arguments[1:])
    try:
        commands[arguments[0]](variables)
    except (errors.HpctrainError, OSError) as error:
        errors.warn_user(f"{socket.gethostname()}: {error}")
        return exit_code_for_exception(error)
    return errors.EXIT_COMPLETE


def _begin_job(variables: _Variables) -> None:
    """Continue the history of a requeued or a follow-up job, or begin that of a submitted one."""
    own_file = _history_file(variables, variables["job_id"])
    predecessor_file = _history_file(variables, os.environ.get(PREDECESSOR_ENV, ""))
    history = read_history(own_file) or read_history(predecessor_file)
    if history is None:
        history = History()
        if own := _measure_own_progress(variables, history):
            history = History(positions=own.positions)
        elif "out" in variables:
            history = History(progress=_measure_progress(Path(variables["out"])))
        _log(variables, _describe_limit(_read_limits(variables, history)))
    elif reason := _explain_unwanted_requeue(variables, history):
        _log(variables, f"requeued, but {reason}; submit the script again to resume")
        print(f"action=exit rc={errors.EXIT_STOPPED}")
        return
    # The scheduler has not counted the restarts within a job, and PBS does not count its reruns.
    attempt = max(int(variables["attempt"]), history.attempt + 1)
    code = ""
    if submitted := variables["code"]:
        code = history.code or str(select_code(Path(submitted), Path(variables["state"]), attempt))
    _save_history(variables, replace(history, attempt=attempt, code=code))
    if predecessor_file != own_file:
        predecessor_file.unlink(missing_ok=True)
    allocated = variables["allocated"].split()
    nodes = choose_nodes(allocated, _read_limits(variables, history), history.node_failures)
    reply = f"action=start attempt={attempt} code={shlex.quote(code)} active=({shlex.join(nodes)})"
    needs_probe = len(allocated) > 1 and len(list_interfaces()) > 1
    is_given = bool(os.environ.get(NETWORK_ENV))
    print(f"{reply} probes_network={'yes' if needs_probe and not is_given else 'no'}")


def _explain_unwanted_requeue(variables: _Variables, history: History) -> str:
    """Return why a requeued job must not run (`hpctrain stop` or the attempt limit), or "".

    This check is for programs that requeue their job themselves, as Lightning does.
    """
    if not variables.get("checkpoints"):
        return ""
    if _has_user_stopped(variables):
        return "ended by hpctrain stop"
    return explain_used_attempts(history.attempt, _read_limits(variables, history), history)


def _has_user_stopped(variables: _Variables) -> bool:
    """Return True if the run has a STOP file that the user, and not the job script, has created."""
    stop_file = RunFolder(Path(variables["out"])).stop_request_file
    return stop_file.exists() and stop_file.read_bytes() != JOB_STOP


def _describe_limit(limits: Limits) -> str:
    if limits.counts_all_attempts:
        return f"the limit on attempts is {limits.max_attempts}, with or without progress"
    if limits.max_total:
        return (
            f"the limit is {limits.max_attempts} attempts without a higher number in a "
            f"checkpoint's name, and {limits.max_total} attempts in total"
        )
    return (
        f"the limit is {limits.max_attempts} attempts without a later checkpoint; in a loop "
        "without a known end, every time limit counts too"
    )


def _decide_after_attempt(variables: _Variables) -> None:
    history_file = _history_file(variables, variables["job_id"])
    history = read_history(history_file) or History()
    attempt = _read_attempt(variables)
    if attempt.needs_all_nodes:
        history = replace(history, needs_all_nodes=True)
    if own := _measure_own_progress(variables, history):
        attempt = _add_own_progress(variables, attempt, own, history)
        history = replace(history, positions=own.positions)
    is_before_probe = attempt.healthy_nodes is None  # so that each message is logged only once
    if is_before_probe:
        _warn_of_starting_over(variables, attempt, own)
    decision = decide(attempt, _read_limits(variables, history), history)
    code = decision.exit_code
    if code != attempt.launcher_code and is_before_probe:
        _log(variables, f"the launcher ended with {attempt.launcher_code}, the run with {code}")
    if decision.reason:
        _log(variables, decision.reason)

    # The script asks again after probing the nodes, so record the attempt only then.
    if decision.action != "probe":
        # Keep the history of an interrupted job, since the scheduler may start it again.
        if decision.action == "exit" and not attempt.interruption:
            history_file.unlink(missing_ok=True)
        else:
            latest = attempt.number + 1 if decision.action == "restart" else attempt.number
            _save_history(variables, replace(decision.history, attempt=latest))
        is_requested = attempt.stopped_by_user or attempt.interruption == "canceled"
        is_clean_stop = code == errors.EXIT_STOPPED and (is_requested or not decision.reason)
        if code and not is_clean_stop and not attempt.is_superseded:
            _record_failure(variables, attempt, decision)
        if not attempt.is_superseded:
            record_launch_end(
                Path(attempt.run),
                len(attempt.active_nodes),
                decision.reason,
                requeues=decision.action == "requeue",
                hit_time_limit=has_hit_time_limit(attempt, code),
            )
        shutil.rmtree(variables["reports"], ignore_errors=True)
        with suppress(OSError):
            for file in _list_lost_hosts_files(variables):
                file.unlink()
    nodes = shlex.join(decision.nodes)
    reply = f"action={decision.action} rc={code} pause_s={decision.pause_s} chosen=({nodes})"
    needs_memory = any(report.kind in ("memory", "gpu") for report in attempt.reports)
    # Other nodes than this one may have an interface that has kept MPI from connecting them.
    may_help = _could_not_connect(attempt.reports) or len(list_interfaces()) > 1
    needs_probe = len(attempt.allocated_nodes) > 1 and may_help
    reply += f" needs_memory={'yes' if needs_memory else 'no'}"
    print(f"{reply} probes_network={'yes' if needs_probe else 'no'}")


def _measure_own_progress(variables: _Variables, history: History) -> OwnProgress | None:
    if pattern := variables.get("checkpoints"):
        return measure_own_progress(pattern, Path(variables["out"]), history.positions)
    return None


def _add_own_progress(
    variables: _Variables, attempt: Attempt, own: OwnProgress, history: History
) -> Attempt:
    """Return the attempt with the progress that the program's own checkpoints show."""
    code = errors.EXIT_PROCESS_LOST if variables["stalled"] == "yes" else attempt.run_code
    if code and code != errors.EXIT_STOPPED:
        # hpctrain's supervising process only forwards the program's exit code, so treat it as a
        # launcher's code.
        attempt = replace(attempt, launcher_code=code, run_code=None, wrote_status=False)
    if code == 128 + signal.SIGKILL:  # the other ranks' exceptions are only a result of the kill
        attempt = replace(attempt, reports=[r for r in attempt.reports if r.kind != "error"])
    advice = ""
    if own.is_numbered:
        advice = (
            f". The numbers of {variables['checkpoints']} do not advance: if the program starts "
            "over each time, correct --resume-args"
        )
    progress = history.progress
    if own.has_advanced:
        progress += 1
    return replace(
        attempt,
        progress=progress,
        checkpoint_step=progress,
        has_trained=own.has_matches,
        shows_progress=True,
        may_start_over=not own.is_proven,
        no_progress_advice=advice,
        stopped_by_user=_has_user_stopped(variables),
    )


def _warn_of_starting_over(
    variables: _Variables, attempt: Attempt, own: OwnProgress | None
) -> None:
    # The variable `checkpoints` is empty for a user's program without --checkpoints, and absent for
    # a job that trains a TOML configuration.
    if own and not own.has_matches:
        problem = f"--checkpoints {variables['checkpoints']} has matched nothing"
    elif variables.get("checkpoints") == "" and not attempt.shows_progress:
        problem = "the program has used neither hpctrain.track nor --checkpoints"
    else:
        return
    _log(variables, f"warning: {problem}, so another attempt will start over")


def _record_failure(variables: _Variables, attempt: Attempt, decision: Decision) -> None:
    """Store the failure's reason and traceback for `hpctrain status`."""
    run = Path(attempt.run)
    report = find_first_report(attempt)
    write_last_failure(run, decision.reason, report.traceback if report else "")
    if report and report.kind == "nan" and decision.action != "exit":
        text = (
            f"attempt {attempt.number} met inf or NaN by step {report.step}, and the run was "
            f"restarted from step {attempt.checkpoint_step}"
        )
        add_resume_warning(run, "nan", text)
    if crashes := [report for report in attempt.reports if report.kind == "crash"]:
        _log(variables, f"{crashes[0].host}: {crashes[0].traceback}")


def _probe_node(variables: _Variables) -> None:
    probe_gpus(int(variables["gpus"]), needs_memory=variables.get("needs_memory") == "yes")


def _could_not_connect(reports: Sequence[FailureReport]) -> bool:
    return any(report.origin.startswith(CANNOT_CONNECT) for report in reports)


def _probe_links(variables: _Variables) -> None:
    network_probe.probe_own_links(Path(variables["folder"]), int(variables["n_nodes"]))


def _choose_network(variables: _Variables) -> None:
    """Reply with the network, and with the probed nodes that it connects as `healthy`."""
    probed = variables["probed"].split()
    has_failed = variables["action"] == "probe"
    results = network_probe.read_probed_nodes(Path(variables["folder"]), len(probed))
    if not results:
        _log(variables, "some nodes have not finished the probe of the networks")
        print(f"action={variables['action']}")
        return
    reports = read_reports(Path(variables["reports"])) if has_failed else []
    choice = network_probe.choose_network(
        results,
        n_needed=int(variables["nodes"]),
        has_failed=has_failed,
        cannot_connect=_could_not_connect(reports),
    )
    for message in choice.messages:
        _log(variables, message)
    left_out = {host.partition(".")[0] for host in choice.left_out}
    usable = [node for node in probed if node.partition(".")[0] not in left_out]
    reply = f"action={variables['action']} healthy={shlex.quote(' '.join(usable))}"
    # The network suits only the other nodes, so it is not used if a name is not the scheduler's.
    if choice.network and len(usable) + len(left_out) == len(probed):
        reply += f" probed_network={shlex.quote(choice.network)}"
    if not has_failed:
        history = read_history(_history_file(variables, variables["job_id"])) or History()
        nodes = choose_nodes(usable, _read_limits(variables, history), history.node_failures)
        reply += f" active=({shlex.join(nodes)})"
    print(reply)


def _read_limits(variables: _Variables, history: History) -> Limits:
    max_attempts = int(variables["max_attempts"])
    return Limits(
        nodes=int(variables["nodes"]),
        min_nodes=int(variables["nodes" if history.needs_all_nodes else "min_nodes"]),
        max_attempts=max_attempts,
        max_failures=int(variables["max_failures"]),
        retry_errors=variables["retry_errors"] == "yes",
        min_time_s=int(variables["min_time_s"]),
        counts_all_attempts=variables.get("count_all") != "no",
        max_total=TOTAL_ATTEMPTS_FACTOR * max_attempts if variables.get("checkpoints") else None,
    )


def _read_attempt(variables: _Variables) -> Attempt:
    """Build an `Attempt` from the job script's variables and the files that the ranks wrote."""
    first_training = RunFolder(Path(variables["out"]))
    folder = RunFolder(find_current_training(first_training.path))
    progress = _measure_progress(first_training.path)
    reports = read_reports(Path(variables["reports"]))
    if variables.get("stalled") == "yes":
        origin = "the program has stalled (--stall)"
        reports.insert(0, FailureReport("lost", exit_code=0, host="", origin=origin))
    stalls = folder.path / STALLS_FILE
    advice = f". If the program hangs, {stalls} shows where" if stalls.exists() else ""
    lost_files = _list_lost_hosts_files(variables)
    # `run_code` is "" if this attempt wrote no status.json, and "null" if the file has no exit
    # code.
    run_code = variables["run_code"]
    launcher_code = int(variables["launcher_code"])
    if run_code == "0" and launcher_code and (folder.path / SCRIPT_UNFINISHED_FILE).exists():
        run_code = "null"  # the script has died after one training, and others may remain
    return Attempt(
        number=int(variables["attempt"]),
        launcher_code=launcher_code,
        allocated_nodes=variables["allocated"].split(),
        active_nodes=variables["active"].split(),
        time_left_s=int(variables["left_s"]),
        wrote_status=bool(run_code),
        run_code=None if run_code in ("", "null") else int(run_code),
        launcher_keeps_code=variables["launcher_keeps_code"] == "yes",
        interruption=variables["interruption"],
        reports=reports,
        lost_hosts=[host for file in lost_files for host in file.read_text().split()],
        healthy_nodes=variables["healthy"].split() if "healthy" in variables else None,
        run=str(folder.path),
        has_trained=progress > 0 or _has_logged_step(first_training.path),
        checkpoint_step=find_newest_step(folder.checkpoints),
        progress=progress,
        shows_progress=first_training.checkpoints.is_dir(),
        has_open_end=Path(variables["reports"], OPEN_END_FILE).exists(),
        needs_all_nodes=Path(variables["reports"], ALL_NODES_FILE).exists(),
        stopped_by_user=bool(variables["user_stop"]),
        is_superseded=_is_held_by_another_job(folder.path, variables["job_id"]),
        no_progress_advice=advice,
    )


def _measure_progress(run: Path) -> int:
    trainings = [run, *run.glob("training-*")]
    return sum(find_newest_step(RunFolder(path).checkpoints) for path in trainings)


def _has_logged_step(run: Path) -> bool:
    from hpctrain.runs.status_text import read_last_step  # slow to import, and rarely needed

    return read_last_step(run) > 0


def _is_held_by_another_job(run: Path, job_id: str) -> bool:
    """Return True if a live job other than this one has locked the run, as after a resubmission."""
    owner = find_lock_owner(run)
    if owner is None or owner.job_id in (job_id, os.environ.get(PREDECESSOR_ENV, job_id)):
        return False
    if owner.is_alive():
        return True
    heartbeat = run / LEASES_DIR / f"{latest_lock_number(run):08d}" / "heartbeat"
    try:
        before = heartbeat.read_bytes()
        time.sleep(2.4 * DEFAULT_TIMING.heartbeat_s)  # two heartbeats, even if they are late
        return heartbeat.read_bytes() != before
    except FileNotFoundError:
        return False


def _save_history(variables: _Variables, history: History) -> None:
    try:
        write_history(_history_file(variables, variables["job_id"]), history)
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        _log(variables, "the disk is full, so this attempt counts only toward --max-attempts")


def _history_file(variables: _Variables, job_id: str) -> Path:
    # One file for each job, so that a script that is submitted twice does not mix two histories.
    return Path(f"{variables['state']}.{job_id}.json")


def _list_lost_hosts_files(variables: _Variables) -> list[Path]:
    reports = Path(variables["reports"])
    return sorted(reports.parent.glob(f"{glob.escape(reports.name)}.nodes*"))


def _log(variables: _Variables, text: str) -> None:
    with suppress(OSError):  # writing the job's log fails too if the file system is down
        print(errors.make_printable(f"job {variables['job']}: {text}"), file=sys.stderr)
