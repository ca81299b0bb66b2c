"""A plan in words: a line for each forecast, and what follows from them."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from hpctrain.analysis.plan.planner import Forecast, best, most_useful
from hpctrain.units import size_text, time_text

HEADINGS = (
    f"{'nodes':>6} {'method':>9} {'batch':>7} {'step':>9} {'sent a node':>12} {'held a rank':>12} "
    f"{'the run':>9} {'node-hours':>11}  how sure"
)


def row(one: Forecast) -> str:
    """Local, pure."""
    sent = size_text(one.node_bytes) if one.node_bytes else "-"
    return (
        f"{one.nodes:>6} {one.method:>9} {one.batch:>7} {1e3 * one.step_s:>6.4g} ms {sent:>12} "
        f"{size_text(one.held_bytes):>12} {time_text(one.run_s):>9} {one.node_hours:>11.3g}  "
        f"{one.certainty}"
    )


def conclusion(found: Sequence[Forecast]) -> Iterator[str]:
    """What a person decides by. Local, pure."""
    fastest = best(found)
    for one in fastest:
        waits = 1 - min(one.own_s / one.step_s, 1.0)
        nodes = f"{one.nodes} node" + ("s" if one.nodes > 1 else "")
        yield f"fastest on {nodes}: {one.method}, batch {one.batch}; {waits:.0%} of a step waits"
    most = most_useful(found)
    if most < fastest[-1].nodes:
        yield (
            f"more than {most} nodes waste the allocation: the run takes over twice the node-hours"
        )
    if len({one.method for one in found}) > 1:
        yield "a run has as many steps here by each method; some need more for the same loss"


def to_json(found: Sequence[Forecast]) -> str:
    """For programs; all times in seconds. Local, pure."""
    rows = [asdict(one) | {"node_hours": one.node_hours} for one in found]
    return json.dumps({"format": 1, "forecasts": rows}, indent=1)
