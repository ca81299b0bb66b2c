"""Prints a gradient diversity measurement as tables, with an interpretation."""

from __future__ import annotations

import math
import textwrap

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from hpctrain.analysis.gradient_diversity import GradientDiversityReport
from hpctrain.research.noise.gradient_diversity import GradientDiversity


def print_diversity_report(
    report: GradientDiversityReport, console: Console, *, layers: bool
) -> None:
    """Print the gradient diversity statistics and their interpretation.

    Args:
        report: The measurement.
        console: The console to print to.
        layers: Also print one row per parameter tensor.
    """
    ckpt = report.checkpoint
    origin = f"{ckpt} (step {report.step:,})" if ckpt else "initial values"
    console.print(f"gradient diversity of {report.source}, {report.ranks}")
    console.print(f"parameters: {origin}")
    console.print(_build_summary_table(report))
    if layers:
        console.print(_build_per_layer_table(report.diversity))
    for paragraph in explain_gradient_diversity(report.diversity, report.batch_global):
        console.print(textwrap.fill(paragraph, console.width))


def explain_gradient_diversity(total: GradientDiversity, batch_global: int) -> list[str]:
    """Return paragraphs that explain what a gradient diversity implies for the batch size.

    Pure.

    Args:
        total: The diversity of the whole model.
        batch_global: The configured global batch size.
    """
    b_s = total.b_s
    if math.isnan(b_s):
        return ["All gradients are zero: there is nothing left to train here."]
    if b_s == math.inf:
        return ["The gradients cancel exactly: a minimum or a saddle, and no batch is too large."]
    if not total.resolved:
        return [
            f"Not resolved: of the mean gradient of {total.samples:,} samples, squared, more than "
            f"half is noise. B_S is about {_format_number(b_s)} or more; take more samples."
        ]
    safe = _format_number(1 + b_s / 10)
    double = _format_number(1 + b_s)
    return [
        "For SGD at these parameters, to first order: with a learning rate proportional to B, "
        "a step of B samples has 1 + (B - 1) / B_S times the second moment of B steps of one "
        f"sample. Up to B = {safe} that is 10 % more, and such scaling is safe; at B = {double} "
        "it is twice as much, and beyond that a larger batch hardly saves steps. For this "
        f"configuration's batch of {batch_global:,} it is {1 + (batch_global - 1) / b_s:.3g}.",
        "B_S moves while a model trains, usually up. It says nothing about Adam, nor about how "
        "well the model will do on new data.",
    ]


def _build_summary_table(report: GradientDiversityReport) -> Table:
    total = report.diversity
    table = Table(box=SIMPLE_HEAD, show_header=False, pad_edge=False)
    table.add_column("what", no_wrap=True)
    table.add_column("value", justify="right", no_wrap=True)
    table.add_column("meaning")
    chosen = "all" if total.samples == total.population else f"of {total.population:,}, at random"
    table.add_row("n", f"{total.samples:,}", f"training samples measured: {chosen}")
    at_least = "" if total.resolved else ">= "
    table.add_row("Delta_S", f"{at_least}{total.delta_s:.4g}", "sum |g_i|^2 / |sum g_i|^2")
    table.add_row("B_S", at_least + _format_number(total.b_s), "n Delta_S, the bound on the batch")
    table.add_row("s2", f"{total.s2:.4g}", "trace of the covariance of one sample's gradient")
    table.add_row("mu2", f"{total.mu2:.4g}", "squared norm of the mean gradient")
    noise_scale = at_least + _format_number(total.b_s - 1)
    table.add_row("s2 / mu2", noise_scale, "simple noise scale, B_S - 1")
    if report.effective_rank is not None:
        note = "(how many directions they use; another quantity)"
        text = f"effective rank of {report.rank_samples} gradients {note}"
        table.add_row("grad_erank", f"{report.effective_rank:.1f}", text)
    return table


def _build_per_layer_table(total: GradientDiversity) -> Table:
    table = Table(box=SIMPLE_HEAD, pad_edge=False)
    table.add_column("parameter")
    for heading in ("B_S alone", "share of s2", "share of mu2"):
        table.add_column(heading, justify="right", no_wrap=True)
    for name, layer in total.layers:
        at_least = "" if layer.resolved else ">= "
        shares = [_format_percent(layer.s2, total.s2), _format_percent(layer.mu2, total.mu2)]
        table.add_row(name, f"{at_least}{_format_number(layer.b_s)}", *shares)
    return table


def _format_percent(part: float, total: float) -> str:
    return f"{100 * part / total:.1f} %" if total > 0 else "-"


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if math.isfinite(value) and abs(value) >= 100 else f"{value:.3g}"
