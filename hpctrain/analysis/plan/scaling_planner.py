"""Forecasts a run's step time and node-hours for each node count, method and batch size.

One process trains for a few steps on a `FakeCommunicator`, which yields its compute time and a
trace of its communication. `step_time_simulation.py` replays that trace on all ranks, with the
costs of `network_cost_model.py`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from hpctrain.analysis.plan.communication_trace import CommunicationTrace
from hpctrain.analysis.plan.fake_communicator import FakeCommunicator
from hpctrain.analysis.plan.network_cost_model import NetworkCostModel
from hpctrain.analysis.plan.step_time_simulation import TracedStep, simulate_training_steps
from hpctrain.clock import TrainingClock
from hpctrain.config.loader import LoadedConfig, load_config
from hpctrain.config.run_config import Run
from hpctrain.errors import ConfigError, UsageError
from hpctrain.sync import Qsparse
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.memory_report import memory_by_component
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, build_or_resume_trainer
from hpctrain.transport.communicator import Communicator

METHODS = {
    "dense": ('exchange.kind="dense"', 'exchange.scope="world"', "sync=[]"),
    "topk": ('exchange.kind="topk"', 'exchange.scope="world"', "sync=[]"),
    "leader": ('exchange={kind="none"}', 'sync=[{kind="leader"}]'),
    "qsparse": ('exchange={kind="none"}', 'sync=[{kind="qsparse"}]'),
}
"""The methods to compare, each with the overrides that select it; other settings are kept."""
ADAMW_METHODS = {
    "int4": ('exchange={kind="dense", wire_dtype="int4"}', "sync=[]"),
    "sparseloco": ('exchange={kind="dense", scope="node"}', 'sync=[{kind="sparseloco"}]'),
}
"""The methods that are also compared if the optimizer is AdamW."""
_ADAMW_STEPS = {"dense": 1.0, "int4": 1.0, "sparseloco": 1.13}
"""A GPT's steps to the same loss, relative to dense training (docs/benchmarks/slow-networks.md)."""
_MAX_SPARSELOCO_NODES = 8
"""With more replicas, SparseLoCo ended too far above dense training in the benchmark."""
_MIN_SPARSELOCO_SAMPLES = 2
"""The fewest samples per node and step with which SparseLoCo stayed close to dense training."""
WARMUP_STEPS = 4
_MIN_STEPS = 8
_NEAR_FACTOR = 4
"""A forecast is "near" up to this multiple of the node count on which the network was measured."""

Certainty = Literal["measured", "near", "far", "link as given"]


@dataclass(frozen=True)
class ForecastOptions:
    """The node counts and batch sizes for which `hpctrain plan` predicts training time and cost."""

    nodes: Sequence[int]
    ranks_per_node: int
    batches: Sequence[int] = ()
    """Global batch sizes; empty: the configured one."""
    noise: float | None = None
    """The gradient diversity B_S: at that batch size, a run needs twice the minimum of samples."""


@dataclass(frozen=True)
class ScalingForecast:
    """The predicted training time, network traffic and memory for one job size.

    It applies to one node count, batch size and communication method, such as dense all-reduce or
    top-k.
    """

    nodes: int
    method: str
    batch: int
    step_s: float
    own_s: float
    """Compute time of a step on one rank, without waiting for communication."""
    node_bytes: float
    """Mean bytes that each node sends per step."""
    held_bytes: int
    """Memory that a rank holds between steps, excluding the batch and its activations."""
    run_s: float
    """Duration of the whole run; for another batch size, the steps follow from the noise scale."""
    certainty: Certainty
    relative_steps: float | None = None
    """Steps to the loss of dense training, divided by that training's; None if it is unknown."""
    limit: str = ""
    """Why the method is not worthwhile at this size (docs/benchmarks/slow-networks.md)."""

    @property
    def node_hours(self) -> float:
        """The predicted cost of the whole run, in node-hours."""
        return self.nodes * self.run_s / 3600


def iter_scaling_forecasts(
    config: Path | None,
    settings: Sequence[str],
    request: ForecastOptions,
    network: NetworkCostModel,
    on_skip: Callable[[str], None],
    barrier: Callable[[], None] = lambda: None,
) -> Iterator[ScalingForecast]:
    """Predict training time for each node count, batch size and communication method. Local.

    Each prediction is yielded as soon as it is computed.

    Args:
        config: A TOML file; None for the built-in run.
        settings: Overrides of the form `section.key=value`.
        request: The node counts and batch sizes.
        network: The cost model of the links.
        on_skip: Called with the reason for each combination that is not possible.
        barrier: Called before each trial, to synchronize a node's ranks that measure concurrently.

    Raises:
        ConfigError: The configuration is invalid.
        UsageError: Several nodes are requested, but the inter-node link is unknown.
    """
    if max(request.nodes) > 1 and network.inter is None:
        raise UsageError(
            "the link between nodes is not known: give --link 25gbit, or --network FILE with what "
            "`mpirun -n 2 --map-by ppr:1:node hpctrain doctor --json` prints on two nodes"
        )
    base = load_config(config, settings)
    if base.run.train.budget:
        advice = "give a length to plan for: --set train.epochs=10"
        raise ConfigError(f"train.budget does not fix the amount of training; {advice}")
    configured = _communication_method_name(base.run)
    methods = {configured: base}
    uses_adamw = base.run.optimiser.kind == "adamw"
    for name, changes in (METHODS | (ADAMW_METHODS if uses_adamw else {})).items():
        if name != configured:
            try:
                methods[name] = load_config(config, [*settings, *changes])
            except ConfigError as error:
                on_skip(f"{name}: {error}")
    for nodes in request.nodes:
        for batch in request.batches or (base.run.batch.batch_global,):
            ranks = nodes * request.ranks_per_node
            if batch < ranks:
                on_skip(f"{nodes} nodes: a batch of {batch} samples is less than {ranks} ranks")
                continue
            for name, loaded in methods.items():
                barrier()
                fc = _predict_training_time(name, loaded, nodes, batch, base.run, request, network)
                limit = exceeded_limit(name, loaded.run, nodes, batch)
                steps = _ADAMW_STEPS.get(name) if uses_adamw and not limit else None
                yield replace(fc, relative_steps=steps, limit=limit)


def exceeded_limit(name: str, run: Run, nodes: int, batch: int) -> str:
    """Return why a method does not pay at this size, or "" if no limit is known. Local, pure.

    A predicted step time does not show these limits (docs/benchmarks/slow-networks.md).
    Those of SparseLoCo also hold if it is the configured method, which is then named "qsparse".
    """
    if nodes == 1 and name in ADAMW_METHODS:
        return "it saves bytes only between nodes"
    if any(isinstance(rule, Qsparse) and rule.mean_over == "senders" for rule in run.sync):
        if nodes > _MAX_SPARSELOCO_NODES:
            return f"it ends at a higher loss on more than {_MAX_SPARSELOCO_NODES} nodes"
        if batch < _MIN_SPARSELOCO_SAMPLES * nodes:
            return f"it needs at least {_MIN_SPARSELOCO_SAMPLES} samples per node and step"
    return ""


def fastest_per_node_count(results: Sequence[ScalingForecast]) -> list[ScalingForecast]:
    """Return the forecast with the shortest run time for each node count. Local, pure.

    A method beyond its limit is returned only if there is no other.
    """
    by_nodes: dict[int, ScalingForecast] = {}
    for fc in sorted(results, key=lambda fc: (bool(fc.limit), fc.run_s)):
        by_nodes.setdefault(fc.nodes, fc)
    return [by_nodes[nodes] for nodes in sorted(by_nodes)]


def recommended_per_node_count(results: Sequence[ScalingForecast]) -> list[ScalingForecast]:
    """Return, for each node count, the forecast that is first at the loss of dense training.

    Only methods with known `relative_steps` count, and `run_s` includes those steps. Local, pure.
    """
    known = [replace(fc, run_s=fc.run_s * fc.relative_steps) for fc in results if fc.relative_steps]
    return fastest_per_node_count(known)


def max_efficient_nodes(results: Sequence[ScalingForecast]) -> int:
    """Return the largest node count that costs at most twice the minimum node-hours.

    Local, pure.
    """
    fastest = fastest_per_node_count(results)
    least = min(fc.node_hours for fc in fastest)
    return max(fc.nodes for fc in fastest if fc.node_hours <= 2 * least)


def _predict_training_time(
    name: str,
    loaded: LoadedConfig,
    nodes: int,
    batch: int,
    base: Run,
    request: ForecastOptions,
    network: NetworkCostModel,
) -> ScalingForecast:
    """Predict the time of a training run on `nodes` nodes with one communication method.

    It times a few steps in this process, then simulates their communication on all ranks.
    """
    trace = CommunicationTrace()
    comm = FakeCommunicator.for_simulated_cluster(nodes, request.ranks_per_node, trace)
    config = make_profiling_config(loaded, batch)
    steps, held_bytes, clock = profile_training_steps(config, comm, trace)
    result = simulate_training_steps(steps, trace.calls, comm.size, network)
    samples = float(clock.total_samples)
    if request.noise:
        first = base.batch.batch_global
        # With train.steps the trial's total is that of as many steps of `batch`.
        base_clock = TrainingClock.from_config(base.train, clock.samples_per_epoch, first)
        samples = base_clock.total_samples
        samples *= (request.noise + batch) / (request.noise + first)
    step_s = result.seconds / len(steps)
    return ScalingForecast(
        nodes=nodes,
        method=name,
        batch=batch,
        step_s=step_s,
        own_s=sum(step.compute_s for step in steps) / len(steps),
        node_bytes=result.node_bytes / len(steps),
        held_bytes=held_bytes,
        run_s=step_s * steps_for_samples(samples, clock.samples_per_epoch, batch),
        certainty=_forecast_confidence(nodes, network),
    )


def steps_for_samples(samples: float, samples_per_epoch: int, batch: int) -> int:
    """Return the steps needed for `samples`, given that epochs end with a short batch.

    Local, pure.
    """
    epochs, rest = divmod(samples, samples_per_epoch)
    return int(epochs) * math.ceil(samples_per_epoch / batch) + math.ceil(rest / batch)


def _forecast_confidence(nodes: int, network: NetworkCostModel) -> Certainty:
    """Label how reliable a predicted step time is: "measured", "near", "far" or "link as given".

    The label depends on how far `nodes` exceeds the node count on which the network was measured.
    """
    if nodes <= max(network.nodes, 1):
        return "measured"
    if not network.nodes:
        return "link as given"
    return "near" if nodes <= _NEAR_FACTOR * network.nodes else "far"


def profile_training_steps(
    loaded: LoadedConfig, comm: Communicator, trace: CommunicationTrace
) -> tuple[list[TracedStep], int, TrainingClock]:
    """Run a few throwaway training steps, and log their times and communication. Collective.

    If model replicas synchronize only every few steps ([[sync]]), whole periods are covered.

    Returns:
        The traced steps after the warm-up; the bytes that a rank holds between steps; and the
        run's clock, which knows the run's length.
    """
    period = max(
        (r.for_replicas(comm.topology.n_nodes).period(0.0) for r in loaded.run.sync), default=1
    )
    count = period * -(-_MIN_STEPS // period)
    steps = []
    options = trainer_builder.TrainCommandOptions(dry_run=True)
    with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
        trainer.step_runner.defers_readback = False  # each step is measured by itself
        for _ in range(WARMUP_STEPS + count):
            first, began_s = len(trace.events), time.perf_counter()
            # The decision is only timed: the batch size stays as requested.
            decision = trainer.choose_next_batch_size()
            batch = trainer.ctx.loader.next_batch(loaded.run.batch.batch_global)
            lr = trainer.learning_rate(batch, decision.gain)
            trainer.step_runner.run_step(batch, lr, began_s)
            ended_s = time.perf_counter()
            steps.append(TracedStep(trace.events[first:], threading.get_ident(), began_s, ended_s))
        held_bytes = sum(memory_by_component(trainer.ctx).values())
        trainer.ctx.watchdog.stop_without_waiting()  # there are no other ranks to answer it
        return steps[WARMUP_STEPS:], held_bytes, trainer.ctx.clock


def make_profiling_config(loaded: LoadedConfig, batch: int) -> LoadedConfig:
    """Adapt a training configuration for timing a few steps at a fixed global batch size. Local."""
    run = loaded.run
    exchange = run.exchange
    if hasattr(exchange, "dense_backend"):  # the other backends need real ranks
        exchange = exchange.model_copy(update={"dense_backend": "mpi"})
    sections = {
        "exchange": exchange,
        "batch": run.batch.starting_with(batch),
        "record": run.record.model_copy(update={"progress": "none"}),
        "train": run.train.model_copy(update={"share_gpus": True}),
        "watchdog": run.watchdog.model_copy(update={"heartbeat_s": 1e6}),
    }
    return replace(loaded, run=run.model_copy(update=sections))


def _communication_method_name(run: Run) -> str:
    """Return the name of the configured communication method, such as "dense" or "topk".

    It is that of the first parameter synchronization method ([[sync]]), or else the way in which
    gradients are averaged.
    """
    return run.sync[0].kind if run.sync else run.exchange.kind
