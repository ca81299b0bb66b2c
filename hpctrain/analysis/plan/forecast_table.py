"""Formats the forecasts of `hpctrain plan` as a table, a recommendation or JSON."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from hpctrain.analysis.plan import scaling_planner
from hpctrain.analysis.plan.scaling_planner import ScalingForecast
from hpctrain.units import format_bytes, format_duration

TABLE_HEADER = (
    f"{'nodes':>6} {'method':>10} {'batch':>7} {'step':>9} {'sent/node':>12} {'memory/rank':>12} "
    f"{'run time':>9} {'node-hours':>11}  certainty"
)


def format_forecast_row(fc: ScalingForecast) -> str:
    """Format the predicted time, traffic and memory on one node count as a table row.

    Local, pure.
    """
    sent = format_bytes(fc.node_bytes) if fc.node_bytes else "-"
    return (
        f"{fc.nodes:>6} {fc.method:>10} {fc.batch:>7} {1e3 * fc.step_s:>6.4g} ms {sent:>12} "
        f"{format_bytes(fc.held_bytes):>12} {format_duration(fc.run_s):>9} {fc.node_hours:>11.3g}  "
        f"{fc.certainty}"
    )


def format_recommendations(results: Sequence[ScalingForecast]) -> Iterator[str]:
    """Yield lines of advice: the fastest communication method for each node count.

    They also say from which node count on more nodes waste the allocation.

    Local, pure.
    """
    fastest = scaling_planner.fastest_per_node_count(results)
    for fc in fastest:
        waits = 1 - min(fc.own_s / fc.step_s, 1.0)
        nodes = _format_nodes(fc.nodes)
        yield f"fastest on {nodes}: {fc.method}, batch {fc.batch}; {waits:.0%} of a step waits"
    for method, reason in dict.fromkeys((fc.method, fc.limit) for fc in results if fc.limit):
        counts = sorted({fc.nodes for fc in results if (fc.method, fc.limit) == (method, reason)})
        where = "".join(f"{count}, " for count in counts[:-1]) + _format_nodes(counts[-1])
        yield f"not advised on {where}: {method}, because {reason}"
    limit = scaling_planner.max_efficient_nodes(results)
    if limit < fastest[-1].nodes:
        reason = "the run takes over twice the node-hours"
        yield f"using more than {_format_nodes(limit)} wastes the allocation: {reason}"
    if len({fc.method for fc in results}) > 1:
        yield "all methods are given the same number of steps; some need more for the same loss"
    recommended = scaling_planner.recommended_per_node_count(results)
    for fc in recommended:
        yield (
            f"recommended for AdamW on {_format_nodes(fc.nodes)}: {fc.method}, batch {fc.batch}; "
            f"about {format_duration(fc.run_s)} to the loss of dense training"
        )
    for name, overrides in scaling_planner.ADAMW_METHODS.items():
        if any(fc.method == name for fc in recommended):
            yield f"{name} is " + " ".join(f"--set {shlex.quote(text)}" for text in overrides)


def _format_nodes(count: int) -> str:
    return f"{count} node" + ("s" if count > 1 else "")


def forecasts_to_json(results: Sequence[ScalingForecast]) -> str:
    """Serialize scaling forecasts as JSON, with all times in seconds. Local, pure."""
    rows = [asdict(fc) | {"node_hours": fc.node_hours} for fc in results]
    return json.dumps({"format": 1, "forecasts": rows}, indent=1)
