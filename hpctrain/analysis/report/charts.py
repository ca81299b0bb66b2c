"""Draws line charts with matplotlib as inline SVG whose colors come from the page's CSS."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.errors import BackendError

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_POINTS = 240
"""Maximum number of points per line, which exceeds a small chart's resolution."""
COLORS = 8
"""Number of line colors; the page defines them as --line-0 and so on."""
_DASHES = ("-", (0, (6, 2)), (0, (2, 1.5)))
"""Line styles of the first 8 lines, the next 8 and the rest: solid, dashed and dotted."""
_MAX_MARKED_POINTS = 11
_SMOOTHING_PARTS = 15
"""The moving average spans 1/N of a line, and needs a line of at least 2 N points."""
# These colors are placeholders, which `_make_inline_svg` replaces with the page's CSS variables.
INK = "#010101"
_RULE = "#020202"
LINE_COLORS = [f"#0303{number:02x}" for number in range(COLORS)]
_CSS_COLORS = {INK: "var(--soft)", _RULE: "var(--rule)"} | {
    color: f"var(--line-{number})" for number, color in enumerate(LINE_COLORS)
}
_ids = count()


@dataclass(frozen=True)
class ChartCurve:
    """The data and style of one line in a chart.

    Attributes:
        x, y: (n,) float64; points with NaN are skipped.
        color: The index of its color.
        low, high: (n,) bounds of a band around it, such as a confidence interval.
        dashed: Draw it dashed, to set a measured quantity apart from a chosen one.
        noisy: Also draw a smoothed line, which the page can show instead.
        marks: Positions on the x axis to mark with a thin vertical line.
        labels: The y values are identifiers, such as replicas, and are drawn as separate points.
    """

    x: np.ndarray
    y: np.ndarray
    color: int
    low: np.ndarray | None = None
    high: np.ndarray | None = None
    dashed: bool = False
    noisy: bool = False
    marks: Sequence[float] = ()
    labels: bool = False


def downsample_curve(
    x: np.ndarray, y: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Reduce a line to (x, mean, min, max) over at most `MAX_POINTS` buckets. Pure.

    The minima and maxima preserve peaks.

    Args:
        x: (n,) non-decreasing.
        y: (n,).
    """
    if len(x) <= MAX_POINTS:
        return x, y, y, y
    edges = np.linspace(x[0], x[-1], MAX_POINTS + 1)[1:-1]
    starts = np.unique(np.concatenate([[0], np.searchsorted(x, edges)]))
    starts = starts[starts < len(x)]
    sizes = np.diff(np.append(starts, len(x)))
    mean_x = np.add.reduceat(x, starts) / sizes
    mean_y = np.add.reduceat(y, starts) / sizes
    return mean_x, mean_y, np.minimum.reduceat(y, starts), np.maximum.reduceat(y, starts)


def moving_average(y: np.ndarray) -> np.ndarray:
    """Return the centered moving average of `y` over a fifteenth of its length. Pure."""
    half_width = len(y) // (2 * _SMOOTHING_PARTS)
    weights = np.ones(2 * half_width + 1)
    return np.convolve(y, weights, "same") / np.convolve(np.ones(len(y)), weights, "same")


def render_chart(
    curves: Sequence[ChartCurve],
    x_label: str,
    *,
    log: int = 0,
    width: float = 4.4,
    draw_more: Callable[[Axes], None] | None = None,
) -> str:
    """Render curves as an inline <svg> element that contains no user-supplied text.

    Args:
        curves: At least one.
        x_label: The label of the horizontal axis.
        log: Base of a logarithmic vertical axis, 2 or 10; 0: it is linear.
        width: The width in inches.
        draw_more: Draws further elements after the curves.

    Raises:
        BackendError: matplotlib is not installed.
    """
    try:
        import matplotlib
        from matplotlib.figure import Figure
        from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter
    except ImportError:
        message = "the HTML page needs matplotlib: pip install matplotlib, or pass --no-page"
        raise BackendError(message) from None
    with matplotlib.rc_context({"svg.fonttype": "none", "font.size": 9}):
        figure = Figure(figsize=(width, 2.3), layout="constrained")
        axes = figure.add_subplot()
        for curve in curves:
            _draw_curve(axes, curve)
        if draw_more:
            draw_more(axes)
        if any(curve.labels for curve in curves):
            axes.yaxis.set_major_locator(MaxNLocator("auto", integer=True, min_n_ticks=1))
            axes.set_ylim(-0.5, max(np.nanmax(curve.y) for curve in curves) + 0.5)
        if log:
            axes.set_yscale("log", base=log)
            low, high = axes.get_ylim()
            # A short decimal axis also gets ticks at 2 and 5 times each power of ten.
            multiples = (1, 2, 5) if log == 10 and high < 300 * low else (1,)
            axes.yaxis.set_major_locator(LogLocator(log, multiples))
            axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
            axes.yaxis.set_minor_formatter(NullFormatter())
        axes.set_xlabel(x_label, color=INK)
        axes.tick_params(colors=INK, length=0, which="both")
        axes.spines[["top", "right", "left"]].set_visible(False)
        axes.spines["bottom"].set_color(_RULE)
        axes.grid(axis="y", color=_RULE, linewidth=0.6)
        axes.set_axisbelow(True)
        axes.margins(x=0.01)
        text = io.StringIO()
        figure.savefig(text, format="svg", transparent=True, metadata={"Date": None})
    return _make_inline_svg(text.getvalue())


def _draw_curve(axes: Axes, curve: ChartCurve) -> None:
    """Plot one curve with its band, marks and optional smoothed line."""
    finite = np.isfinite(curve.x) & np.isfinite(curve.y)
    x, y = curve.x[finite], curve.y[finite]
    if not len(x):
        return
    color = LINE_COLORS[curve.color % COLORS]
    for mark in curve.marks:
        axes.axvline(mark, color=color, linewidth=1, linestyle=":")
    if curve.labels:
        # Identifiers cannot be averaged, so keep each one once per bucket of the x axis.
        part = np.floor((x - x[0]) * MAX_POINTS / (np.ptp(x) or 1.0))
        _, rows = np.unique(np.stack([part, y]), axis=1, return_index=True)
        axes.plot(x[rows], y[rows], linestyle="none", marker="o", markersize=3, color=color)
        return
    at, mean, lower, upper = downsample_curve(x, y)
    if curve.low is not None and curve.high is not None:
        low, high = curve.low[finite], curve.high[finite]
        _, _, lower, _ = downsample_curve(x, np.where(np.isfinite(low), low, y))
        _, _, _, upper = downsample_curve(x, np.where(np.isfinite(high), high, y))
    if (lower < upper).any():
        axes.fill_between(at, lower, upper, color=color, alpha=0.25, linewidth=0, gid="raw")
    marker = "o" if len(at) <= _MAX_MARKED_POINTS else None
    kind = "--" if curve.dashed else _DASHES[min(curve.color // COLORS, len(_DASHES) - 1)]
    style: dict[str, Any] = {"linestyle": kind, "color": color, "linewidth": 1.5}
    axes.plot(at, mean, marker=marker, markersize=3.5, gid="raw", **style)
    if curve.noisy and len(at) >= 2 * _SMOOTHING_PARTS:
        axes.plot(at, moving_average(mean), gid="smooth", **style)


def _remove_between(text: str, start: str, end: str) -> str:
    """Remove every span from `start` to `end`, including both delimiters, from the text."""
    first, *parts = text.split(start)
    return first + "".join(part.partition(end)[2] for part in parts)


def _make_inline_svg(svg: str) -> str:
    """Minify matplotlib's SVG, make its ids unique, and map its colors to CSS variables."""
    svg = svg[svg.index("<svg") :]
    svg = _remove_between(_remove_between(svg, "<metadata>", "</metadata>"), "<!--", "-->")
    svg = re.sub(r'^<svg [^>]*?viewBox="([^"]*)"[^>]*>', r'<svg viewBox="\1">', svg)
    svg = re.sub(r' id="(raw|smooth)"', r' class="\1"', svg)
    # A page holds many charts: drop the ids that nothing refers to, and prefix the others.
    used = set(re.findall(r'(?:url\(#|href="#)([^)"]+)', svg))
    number = next(_ids)
    svg = re.sub(r' id="([^"]*)"', lambda m: f' id="s{number}-{m[1]}"' if m[1] in used else "", svg)
    svg = re.sub(r'(url\(#|href="#)', rf"\1s{number}-", svg)
    # Shorten the coordinates of paths to two decimals.
    svg = re.sub(r' d="[^"]*"', lambda path: re.sub(r"(\.\d{2})\d+", r"\1", path[0]), svg)
    for color, variable in _CSS_COLORS.items():
        svg = svg.replace(color, variable)
    return svg.replace("xlink:href", "href").strip()
