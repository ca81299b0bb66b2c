"""Plans a run: what a step takes on other numbers of nodes, by each method, and what that costs.

One rank trains for some steps as it would among all of them (`mirror`), which gives its computing
time and every call; `replay` puts these on a clock for each rank, with the costs of `network`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from hpctrain.analysis.plan.communication_trace import CallTrace
from hpctrain.analysis.plan.cost_model import Network
from hpctrain.analysis.plan.fake_communicator import Mirror
from hpctrain.analysis.plan.simulate import TracedStep, replay
from hpctrain.clock import Clock
from hpctrain.config.loader import Loaded, load
from hpctrain.config.run_config import Run
from hpctrain.errors import ConfigError, UsageError
from hpctrain.loop import take_step
from hpctrain.trainer.builder import Options, World, open_session
from hpctrain.trainer.memory_report import memory_by_part
from hpctrain.transport.communicator import Communicator

METHODS = {
    "dense": ('exchange.kind="dense"', "sync=[]"),
    "topk": ('exchange.kind="topk"', "sync=[]"),
    "leader": ('exchange.kind="none"', 'sync=[{kind="leader"}]'),
    "qsparse": ('exchange.kind="none"', 'sync=[{kind="qsparse"}]'),
}
"""What is compared, by the settings that make it. What the configuration itself has stays."""
WARM_UP = 4
_LEAST_STEPS = 8
_NEAR = 4
"""Times the nodes on which the network was measured."""

Certainty = Literal["measured", "near", "far", "link as given"]


@dataclass(frozen=True)
class Question:
    """What is to be planned."""

    nodes: Sequence[int]
    ranks_per_node: int
    batches: Sequence[int] = ()
    """Of all ranks together; none: the configuration's."""
    noise: float | None = None
    """B_S: a batch of so many samples needs twice the fewest samples."""


@dataclass(frozen=True)
class Forecast:
    """One method with one batch on so many nodes."""

    nodes: int
    method: str
    batch: int
    step_s: float
    own_s: float
    """Of a step, what a rank takes with nobody to wait for."""
    node_bytes: float
    """What leaves each node in a step, on average."""
    held_bytes: int
    """What a rank holds between two steps, without the batch and its activations."""
    run_s: float
    """All steps of the run; with another batch as many as the noise asks for."""
    certainty: Certainty

    @property
    def node_hours(self) -> float:
        return self.nodes * self.run_s / 3600


def forecasts(
    config: Path | None,
    settings: Sequence[str],
    question: Question,
    network: Network,
    refused: Callable[[str], None],
    together: Callable[[], None] = lambda: None,
) -> Iterator[Forecast]:
    """Local. One after another, as soon as each is known.

    Args:
        config: A TOML file, None for the built-in run.
        settings: `table.key=value` texts.
        question: What to plan.
        network: What carries the calls.
        refused: Takes what cannot be done, with the reason.
        together: Called before each trial: ranks of a node that measure at the same time meet here.

    Raises:
        ConfigError: the configuration is wrong.
        UsageError: nothing is known of the link between nodes, and there are several.
    """
    if max(question.nodes) > 1 and network.between is None:
        raise UsageError(
            "the link between nodes is not known: give --link 25gbit, or --network FILE with what "
            "`mpirun -n 2 --map-by ppr:1:node hpctrain doctor --json` prints on two nodes"
        )
    own = load(config, settings)
    if own.run.train.budget:
        raise ConfigError(
            "train.budget does not say how much is to be learnt; give a length to plan for: --set "
            "train.epochs=10"
        )
    configured = _method_of(own.run)
    methods = {configured: own}
    for name, changes in METHODS.items():
        if name != configured:
            try:
                methods[name] = load(config, [*settings, *changes])
            except ConfigError as error:
                refused(f"{name}: {error}")
    for nodes in question.nodes:
        for batch in question.batches or (own.run.batch.batch_global,):
            ranks = nodes * question.ranks_per_node
            if batch < ranks:
                refused(f"{nodes} nodes: a batch of {batch} samples is less than {ranks} ranks")
                continue
            for name, loaded in methods.items():
                together()
                yield _forecast(name, loaded, nodes, batch, own.run, question, network)


def best(found: Sequence[Forecast]) -> list[Forecast]:
    """The fastest for each number of nodes. Local, pure."""
    by_nodes: dict[int, Forecast] = {}
    for one in found:
        if one.nodes not in by_nodes or one.run_s < by_nodes[one.nodes].run_s:
            by_nodes[one.nodes] = one
    return [by_nodes[nodes] for nodes in sorted(by_nodes)]


def most_useful(found: Sequence[Forecast]) -> int:
    """So many nodes still do at least half of what the first few do, each. Local, pure."""
    fastest = best(found)
    least = min(one.node_hours for one in fastest)
    return max(one.nodes for one in fastest if one.node_hours <= 2 * least)


def _forecast(
    name: str,
    loaded: Loaded,
    nodes: int,
    batch: int,
    own: Run,
    question: Question,
    network: Network,
) -> Forecast:
    trace = CallTrace()
    mirror = Mirror.of_nodes(nodes, question.ranks_per_node, trace)
    steps, held, clock = try_steps(as_trial(loaded, batch), mirror, trace)
    found = replay(steps, trace.calls, mirror.size, network)
    samples = float(clock.total_samples)
    if question.noise:
        first = own.batch.batch_global
        # With train.steps the trial's total is that of as many steps of `batch`.
        samples = Clock.of(own.train, clock.samples_per_epoch, first).total_samples
        samples *= (question.noise + batch) / (question.noise + first)
    step_s = found.seconds / len(steps)
    return Forecast(
        nodes=nodes,
        method=name,
        batch=batch,
        step_s=step_s,
        own_s=sum(step.own_s for step in steps) / len(steps),
        node_bytes=found.node_bytes / len(steps),
        held_bytes=held,
        run_s=step_s * steps_of(samples, clock.samples_per_epoch, batch),
        certainty=_certainty(nodes, network),
    )


def steps_of(samples: float, samples_per_epoch: int, batch: int) -> int:
    """Steps that take so many samples; the last one of an epoch takes what is left. Local, pure."""
    epochs, rest = divmod(samples, samples_per_epoch)
    return int(epochs) * math.ceil(samples_per_epoch / batch) + math.ceil(rest / batch)


def _certainty(nodes: int, network: Network) -> Certainty:
    """How far a number of nodes is from what was measured."""
    if nodes <= max(network.nodes, 1):
        return "measured"
    if not network.nodes:
        return "link as given"
    return "near" if nodes <= _NEAR * network.nodes else "far"


def try_steps(
    loaded: Loaded, comm: Communicator, trace: CallTrace
) -> tuple[list[TracedStep], int, Clock]:
    """Collective. Train for some steps, of which none is kept; whole periods of [[sync]] rules.

    Returns:
        The steps without the first ones; the bytes that a rank holds between two of them; and the
        run's clock, which knows its length.
    """
    periods = [rule.period(0.0) for rule in loaded.run.sync]
    period = max(periods, default=1)
    count = period * -(-_LEAST_STEPS // period)
    steps = []
    with open_session(loaded, World(comm), Options(dry_run=True)) as session:
        for _ in range(WARM_UP + count):
            first, began_s = len(trace.events), time.perf_counter()
            decision = session.decide()  # for its cost: the batch is the one that was asked for
            batch = session.loader.next(loaded.run.batch.batch_global)
            lr = session.lr_for(batch, decision.gain)
            take_step(session, batch, lr, began_s)
            ended_s = time.perf_counter()
            steps.append(TracedStep(trace.events[first:], threading.get_ident(), began_s, ended_s))
        held = sum(memory_by_part(session).values())
        session.watchdog.silence()  # nobody would answer
        return steps[WARM_UP:], held, session.clock


def as_trial(loaded: Loaded, batch: int) -> Loaded:
    """Local. The run as `try_steps` takes it, with so many samples in a batch."""
    run = loaded.run
    exchange = run.exchange
    if hasattr(exchange, "dense_backend"):  # the others need ranks that exist
        exchange = exchange.model_copy(update={"dense_backend": "mpi"})
    tables = {
        "exchange": exchange,
        "batch": run.batch.starting_with(batch),
        "record": run.record.model_copy(update={"progress": "none"}),
        "train": run.train.model_copy(update={"share_gpus": True}),
        "watchdog": run.watchdog.model_copy(update={"heartbeat_s": 1e6}),
    }
    return replace(loaded, run=run.model_copy(update=tables))


def _method_of(run: Run) -> str:
    """What the configuration itself does."""
    return run.sync[0].kind if run.sync else run.exchange.kind
