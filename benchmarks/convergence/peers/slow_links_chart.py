"""Draw a bar chart from the summary that `time_to_target compare` prints as a table."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.convergence.peers import common_loss
from benchmarks.convergence.peers.log import Log
from benchmarks.convergence.peers.plan import PLANS, Progress
from benchmarks.figures import create_panels, draw_bars, format_rate

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOSS = 1.69
LRS, SEEDS = (0.001, 0.002, 0.004, 0.008, 0.016), (0, 1, 2)
RATES = ("27mbit", "270mbit", "670mbit")
LABELS = {
    "hpctrain SparseLoCo, every 4": "hpctrain, SparseLoCo",
    "hpctrain dense int4, buckets of 1 MiB": "hpctrain, 4-bit gradients",
    "DDP PowerSGD-4, dense for 200 steps": "DDP, PowerSGD",
    "torchft DiLoCo, every 4": "torchft, DiLoCo",
    "DDP float16, buckets of 1 MiB": "DDP, float16",
    "DDP, small buckets": "DDP, float32",
}
"""The label of each system in the chart, from top to bottom."""


def times_to_loss(results: Path) -> dict[str, dict[str, float]]:
    """Return the seconds to the common loss, by link rate and system."""
    plan = dataclasses.replace(PLANS["gpt-small"], lrs=LRS, seeds=SEEDS)
    progress = Progress(plan, Log(results / "gpt_small.jsonl"))
    systems = common_loss.summarise(progress, LOSS)["systems"]
    return {
        rate: {name: systems[name]["links"][rate]["time_s"] for name in LABELS} for rate in RATES
    }


def draw(results: Path) -> Figure:
    """Plot each system's time to the common loss, with one panel per link rate on one scale."""
    title = f"Time to a validation loss of {LOSS}, by link rate (shorter is better)"
    figure, panels = create_panels(1, len(RATES), (8.4, 3.3), title, sharey=True)
    figure.set_layout_engine("constrained", w_pad=0.1, h_pad=0.08)
    times = times_to_loss(results)
    longest = {rate: max(seconds.values()) for rate, seconds in times.items()}
    # A panel is as wide as its longest bar and that bar's text, so all bars have the same scale.
    widths = {rate: seconds + 0.3 * max(longest.values()) for rate, seconds in longest.items()}
    panels[0].get_gridspec().set_width_ratios(list(widths.values()))  # type: ignore[union-attr]
    for panel, (rate, seconds) in zip(panels, times.items(), strict=True):
        bars = {name: [value] for name, value in seconds.items()}
        draw_bars(panel, bars, "{:,.0f} s".format, labels=LABELS)
        panel.set(xlim=(0, widths[rate]), xticks=[])
        panel.spines["bottom"].set_visible(False)
        panel.tick_params(axis="y", length=0, labelsize=10)
        panel.set_title(format_rate(rate), loc="left", fontsize=10, fontweight="bold")
    figure.supxlabel(
        "GPT with 0.81 million parameters, AdamW, 4 virtual nodes on 2 CPU cores.\n"
        "Each time is computed: steps to the loss \N{MULTIPLICATION SIGN} measured step time.",
        fontsize=9,
        color="#555555",
    )
    return figure
