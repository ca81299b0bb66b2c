"""Checks, before the first step, that a script's DDP wrapper can take an exchange or rules."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.config import topology_warnings
from hpctrain.custom_loop.core.method_arguments import DdpMethods, list_ineffective_rules
from hpctrain.custom_loop.ddp.comm_hook import has_foreign_comm_hook
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.transport.topology import Topology


def check_ddp_wrapper(
    ddp: DistributedDataParallel, methods: DdpMethods, world_size: int, scaler: GradScaler | None
) -> None:
    """Raise `UsageError` if hpctrain cannot take over this wrapper's all-reduce."""
    if has_foreign_comm_hook(ddp):
        raise UsageError(
            "DDP takes one communication hook, and this model has one already. Remove it, or DDP's "
            'mixed_precision, and give track the same compression: Dense(wire_dtype="float16"), '
            'Dense(wire_dtype="bfloat16") or PowerSgd() from hpctrain.exchange'
        )
    if option := torch_compat.ddp_option_that_bypasses_hooks(ddp):
        raise UsageError(
            f"with {option}, DDP does not give all gradients to a communication hook, which "
            "exchange= and sync= need. Leave that option out"
        )
    if dist.get_world_size(ddp.process_group) != world_size:
        raise UsageError(
            "exchange= and sync= need a DDP wrapper over all ranks, but DDP averages over "
            f"{dist.get_world_size(ddp.process_group)} of {world_size} ranks. Leave its "
            'process_group out, and give the exchange a scope, such as scope="node"'
        )
    embeddings = (nn.Embedding, nn.EmbeddingBag)
    for name, layer in ddp.module.named_modules():
        if isinstance(layer, embeddings) and layer.sparse and layer.weight.requires_grad:
            raise UsageError(
                f"{name} has sparse gradients, which exchange= and sync= do not take. Create it "
                "with sparse=False, or leave DDP out and use hpctrain.attach"
            )
    if methods.exchange is not None and methods.exchange.steps_late:
        raise UsageError(
            "DDP needs the gradients of a step in that step, and this exchange delivers them "
            "later. Leave DDP out and use hpctrain.attach(model, optimizer, exchange=...)"
        )
    methods.check_scaler(scaler)


def list_ineffective_methods(
    methods: DdpMethods,
    exchange: ExchangeConfig,
    topology: Topology,
    replica_of: Sequence[int],
    by_rule: Sequence[Sequence[int]],
    *,
    on_cpu: bool,
) -> Iterator[str]:
    """Yield a warning, with a remedy, for each method that does nothing on these ranks.

    Args:
        methods: The script's arguments.
        exchange: The exchange in use.
        topology: The placement of all ranks on nodes.
        replica_of: Each rank's replica number.
        by_rule: Each rank's group number under each rule.
        on_cpu: True if the gradients are on CPUs.
    """
    if methods.exchange is not None:
        yield from topology_warnings.ineffective_exchange_warnings(
            exchange, topology, replica_of, on_cpu=on_cpu
        )
    has_one_replica = max(replica_of) == 0
    if methods.rules and has_one_replica:
        yield (
            f"sync= does nothing here: gradients are summed over a {exchange.scope}, which holds "
            "all ranks. Use more nodes, or make each rank a replica with exchange=NoExchange() "
            "from hpctrain.exchange"
        )
        return
    yield from list_ineffective_rules(methods.rules, replica_of, by_rule)
