"""Forecasts a job's step time, traffic, memory and node-hours from formulas, without torch.

    step = compute + (encode + max(transfer - hidden, 0.1 transfer)) / period

All methods are assumed to have the same computing time. A gradient exchange, apart from its last
bucket, overlaps with the share `overlap` of that time. A periodic synchronization of model replicas
does not overlap. Stragglers and other jobs' traffic are not modeled.

A model that does not fit a GPU is sharded within each node by FSDP2. The time of FSDP2's own
collectives then counts as computing time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from statistics import harmonic_mean
from typing import Literal

from hpctrain.analysis.plan.memory import training_state_bytes, usable_bytes
from hpctrain.analysis.plan.methods import ADVISED_METHODS, LAUNCH_S, METHODS, Method
from hpctrain.analysis.plan.network import Network
from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.config.loader import load_config
from hpctrain.config.run_config import Run
from hpctrain.sync.outer_schedule import next_period
from hpctrain.transport.network_hierarchy import MERGE_FROM_NODES, MIN_GROUP_NODES

MODEL_ERROR = 0.25
"""The error of a forecast step time; a smaller gain is no reason to prefer a method."""
CPU_FLOPS = 50e9
GPU_FLOPS = 125e12
"""The assumed speed of a rank: one CPU core, or 40 % of an A100's 16-bit peak."""
_LAST_BUCKET = 0.1
"""The share of a transfer that cannot overlap with the backward pass."""
_NEAR_FACTOR = 4
"""A forecast counts as "near" on up to this many times the measured number of nodes."""
_MAX_MATRICES = 100
"""The assumed number of weight matrices; no more ranks can share their orthogonalization."""

Certainty = Literal["measured", "near", "far", "link as given"]


@dataclass(frozen=True)
class Workload:
    """A training run, as it would go on one node."""

    parameters: int
    step_s: float
    steps: float
    batch: int = 0
    """The global batch size of these steps. If it is 0, every further node adds as many samples."""
    ranks_per_node: int = 1
    has_gpus: bool = False
    optimizer: str = "adamw"
    overlap: float = 0.5
    """The share of the computing time during which gradients can be sent."""
    noise: float | None = None
    """The gradient diversity B_S: at that batch size, a run needs twice the minimum of samples."""
    gpu_bytes: int = 0
    """The memory of a GPU. If it is 0, as for CPU ranks, every job counts as fitting."""
    lr_decay: tuple[float, ...] = (1.0,)
    """The learning rate divided by its peak, in each of several equal parts of the run. The
    synchronization period of OrthoLoCo depends on it.
    """
    is_configured: bool = False
    """True for a run of `hpctrain train`, and False for a script."""
    frozen_bytes: int = 0
    """The size of a LoRA model's base, which `parameters` leaves out because it is not sent."""


@dataclass(frozen=True)
class ScalingForecast:
    """The predicted costs of one node count, batch size and method."""

    nodes: int
    method: str
    batch: int
    """The global batch size; 0 if it is unknown."""
    step_s: float
    own_s: float
    """The computing time of a step, without any communication."""
    node_bytes: float
    """The mean bytes that a node sends per step."""
    held_bytes: int
    """The memory that a rank holds between steps, without the batch and its activations."""
    run_s: float
    """The duration of as many steps as dense training needs."""
    certainty: Certainty
    relative_steps: float | None = None
    """The steps needed to reach dense training's loss, as a multiple of dense training's steps;
    None if unknown.
    """
    limit: str = ""
    """Why the method is not advised at this size."""
    extra_bytes: int = 0
    """The part of `held_bytes` beyond the weights, gradients and optimizer state."""
    checkpoint_bytes: int = 0
    efficiency: float = 1.0
    """The node-hours on one node divided by those here, including the method's extra steps."""
    sharded: bool = False
    """True if the whole model does not fit a GPU, so that FSDP2 shards it within each node."""
    fits: bool = True
    """True if `held_bytes` leave a GPU room for activations."""

    @property
    def node_hours(self) -> float:
        """The node-hours of `run_s`."""
        return self.nodes * self.run_s / 3600

    @property
    def time_to_loss_s(self) -> float:
        """The duration of the run, including the method's extra steps."""
        return self.run_s * (self.relative_steps or 1.0)


def iter_forecasts(
    work: Workload, network: Network | None, nodes: Sequence[int], batches: Sequence[int] = ()
) -> Iterator[ScalingForecast]:
    """Yield a forecast for each node count, batch size and method.

    A batch with fewer samples than ranks is left out, and one node has only dense training.

    Args:
        work: The run on one node.
        network: The links; it may be None if no job has several nodes.
        nodes: The node counts.
        batches: The global batch sizes; by default the workload's.
    """
    for count in nodes:
        for batch in batches or [work.batch]:
            if 0 < batch < count * work.ranks_per_node:
                continue
            for method in METHODS:
                if count > 1 or method.name == "dense":
                    yield forecast(work, network, method, count, batch)


def forecast(
    work: Workload, network: Network | None, method: Method, nodes: int, batch: int
) -> ScalingForecast:
    """Predict the costs of a method on `nodes` nodes, at a global batch (0: unknown)."""
    run = _configure(method.settings, work.optimizer)
    batch_growth = batch / work.batch if batch else nodes
    compute_s = work.step_s * batch_growth / nodes
    steps = work.steps / batch_growth
    if work.noise:
        steps *= (work.noise + batch) / (work.noise + work.batch)
    method = method.for_job(work.optimizer, nodes, steps)
    ranks = work.ranks_per_node
    usable = usable_bytes(work.gpu_bytes)
    state = training_state_bytes(work.parameters, work.optimizer) + work.frozen_bytes
    sharded = ranks > 1 and state + _extra_bytes(work, network, method, nodes) > usable
    if sharded:
        method = method.for_sharded_model(nodes, has_groups=crosses_uplinks(network, nodes))
        state = state // ranks
    extra = _extra_bytes(work, network, method, nodes)
    step_s = compute_s
    sent = 0.0
    if nodes > 1:
        assert network is not None
        period = mean_period(run, work.lr_decay, steps)
        # NCCL's ring passes through all GPUs, unless each of them holds only a shard.
        members = nodes * ranks if work.has_gpus and not sharded else nodes
        sent, transfer_s = _transfer(work, network, method, nodes, members)
        if not run.sync:
            transfer_s = max(transfer_s - work.overlap * compute_s, _LAST_BUCKET * transfer_s)
        step_s += (_encode_s(work, method, nodes) + transfer_s) / period
        sent /= period
    relative_steps = method.steps.get(work.optimizer)
    limit = ""
    max_nodes = method.max_nodes.get(work.optimizer)
    if max_nodes and nodes > max_nodes:
        limit = f"its loss is known to hold on at most {max_nodes} nodes"
    size = estimate_bytes_per_parameter(run, nodes, work.ranks_per_node)
    assert size is not None
    return ScalingForecast(
        nodes=nodes,
        method=method.name,
        batch=batch,
        step_s=step_s,
        own_s=compute_s,
        node_bytes=sent,
        held_bytes=state + extra,
        run_s=steps * step_s,
        certainty=_certainty(nodes, network),
        relative_steps=relative_steps,
        limit=limit,
        extra_bytes=extra,
        checkpoint_bytes=round(size.exact * work.parameters),
        efficiency=work.steps * work.step_s / (nodes * steps * step_s * (relative_steps or 1.0)),
        sharded=sharded,
        fits=state + extra <= usable,
    )


def recommend(results: Sequence[ScalingForecast]) -> list[ScalingForecast]:
    """Return the forecast to choose for each node count. Pure.

    The choice is the first of `ADVISED_METHODS` whose time to reach the loss is within
    `MODEL_ERROR` of the fastest. A node count on which no method fits the GPUs has none.
    """
    chosen = []
    possible = [fc for fc in results if _is_advisable(fc)]
    for nodes in sorted({fc.nodes for fc in possible}):
        known = [fc for fc in possible if fc.nodes == nodes]
        enough_s = (1 + MODEL_ERROR) * min(fc.time_to_loss_s for fc in known)
        close = (fc for fc in known if fc.time_to_loss_s <= enough_s)
        best = min(close, key=lambda fc: (ADVISED_METHODS.index(fc.method), fc.time_to_loss_s))
        chosen.append(best)
    return chosen


def recommend_for_fine_tuning(results: Sequence[ScalingForecast]) -> list[ScalingForecast]:
    """Return top-k's forecasts where a fine-tuning with AdamW should use it instead. Pure.

    As in docs/methods/choosing.md, that is where dense training waits longer than it computes.
    """
    by_job = {(fc.method, fc.nodes, fc.batch): fc for fc in results}
    alternatives = []
    for chosen in recommend(results):
        if chosen.method in ("dense", "topk"):
            continue
        dense = by_job["dense", chosen.nodes, chosen.batch]
        topk = by_job["topk", chosen.nodes, chosen.batch]
        wait_s = dense.step_s - dense.own_s
        is_fast_enough = topk.time_to_loss_s <= (1 + MODEL_ERROR) * chosen.time_to_loss_s
        if wait_s > dense.own_s and is_fast_enough and _is_advisable(topk):
            alternatives.append(topk)
    return alternatives


def _is_advisable(fc: ScalingForecast) -> bool:
    reaches_loss = fc.relative_steps is not None and not fc.limit
    return fc.method in ADVISED_METHODS and fc.fits and reaches_loss


def crosses_uplinks(network: Network | None, nodes: int) -> bool:
    """Return True if a job of this size spans several groups of nodes. Pure."""
    return bool(network and network.uplink and nodes > network.group_nodes)


@cache
def _configure(settings: tuple[str, ...], optimizer: str) -> Run:
    """Return a method's configuration, from which its period and checkpoint size are computed."""
    table = '{kind="sgd", momentum=0.9}' if optimizer == "sgd" else '{kind="adamw"}'
    return load_config(None, [f"optimizer={table}", *settings]).run


def mean_period(run: Run, lr_decay: Sequence[float], steps: float) -> float:
    """Return the mean number of steps between two exchanges between nodes."""
    if not run.sync:
        return 1.0
    rule = run.sync[0]
    if not rule.has_scheduled_period:
        return rule.period(0.0)
    part_steps = steps / len(lr_decay)
    # Take the period in the middle of each part of the run.
    periods = [
        next_period((part + 0.5) * part_steps, lr, lr_peak=1.0) for part, lr in enumerate(lr_decay)
    ]
    return harmonic_mean(periods)


def _extra_bytes(work: Workload, network: Network | None, method: Method, nodes: int) -> int:
    """Return the memory that a method adds on each rank."""
    node_memory = method.node_memory
    if method.uses_groups and nodes > 2:
        # A requeued job may land under any switches, so assume the smallest group of nodes that the
        # "auto" grouping may form.
        smallest = MIN_GROUP_NODES if nodes >= MERGE_FROM_NODES else 1
        if network and crosses_uplinks(network, nodes):
            # With one group per uplink, the remaining nodes may form a smaller last group.
            last_group_nodes = nodes % network.group_nodes
            smallest = min(smallest, last_group_nodes or network.group_nodes)
        # The gradient has one slice per node, and a group's nodes take turns exchanging slices with
        # other groups. A node handles its share of the slices, plus its own slice.
        led_slices = min(math.ceil(nodes / smallest) + 1, nodes)
        node_memory += method.group_memory * led_slices / nodes
    per_parameter = method.rank_memory + node_memory / work.ranks_per_node
    return round(work.parameters * per_parameter)


def _transfer(
    work: Workload, network: Network, method: Method, nodes: int, members: int
) -> tuple[float, float]:
    """Return the bytes that a node sends in one exchange, and the seconds that this takes.

    `members` is the number of ranks in a ring.
    """
    sent = work.parameters * method.node_bytes(nodes, members)
    seconds = sent / network.link.bytes_per_s
    if network.uplink and crosses_uplinks(network, nodes):
        outgoing = work.parameters * method.uplink_bytes(nodes, members, network.group_nodes)
        uplink_s = outgoing / network.uplink.bytes_per_s
        seconds = seconds + uplink_s if method.uses_groups else max(seconds, uplink_s)
    # The number of messages whose latencies add up in one exchange.
    messages = 2 * (nodes - 1) if method.pattern == "ring" else (nodes + 3) / 2
    return sent, seconds + messages * network.link.latency_s


def _encode_s(work: Workload, method: Method, nodes: int) -> float:
    """Return the seconds in which a rank prepares and applies one exchange."""
    cpu_ns = method.cpu_ns
    if work.is_configured and method.configured_cpu_ns is not None:
        cpu_ns = method.configured_cpu_ns
    gpu_ns = method.gpu_ns + method.node_gpu_ns / work.ranks_per_node
    ns = gpu_ns if work.has_gpus else cpu_ns / work.ranks_per_node
    launches = method.gpu_launches if work.has_gpus else 0
    if method.name == "ortholoco":
        # The operations of `apply_muon_update`, per element and row of a transformer's matrices.
        operations = 14 if work.has_gpus else 10
        # This estimates a transformer's width, if its depth grows in proportion to it.
        width = math.pow(10 * work.parameters, 1 / 3)
        owners = min(nodes * work.ranks_per_node, _MAX_MATRICES)
        ns += 1e9 * operations * width / owners / (GPU_FLOPS if work.has_gpus else CPU_FLOPS)
    return work.parameters * ns * 1e-9 + launches * LAUNCH_S


def _certainty(nodes: int, network: Network | None) -> Certainty:
    """Say how far a job exceeds the number of nodes on which the network was measured."""
    measured = network.link.measured_nodes if network else 0
    if nodes <= max(measured, 1):
        return "measured"
    if not measured:
        return "link as given"
    return "near" if nodes <= _NEAR_FACTOR * measured else "far"
