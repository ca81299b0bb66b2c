"""Formats the forecasts of `hpctrain plan`: their inputs, a table, advice, or JSON."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict

from hpctrain.analysis.plan.forecast import (
    MODEL_ERROR,
    ScalingForecast,
    Workload,
    crosses_uplinks,
    recommend,
)
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network
from hpctrain.units import format_bytes, format_duration

_HEADINGS = (
    "nodes", "method", "batch", "step", "efficiency", "run time", "node-hours", "sent/node",
    "extra/rank", "checkpoint",
)  # fmt: skip


def describe_inputs(
    work: Workload, network: Network | None, origins: Mapping[str, str]
) -> Iterator[str]:
    """Yield a line for each input of the forecast, with where it came from. Local, pure."""
    ranks = f"{work.ranks_per_node} {'GPU' if work.has_gpus else 'CPU rank'}(s)"
    batch = f"at a global batch of {work.batch:,}" if work.batch else "and on every further node"
    rows = {
        "parameters": ("model", f"{work.parameters:,} parameters"),
        "optimizer": ("optimizer", work.optimizer),
        "ranks_per_node": ("node", ranks),
        "step_s": ("step", f"{format_duration(work.step_s)} on one node {batch}"),
        "steps": ("length", f"{work.steps:,.0f} steps on one node"),
        "overlap": ("overlap", f"gradients are sent during {work.overlap:.0%} of a step"),
    }
    if network:
        link = network.link
        rows["link"] = (
            "link",
            f"{8e-9 * link.bytes_per_s:.4g} Gbit/s, {link.latency_s * 1e6:.3g} us",
        )
    if network and network.uplink:
        rate = f"{8e-9 * network.uplink.bytes_per_s:.4g} Gbit/s"
        rows["uplink"] = "uplink", f"{rate} for each {network.group_nodes} nodes"
    for name, (label, text) in rows.items():
        yield f"{label:<10}{text} ({origins[name]})"
    if work.noise:
        yield f"{'samples':<10}grow with the batch, at a diversity of {work.noise:,g} (given)"
    else:
        yield f"{'samples':<10}a larger global batch needs no more of them (assumed)"


def format_table(results: Sequence[ScalingForecast]) -> Iterator[str]:
    """Yield the table of the methods whose steps to the same loss are known. Local, pure."""
    rows = [_HEADINGS, *(_format_cells(fc) for fc in results if fc.relative_steps)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True))


def _format_cells(fc: ScalingForecast) -> tuple[str, ...]:
    node_hours = fc.nodes * fc.time_to_loss_s / 3600
    return (
        str(fc.nodes),
        fc.method,
        str(fc.batch or "-"),
        format_duration(fc.step_s),
        f"{fc.efficiency:.0%}",
        format_duration(fc.time_to_loss_s),
        f"{node_hours:,.0f}" if node_hours >= 100 else f"{node_hours:.3g}",
        *(format_bytes(n) if n else "-" for n in (fc.node_bytes, fc.extra_bytes)),
        format_bytes(fc.checkpoint_bytes),
    )


def format_advice(results: Sequence[ScalingForecast], network: Network | None) -> Iterator[str]:
    """Yield the method to choose for each node count, and the lines that select it. Local, pure."""
    chosen = recommend(results)
    for fc in chosen:
        batch = f", batch {fc.batch}" if fc.batch else ""
        waste = "; more than half of the allocation is wasted" if fc.efficiency < 0.5 else ""
        time = format_duration(fc.time_to_loss_s)
        yield f"on {fc.nodes} node{'s' * (fc.nodes > 1)}: {fc.method}{batch}, about {time}{waste}"
    for name, limit in dict.fromkeys((fc.method, fc.limit) for fc in results if fc.relative_steps):
        if limit:
            yield f"{name} is not advised on more nodes, because {limit}"
    if any(fc.checkpoint_bytes > max(10**11, 4 * results[0].checkpoint_bytes) for fc in chosen):
        yield "checkpoint.compact = true keeps a checkpoint below twice the size of a dense one"
    yield f"These are estimates; within their error of {MODEL_ERROR:.0%}, the simpler method wins."
    for method in METHODS[1:]:
        if counts := [fc.nodes for fc in chosen if fc.method == method.name]:
            settings, argument = list(method.settings), method.argument
            if network and method.uses_groups and crosses_uplinks(network, counts[-1]):
                settings.append(f"topology.groups=nodes:{network.group_nodes}")
                argument += f', groups="nodes:{network.group_nodes}"'
            yield f"\n{method.name}, for a configuration and for a script:"
            yield "  " + " ".join(f"--set {shlex.quote(text)}" for text in settings)
            yield f"  hpctrain.track(..., {argument})"


def forecasts_to_json(
    results: Sequence[ScalingForecast], work: Workload, origins: Mapping[str, str]
) -> str:
    """Serialize the forecasts, the choices and the inputs, with times in seconds. Local, pure."""
    chosen = recommend(results)
    rows = [
        asdict(fc) | {"node_hours": fc.node_hours, "recommended": fc in chosen} for fc in results
    ]
    report = {"format": 1, "forecasts": rows, "workload": asdict(work), "origins": dict(origins)}
    return json.dumps(report, indent=1)
