"""One HTML file without scripts or network: charts, tables and settings of one or several runs."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from html import escape
from pathlib import Path

import numpy as np

from hpctrain.analysis.report.chart_titles import sync_titles
from hpctrain.analysis.report.charts import COLOURS, Curve, chart
from hpctrain.analysis.report.run_comparison import compare, differing_settings, figure, listed
from hpctrain.analysis.report.run_history import AXES, Columns, History, Pair
from hpctrain.errors import printable
from hpctrain.runs.metrics.jsonl import MEASURED
from hpctrain.runs.text_escaping import one_line
from hpctrain.units import size_unit

STYLE = Path(__file__).with_name("page.css")
_SAMPLES = 12
"""Rows in the table behind a chart."""
_MOST_MEETINGS, _MOST_NOTES = 12, 40
MAX_CHARTED, _MAX_ON_ALL_AXES = 24, 4
"""Of a user's own metrics: how many have a chart, and how many of these one for each axis."""
_LONG_HEAD = 9
_NOTHING = np.empty(0)
_OWN = "own"

Pick = Callable[[History], Pair]


def page(histories: Sequence[History], settings: Sequence[str], by: str = "") -> str:
    """The whole file. Local.

    Args:
        histories: At least one run.
        settings: Text of each run's configuration; may be empty.
        by: As `compare` takes it.

    Raises:
        BackendError: matplotlib is not installed.
    """
    runs = list(histories)
    unit, n_bytes = size_unit(1e9 * max(_most(run, "gigabytes") for run in runs))
    title = runs[0].name if len(runs) == 1 else f"{len(runs)} runs"
    now = datetime.datetime.now().astimezone().strftime("%Y-%m-%d %H:%M %Z")
    own = _own_metrics(runs, by)
    meetings = list(dict.fromkeys(name for run in runs for name in run.meetings))
    body = [
        f"<header><h1>{escape(title)}</h1><p>Written by hpctrain report, {now}</p></header>",
        _comparison(runs, by),
        *_differences(runs),
        _axis_choice(runs, unit),
        *_changes(runs),
        '<section class="charts" aria-label="Charts">',
        *_charts(runs, unit, 1e9 / n_bytes, own[:MAX_CHARTED], meetings[:_MOST_MEETINGS]),
        "</section>",
        *_not_charted([name for name, _ in own[MAX_CHARTED:]], meetings[_MOST_MEETINGS:]),
        *_times(runs),
        *_notes(runs),
        *(_settings(run, text) for run, text in zip(runs, settings, strict=True) if text),
    ]
    return printable(
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{escape(title)}</title>\n<style>\n{STYLE.read_text('utf-8')}</style>\n</head>\n"
        f"<body>\n<main>\n{chr(10).join(body)}\n</main>\n</body>\n</html>\n"
    )


def _key(number: int) -> str:
    line = ("solid", "dashed", "dotted")[min(number // COLOURS, 2)]
    return f'<i class="line" style="border-top: .25rem {line} var(--line-{number % COLOURS})"></i>'


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]], caption: str) -> str:
    """Cells are HTML."""
    head = "".join(f'<th scope="col">{text}</th>' for text in heads)
    lines = [
        f'<tr><th scope="row">{row[0]}</th>{"".join(f"<td>{text}</td>" for text in row[1:])}</tr>'
        for row in rows
    ]
    return (
        f'<div class="wide" tabindex="0" role="region" aria-label="{caption}"><table>'
        f"<thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table></div>"
    )


def _comparison(runs: list[History], by: str) -> str:
    heads, rows = compare(runs, by, settings=False)
    cells = [
        [_key(number) + escape(row[0]), *map(escape, row[1:])] for number, row in enumerate(rows)
    ]
    return _table([_in_two_lines(text) for text in heads], cells, "Runs compared")


def _differences(runs: list[History]) -> Iterator[str]:
    """Yield a table of the settings that differ, if there are any."""
    if settings := differing_settings(runs):
        heads = [_in_two_lines(one_line(key)) for key in ("run", *settings)]
        rows = [
            [_key(n) + escape(run.name), *(escape(values[n]) for values in settings.values())]
            for n, run in enumerate(runs)
        ]
        title = "Settings that differ"
        yield f"<section><h2>{title}</h2>{_table(heads, rows, title)}</section>"


def _in_two_lines(head: str) -> str:
    """A long heading, such as "steps to loss 0.1" or "optimiser.momentum", as HTML."""
    for cut in (" to ", ".", " "):
        first, found, rest = head.partition(cut)
        if found and len(head) > _LONG_HEAD:
            return f"{escape((first + cut).strip())}<br>{escape(rest)}"
    return escape(head)


def _most(run: History, axis: str) -> float:
    """0 where that is not known."""
    return float(np.nan_to_num(run.steps[axis]).max(initial=0.0))


def _axis_choice(runs: list[History], unit: str) -> str:
    choices = [
        f'<label><input type="radio" name="axis" id="by-{axis}"'
        f"{' checked' if axis == 'step' else ''}> {title.replace('GB', unit)}</label>"
        for axis, title in AXES.items()
        if axis == "step" or any(_most(run, axis) for run in runs)
    ]
    looks = [
        f'<label><input type="checkbox" id="{name}"> {text}</label>'
        for name, text in (("log", "logarithmic losses"), ("smooth", "smooth lines"))
    ]
    return (
        f'<div class="choices"><fieldset><legend>Against</legend>{"".join(choices)}</fieldset>'
        f'<fieldset aria-label="Lines">{"".join(looks)}</fieldset>{_legend(runs)}</div>'
    )


def _legend(runs: list[History]) -> str:
    """Stays in sight beside the charts; more runs than colours would hide them."""
    if not 1 < len(runs) <= COLOURS:
        return ""
    names = "".join(f"<li>{_key(n)}{escape(run.name)}</li>" for n, run in enumerate(runs))
    return f'<ul class="legend">{names}</ul>'


def _changes(runs: list[History]) -> Iterator[str]:
    """What the dotted lines in the charts stand for."""
    for number, run in enumerate(runs):
        for _, text in run.changes:
            yield f"<p>{_key(number)}{escape(run.name)}, dotted line: {escape(text)}</p>"


def _own_metrics(runs: list[History], by: str) -> list[tuple[str, bool]]:
    """Return the user's metrics as (name, whether it is held out); those that rank runs first."""
    names = [(name, False) for run in runs for name in run.recorded]
    names += [(name, True) for run in runs for name in run.metrics if name not in MEASURED]
    first = {name.removeprefix("-") for name in (by, *(run.keep_best for run in runs))}
    return sorted(dict.fromkeys(names), key=lambda metric: metric[0] not in first)


def _not_charted(own: Sequence[str], meetings: Sequence[str]) -> Iterator[str]:
    if own:
        yield (
            f"<p>The first {MAX_CHARTED} of your metrics have a chart. Not drawn: "
            f"{escape(listed(own))}. <code>--by NAME</code> draws one of them, and "
            "<code>--out FILE.csv</code> has all values.</p>"
        )
    if meetings:
        yield f"<p>Not drawn, but in metrics.jsonl: {escape(listed(meetings))}.</p>"


def _charts(
    runs: list[History],
    unit: str,
    factor: float,
    own: Sequence[tuple[str, bool]],
    meetings: Sequence[str],
) -> Iterator[str]:
    sent = (unit, factor)
    yield from _by_axis(runs, "Training loss", "loss", lambda run: run.steps, sent)
    if not any("accuracy" in run.metrics for run in runs):
        yield from _by_axis(runs, "Training accuracy", "accuracy", lambda run: run.steps, sent)
    for name in MEASURED:
        yield from _by_axis(runs, f"Held-out {name}", name, lambda run: run.evaluations, sent)
    for position, (name, is_held_out) in enumerate(own):
        title = f"{'Held-out' if is_held_out else 'Recorded'} {name}"
        of = partial(_own_columns, name, is_held_out)
        if position < _MAX_ON_ALL_AXES:
            yield from _by_axis(runs, title, _OWN, of, sent)
        else:
            yield from _figure(title, runs, partial(_against_steps, of), "steps", noisy=True)
    yield from _figure("Learning rate", runs, _column("lr"), "steps")
    yield from _batch(runs)
    yield from _figure("Samples per second", runs, _column("samples_per_s"), "steps", noisy=True)
    for scope, name in (("inter", "between nodes"), ("intra", "inside nodes")):
        if any(len(run.steps[scope]) and run.steps[scope][-1] for run in runs):
            yield from _figure(f"{unit} sent {name}", runs, _column(scope, factor), "steps")
    if any((run.steps["density"] < 1.0).any() for run in runs):
        yield from _figure("Fraction of the gradient sent", runs, _column("density"), "steps")
    for name, title in sync_titles(meetings).items():
        pick = partial(_sync_statistic, name)
        yield from _figure(title, runs, pick, "steps", labels=name.endswith(".leader"))


def _sync_statistic(name: str, run: History) -> Pair:
    return run.meetings.get(name, (_NOTHING, _NOTHING))


def _own_columns(name: str, is_held_out: bool, run: History) -> Columns:
    """Return a user's metric with its axes; its name may also be that of one of hpctrain's."""
    if is_held_out:
        unknown = np.full(len(run.evaluations["step"]), np.nan)
        return run.evaluations | {_OWN: run.evaluations.get(name, unknown)}
    return run.steps | {_OWN: run.recorded_column(name)}


def _against_steps(of: Callable[[History], Columns], run: History) -> Pair:
    columns = of(run)
    return columns["step"], columns[_OWN]


def _column(name: str, factor: float = 1.0) -> Pick:
    return lambda run: (run.steps["step"], factor * run.steps[name])


def _by_axis(
    runs: list[History],
    title: str,
    name: str,
    of: Callable[[History], Columns],
    sent: tuple[str, float],
) -> Iterator[str]:
    """The same chart against each axis; the page shows the one that is chosen.

    Args:
        runs: All of them.
        title: For people.
        name: Of the column.
        of: Where a run has it.
        sent: Unit of what was sent, and how many of it are a GB.
    """
    unit, factor = sent
    for axis, across in AXES.items():
        scale = factor if axis == "gigabytes" else 1.0

        def pick(run: History, axis: str = axis, scale: float = scale) -> Pair:
            columns = of(run)
            x, y = scale * columns[axis], columns.get(name, _NOTHING)
            known = axis == "step" or np.nan_to_num(x).any()
            return (x, y) if len(y) and known else (_NOTHING, _NOTHING)

        unit_of_axis = across.replace("GB", unit)
        yield from _figure(title, runs, pick, unit_of_axis, axis, scale, noisy=True)


def _figure(
    title: str,
    runs: list[History],
    pick: Pick,
    across: str,
    axis: str = "",
    scale: float = 1.0,
    *,
    noisy: bool = False,
    labels: bool = False,
) -> Iterator[str]:
    """A chart with its numbers; nothing where no run has any.

    Args:
        runs: All of them.
        title: For people.
        pick: A run's numbers.
        across: What the horizontal axis counts.
        axis: One of `AXES` where the page has the chart for each of them.
        scale: Of that axis.
        noisy: Whether the page can show smooth lines instead.
        labels: As in `Curve`.
    """
    pairs = [pick(run) for run in runs]
    curves = [
        Curve(
            x,
            y,
            number,
            marks=[scale * at for at in run.changed_at(axis or "step")],
            noisy=noisy,
            labels=labels,
        )
        for number, (run, (x, y)) in enumerate(zip(runs, pairs, strict=True))
    ]
    shown = [curve for curve in curves if np.isfinite(curve.y).any()]
    if not shown:
        return
    drawn = chart(shown, across)
    if axis and "accuracy" not in title and _spans_scales(shown):
        log = chart(shown, across, log=10)
        drawn = f'<div class="linear">{drawn}</div><div class="log">{log}</div>'
    numbers = _numbers([runs[curve.colour] for curve in shown], shown, across)
    yield _framed(title, drawn, _said(runs, shown), numbers, axis)


def _spans_scales(curves: Sequence[Curve]) -> bool:
    """Whether a logarithmic axis shows more: all is above 0, and some is much more than other."""
    y = np.concatenate([curve.y[np.isfinite(curve.y)] for curve in curves])
    return bool(y.min() > 0 and y.max() >= 4 * y.min())


def _batch(runs: list[History]) -> Iterator[str]:
    """Yield a chart of the planned batch size, and of the measured gradient diversity."""
    curves, changes, noise = [], False, False
    for number, run in enumerate(runs):
        steps = run.steps
        x, batch = steps["step"], run.planned_batch()
        known = batch[np.isfinite(batch)]
        if not len(known):  # a loop without a loader
            continue
        changes = changes or bool(known.max() > known.min())
        curves.append(Curve(x, batch, number, marks=run.changed_at("step")))
        if np.isfinite(steps["bs_bound"]).any():
            low, high = steps["bs_low"], steps["bs_high"]
            curves.append(Curve(x, steps["bs_bound"], number, low, high, dashed=True))
            changes = noise = True
    if changes:
        title = "Batch size, and gradient diversity (dashed)" if noise else "Batch size"
        whole = [curve for curve in curves if not curve.dashed]
        numbers = _numbers([runs[curve.colour] for curve in whole], whole, "steps")
        y = np.concatenate([curve.y[np.isfinite(curve.y)] for curve in curves])
        wide = bool(y.max() >= 4 * y.min())  # less has no tick on an axis of powers of 2
        yield _framed(
            title, chart(curves, "steps", log=2 if wide else 0), _said(runs, whole), numbers, ""
        )


def _said(runs: list[History], curves: Sequence[Curve]) -> str:
    """The chart for people who do not see it."""
    parts = []
    for curve in curves:
        y = curve.y[np.isfinite(curve.y)]
        parts.append(
            f"{runs[curve.colour].name}: from {figure(y[0])} to {figure(y[-1])}, "
            f"least {figure(y.min())}, most {figure(y.max())}"
        )
    return "; ".join(parts)


def _numbers(runs: Sequence[History], curves: Sequence[Curve], across: str) -> str:
    rows = []
    for run, curve in zip(runs, curves, strict=True):
        there = np.flatnonzero(np.isfinite(curve.y) & np.isfinite(curve.x))
        chosen = there[np.unique(np.linspace(0, len(there) - 1, _SAMPLES).astype(int))]
        for row in chosen:
            rows.append([escape(run.name), figure(curve.x[row]), figure(curve.y[row])])
    return _table(["run", escape(across), "value"], rows, "Numbers of this chart")


def _framed(title: str, drawn: str, said: str, numbers: str, axis: str) -> str:
    kind = f' class="by by-{axis}"' if axis else ""
    drawn = drawn.replace("<svg ", f'<svg role="img" aria-label="{escape(said)}" ')
    more = f"<details><summary>Numbers</summary>{numbers}</details>" if numbers else ""
    return f"<figure{kind}><figcaption>{escape(title)}</figcaption>{drawn}{more}</figure>"


def _times(runs: list[History]) -> Iterator[str]:
    shares = [(number, run, run.shares()) for number, run in enumerate(runs)]
    known = [entry for entry in shares if entry[2]]
    if not known:
        return
    parts = list(known[0][2])
    yield "<section><h2>Where the time went</h2>"
    for number, run, found in known:
        bar = "".join(
            f'<span class="part-{part}" style="width: {100 * share:.2f}%"></span>'
            for part, share in found.items()
        )
        told = ", ".join(f"{part} {share:.0%}" for part, share in found.items())
        yield f"<p>{_key(number)}{escape(run.name)}: {told}</p>"
        yield f'<div class="bar" role="img" aria-label="{escape(told)}">{bar}</div>'
    legend = "".join(f'<li><i class="key part-{part}"></i>{part}</li>' for part in parts)
    yield f'<ul class="legend">{legend}</ul></section>'


def _notes(runs: list[History]) -> Iterator[str]:
    rows = [
        [escape(run.name), f"{step:,}", escape(text)]
        for run in runs
        for step, text in run.notes[-_MOST_NOTES:]
    ]
    if rows:
        table = _table(["run", "step", "remark"], rows, "Remarks")
        yield f'<section class="remarks"><h2>Remarks</h2>{table}</section>'


def _settings(run: History, text: str) -> str:
    return (
        f"<details><summary>Settings of {escape(run.name)}</summary>"
        f'<pre tabindex="0">{escape(text)}</pre></details>'
    )
