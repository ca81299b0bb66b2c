"""Renders the section of the HTML report that shows where a run's node-hours went."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from html import escape

from hpctrain.analysis.report.html_elements import render_table, wrap_in_figure
from hpctrain.analysis.report.run_history import RunHistory
from hpctrain.analysis.report.time_line import PART_COLORS, render_time_line
from hpctrain.runs.account.account_text import build_part_rows, format_headline, list_remarks
from hpctrain.runs.account.attempts import Attempt
from hpctrain.runs.account.run_account import RunAccount
from hpctrain.units import UNKNOWN, format_duration

_HEADS = ("attempt", "job", "began", "in the queue", "nodes", "duration", "steps", "end")
_MAX_TIME_LINES = 8
"""A report of more runs than this, such as a sweep, omits the time lines of their attempts."""


def render_accounts(runs: Sequence[RunHistory]) -> Iterator[str]:
    """Yield an HTML section for each run that has recorded any time."""
    for run in runs:
        account = run.account
        if account is None or not (account.attempts or account.earlier_releases):
            continue
        yield f'<section class="remarks"><h2>Where the node-hours of {escape(run.name)} went</h2>'
        if account.trained_share is not None:
            yield from _render_parts(account)
        for remark in list_remarks(account):
            yield f"<p>{escape(remark)}</p>"
        if account.attempts and len(runs) <= _MAX_TIME_LINES:
            title = "Attempts and training loss (the bars of steps include the pauses between them)"
            svg = render_time_line(account.attempts, run.steps)
            alt_text = f"{title}; the table below lists the attempts"
            yield wrap_in_figure(title, svg, alt_text, numbers="", axis="")
            rows = [_build_row(n, attempt) for n, attempt in enumerate(account.attempts, start=1)]
            yield render_table(_HEADS, rows, f"Attempts of {escape(run.name)}")
        yield "</section>"


def _render_parts(account: RunAccount) -> Iterator[str]:
    headline = format_headline(account)
    bar = ""
    legend = ""
    for name, (label, share, _) in build_part_rows(account).items():
        color = f"background: var(--line-{PART_COLORS[name]})"
        bar += f'<span style="width: {share}; {color}"></span>'
        legend += f'<li><i class="key" style="{color}"></i>{label} {share}</li>'
    yield f"<p><b>{headline}.</b></p>"
    yield f'<div class="bar" role="img" aria-label="{headline}">{bar}</div>'
    yield f'<ul class="legend">{legend}</ul>'


def _build_row(number: int, attempt: Attempt) -> list[str]:
    steps = UNKNOWN
    if attempt.first_step is not None and attempt.last_step != attempt.first_step:
        steps = f"{attempt.first_step + 1:,} to {attempt.last_step:,}"
    nodes = str(attempt.nodes)
    if attempt.spare_nodes:
        nodes += f" + {attempt.spare_nodes} spare"
    return [
        str(number),
        escape(attempt.job) or UNKNOWN,
        datetime.fromtimestamp(attempt.began_s).strftime("%Y-%m-%d %H:%M"),
        "not measured" if attempt.queue_s is None else format_duration(attempt.queue_s),
        nodes,
        format_duration(attempt.ended_s - attempt.began_s),
        steps,
        escape(attempt.end),
    ]
