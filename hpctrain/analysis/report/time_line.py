"""Draws a run's attempts on a time line, with the training loss across them.

The attempts are drawn without gaps, because days in the queue would make them too narrow to see.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.analysis.report.charts import INK, LINE_COLORS, ChartCurve, render_chart
from hpctrain.analysis.report.run_history import Columns
from hpctrain.runs.account.attempts import Attempt

if TYPE_CHECKING:
    from matplotlib.axes import Axes

PART_COLORS = {
    "counted_steps": 0,
    "repeated_steps": 1,
    "startup": 7,
    "noticing_failures": 6,
    "checkpoints": 3,
    "outside_steps": 2,
    "spare_nodes": 4,
    "unexplained": 5,
}
"""The number of each part's color on the page."""
_UNITS_S = {"hours": 3600, "minutes": 60}
_MIN_UNITS = 5
"""The time axis uses the largest unit in which its length exceeds this number."""
_LABEL_HEIGHT = 0.93
_BAR_HEIGHT = 0.08
_MIN_LABELED_SHARE = 0.02
"""An attempt narrower than this share of the axis gets no label, since labels would overlap."""


def render_time_line(attempts: Sequence[Attempt], steps: Columns) -> str:
    """Return an inline SVG of at least one attempt, and of the loss in the run's `steps`."""
    edges_s = np.cumsum([0.0, *(attempt.ended_s - attempt.began_s for attempt in attempts)])
    unit = next((name for name in _UNITS_S if edges_s[-1] > _MIN_UNITS * _UNITS_S[name]), "seconds")
    unit_s = _UNITS_S.get(unit, 1)
    curves = []
    for attempt, left_s in zip(attempts, edges_s, strict=False):
        rows = (steps["time_s"] >= attempt.began_s) & (steps["time_s"] <= attempt.ended_s)
        x = (steps["time_s"][rows] - attempt.began_s + left_s) / unit_s
        curves.append(ChartCurve(x, steps["loss"][rows], PART_COLORS["counted_steps"]))
    draw = partial(_draw_attempts, attempts, edges_s / unit_s, unit_s)
    return render_chart(curves, f"{unit} of allocation", width=12.0, draw_more=draw)


def _draw_attempts(attempts: Sequence[Attempt], edges: np.ndarray, unit_s: int, axes: Axes) -> None:
    """Draw each attempt as a bar below the loss, with its number at the top."""
    axes.margins(y=0.2)
    for index, attempt in enumerate(attempts):
        last_part = "noticing_failures" if attempt.has_failed else "outside_steps"
        ends_s = {
            "startup": attempt.started_up_s,
            "counted_steps": attempt.kept_until_s,
            "repeated_steps": attempt.progress_s,
            last_part: attempt.ended_s,
        }
        left = edges[index]
        axes.axvline(left, color=INK, linewidth=0.6, linestyle=":")
        if edges[index + 1] - left > _MIN_LABELED_SHARE * edges[-1]:
            axes.text(
                left,
                _LABEL_HEIGHT,
                f" {index + 1}",
                color=INK,
                transform=axes.get_xaxis_transform(),
            )
        for part, end_s in ends_s.items():
            right = edges[index] + (end_s - attempt.began_s) / unit_s
            color = LINE_COLORS[PART_COLORS[part]]
            axes.axvspan(left, right, ymax=_BAR_HEIGHT, color=color, linewidth=0)
            left = right
