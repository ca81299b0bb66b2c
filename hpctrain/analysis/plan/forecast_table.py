"""Formats the forecasts of `hpctrain plan`: their inputs, a table, advice, or JSON."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import product

from hpctrain.analysis.plan.forecast import (
    MODEL_ERROR,
    ScalingForecast,
    Workload,
    crosses_uplinks,
    recommend,
    recommend_for_fine_tuning,
)
from hpctrain.analysis.plan.memory import ACTIVATION_SHARE, training_state_bytes, usable_bytes
from hpctrain.analysis.plan.methods import ADVISED_METHODS, METHODS, Method
from hpctrain.analysis.plan.network import Network
from hpctrain.runs.text_table import align_columns
from hpctrain.units import format_bytes, format_duration

_HEADINGS = (
    "nodes", "method", "batch", "step", "efficiency", "run time", "node-hours", "sent/node",
    "memory/rank", "checkpoint",
)  # fmt: skip
_NODE_MESH = ("mesh = hpctrain.node_mesh()",)
_HSDP_MESH = (
    "from torch.distributed.device_mesh import init_device_mesh",
    'shards = int(os.environ["LOCAL_WORLD_SIZE"])  # start the script with --ddp',
    'replicas = int(os.environ["WORLD_SIZE"]) // shards',
    'mesh = init_device_mesh("cuda", (replicas, shards), mesh_dim_names=("replica", "shard"))',
)
_SHARD_WITHIN_NODES = (
    "for layer in model.layers:",
    "    fully_shard(layer, mesh=mesh)",
    "fully_shard(model, mesh=mesh)  # create the optimizer after this line",
)


def describe_inputs(
    work: Workload, network: Network | None, origins: Mapping[str, str]
) -> Iterator[str]:
    """Yield a line for each input of the forecast, with where it came from. Pure."""
    ranks = f"{work.ranks_per_node} {'GPU' if work.has_gpus else 'CPU rank'}(s)"
    batch = f"at a global batch of {work.batch:,}" if work.batch else "and on every further node"
    trend = "falls" if min(work.lr_decay) < 1.0 else "is constant"
    rows = {
        "parameters": ("model", f"{work.parameters:,} parameters"),
        "optimizer": ("optimizer", work.optimizer),
        "ranks_per_node": ("node", ranks),
        "step_s": ("step", f"{format_duration(work.step_s)} on one node {batch}"),
        "steps": ("length", f"{work.steps:,.0f} steps on one node"),
        "lr_decay": ("schedule", f"the learning rate {trend}"),
        "overlap": ("overlap", f"gradients are sent during {work.overlap:.0%} of a step"),
    }
    if work.frozen_bytes:
        rows["frozen_bytes"] = "base", f"{format_bytes(work.frozen_bytes)} of frozen weights"
    if work.gpu_bytes:
        reserve = f"of which {ACTIVATION_SHARE:.0%} stay free for activations"
        rows["gpu_bytes"] = "memory", f"{format_bytes(work.gpu_bytes)} per GPU, {reserve}"
    if network:
        rows["link"] = "link", _format_rate(network.link.bytes_per_s)
        rows["latency"] = "latency", f"{network.link.latency_s * 1e6:.3g} us"
    if network and network.uplink:
        rate = _format_rate(network.uplink.bytes_per_s)
        rows["uplink"] = "uplink", f"{rate} for each {network.group_nodes} nodes"
    for name, (label, text) in rows.items():
        yield f"{label:<10}{text} ({origins[name]})"
    if not work.gpu_bytes:
        yield f"{'memory':<10}is not checked for CPU ranks; for GPUs, give --gpus-per-node"
    if work.noise:
        yield f"{'samples':<10}grow with the batch, at a diversity of {work.noise:,g} (given)"
    else:
        yield f"{'samples':<10}a larger global batch needs no more of them (assumed)"


def _format_rate(bytes_per_s: float) -> str:
    gigabits_per_byte = 8e-9
    return f"{gigabits_per_byte * bytes_per_s:.4g} Gbit/s"


def format_table(results: Sequence[ScalingForecast]) -> Iterator[str]:
    """Yield the table of the methods whose steps to the same loss are known. Pure."""
    rows = [_HEADINGS, *(_format_cells(fc) for fc in results if fc.relative_steps)]
    return align_columns(rows, ">" * len(_HEADINGS))


def _format_cells(fc: ScalingForecast) -> tuple[str, ...]:
    node_hours = fc.nodes * fc.time_to_loss_s / 3600
    memory = format_bytes(fc.held_bytes)
    if fc.sharded:
        memory += " sharded"
    if not fc.fits:
        memory += ", too much"
    return (
        str(fc.nodes),
        fc.method,
        str(fc.batch or "-"),
        format_duration(fc.step_s),
        f"{fc.efficiency:.0%}",
        format_duration(fc.time_to_loss_s),
        f"{node_hours:,.0f}" if node_hours >= 100 else f"{node_hours:.3g}",
        format_bytes(fc.node_bytes) if fc.node_bytes else "-",
        memory,
        format_bytes(fc.checkpoint_bytes),
    )


def format_advice(
    results: Sequence[ScalingForecast], network: Network | None, work: Workload
) -> Iterator[str]:
    """Yield the method to choose for each node count, and the lines that select it. Pure."""
    chosen = recommend(results)
    for fc in chosen:
        yield _format_choice(fc, work)
    if work.optimizer == "adamw":
        for fc in recommend_for_fine_tuning(results):
            yield f"for fine-tuning {_format_choice(fc, work)}"
            chosen.append(fc)
    advised = {fc.nodes for fc in chosen}
    if unfit := [fc for fc in results if fc.nodes not in advised]:
        yield from _explain_lack_of_memory(unfit, work)
    if not chosen:
        return
    # The largest job comes last, so its limit is the one that is kept for each method.
    limits = {fc.method: fc.limit for fc in results if fc.relative_steps}
    for name, limit in limits.items():
        if name not in ADVISED_METHODS:
            yield f"{name} is a research method, and is listed only for comparison"
        elif limit:
            yield f"{name} is not advised on more nodes, because {limit}"
    dense_bytes = results[0].checkpoint_bytes  # dense training is the first method
    # A checkpoint deserves advice if it exceeds both 100 GB and four dense ones.
    large_bytes = max(10**11, 4 * dense_bytes)
    if any(fc.checkpoint_bytes > large_bytes for fc in chosen):
        yield "checkpoint.compact = true keeps a checkpoint below twice the size of a dense one"
    yield f"These are estimates; within their error of {MODEL_ERROR:.0%}, the simpler method wins."
    # One set of printed settings serves all node counts of a method, so the largest job decides on
    # the groups.
    chosen.sort(key=lambda fc: fc.nodes)
    largest = {(fc.method, fc.sharded): fc.nodes for fc in chosen}
    for each, sharded in product(METHODS, (False, True)):
        if nodes := largest.get((each.name, sharded)):
            yield from _format_recipe(each, nodes, network, sharded=sharded)


def _format_choice(fc: ScalingForecast, work: Workload) -> str:
    method = f"{fc.method} with FSDP2" if fc.sharded else fc.method
    batch = f", batch {fc.batch}" if fc.batch else ""
    time = format_duration(fc.time_to_loss_s)
    memory = f"{format_bytes(fc.held_bytes)} per {'GPU' if work.has_gpus else 'rank'}"
    waste = "; more than half of the allocation is wasted" if fc.efficiency < 0.5 else ""
    return f"on {_format_nodes(fc.nodes)}: {method}{batch}, about {time}, {memory}{waste}"


def _format_nodes(nodes: int) -> str:
    return f"{nodes} nodes" if nodes > 1 else f"{nodes} node"


def _explain_lack_of_memory(unfit: Sequence[ScalingForecast], work: Workload) -> Iterator[str]:
    """Yield a line for each node count on which no method fits, and then what to do."""
    usable = usable_bytes(work.gpu_bytes)
    for nodes in sorted({fc.nodes for fc in unfit}):
        least = min(
            (fc for fc in unfit if fc.nodes == nodes and fc.relative_steps and not fc.limit),
            key=lambda fc: fc.held_bytes,
        )
        even = f" even if sharded over {work.ranks_per_node} GPUs" if least.sharded else ""
        yield (
            f"on {_format_nodes(nodes)}: the model does not fit a node; it needs "
            f"{format_bytes(least.held_bytes)} per GPU{even}, and {format_bytes(usable)} are usable"
        )
    state = training_state_bytes(work.parameters, work.optimizer) + work.frozen_bytes
    enough = max(2, math.ceil(state / usable / work.ranks_per_node))
    yield "These methods keep a whole model on each node. For larger GPUs, give --gpu-memory."
    yield (
        f"Otherwise, shard the model over all GPUs of at least {enough:,} nodes with FSDP2's "
        "fully_shard."
    )
    yield "hpctrain.track(model, optimizer) checkpoints such a script, but plan has no estimate."


def _format_recipe(
    method: Method, nodes: int, network: Network | None, *, sharded: bool
) -> Iterator[str]:
    """Yield the lines that select a method on up to `nodes` nodes; none for the default."""
    settings = list(method.settings)
    argument = method.argument
    if network and method.uses_groups and crosses_uplinks(network, nodes):
        settings.append(f"topology.groups=nodes:{network.group_nodes}")
        argument += f', groups="nodes:{network.group_nodes}"'
    if sharded:
        arguments = f"model, optimizer, {argument}" if argument else "model, optimizer"
        yield f"\n{method.name} with FSDP2, for a script (a configuration cannot shard its model):"
        # The dense exchanges use NCCL between nodes only if torch's process group spans them.
        needs_hsdp = nodes > 1 and not method.has_rounds and method.name != "topk"
        mesh = _HSDP_MESH if needs_hsdp else _NODE_MESH
        yield "  from torch.distributed.fsdp import fully_shard"
        yield from (f"  {line}" for line in (*mesh, *_SHARD_WITHIN_NODES))
        yield f"  hpctrain.track({arguments})"
    elif argument:
        yield f"\n{method.name}, for a configuration and for a script:"
        yield "  " + " ".join(f"--set {shlex.quote(text)}" for text in settings)
        yield f"  hpctrain.track(..., {argument})"


def forecasts_to_json(
    results: Sequence[ScalingForecast], work: Workload, origins: Mapping[str, str]
) -> str:
    """Serialize the forecasts, the choices and the inputs, with times in seconds. Pure."""
    chosen = recommend(results)
    rows = [
        asdict(fc) | {"node_hours": fc.node_hours, "recommended": fc in chosen} for fc in results
    ]
    report = {"format": 1, "forecasts": rows, "workload": asdict(work), "origins": dict(origins)}
    return json.dumps(report, indent=1)
