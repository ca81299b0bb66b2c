"""Renders a self-contained HTML report with the charts, tables and settings of runs.

The page has no scripts and needs no network.
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from html import escape
from pathlib import Path

import numpy as np

from hpctrain.analysis.report import run_comparison
from hpctrain.analysis.report.account_section import render_accounts
from hpctrain.analysis.report.chart_titles import replica_sync_chart_titles
from hpctrain.analysis.report.charts import COLORS, ChartCurve, render_chart
from hpctrain.analysis.report.html_elements import render_table, wrap_in_figure
from hpctrain.analysis.report.run_comparison import format_name_list, format_number
from hpctrain.analysis.report.run_history import AXES, Columns, Pair, RunHistory
from hpctrain.config.secrets import redact_config_text
from hpctrain.errors import escape_control_chars
from hpctrain.runs.metrics.jsonl import EVAL_METRICS
from hpctrain.runs.text_escaping import escape_to_single_line
from hpctrain.units import choose_size_unit

STYLE = Path(__file__).with_name("page.css")
_TABLE_ROWS = 12
"""Number of rows in the data table under a chart."""
_MAX_SYNC_CHARTS = 12
_MAX_NOTES = 40
MAX_CHARTED = 24
_MAX_ON_ALL_AXES = 4
"""Limits on custom metrics: how many get a chart, and how many get one for each x axis."""
_MAX_HEADING_CHARS = 9
_MIN_LOG_SPAN = 4
_EMPTY = np.empty(0)
_CUSTOM_COLUMN = "own"

Runs = list[RunHistory]
SeriesGetter = Callable[[RunHistory], Pair]
ColumnsGetter = Callable[[RunHistory], Columns]


def render_html_report(
    histories: Sequence[RunHistory], settings: Sequence[str], by: str = ""
) -> str:
    """Render the complete HTML report of one or more runs.

    Args:
        histories: At least one run.
        settings: The text of each run's configuration; may be empty.
        by: The metric by which runs are compared; "" for the default.

    Raises:
        BackendError: matplotlib is not installed.
    """
    runs = list(histories)
    unit, n_bytes = choose_size_unit(1e9 * max(_x_axis_max(run, "gigabytes") for run in runs))
    runs = [run.with_traffic_between_nodes() for run in runs]
    title = runs[0].name if len(runs) == 1 else f"{len(runs)} runs"
    now = datetime.datetime.now().astimezone().strftime("%Y-%m-%d %H:%M %Z")
    custom = _list_custom_metrics(runs, by)
    sync = list(dict.fromkeys(name for run in runs for name in run.sync_metrics))
    body = [
        f"<header><h1>{escape(title)}</h1><p>Written by hpctrain report, {now}</p></header>",
        _render_comparison_table(runs, by),
        *_render_settings_diff(runs),
        _render_chart_controls(runs, unit),
        *_render_setting_changes(runs),
        '<section class="charts" aria-label="Charts">',
        *_render_charts(runs, (unit, 1e9 / n_bytes), custom[:MAX_CHARTED], sync[:_MAX_SYNC_CHARTS]),
        "</section>",
        *_render_omitted_note([name for name, _ in custom[MAX_CHARTED:]], sync[_MAX_SYNC_CHARTS:]),
        *render_accounts(runs),
        *_render_logged_notes(runs),
        *(_render_config(run, text) for run, text in zip(runs, settings, strict=True) if text),
    ]
    content = "\n".join(body)
    return escape_control_chars(
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{escape(title)}</title>\n<style>\n{STYLE.read_text('utf-8')}</style>\n</head>\n"
        f"<body>\n<main>\n{content}\n</main>\n</body>\n</html>\n"
    )


def _legend_swatch(number: int) -> str:
    """Return the HTML of a legend marker: a short line in the color and style of a run."""
    styles = ("solid", "dashed", "dotted")  # the next one is used when the colors run out
    line = styles[min(number // COLORS, len(styles) - 1)]
    return f'<i class="line" style="border-top: .25rem {line} var(--line-{number % COLORS})"></i>'


def _render_comparison_table(runs: Runs, by: str) -> str:
    heads, rows = run_comparison.build_comparison_table(runs, by, settings=False)
    cells = [[escape(text) for text in row] for row in rows]
    for number, row in enumerate(cells):
        row[0] = _legend_swatch(number) + row[0]
    return render_table([_wrap_heading(text) for text in heads], cells, "Runs compared")


def _render_settings_diff(runs: Runs) -> Iterator[str]:
    """Yield an HTML table of the settings in which the compared runs differ, if there are any."""
    if settings := run_comparison.settings_diff_columns(runs):
        heads = [_wrap_heading(escape_to_single_line(key)) for key in ("run", *settings)]
        names = [_legend_swatch(n) + escape(run.name) for n, run in enumerate(runs)]
        columns = [[escape(cell) for cell in cells] for cells in settings.values()]
        rows = list(zip(names, *columns, strict=True))
        title = "Settings that differ"
        yield f"<section><h2>{title}</h2>{render_table(heads, rows, title)}</section>"


def _wrap_heading(head: str) -> str:
    """Escape a table heading, and break a long one such as "steps to loss 0.1" in two lines."""
    for cut in (" to ", ".", " "):
        first, separator, rest = head.partition(cut)
        if separator and len(head) > _MAX_HEADING_CHARS:
            return f"{escape((first + cut).strip())}<br>{escape(rest)}"
    return escape(head)


def _x_axis_max(run: RunHistory, axis: str) -> float:
    """Return a run's largest value on a chart's x axis, such as steps or seconds; 0 if unknown."""
    return float(np.nan_to_num(run.steps[axis]).max(initial=0.0))


def _render_chart_controls(runs: Runs, unit: str) -> str:
    """Return the HTML controls for the x axis, the log scale and smoothing, with the legend."""
    choices = [
        f'<label><input type="radio" name="axis" id="by-{axis}"'
        f"{' checked' if axis == 'step' else ''}> {title.replace('GB', unit)}</label>"
        for axis, title in AXES.items()
        if axis == "step" or any(_x_axis_max(run, axis) for run in runs)
    ]
    toggles = [
        f'<label><input type="checkbox" id="{name}"> {text}</label>'
        for name, text in (("log", "logarithmic losses"), ("smooth", "smooth lines"))
    ]
    return (
        f'<div class="choices"><fieldset><legend>Against</legend>{"".join(choices)}</fieldset>'
        f'<fieldset aria-label="Lines">{"".join(toggles)}</fieldset>{_render_legend(runs)}</div>'
    )


def _render_legend(runs: Runs) -> str:
    """Return the HTML legend of run names, which stays in view while the page scrolls.

    Returns "" for one run, or for more runs than there are colors.
    """
    if not 1 < len(runs) <= COLORS:
        return ""
    names = "".join(f"<li>{_legend_swatch(n)}{escape(run.name)}</li>" for n, run in enumerate(runs))
    return f'<ul class="legend">{names}</ul>'


def _render_setting_changes(runs: Runs) -> Iterator[str]:
    """Yield an HTML paragraph for each change of settings, which charts mark with dotted lines."""
    for number, run in enumerate(runs):
        for _, text in run.changes:
            yield f"<p>{_legend_swatch(number)}{escape(run.name)}, dotted line: {escape(text)}</p>"


def _list_custom_metrics(runs: Runs, by: str) -> list[tuple[str, bool]]:
    """List the user-defined metrics of the runs as (name, is it a validation metric).

    Those by which the runs are compared, or their best checkpoint is chosen, come first.
    """
    names = [(name, False) for run in runs for name in run.recorded]
    names += [(name, True) for run in runs for name in run.metrics if name not in EVAL_METRICS]
    first = {name.removeprefix("-") for name in (by, *(run.best_checkpoint_metric for run in runs))}
    return sorted(dict.fromkeys(names), key=lambda metric: metric[0] not in first)


def _render_omitted_note(custom: Sequence[str], sync: Sequence[str]) -> Iterator[str]:
    if custom:
        yield (
            f"<p>The first {MAX_CHARTED} of your metrics have a chart. Not drawn: "
            f"{escape(format_name_list(custom))}. <code>--by NAME</code> draws one of them, and "
            "<code>--out FILE.csv</code> has all values.</p>"
        )
    if sync:
        yield f"<p>Not drawn, but in metrics.jsonl: {escape(format_name_list(sync))}.</p>"


def _render_charts(
    runs: Runs, sent: tuple[str, float], custom: Sequence[tuple[str, bool]], sync: list[str]
) -> Iterator[str]:
    """Yield the HTML of all charts: losses, custom metrics, speed, traffic and sync metrics."""
    unit, factor = sent
    per_axis = partial(_render_chart_per_x_axis, runs, sent=sent)
    yield from per_axis("Training loss", "loss", RunHistory.training_curves)
    if not any("accuracy" in run.metrics for run in runs):
        yield from per_axis("Training accuracy", "accuracy", RunHistory.training_curves)
    for name in EVAL_METRICS:
        yield from per_axis(f"Validation {name}", name, lambda run: run.evaluations)
    for position, (name, is_held_out) in enumerate(custom):
        title = f"{'Validation' if is_held_out else 'Recorded'} {name}"
        source = partial(_custom_metric_columns, name, is_held_out)
        if position < _MAX_ON_ALL_AXES:
            yield from per_axis(title, _CUSTOM_COLUMN, source)
        else:
            pick = partial(_custom_metric_by_step, source)
            yield from _render_figure(title, runs, pick, noisy=True)
    yield from _render_figure("Learning rate", runs, _step_series("lr"))
    yield from _render_batch_size_chart(runs)
    yield from _render_figure("Samples per second", runs, _step_series("samples_per_s"), noisy=True)
    for scope, name in (("inter", "between nodes"), ("intra", "inside nodes")):
        if any(len(run.steps[scope]) and run.steps[scope][-1] for run in runs):
            yield from _render_figure(f"{unit} sent {name}", runs, _step_series(scope, factor))
    if any((run.steps["density"] < 1.0).any() for run in runs):
        yield from _render_figure("Fraction of the gradient sent", runs, _step_series("density"))
    for name, title in replica_sync_chart_titles(sync).items():
        pick = partial(_replica_sync_metric_series, name)
        yield from _render_figure(title, runs, pick, labels=name.endswith(".leader"))


def _replica_sync_metric_series(name: str, run: RunHistory) -> Pair:
    return run.sync_metrics.get(name, (_EMPTY, _EMPTY))


def _custom_metric_columns(name: str, is_held_out: bool, run: RunHistory) -> Columns:
    """Return a user-defined metric's values with the x-axis columns to plot them against.

    The values are under a key that no built-in column uses.
    """
    if is_held_out:
        unknown = np.full(len(run.evaluations["step"]), np.nan)
        return run.evaluations | {_CUSTOM_COLUMN: run.evaluations.get(name, unknown)}
    return run.steps | {_CUSTOM_COLUMN: run.custom_metric_column(name)}


def _custom_metric_by_step(source: ColumnsGetter, run: RunHistory) -> Pair:
    columns = source(run)
    return columns["step"], columns[_CUSTOM_COLUMN]


def _step_series(name: str, factor: float = 1.0) -> SeriesGetter:
    return lambda run: (run.steps["step"], factor * run.steps[name])


def _render_chart_per_x_axis(
    runs: Runs, title: str, name: str, source: ColumnsGetter, sent: tuple[str, float]
) -> Iterator[str]:
    """Yield an HTML chart of a metric against each of steps, samples, time and bytes sent.

    The page shows the one that the reader selects.

    Args:
        runs: All runs.
        title: The chart's title.
        name: The metric's column.
        source: Returns the columns of a run that include it.
        sent: The unit of traffic, and how many of it make a GB.
    """
    unit, factor = sent
    for axis, x_label in AXES.items():
        scale = factor if axis == "gigabytes" else 1.0

        def pick(run: RunHistory, axis: str = axis, scale: float = scale) -> Pair:
            columns = source(run)
            x = scale * columns[axis]
            y = columns.get(name, _EMPTY)
            known = axis == "step" or np.nan_to_num(x).any()
            return (x, y) if len(y) and known else (_EMPTY, _EMPTY)

        unit_of_axis = x_label.replace("GB", unit)
        yield from _render_figure(title, runs, pick, unit_of_axis, axis, scale, noisy=True)


def _render_figure(
    title: str,
    runs: Runs,
    pick: SeriesGetter,
    x_label: str = "steps",
    axis: str = "",
    scale: float = 1.0,
    *,
    noisy: bool = False,
    labels: bool = False,
) -> Iterator[str]:
    """Yield a chart with its data table as HTML, or nothing if no run has values.

    Args:
        title: The chart's title.
        runs: All runs.
        pick: Returns a run's (x, y) values.
        x_label: The label of the horizontal axis.
        axis: The key in `AXES`, if the page has this chart once per axis.
        scale: The unit conversion factor of that axis.
        noisy: Also draw smoothed lines, which the page can show instead.
        labels: The y values are identifiers; see `ChartCurve`.
    """
    curves = []
    for number, run in enumerate(runs):
        marks = [scale * at for at in run.setting_change_positions(axis or "step")]
        curves.append(ChartCurve(*pick(run), number, marks=marks, noisy=noisy, labels=labels))
    shown = [curve for curve in curves if np.isfinite(curve.y).any()]
    if not shown:
        return
    svg = render_chart(shown, x_label)
    if axis and "accuracy" not in title and _should_offer_log_scale(shown):
        log = render_chart(shown, x_label, log=10)
        svg = f'<div class="linear">{svg}</div><div class="log">{log}</div>'
    numbers = _chart_data_table(runs, shown, x_label)
    yield wrap_in_figure(title, svg, _chart_alt_text(runs, shown), numbers, axis)


def _should_offer_log_scale(curves: Sequence[ChartCurve]) -> bool:
    """Return True if all values are positive and span at least a factor of `_MIN_LOG_SPAN`."""
    y = np.concatenate([curve.y[np.isfinite(curve.y)] for curve in curves])
    return bool(y.min() > 0 and y.max() >= _MIN_LOG_SPAN * y.min())


def _render_batch_size_chart(runs: Runs) -> Iterator[str]:
    """Yield a chart of the planned batch size, and of the measured gradient diversity."""
    curves = []
    batch_varies = False
    has_diversity = False
    for number, run in enumerate(runs):
        steps = run.steps
        x = steps["step"]
        batch = run.nominal_batch_sizes()
        known = batch[np.isfinite(batch)]
        if not len(known):  # a loop without a loader
            continue
        if known.max() > known.min():
            batch_varies = True
        curves.append(ChartCurve(x, batch, number, marks=run.setting_change_positions("step")))
        if np.isfinite(steps["bs_bound"]).any():
            low, high = steps["bs_low"], steps["bs_high"]
            curves.append(ChartCurve(x, steps["bs_bound"], number, low, high, dashed=True))
            has_diversity = True
    if batch_varies or has_diversity:
        title = "Batch size, and gradient diversity (dashed)" if has_diversity else "Batch size"
        suggested = runs[0].steps["batch_suggested"]
        suggested = suggested[np.isfinite(suggested)]
        if len(runs) == 1 and len(suggested):
            title += f". At the end, a batch of about {suggested[-1]:,.0f} would train fastest"
        solid = [curve for curve in curves if not curve.dashed]
        numbers = _chart_data_table(runs, solid, "steps")
        y = np.concatenate([curve.y[np.isfinite(curve.y)] for curve in curves])
        # A narrower range has too few ticks on an axis of powers of 2.
        wide = bool(y.max() >= _MIN_LOG_SPAN * y.min())
        svg = render_chart(curves, "steps", log=2 if wide else 0)
        yield wrap_in_figure(title, svg, _chart_alt_text(runs, solid), numbers, axis="")


def _chart_alt_text(runs: Runs, curves: Sequence[ChartCurve]) -> str:
    """Return a chart's text for screen readers: each run's first, last and extreme values."""
    parts = []
    for curve in curves:
        y = curve.y[np.isfinite(curve.y)]
        first, last, low, high = map(format_number, (y[0], y[-1], y.min(), y.max()))
        parts.append(f"{runs[curve.color].name}: from {first} to {last}, least {low}, most {high}")
    return "; ".join(parts)


def _chart_data_table(runs: Runs, curves: Sequence[ChartCurve], x_label: str) -> str:
    """Return an HTML table of evenly spaced points from each curve."""
    rows = []
    for curve in curves:
        run = runs[curve.color]
        finite = np.flatnonzero(np.isfinite(curve.y) & np.isfinite(curve.x))
        evenly_spaced = np.unique(np.linspace(0, len(finite) - 1, _TABLE_ROWS).astype(int))
        for row in finite[evenly_spaced]:
            rows.append([escape(run.name), *map(format_number, (curve.x[row], curve.y[row]))])
    return render_table(["run", escape(x_label), "value"], rows, "Numbers of this chart")


def _render_logged_notes(runs: Runs) -> Iterator[str]:
    rows = [
        [escape(run.name), f"{step:,}", escape(text)]
        for run in runs
        for step, text in run.notes[-_MAX_NOTES:]
    ]
    if rows:
        table = render_table(["run", "step", "remark"], rows, "Remarks")
        yield f'<section class="remarks"><h2>Remarks</h2>{table}</section>'


def _render_config(run: RunHistory, text: str) -> str:
    summary = f"<summary>Settings of {escape(run.name)}</summary>"
    return f'<details>{summary}<pre tabindex="0">{escape(redact_config_text(text))}</pre></details>'
