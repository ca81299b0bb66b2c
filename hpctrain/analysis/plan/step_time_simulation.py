"""Simulates a step trace on all ranks, with one clock per rank, to predict the step time.

A call starts when the last rank of its group reaches it and the link is free. Between calls, a rank
computes for as long as the traced rank did, times a factor sampled from the traced steps; this
models stragglers. Background threads have their own clocks, and the main thread waits for them when
it next needs a result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.analysis.plan.communication_trace import CommunicationCall, CommunicationEvent, Floats
from hpctrain.analysis.plan.network_cost_model import NetworkCostModel

_OUTLIER_RATIO = 2.0
"""A step this many times slower than the median did extra work, such as a sync round."""


@dataclass(frozen=True)
class TracedStep:
    """The communication events and the start and end time of one step on one rank."""

    events: Sequence[CommunicationEvent]
    main_thread: int
    """Identifier of the training thread."""
    began_s: float
    ended_s: float

    @property
    def compute_s(self) -> float:
        """The training step's duration without waiting for other ranks, in seconds."""
        return self.ended_s - self.began_s


@dataclass(frozen=True)
class SimulatedStepTotals:
    """The predicted total time and network traffic of several training steps on a cluster."""

    seconds: float
    """Time until the last rank finishes."""
    node_bytes: float
    """Bytes sent per node."""


def simulate_training_steps(
    steps: Sequence[TracedStep],
    calls: Sequence[CommunicationCall],
    ranks: int,
    network: NetworkCostModel,
) -> SimulatedStepTotals:
    """Predict the time and traffic of training steps on many ranks from one rank's log.

    Local, pure.

    Args:
        steps: The traced steps, in order.
        calls: The calls to which their events refer.
        ranks: The simulated world size.
        network: The cost model of the links.
    """
    rng = np.random.default_rng(0)
    compute_s = np.array([step.compute_s for step in steps])
    paces = compute_s / np.median(compute_s)
    usual = paces < _OUTLIER_RATIO
    clocks_P, done = np.zeros(ranks), dict[int, Floats]()
    sent = 0.0
    for step, pace in zip(steps, paces, strict=True):
        drawn_P = rng.choice(paces[usual], ranks)
        pace_P = drawn_P / pace if pace < _OUTLIER_RATIO else drawn_P
        clocks_P, node_bytes = _simulate_step(step, calls, clocks_P, done, pace_P, network)
        sent += node_bytes
    return SimulatedStepTotals(float(clocks_P.max()), sent)


def _simulate_step(
    step: TracedStep,
    calls: Sequence[CommunicationCall],
    clocks_P: Floats,
    done: dict[int, Floats],
    pace_P: Floats,
    network: NetworkCostModel,
) -> tuple[Floats, float]:
    """Simulate one training step on all ranks; return their finish times and bytes sent per node.

    `done` maps each communication call to its completion time on each rank, and is updated in
    place.
    """
    main_P, at_s = clocks_P, step.began_s
    threads: dict[int, tuple[Floats, float]] = {}
    free_P = clocks_P
    sent = 0.0
    for event in step.events:
        now_P = main_P + (event.wall_s - at_s) * pace_P
        if event.thread == step.main_thread:
            main_P, at_s = now_P, event.wall_s
        else:
            thread_P, busy_s = threads.get(event.thread, (now_P, event.cpu_s))
            now_P = np.maximum(now_P, thread_P + (event.cpu_s - busy_s) * pace_P)
        if event.begins:
            call = calls[event.call]
            cost = network.predict_cost(call)
            begins_P = call.groups.max_within_groups(np.maximum(now_P, free_P))
            done[event.call] = begins_P + cost.seconds
            free_P = np.maximum(free_P, begins_P + cost.link_s)
            sent += cost.node_bytes
        elif event.call in done:
            now_P = np.maximum(now_P, done[event.call])
            if event.thread == step.main_thread:
                main_P = np.maximum.reduce([now_P, *(thread_P for thread_P, _ in threads.values())])
        if event.thread != step.main_thread:
            threads[event.thread] = now_P, event.cpu_s
    main_P = main_P + (step.ended_s - at_s) * pace_P
    return np.maximum.reduce([main_P, *(thread_P for thread_P, _ in threads.values())]), sent
