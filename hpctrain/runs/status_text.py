"""What `hpctrain status`, `stop` and `logs` print about a run folder. No torch, no MPI, no rich."""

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

from hpctrain.errors import (
    EXIT_BACKEND,
    EXIT_CANNOT_WRITE,
    EXIT_COMPLETE,
    EXIT_CONFIG,
    EXIT_DATA,
    EXIT_INTERNAL,
    EXIT_PROCESS_LOST,
    EXIT_STOPPED,
    DataError,
    UsageError,
)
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
    EXIT_COMPLETE: "complete",
    EXIT_DATA: "data are missing or damaged; the log names the file",
    EXIT_BACKEND: "a library, launcher or device is missing; the log says which",
    EXIT_INTERNAL: "an exception, inf or NaN in the training, or a stalled run; see the log",
    EXIT_PROCESS_LOST: "a node or a process was lost; --resume auto resumes, as job scripts do",
    EXIT_CANNOT_WRITE: "no room for the run folder; free some, then --resume auto",
    EXIT_STOPPED: "stopped early, and saved; --resume auto goes on",
    EXIT_CONFIG: "a mistake in the configuration; the log names the key",
}
_BEFORE_MESSAGE = re.compile(r"[\d-]+ [\d:,]+ [A-Z]+ +|hpctrain\.errors\.")
_SEARCHED_BYTES = 1 << 26
_MAX_METRICS = 20
"""Of a user's own metrics in a row of `status`."""


def status(path: Path) -> str:
    """Where a run stands, as aligned lines. Local.

    Raises:
        UsageError: there is no run; names those nearby.
    """
    if holder := _starting(path):
        state = f"starting, its first step is still to come ({holder})"
        return f"run    {one_line(path)}\nstate  {one_line(state)}"
    found = _status_of(path)
    require_known(path / "metrics.jsonl", "metrics.jsonl")
    line = last_line(path / "metrics.jsonl", "step")
    rows = [("run", str(path)), ("state", _state_text(path, found)), _reached(found, line)]
    rows += _last_lines(path / "metrics.jsonl", line)
    saved = manifest.checkpoints(path / "checkpoints")
    if saved:
        age = age_text(saved[0].stat().st_mtime)
        rows.append(("checkpoint", f"{saved[0].name} ({age} ago), {len(saved)} kept"))
    else:
        rows.append(("checkpoint", "none"))
    if found.exit_code is not None:
        rows.append(("exit code", _meaning(path, found.exit_code)))
        if found.exit_code and (said := _last_said(path, found.rank)):
            rows.append(("log", said))
    if found.job_id:
        rows.append(("job", found.job_id))
    rows += [("warning", text) for _, text in read_warnings(path)]
    width = max(len(name) for name, _ in rows)
    return "\n".join(
        f"{name:<{width}}  {_folded(one_line(text), width + 2)}" for name, text in rows
    )


def _meaning(path: Path, exit_code: int) -> str:
    """An exit code, and what it says of this run."""
    signal = exit_code - 128
    other = f"killed by signal {signal}" if signal > 0 else "the program's own; see the log"
    again = "the same command" if is_script(path) else "--resume auto"
    meaning = _MEANINGS.get(exit_code, other).replace("--resume auto", again)
    return f"{exit_code}: {meaning}"


def _last_said(path: Path, rank: int) -> str:
    """The end of a rank's log, which says why a run ended early, without time and level."""
    try:
        said = _BEFORE_MESSAGE.sub("", logs(path, rank, lines=1))
        return f"rank {rank}: {said}" if rank else said
    except UsageError:
        return ""


def _folded(text: str, indent: int) -> str:
    """Text that fits a person's terminal, beside what stands left of it; else one line."""
    if not sys.stdout.isatty():
        return text
    width = max(shutil.get_terminal_size().columns - indent, 24)
    return f"\n{' ' * indent}".join(
        textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    )


def last_step(path: Path) -> int:
    """Return the last step that a run's status or metrics log reports, or 0. Local."""
    found, line = read_status(path), last_line(path / "metrics.jsonl", "step")
    return max(found.step if found else 0, line["step"] if line else 0)


def evaluated(path: Path) -> dict[str, float]:
    """What hpctrain itself measured in a run's last evaluation, such as `loss`. Local."""
    line = last_line(path / "metrics.jsonl", "eval") or {}
    return {name: line[name] for name in MEASURED if line.get(name) is not None}


def stop(path: Path) -> str:
    """Ask a run to save and exit with 75 by its STOP file; what happens next, in words. Local.

    Raises:
        UsageError: there is no run, or it is not running.
        WriteError: the folder cannot be written.
    """
    if not _starting(path):
        found = _status_of(path)
        state = _state_text(path, found)
        if found.state != "running":
            raise UsageError(f"{path}: is not running ({state}); nothing to stop")
        if is_running(found) is False:
            raise UsageError(f"{path}: nothing to stop; {state}")
    folder = RunFolder(path)
    try:
        write_durably(folder.stop_file, b"")
    except OSError as error:
        raise cannot_write(folder.stop_file, error) from None
    return f"{one_line(path)}: asked to stop; it saves after the present step and exits with 75"


def logs(path: Path, rank: int = 0, lines: int = 40) -> str:
    """The last lines of one rank's log. Local.

    Raises:
        UsageError: there is no run, or no log of that rank; names the ranks that have one.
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
        have = f"there are logs of rank {', '.join(ranks)}" if ranks else "there are no logs"
        raise UsageError(f"{path}: no log of rank {rank}; {have}") from None


def _starting(path: Path) -> Holder | None:
    """Who has claimed the run and not yet written its status, as while data load."""
    holder, found = holder_of(path), read_status(path)
    if holder and found and (found.host, found.pid) == (holder.host, holder.pid):
        return None
    return holder


def _status_of(path: Path) -> Status:
    found = read_status(path)
    if found is not None:
        return found
    if (file := path / "status.json").exists():
        raise DataError(
            f"{file}: {_problem(file)}. Record and checkpoints do not need it, and a start with "
            f"--out {quote(str(path))} --resume auto writes it anew"
        )
    what = "is no run folder (no status.json)" if path.is_dir() else "does not exist"
    raise UsageError(f"{path}: {what}; {nearby(path)}")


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


def _state_text(path: Path, found: Status) -> str:
    if found.state != "running":
        return f"{found.state} (attempt {found.attempt})"
    process = f"process {found.pid} on {found.host}"
    alive = is_running(found)
    if alive is None:
        return f"running when last heard of (attempt {found.attempt}, {process})"
    if alive:
        return f"running (attempt {found.attempt}, {process})"
    return f"killed without a word: {process} is gone; start it again with " + (
        "the same command" if is_script(path) else f"--out {quote(str(path))} --resume auto"
    )


def is_script(path: Path) -> bool:
    """Whether a run is that of a script with a loop of its own, which has no configuration."""
    return (path / "env.json").exists() and not (path / "config.toml").exists()


def _reached(found: Status, line: Line | None) -> tuple[str, str]:
    """How far a run is: status.json is written every few seconds, and not when a run is killed."""
    step, samples, epoch, told_s = found.step, found.samples, found.epoch, found.updated_s
    if line and line["step"] > step:
        step, samples, epoch = line["step"], line.get("samples") or 0, line.get("epoch") or 0.0
        told_s = line.get("time_s") or told_s
    text = f"{step:,}"
    if epoch or samples or not step:  # a loop without a loader has none
        text += f", epoch {epoch:.2f}"
    if samples or not step:
        text += f", {samples:,} samples"
    return "step", f"{text} ({age_text(told_s)} ago)"


def _last_lines(record: Path, step: Line | None) -> list[tuple[str, str]]:
    rows = []
    for line, name in ((step, "training"), (last_line(record, "eval"), "evaluation")):
        if line:
            rows.append((name, f"{', '.join(_numbers(line))} (step {line['step']:,})"))
    if step and step.get("bytes_sent_intra") is not None:
        inside, between = step["bytes_sent_intra"], step.get("bytes_sent_inter") or 0
        source = f" ({step['bytes_source']})" if step.get("bytes_source") else ""
        text = f"{size_text(inside)} inside nodes, {size_text(between)} between nodes{source}"
        rows.append(("sent a step", text))
    if line := last_line(record, "note", word='"settings": ['):
        rows.append(("changed", str(line.get("text"))))
    return rows


def _numbers(line: Line) -> list[str]:
    """What a step's or an evaluation's line says of the model and the speed, in words."""
    own, odd = line.get("metrics") or {}, line.get("non_finite") or {}
    found = {name: (line.get(name), odd.get(name)) for name in (*MEASURED, "lr")}
    for name, value in islice(own.items(), _MAX_METRICS):
        found[str(name)] = value, odd.get(f"metrics.{name}")
    told = [
        f"{name} {shown(name, value) if isinstance(value, int | float) else other}"
        for name, (value, other) in found.items()
        if value is not None or other
    ]
    if len(own) > _MAX_METRICS:
        told.append(f"{len(own) - _MAX_METRICS:,} more metrics in `hpctrain report`")
    if line.get("step_s"):
        told.append(f"{time_text(line['step_s'])} a step")
    if line.get("samples_per_s"):
        told.append(f"{line['samples_per_s']:,.0f} samples/s")
    return told


def last_line(record: Path, kind: str, up_to: float = math.inf, *, word: str = "") -> Line | None:
    """The last line of a kind in the record's last 64 MiB: evaluations can be far apart. Local.

    Args:
        record: The file; it may be missing.
        kind: Of the line.
        up_to: Lines of later steps do not count.
        word: Stands in the line, letter by letter; by default its kind.
    """
    try:
        for _, raw in newest_first(record, (word or f'"{kind}"').encode(), _SEARCHED_BYTES):
            line = checked(parse(raw))
            if line and line.get("kind") == kind and line.get("step", 0) <= up_to:
                return line
    except OSError:
        pass  # a run that was killed before its first line
    return None


def age_text(then_s: float) -> str:
    """How long ago that was, in words. Local."""
    seconds = max(time.time() - then_s, 0.0)
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
