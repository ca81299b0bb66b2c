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
from itertools import islice
from pathlib import Path
from shlex import quote

from hpctrain import errors
from hpctrain.errors import DataError, UsageError
from hpctrain.runs.bounded_read import RefusedFile, open_file, read_lines, read_small
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import reason, write_durably
from hpctrain.runs.discovery import nearby
from hpctrain.runs.file_formats import require_known
from hpctrain.runs.lock.lease import holder_of
from hpctrain.runs.lock.owner import Holder
from hpctrain.runs.metrics.jsonl import MEASURED, Line, parse
from hpctrain.runs.metrics.metrics_file import checked, shown
from hpctrain.runs.metrics.reverse_reader import newest_first
from hpctrain.runs.resume_warnings import read_warnings
from hpctrain.runs.run_folder import RunFolder, cannot_write, log_path
from hpctrain.runs.status import Status, is_running, misfits, read_status
from hpctrain.runs.text_escaping import one_line
from hpctrain.units import size_text, time_text

_MEANINGS = {
    errors.EXIT_COMPLETE: "complete",
    errors.EXIT_DATA: "data are missing or damaged; the log names the file",
    errors.EXIT_BACKEND: "a library, launcher or device is missing; the log says which",
    errors.EXIT_INTERNAL: "an exception, inf or NaN in training, or a stalled run; see the log",
    errors.EXIT_PROCESS_LOST: "a node or process died; --resume auto resumes, as job scripts do",
    errors.EXIT_CANNOT_WRITE: "no space for the run folder; free some, then use --resume auto",
    errors.EXIT_STOPPED: "stopped early with a checkpoint; --resume auto resumes",
    errors.EXIT_CONFIG: "a mistake in the configuration; the log names the key",
}
_BEFORE_MESSAGE = re.compile(r"[\d-]+ [\d:,]+ [A-Z]+ +|hpctrain\.errors\.")
_SEARCHED_BYTES = 1 << 26
_MAX_METRICS = 20
"""The maximum number of user-defined metrics in one row of `hpctrain status`."""


def status(path: Path) -> str:
    """Format a run's state, progress, metrics and checkpoints for `hpctrain status`. Local.

    Raises:
        UsageError: There is no run at `path`. The message suggests runs nearby.
    """
    if owner := _starting(path):
        state = f"starting, its first step is still to come ({owner})"
        return f"run    {one_line(path)}\nstate  {one_line(state)}"
    run_status = _status_of(path)
    require_known(path / "metrics.jsonl", "metrics.jsonl")
    line = last_line(path / "metrics.jsonl", "step")
    rows = [
        ("run", str(path)),
        ("state", _state_text(path, run_status)),
        _reached(run_status, line),
    ]
    rows += _last_lines(path / "metrics.jsonl", line)
    saved = manifest.checkpoints(path / "checkpoints")
    if saved:
        age = age_text(saved[0].stat().st_mtime)
        rows.append(("checkpoint", f"{saved[0].name} ({age} ago), {len(saved)} kept"))
    else:
        rows.append(("checkpoint", "none"))
    if run_status.exit_code is not None:
        rows.append(("exit code", _meaning(path, run_status.exit_code)))
        if run_status.exit_code and (message := _last_said(path, run_status.rank)):
            rows.append(("log", message))
    if run_status.job_id:
        rows.append(("job", run_status.job_id))
    rows += [("warning", text) for _, text in read_warnings(path)]
    width = max(len(name) for name, _ in rows)
    return "\n".join(
        f"{name:<{width}}  {_folded(one_line(text), width + 2)}" for name, text in rows
    )


def _meaning(path: Path, exit_code: int) -> str:
    """Format an exit code with its meaning for this run and advice on how to continue."""
    signal = exit_code - 128
    fallback = f"killed by signal {signal}" if signal > 0 else "the program's own; see the log"
    resume_hint = "the same command" if is_script(path) else "--resume auto"
    meaning = _MEANINGS.get(exit_code, fallback).replace("--resume auto", resume_hint)
    return f"{exit_code}: {meaning}"


def _last_said(path: Path, rank: int) -> str:
    """Return the last line of a rank's log, without time and level. It explains an early exit."""
    try:
        message = _BEFORE_MESSAGE.sub("", logs(path, rank, lines=1))
        return f"rank {rank}: {message}" if rank else message
    except UsageError:
        return ""


def _folded(text: str, indent: int) -> str:
    """Wrap text to the terminal's width with a hanging indent, if stdout is a terminal."""
    if not sys.stdout.isatty():
        return text
    width = max(shutil.get_terminal_size().columns - indent, 24)
    return f"\n{' ' * indent}".join(
        textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    )


def last_step(path: Path) -> int:
    """Return the last step that a run's status or metrics log reports, or 0. Local."""
    run_status, line = read_status(path), last_line(path / "metrics.jsonl", "step")
    return max(run_status.step if run_status else 0, line["step"] if line else 0)


def evaluated(path: Path) -> dict[str, float]:
    """Return the built-in metrics, such as `loss`, of a run's last evaluation. Local."""
    line = last_line(path / "metrics.jsonl", "eval") or {}
    return {name: line[name] for name in MEASURED if line.get(name) is not None}


def stop(path: Path) -> str:
    """Create the STOP file, which makes a run write a checkpoint and exit with code 75. Local.

    Returns:
        A confirmation to print.

    Raises:
        UsageError: There is no run, or it is not running.
        WriteError: The folder cannot be written.
    """
    if not _starting(path):
        run_status = _status_of(path)
        state = _state_text(path, run_status)
        if run_status.state != "running":
            raise UsageError(f"{path}: is not running ({state}); nothing to stop")
        if is_running(run_status) is False:
            raise UsageError(f"{path}: nothing to stop; {state}")
    folder = RunFolder(path)
    try:
        write_durably(folder.stop_file, b"")
    except OSError as error:
        raise cannot_write(folder.stop_file, error) from None
    return f"{one_line(path)}: asked to stop; it checkpoints after this step and exits with 75"


def logs(path: Path, rank: int = 0, lines: int = 40) -> str:
    """Return the last lines of one rank's log file. Local.

    Raises:
        UsageError: There is no run, or that rank has no log. The message lists the ranks that do.
    """
    file = log_path(path, rank)
    try:
        with open_file(file) as log:
            text = b"".join(deque(read_lines(log), lines)).decode("utf-8", "replace")
        return re.sub(r"\r\n?", "\n", text).rstrip("\n")
    except RefusedFile:
        raise
    except OSError:
        _status_of(path)
        names = sorted(other.stem for other in file.parent.glob("rank-*.log"))
        numbers = (name.removeprefix("rank-") for name in names)
        ranks = [str(int(number)) for number in numbers if number.isdecimal()]
        hint = f"there are logs of rank {', '.join(ranks)}" if ranks else "there are no logs"
        raise UsageError(f"{path}: no log of rank {rank}; {hint}") from None


def _starting(path: Path) -> Holder | None:
    """Return the run's lock owner if it has not written status.json yet, as while data loads."""
    owner, run_status = holder_of(path), read_status(path)
    if owner and run_status and (run_status.host, run_status.pid) == (owner.host, owner.pid):
        return None
    return owner


def _status_of(path: Path) -> Status:
    """Read a run's status.json, or raise an error that explains why it cannot be read."""
    run_status = read_status(path)
    if run_status is not None:
        return run_status
    if (file := path / "status.json").exists():
        raise DataError(
            f"{file}: {_problem(file)}. Metrics and checkpoints do not need it, and a launch with "
            f"--out {quote(str(path))} --resume auto rewrites it"
        )
    problem = "is not a run folder (no status.json)" if path.is_dir() else "does not exist"
    raise UsageError(f"{path}: {problem}; {nearby(path)}")


def _problem(file: Path) -> str:
    try:
        content = json.loads(read_small(file))
    except RefusedFile as error:
        return str(error).removeprefix(f"{file}: ")
    except OSError as error:
        return f"cannot be read: {reason(error)}"
    except (ValueError, RecursionError) as error:
        return f"is damaged ({error})"
    return f"is damaged ({misfits(content) if isinstance(content, dict) else 'fields are missing'})"


def _state_text(path: Path, run_status: Status) -> str:
    if run_status.state != "running":
        return f"{run_status.state} (attempt {run_status.attempt})"
    process = f"process {run_status.pid} on {run_status.host}"
    alive = is_running(run_status)
    if alive is None:
        return f"running at its last update (attempt {run_status.attempt}, {process})"
    if alive:
        return f"running (attempt {run_status.attempt}, {process})"
    return f"killed without notice: {process} is gone; start it again with " + (
        "the same command" if is_script(path) else f"--out {quote(str(path))} --resume auto"
    )


def is_script(path: Path) -> bool:
    """Return True if the run belongs to a custom training loop, which writes no config.toml."""
    return (path / "env.json").exists() and not (path / "config.toml").exists()


def _reached(run_status: Status, line: Line | None) -> tuple[str, str]:
    """Return the row with the run's step, epoch and samples, from the newer of two sources.

    The last line of metrics.jsonl can be ahead of status.json, which is written only every few
    seconds and not when a run is killed.
    """
    step, samples, epoch, updated_s = (
        run_status.step,
        run_status.samples,
        run_status.epoch,
        run_status.updated_s,
    )
    if line and line["step"] > step:
        step, samples, epoch = line["step"], line.get("samples") or 0, line.get("epoch") or 0.0
        updated_s = line.get("time_s") or updated_s
    text = f"{step:,}"
    if epoch or samples or not step:  # a loop without a loader has none
        text += f", epoch {epoch:.2f}"
    if samples or not step:
        text += f", {samples:,} samples"
    return "step", f"{text} ({age_text(updated_s)} ago)"


def _last_lines(metrics_path: Path, step: Line | None) -> list[tuple[str, str]]:
    """Return rows for the latest training and validation metrics, traffic and changed settings."""
    rows = []
    for line, name in ((step, "training"), (last_line(metrics_path, "eval"), "evaluation")):
        if line:
            rows.append((name, f"{', '.join(_numbers(line))} (step {line['step']:,})"))
    if step and step.get("bytes_sent_intra") is not None:
        inside, between = step["bytes_sent_intra"], step.get("bytes_sent_inter") or 0
        source = f" ({step['bytes_source']})" if step.get("bytes_source") else ""
        text = f"{size_text(inside)} inside nodes, {size_text(between)} between nodes{source}"
        rows.append(("sent a step", text))
    if line := last_line(metrics_path, "note", word='"settings": ['):
        rows.append(("changed", str(line.get("text"))))
    return rows


def _numbers(line: Line) -> list[str]:
    """Format the metrics and the throughput in a step or evaluation line of metrics.jsonl."""
    custom, non_finite = line.get("metrics") or {}, line.get("non_finite") or {}
    metrics = {name: (line.get(name), non_finite.get(name)) for name in (*MEASURED, "lr")}
    for name, value in islice(custom.items(), _MAX_METRICS):
        metrics[str(name)] = value, non_finite.get(f"metrics.{name}")
    parts = [
        f"{name} {shown(name, value) if isinstance(value, int | float) else other}"
        for name, (value, other) in metrics.items()
        if value is not None or other
    ]
    if len(custom) > _MAX_METRICS:
        parts.append(f"{len(custom) - _MAX_METRICS:,} more metrics in `hpctrain report`")
    if line.get("step_s"):
        parts.append(f"{time_text(line['step_s'])} a step")
    if line.get("samples_per_s"):
        parts.append(f"{line['samples_per_s']:,.0f} samples/s")
    return parts


def last_line(path: Path, kind: str, up_to: float = math.inf, *, word: str = "") -> Line | None:
    """Return the last line of the given kind in metrics.jsonl, or None if there is none. Local.

    The last 64 MiB are searched, because evaluations can be far apart.

    Args:
        path: The metrics file, which may be missing.
        kind: The line's kind, such as "step" or "eval".
        up_to: Lines of later steps are ignored.
        word: A substring that the raw line must contain; by default the quoted kind.
    """
    try:
        for _, raw in newest_first(path, (word or f'"{kind}"').encode(), _SEARCHED_BYTES):
            line = checked(parse(raw))
            if line and line.get("kind") == kind and line.get("step", 0) <= up_to:
                return line
    except OSError:
        pass  # a run that was killed before its first line
    return None


def age_text(then_s: float) -> str:
    """Format the time elapsed since a Unix timestamp, such as "5 min". Local."""
    seconds = max(time.time() - then_s, 0.0)
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
