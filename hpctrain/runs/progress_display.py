"""Rank 0's console output during a run: header, progress bar or plain lines, and final summary."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hpctrain.noise.noise_formatting import format_noise_estimate, format_sample_efficiency
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.runs.metrics.jsonl import EVAL_METRICS, Line
from hpctrain.runs.metrics.metrics_file import format_metric
from hpctrain.runs.text_escaping import escape_to_single_line
from hpctrain.units import format_bytes, format_hms

if TYPE_CHECKING:  # a script has no display, and starts sooner without rich
    from rich.console import Console
    from rich.progress import Progress

    from hpctrain.runs.terminal_output import DisplayMode

_WASTEFUL_BATCH_FACTOR = 4
"""A batch above this multiple of the gradient diversity is reported as too large."""
_MIN_SYNC_SHARE = 1e-3
"""The summary leaves out synchronization if it takes a smaller share of the time."""


@dataclass(frozen=True)
class RunSummary:
    """The final metrics, timings and bytes sent that are printed when training ends."""

    results: dict[str, float]
    """The last evaluation's metrics: loss, accuracy or rmse, and user-defined ones."""
    steps: int
    """The steps of the whole run. Like the fields below, it covers all attempts."""
    samples: int
    duration_s: float
    """The time spent in training steps, without evaluations."""
    compute_s: float
    exchange_s: float
    sync_s: float
    input_s: float
    bytes_sent_intra: int | None
    bytes_sent_inter: int | None
    bytes_source: str | None
    folder: str
    next_steps: Sequence[str] = ()
    """Suggestions for what to try next, one command or sentence each."""
    after_step: int = 0
    """The step after which samples, seconds and bytes are counted, if earlier lines are missing."""
    best_model: str = ""
    """The file, step and value of the model that `evaluate.keep_best` has kept, if any."""
    account: Sequence[str] = ()
    """The lines that say where the run's node-hours went."""
    bytes_between_groups: int = 0


class ProgressDisplay:
    """Prints training progress as a live bar or as plain lines. Does nothing on ranks other than 0.

    Use it as a context manager around the training loop.

    Args:
        console: The result of `make_console`; None on ranks other than 0.
        display: The result of `choose_progress_display`.
        fraction: The fraction of the run that is complete when this attempt starts.
        total_steps: None if the run's length is not given in steps.
        plain_every_s: The minimum number of seconds between two plain lines.
    """

    def __init__(
        self,
        console: Console | None,
        display: DisplayMode,
        *,
        fraction: float = 0.0,
        total_steps: int | None = None,
        plain_every_s: float = 5.0,
    ) -> None:
        self._console = console
        self._display: DisplayMode = display if console else "none"
        self._total_steps = total_steps
        self._every_s = plain_every_s
        self._first_fraction = fraction
        self._start_s = time.monotonic()
        self._last_print_s = float("-inf")
        self._line: Line = {}
        self._bar: Progress | None = None
        if console and self._display == "bar":
            from rich.progress import BarColumn, Progress, TextColumn

            columns = (BarColumn(bar_width=24), TextColumn("{task.description}"))
            self._bar = Progress(*columns, console=console, refresh_per_second=4, expand=False)
            self._bar.update(self._bar.add_task("starting", total=1.0), completed=fraction)

    def __enter__(self) -> ProgressDisplay:
        if self._bar:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar:
            self._bar.stop()

    def print_lines(self, lines: Sequence[str]) -> None:
        """Print lines of text, such as the startup header, unless the display is off."""
        if self._console and self._display != "none":
            for line in lines:
                self._console.print(line, soft_wrap=True)

    def show_metrics(self, line: Line) -> None:
        """Show a metrics record on the console.

        A training step's metrics appear with the next progress update. Evaluations, checkpoints and
        messages are printed at once.
        """
        if line["kind"] == "step":
            self._line = line
        else:
            self.print_lines([escape_to_single_line(format_log_event(line))])

    def update(self, step: int, fraction: float) -> None:
        """Advance the progress bar, or print a progress line if one is due.

        Call it after every step, with the completed `fraction` of the run.
        """
        if self._display == "none":
            return
        now = time.monotonic()
        eta_s = self._estimate_eta_s(now, fraction)
        if self._bar:
            text = format_progress_line(step, self._total_steps, self._line, eta_s)
            self._bar.update(self._bar.task_ids[0], completed=fraction, description=text)
        elif self._line and now - self._last_print_s >= self._every_s:
            self._last_print_s = now
            text = format_progress_line(step, self._total_steps, self._line, eta_s)
            self.print_lines([text])
            self._line = {"kind": "step"}  # do not repeat these metrics under a later step

    def print_summary(self, summary: RunSummary) -> None:
        """Print the final summary table of the run, even with `progress = "none"`."""
        if self._console is None:
            return
        from rich.table import Table

        grid = Table(show_header=False, pad_edge=True)
        for name, value in build_summary_rows(summary):
            grid.add_row(name, value)
        self._console.print(grid)
        for line in summary.account:
            self._console.print(line, soft_wrap=True)
        self._console.print(f"run folder: {escape_to_single_line(summary.folder)}", soft_wrap=True)
        for position, text in enumerate(summary.next_steps):
            prefix = "next: " if position == 0 else "      "
            self._console.print(prefix + escape_to_single_line(text), soft_wrap=True)

    def _estimate_eta_s(self, now: float, fraction: float) -> float | None:
        gained = fraction - self._first_fraction
        return (now - self._start_s) * (1 - fraction) / gained if gained > 0 else None


def format_progress_line(
    step: int, total_steps: int | None, line: Line, eta_s: float | None
) -> str:
    """Format a progress line: the step, the metrics of the last logged step, and the ETA."""
    parts = [f"step {step}" + (f"/{total_steps}" if total_steps else "")]
    for field, pattern in _STEP_FIELDS.items():
        if line.get(field) is not None:
            value = format_metric(field, line[field]) if field == "accuracy" else line[field]
            parts.append(pattern.format(value))
    if line.get("step_s") and line.get("exchange_s") is not None:
        parts.append(f"exchange {line['exchange_s'] / line['step_s']:.0%}")
    if eta_s is not None:
        parts.append(f"eta {format_hms(eta_s)}")
    return " ".join(parts) + _format_gradient_noise(line)


def _format_gradient_noise(line: Line) -> str:
    """Format the batch size and the gradient noise estimate for a progress line.

    An example is " | batch 512 | B_S 3.1k [2.2k-4.6k] | ...".
    """
    if line.get("bs_low") is None:
        return ""
    batch = line["batch_global"]
    parts = [f"batch {batch}"]
    b_s = line["bs_bound"]
    high = line["bs_high"]
    noise = NoiseEstimate(
        b_s=math.nan if b_s is None else b_s,
        low=line["bs_low"],
        high=math.inf if high is None else high,
        resolved=b_s is not None,
        s2=line["noise_s2"],
        mu2=line["noise_mu2"],
        steps=line["step"],
    )
    parts += [format_noise_estimate(noise), format_sample_efficiency(noise, batch)]
    if noise.resolved and batch > _WASTEFUL_BATCH_FACTOR * noise.b_s:
        parts[-1] += " (a smaller batch would need fewer samples)"
    if line["measure_share"] is not None:
        # The share is None if the noise is measured on a fixed schedule, which is not timed.
        parts.append(f"measuring takes {line['measure_share']:.1%}")
    return "".join(f" | {part}" for part in parts)


_STEP_FIELDS = {
    "epoch": "epoch {:.1f}",
    "loss": "loss {:.4g}",
    "accuracy": "accuracy {}",
    "lr": "lr {:.4g}",
    "samples_per_s": "{:.0f} samples/s",
    "tokens_per_s": "{:.0f} tokens/s",
}


def format_log_event(line: Line) -> str:
    """Format an evaluation, checkpoint or note line of metrics.jsonl for the console."""
    if line["kind"] == "eval":
        custom = line.get("metrics") or {}
        measured = _format_metrics({key: line.get(key) for key in EVAL_METRICS} | custom)
        duration = f" ({line['eval_s']:.1f} s)" if line.get("eval_s") is not None else ""
        best = " (the best so far)" if line.get("since_best") == 0 else ""
        return f"evaluation at step {line['step']}: {measured}{best}{duration}"
    if line["kind"] == "checkpoint":
        head = f"checkpoint of step {line['saved_step']}"
        if not line["ok"]:
            return f"{head} FAILED: {line['reason']}"
        stall_ms = 1e3 * line["stall_s"]
        return f"{head} on disk after {line['save_s']:.1f} s; training stalled {stall_ms:.1f} ms"
    return str(line["text"])


def _evaluation_summary_rows(results: Mapping[str, float]) -> list[tuple[str, str]]:
    """Return the rows of the end-of-training summary table that show the validation metrics.

    If the model replicas were also evaluated separately, as in local SGD, their range follows the
    value of the averaged model.
    """
    rows = []
    for name in [name for name in results if not name.startswith(("replica_", "leader_"))]:
        if name.startswith("persistence_") and name.removeprefix("persistence_") in results:
            continue
        text = format_metric(name, results[name])
        if (persistence := results.get(f"persistence_{name}")) is not None:
            text += f" (persistence {format_metric(name, persistence)})"
        rows.append((f"validation {name}", text))
        if f"replica_{name}_mean" in results:
            values = (results[f"replica_{name}_{stat}"] for stat in ("min", "mean", "max"))
            low, mean, high = (format_metric(name, value) for value in values)
            text = f"{low} to {high}, mean {mean}"
            if f"leader_{name}" in results:
                text += f"; leader {format_metric(name, results[f'leader_{name}'])}"
            rows.append((f"{name} of replicas", text))
    return rows


def build_summary_rows(summary: RunSummary) -> list[tuple[str, str]]:
    """Return the label and value of each row in the run's final summary table."""
    rows = _evaluation_summary_rows(summary.results)
    if summary.best_model:
        rows.append(("best model", summary.best_model))
    duration_s = summary.duration_s
    if summary.steps and duration_s > 0:
        speed = f"{summary.samples / duration_s:,.0f} samples/s, {summary.steps:,} steps"
        parts = {"compute": summary.compute_s, "exchange": summary.exchange_s}
        if summary.sync_s >= _MIN_SYNC_SHARE * duration_s:
            parts["sync"] = summary.sync_s
        parts["input"] = summary.input_s
        parts["other"] = max(duration_s - sum(parts.values()), 0.0)
        shares = ", ".join(f"{name} {part / duration_s:.0%}" for name, part in parts.items())
        rows += [("speed", speed), ("time", f"{format_hms(duration_s)}: {shares}")]
    sent = (summary.bytes_sent_intra, summary.bytes_sent_inter)
    intra, inter = ("unknown" if n is None else format_bytes(n) for n in sent)
    source = f" ({summary.bytes_source})" if summary.bytes_source else ""
    rows.append(("bytes sent", f"{intra} inside nodes, {inter} between nodes{source}"))
    if summary.bytes_between_groups:
        rows.append(
            ("between groups", f"{format_bytes(summary.bytes_between_groups)} of gradients")
        )
    if summary.after_step:
        text = f"steps 1 to {summary.after_step:,}, which metrics.jsonl lacks"
        rows.append(("not counted", text))
    return rows


def format_batch_split(batch_global: int, size: int) -> str:
    """Format how the batch is split over ranks: "batch_global 1,024 = 8 ranks x 128"."""
    per_rank, remainder = divmod(batch_global, size)
    ranks = f"{size} rank{'s' if size > 1 else ''} x {per_rank:,}"
    return f"batch_global {batch_global:,} = {ranks}" + (f" + {remainder}" if remainder else "")


def _format_metrics(values: dict[str, float | None]) -> str:
    return " ".join(f"{k} {format_metric(k, v)}" for k, v in values.items() if v is not None)
