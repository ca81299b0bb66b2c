"""Runs a trace over all ranks at once: a clock for each of them, an event for each call.

A call begins when the last rank of its group comes to it and the link is free. Between two calls a
rank computes as long as the traced one did, more or less: each step of each rank takes its factor
from the steps that were traced, so that many ranks wait for the slowest of them. Threads beside the
main one have clocks of their own; the main one waits for them when it next needs a result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.analysis.plan.communication_trace import Call, Event, Floats
from hpctrain.analysis.plan.cost_model import Network

_UNUSUAL = 2.0
"""Times the median: a step that did something else beside, such as a meeting."""


@dataclass(frozen=True)
class TracedStep:
    """One step of one rank."""

    events: Sequence[Event]
    main: int
    """The thread that trains."""
    began_s: float
    ended_s: float

    @property
    def own_s(self) -> float:
        """What it took with nobody to wait for."""
        return self.ended_s - self.began_s


@dataclass(frozen=True)
class Replayed:
    """What all steps take together."""

    seconds: float
    """Until the last rank is done."""
    node_bytes: float
    """What left each node."""


def replay(
    steps: Sequence[TracedStep],
    calls: Sequence[Call],
    ranks: int,
    network: Network,
    seed: int = 0,
) -> Replayed:
    """Local, pure.

    Args:
        steps: In order, of one rank of so many.
        calls: All that their events name.
        ranks: How many.
        network: Carries the calls.
        seed: Of the ranks' paces.
    """
    chance = np.random.default_rng(seed)
    own_s = np.array([step.own_s for step in steps])
    paces = own_s / np.median(own_s)
    usual = paces < _UNUSUAL
    clocks_P, done = np.zeros(ranks), dict[int, Floats]()
    sent = 0.0
    for step, pace in zip(steps, paces, strict=True):
        drawn_P = chance.choice(paces[usual], ranks)
        pace_P = drawn_P / pace if pace < _UNUSUAL else drawn_P
        clocks_P, node_bytes = _step(step, calls, clocks_P, done, pace_P, network)
        sent += node_bytes
    return Replayed(float(clocks_P.max()), sent)


def _step(
    step: TracedStep,
    calls: Sequence[Call],
    clocks_P: Floats,
    done: dict[int, Floats],
    pace_P: Floats,
    network: Network,
) -> tuple[Floats, float]:
    """The clocks after one step, and what left each node. `done`: when each call is complete."""
    main_P, at_s = clocks_P, step.began_s
    threads: dict[int, tuple[Floats, float]] = {}
    free_P = clocks_P
    sent = 0.0
    for event in step.events:
        here_P = main_P + (event.wall_s - at_s) * pace_P
        if event.thread == step.main:
            main_P, at_s = here_P, event.wall_s
        else:
            own_P, busy_s = threads.get(event.thread, (here_P, event.cpu_s))
            here_P = np.maximum(here_P, own_P + (event.cpu_s - busy_s) * pace_P)
        if event.begins:
            call = calls[event.call]
            cost = network.cost(call)
            begins_P = call.groups.latest(np.maximum(here_P, free_P))
            done[event.call] = begins_P + cost.seconds
            free_P = np.maximum(free_P, begins_P + cost.link_s)
            sent += cost.node_bytes
        elif event.call in done:
            here_P = np.maximum(here_P, done[event.call])
            if event.thread == step.main:
                main_P = np.maximum.reduce([here_P, *(own_P for own_P, _ in threads.values())])
        if event.thread != step.main:
            threads[event.thread] = here_P, event.cpu_s
    main_P = main_P + (step.ended_s - at_s) * pace_P
    return np.maximum.reduce([main_P, *(own_P for own_P, _ in threads.values())]), sent
