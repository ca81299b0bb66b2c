"""The output of `hpctrain status`, `stop` and `logs` for one run. Imports no torch, MPI or rich."""

from __future__ import annotations

import json
import math
import re
import shutil
import sys
import textwrap
import time
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path
from shlex import quote

from hpctrain import errors
from hpctrain.errors import DataError, UsageError
from hpctrain.runs import size_limited_read
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.runs.file_formats import check_file_format_version
from hpctrain.runs.find_runs import suggest_nearby_runs
from hpctrain.runs.frozen.changes import format_code_rows
from hpctrain.runs.last_failure import read_last_failure
from hpctrain.runs.lock.lease import find_lock_owner
from hpctrain.runs.lock.lock_owner import LockOwner
from hpctrain.runs.metrics.jsonl import EVAL_METRICS, Line, parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields, format_metric
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.runs.run_folder import RunFolder, make_write_error, rank_log_file
from hpctrain.runs.size_limited_read import OversizedOrSpecialFileError, read_lines
from hpctrain.runs.status import RunStatus, describe_status_errors, is_running, read_status
from hpctrain.runs.text_escaping import escape_to_single_line
from hpctrain.units import format_bytes, format_duration

_EXIT_CODE_HINTS = {
    errors.EXIT_COMPLETE: "complete",
    errors.EXIT_DATA: "data are missing or damaged; the log names the file",
    errors.EXIT_BACKEND: "a library, launcher or device is missing; the log says which",
    errors.EXIT_INTERNAL: "an exception, or inf or NaN in training; see the log",
    errors.EXIT_PROCESS_LOST: (
        "a process died or timed out, or hardware failed; --resume auto and job scripts resume"
    ),
    errors.EXIT_CANNOT_WRITE: "no space for the run folder; free some, then use --resume auto",
    errors.EXIT_STOPPED: "stopped early with a checkpoint; --resume auto resumes",
    errors.EXIT_CONFIG: "a mistake in the configuration; the log names the key",
}
_LOG_PREFIX = re.compile(r"[\d-]+ [\d:,]+ [A-Z]+ +|hpctrain\.errors\.")
"""The date, time and level of a log line, and the module before an error's class."""
_MIN_WRAP_WIDTH = 24
_MAX_SEARCH_BYTES = 1 << 26
_MAX_METRICS = 20
"""The maximum number of user-defined metrics in one row of `hpctrain status`."""


def format_status(path: Path) -> str:
    """Format a run's state, progress, metrics and checkpoints for `hpctrain status`.

    Raises:
        UsageError: There is no run at `path`. The message suggests runs nearby.
    """
    if owner := _find_process_starting_up(path):
        state = f"starting, its first step is still to come ({owner})"
        return f"run    {escape_to_single_line(path)}\nstate  {escape_to_single_line(state)}"
    status = read_status_or_raise(path)
    check_file_format_version(path / "metrics.jsonl", "metrics.jsonl")
    line = read_last_metrics_record(path / "metrics.jsonl", "step")
    rows = [("run", str(path)), ("state", _format_run_state(path, status))]
    if status.own_checkpoint is None:
        rows.append(_format_progress_row(status, line))
    rows += _format_metrics_rows(path / "metrics.jsonl", line)
    if status.own_checkpoint:
        rows.append(("checkpoint", status.own_checkpoint))
    elif saved := manifest.list_checkpoints(path / "checkpoints"):
        age = format_age(saved[0].stat().st_mtime)
        rows.append(("checkpoint", f"{saved[0].name} ({age} ago), {len(saved)} kept"))
    else:
        rows.append(("checkpoint", "none"))
    if status.exit_code is not None:
        rows.append(("exit code", _explain_exit_code(path, status.exit_code, status)))
        if status.exit_code and (message := _last_log_message(path, status.rank)):
            rows.append(("log", message))
    if status.job_id:
        rows.append(("job", status.job_id))
    rows += format_code_rows(path)
    decision, traceback = read_last_failure(path, status)
    if decision:
        rows.append(("failure", decision))
    rows += [("warning", text) for _, text in read_resume_warnings(path)]
    width = max(len(name) for name, _ in rows)
    rows = [(name, escape_to_single_line(text)) for name, text in rows]
    lines = [f"{name:<{width}}  {_wrap_to_terminal(text, width + 2)}" for name, text in rows]
    if traceback:
        lines += ["", errors.escape_control_chars(traceback.rstrip())]
    return "\n".join(lines)


def _explain_exit_code(path: Path, exit_code: int, status: RunStatus) -> str:
    """Format an exit code with its meaning for this run and advice on how to continue."""
    is_tracked = status.own_checkpoint is None
    if exit_code == errors.EXIT_STOPPED and not is_tracked:
        return "75: stopped early; the same command resumes from the newest checkpoint"
    if exit_code == errors.EXIT_COMPLETE and is_tracked and is_custom_loop_run(path):
        # The status is written when the training ends, and the script may still fail afterwards.
        return "0 at the end of training; the script's output shows any later error"
    signal = exit_code - 128  # a shell reports signal n as 128 + n
    fallback = f"killed by signal {signal}" if signal > 0 else "the program's own; see the log"
    resume_hint = "the same command" if is_custom_loop_run(path) else "--resume auto"
    meaning = _EXIT_CODE_HINTS.get(exit_code, fallback).replace("--resume auto", resume_hint)
    return f"{exit_code}: {meaning}"


def _last_log_message(path: Path, rank: int) -> str:
    """Return the last message in a rank's log file, to show why training exited early.

    The timestamp and the log level are removed.
    """
    try:
        message = _LOG_PREFIX.sub("", tail_log(path, rank, lines=1))
        return f"rank {rank}: {message}" if rank else message
    except UsageError:
        return ""


def _wrap_to_terminal(text: str, indent: int) -> str:
    """Wrap text to the terminal's width with a hanging indent, if stdout is a terminal."""
    if not sys.stdout.isatty():
        return text
    width = max(shutil.get_terminal_size().columns - indent, _MIN_WRAP_WIDTH)
    lines = textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    return f"\n{' ' * indent}".join(lines)


def read_last_step(path: Path) -> int:
    """Return the last step that a run's status or metrics log reports, or 0."""
    status = read_status(path)
    line = read_last_metrics_record(path / "metrics.jsonl", "step")
    return max(status.step if status else 0, line["step"] if line else 0)


def read_last_evaluation(path: Path) -> dict[str, float]:
    """Return the built-in metrics, such as `loss`, of a run's last evaluation."""
    line = read_last_metrics_record(path / "metrics.jsonl", "eval") or {}
    return {name: line[name] for name in EVAL_METRICS if line.get(name) is not None}


def request_stop(path: Path, *, force: bool = False) -> str:
    """Create the STOP file, which makes a run write a checkpoint and exit with code 75.

    With `force`, the run exits at once, without the checkpoint.

    Returns:
        A confirmation to print.

    Raises:
        UsageError: There is no run, or it is not running.
        WriteError: The folder cannot be written.
    """
    if not _find_process_starting_up(path):
        status = read_status_or_raise(path)
        state = _format_run_state(path, status)
        if status.state != "running":
            raise UsageError(f"{path}: is not running ({state}); nothing to stop")
        if is_running(status) is False:
            raise UsageError(f"{path}: nothing to stop; {state}")
    folder = RunFolder(path)
    try:
        write_atomic(folder.stop_request_file, b"force" if force else b"")
    except OSError as error:
        raise make_write_error(folder.stop_request_file, error) from None
    name = escape_to_single_line(path)
    if force:
        return f"{name}: asked to end at once; it exits with 75 and writes no new checkpoint"
    if (latest := read_status(path)) and latest.own_checkpoint is not None:
        return f"{name}: asked to stop; the program gets its --stop-signal"
    return f"{name}: asked to stop; it checkpoints after this step and exits with 75"


def tail_log(path: Path, rank: int = 0, lines: int = 40) -> str:
    """Return the last lines of one rank's log file.

    Raises:
        UsageError: There is no run, or that rank has no log. The message lists the ranks that do.
    """
    file = rank_log_file(path, rank)
    try:
        with size_limited_read.open_regular_file(file) as log:
            text = b"".join(deque(read_lines(log), maxlen=lines)).decode("utf-8", "replace")
        return re.sub(r"\r\n?", "\n", text).rstrip("\n")
    except OversizedOrSpecialFileError:
        raise
    except OSError:
        read_status_or_raise(path)
        names = sorted(other.stem for other in file.parent.glob("rank-*.log"))
        numbers = (name.removeprefix("rank-") for name in names)
        ranks = [str(int(number)) for number in numbers if number.isdecimal()]
        hint = f"there are logs of rank {', '.join(ranks)}" if ranks else "there are no logs"
        raise UsageError(f"{path}: no log of rank {rank}; {hint}") from None


def _find_process_starting_up(path: Path) -> LockOwner | None:
    """Return the process that has locked a training output folder but is still starting up.

    Such a process has not written status.json yet, for example because it is loading data. Returns
    None if there is none.
    """
    owner = find_lock_owner(path)
    status = read_status(path)
    if owner and status and (status.host, status.pid) == (owner.host, owner.pid):
        return None
    return owner


def read_status_or_raise(path: Path) -> RunStatus:
    """Read a run's status.json, or raise an error that explains why it cannot be read."""
    status = read_status(path)
    if status is not None:
        return status
    if (file := path / "status.json").exists():
        raise DataError(
            f"{file}: {_diagnose_status_file(file)}. Metrics and checkpoints do not need it, and a "
            f"launch with --out {quote(str(path))} --resume auto rewrites it"
        )
    problem = "is not a run folder (no status.json)" if path.is_dir() else "does not exist"
    if Path(f"{path}.job").is_dir():
        raise UsageError(f"{path}: {problem}; no job has begun training: see the log in {path}.job")
    raise UsageError(f"{path}: {problem}; {suggest_nearby_runs(path)}")


def _diagnose_status_file(file: Path) -> str:
    try:
        content = json.loads(size_limited_read.read_with_size_limit(file))
    except OversizedOrSpecialFileError as error:
        return str(error).removeprefix(f"{file}: ")
    except OSError as error:
        return f"cannot be read: {format_os_error(error)}"
    except (ValueError, RecursionError) as error:
        return f"is damaged ({error})"
    problems = describe_status_errors(content if isinstance(content, dict) else {})
    return f"is damaged ({problems})"


def _format_run_state(path: Path, status: RunStatus) -> str:
    if status.state != "running":
        return f"{status.state} (attempt {status.attempt})"
    process = f"process {status.pid} on {status.host}"
    alive = is_running(status)
    if alive is None:
        return f"running at its last update (attempt {status.attempt}, {process})"
    if alive:
        return f"running (attempt {status.attempt}, {process})"
    resume = f"--out {quote(str(path))} --resume auto"
    command = "the same command" if is_custom_loop_run(path) else resume
    step = manifest.find_newest_step(path / "checkpoints")
    if step and step >= read_last_step(path):
        # This happens after Ctrl-C, when mpirun kills the ranks soon after they have saved.
        return f"interrupted, saved at step {step:,}; start it again with {command}"
    return f"killed without notice: {process} is gone; start it again with {command}"


def is_custom_loop_run(path: Path) -> bool:
    """Return True if an output folder was written by a user's own training loop.

    Unlike the built-in trainer, such a loop writes no config.toml.
    """
    return (path / "env.json").exists() and not (path / "config.toml").exists()


def _format_progress_row(status: RunStatus, line: Line | None) -> tuple[str, str]:
    """Format the line of `hpctrain status` that shows the current step, epoch and sample count.

    They come from status.json or metrics.jsonl, whichever is newer.

    The last line of metrics.jsonl can be ahead of status.json, which is written only every few
    seconds and not when a run is killed.
    """
    step = status.step
    samples = status.samples
    epoch = status.epoch
    updated_s = status.updated_s
    if line and line["step"] > step:
        step = line["step"]
        samples = line.get("samples") or 0
        epoch = line.get("epoch") or 0.0
        updated_s = line.get("time_s") or updated_s
    text = f"{step:,}"
    # A loop without a loader counts no epochs or samples, so zeros are shown only at step 0.
    if epoch or samples or step == 0:
        text += f", epoch {epoch:.2f}"
    if samples or step == 0:
        text += f", {samples:,} samples"
    return "step", f"{text} ({format_age(updated_s)} ago)"


def _format_metrics_rows(metrics_path: Path, step: Line | None) -> list[tuple[str, str]]:
    """Format the lines of `hpctrain status` with the latest training and validation metrics.

    Lines for the bytes sent per step and for settings changed on resume follow.
    """
    rows = []
    evaluation = read_last_metrics_record(metrics_path, "eval")
    for line, name in ((step, "training"), (evaluation, "evaluation")):
        if line:
            rows.append((name, f"{', '.join(_format_metrics(line))} (step {line['step']:,})"))
    if step and step.get("bs_low") is not None:
        rows.append(("diversity", _format_gradient_diversity(step)))
    if step and step.get("bytes_sent_intra") is not None:
        inside = step["bytes_sent_intra"]
        between = step.get("bytes_sent_inter") or 0
        source = f" ({step['bytes_source']})" if step.get("bytes_source") else ""
        text = f"{format_bytes(inside)} inside nodes, {format_bytes(between)} between nodes{source}"
        rows.append(("sent a step", text))
    if line := read_last_metrics_record(metrics_path, "note", word='"settings": ['):
        rows.append(("changed", str(line.get("text"))))
    return rows


def _format_gradient_diversity(line: Line) -> str:
    """Format the gradient diversity of a step line that has one, and the batch size it suggests."""
    text = f"at least {line['bs_low']:,.0f} samples"
    is_resolved = line.get("bs_bound") is not None and line.get("bs_high") is not None
    if is_resolved:
        text = f"{line['bs_bound']:,.0f} samples ({line['bs_low']:,.0f} to {line['bs_high']:,.0f})"
    if suggested := line.get("batch_suggested"):
        bound = "about" if is_resolved else "at least"
        text += f"; a global batch of {bound} {suggested:,.0f} would train fastest"
    return text


def _format_metrics(line: Line) -> list[str]:
    """Format the metrics and the throughput in a step or evaluation line of metrics.jsonl."""
    custom = line.get("metrics") or {}
    non_finite = line.get("non_finite") or {}
    metrics = {name: (line.get(name), non_finite.get(name)) for name in (*EVAL_METRICS, "lr")}
    for name, value in islice(custom.items(), _MAX_METRICS):
        metrics[str(name)] = value, non_finite.get(f"metrics.{name}")
    parts = []
    for name, (value, non_finite_text) in metrics.items():
        if isinstance(value, int | float):
            parts.append(f"{name} {format_metric(name, value)}")
        elif value is not None or non_finite_text:
            parts.append(f"{name} {non_finite_text}")
    if len(custom) > _MAX_METRICS:
        parts.append(f"{len(custom) - _MAX_METRICS:,} more metrics in `hpctrain report`")
    if line.get("step_s"):
        parts.append(f"{format_duration(line['step_s'])} a step")
    if line.get("samples_per_s"):
        parts.append(f"{line['samples_per_s']:,.0f} samples/s")
    return parts


def read_last_metrics_record(
    path: Path, kind: str, up_to: float = math.inf, *, word: str = ""
) -> Line | None:
    """Return the newest record of a kind, such as "step" or "eval", in metrics.jsonl.

    Returns None if there is none.

    The last 64 MiB are searched, because evaluations can be far apart.

    Args:
        path: The metrics file, which may be missing.
        kind: The line's kind, such as "step" or "eval".
        up_to: Lines of later steps are ignored.
        word: A substring that the raw line must contain; by default the quoted kind.
    """
    with suppress(OSError):  # a run that was killed before its first line
        for _, raw in read_lines_reversed(path, (word or f'"{kind}"').encode(), _MAX_SEARCH_BYTES):
            line = drop_mistyped_fields(parse_json_line(raw))
            if line and line.get("kind") == kind and line.get("step", 0) <= up_to:
                return line
    return None


def format_age(then_s: float) -> str:
    """Format the time elapsed since a Unix timestamp, such as "5 min"."""
    seconds = max(time.time() - then_s, 0.0)
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
