"""Builds the optimizer that [optimizer] describes, to fit the route of a run's gradients."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from hpctrain.exchange.base import Exchange
from hpctrain.exchange.config import Auto, Dense, Topk
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.optimizer.config import (
    AdamW,
    ClassGroup,
    CustomOptimizer,
    MuonGroup,
    OptimizerConfig,
    SameGroup,
    Sgd,
)
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.autograd_gradients import AutogradGradients
from hpctrain.params.flat import FlatModel

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run
    from hpctrain.exchange.topk.topk_exchange import TopkExchange

_MAIN_OPTIMIZER = "rest"
"""The name in checkpoints of the optimizer that the [optimizer] section itself configures."""


def build_optimizer(
    config: OptimizerConfig, flat: FlatModel, shard: ParameterShard | None = None
) -> Optimizer:
    """Create the optimizer for a model's parameters, or for this rank's shard. Local.

    Raises:
        ConfigError: A class cannot be imported or used, or a group matches no parameter.
    """
    if hasattr(config, "build"):
        return cast("Optimizer", config.build(flat, shard))

    match config:
        case Sgd():
            from hpctrain.optimizer.sgd import SgdOptimizer

            return SgdOptimizer(flat, shard, **config.model_dump(exclude={"kind", "sharded"}))
        case AdamW(group=[]):
            from hpctrain.optimizer.adamw import AdamWOptimizer

            keys = config.model_dump(exclude={"kind", "sharded", "group"})
            return AdamWOptimizer(flat, shard, **keys)
        case _:
            return _build_grouped_optimizer(config, flat)


def _build_grouped_optimizer(config: AdamW | CustomOptimizer, flat: FlatModel) -> Optimizer:
    """Create the optimizer for a model whose parameters are divided into groups. Local.

    Each group that names a `kind` gets its own optimizer; the main one updates the rest.

    Raises:
        ConfigError: an optimizer class cannot be used, or a group matches no parameter.
    """
    from hpctrain.optimizer.param_groups import GroupedOptimizer, match_parameter_names
    from hpctrain.optimizer.torch_optimizer_wrapper import build_torch_optimizer

    rest = {name: position for position, name in enumerate(flat.names)}
    groups: list[dict[str, Any]] = []
    others: dict[str, Optimizer] = {}
    for number, group in enumerate(config.group):
        positions = [rest.pop(name) for name in match_parameter_names(group, list(rest))]
        if isinstance(group, SameGroup):
            params = [flat.parameters[i] for i in positions]
            groups.append({"params": params, "lr_scale": group.lr_scale} | group.args)
        else:
            class_name = group.kind.rpartition(":")[2]
            name = f"{class_name} {number}"
            others[name] = _build_group_optimizer(group, flat, positions)
    # With several optimizers, `GroupedOptimizer` clips all gradients together.
    clip_norm = None if others else config.clip_norm
    if isinstance(config, AdamW):
        ungrouped = config.model_copy(update={"group": [], "clip_norm": clip_norm})
        shard = ParameterShard([flat.slices[i] for i in rest.values()], comm=None)
        first = {_MAIN_OPTIMIZER: build_optimizer(ungrouped, flat, shard)}
        return GroupedOptimizer(flat, first | others, config.clip_norm, config.half_life_batch)
    if rest:
        params = [flat.parameters[i] for i in rest.values()]
        groups.append({"params": params, "lr_scale": 1.0})
    if groups:
        main = build_torch_optimizer("optimizer", config.kind, config.args, groups, flat, clip_norm)
        if not others:
            return main
        others = {_MAIN_OPTIMIZER: main} | others
    return GroupedOptimizer(flat, others, config.clip_norm, half_life_batch=None)


def _build_group_optimizer(
    config: MuonGroup | ClassGroup, flat: FlatModel, positions: Sequence[int]
) -> Optimizer:
    """Create a group's own optimizer for the parameters with these indices."""
    if hasattr(config, "build"):
        return cast("Optimizer", config.build(flat, positions))

    match config:
        case MuonGroup():
            from hpctrain.optimizer.muon import MuonOptimizer

            return MuonOptimizer(flat, positions, **config.model_dump(exclude={"kind", "match"}))
        case ClassGroup():
            from hpctrain.optimizer.torch_optimizer_wrapper import build_torch_optimizer

            group = {"params": [flat.parameters[i] for i in positions], "lr_scale": config.lr_scale}
            return build_torch_optimizer(
                "optimizer.group.kind", config.kind, config.args, [group], flat
            )


def has_private_gradient(run: Run) -> bool:
    """Return `ExchangeContext.has_private_gradient` for a configured run.

    The types are compared exactly, because a user's subclass may read the flat gradient. So may a
    regularizer. Only a run with sync rules continues after a skipped step.
    """
    has_other_readers = run.regulariser or run.sync or "epoch" in run.batch.needs
    return type(run.exchange) in (Topk, Auto) and not has_other_readers


def build_run_optimizer(run: Run, flat: FlatModel, exchange: Exchange) -> Optimizer | NoOpOptimizer:
    """Build the optimizer that follows the exchange, and spare a CPU the flat gradient's passes."""
    topk = _as_builtin_topk(run, exchange)
    optimizer: Optimizer | NoOpOptimizer
    if exchange.gives == "update":  # the exchange updates the parameters itself
        optimizer = NoOpOptimizer()
    elif topk and topk.route.target == "entries":
        optimizer = _build_sparse_adamw(cast("AdamW", run.optimiser), flat, topk)
    else:
        optimizer = _build_dense_optimizer(run, flat, exchange)

    # These exchanges have hooks that take each gradient as soon as it is complete.
    has_hooks = topk is not None or (type(run.exchange) in (Dense, Auto) and exchange.starts_early)
    if has_hooks and flat.device.type == "cpu" and not run.regulariser:
        is_read_there = topk is not None and topk.route.source == "autograd"
        gradients = AutogradGradients(flat.parameters, flat.slices, copies=not is_read_there)
        if gradients.parameters:
            flat.autograd_gradients = gradients
    return optimizer


def _as_builtin_topk(run: Run, exchange: Exchange) -> TopkExchange | None:
    if type(run.exchange) not in (Topk, Auto):
        return None
    from hpctrain.exchange.topk.topk_exchange import TopkExchange  # dense runs start without it

    return exchange if isinstance(exchange, TopkExchange) else None


def _build_sparse_adamw(config: AdamW, flat: FlatModel, exchange: TopkExchange) -> Optimizer:
    from hpctrain.optimizer.sparse_adamw import SparseAdamWOptimizer

    optimizer = SparseAdamWOptimizer(flat, config, exchange)
    exchange.enable_adam_rule(optimizer.first_moments())
    return optimizer


def _build_dense_optimizer(run: Run, flat: FlatModel, exchange: Exchange) -> Optimizer:
    optimizer = build_optimizer(run.optimiser, flat, exchange.shard)
    exchange.enable_adam_rule(optimizer.first_moments())
    proxy = weakref.proxy(optimizer)  # a cycle would keep a finished run's memory
    optimizer.around_update = partial(_paying_overdue_momentum, exchange, proxy, flat)
    return optimizer


def _paying_overdue_momentum(
    exchange: Exchange, optimizer: Optimizer, flat: FlatModel, unreached: Sequence[int]
) -> AbstractContextManager[None]:
    """Return a context that applies top-k's correction of Adam's momentum around an update.

    The context does nothing if the exchange has no `adam_rule`. `unreached` lists the parameters
    that received no gradient.
    """
    if exchange.adam_rule is None:
        return nullcontext()
    gradients = dict(enumerate(flat.views(flat.grads_P)))
    for position in unreached:
        del gradients[position]
    return exchange.adam_rule.paying_overdue_momentum(optimizer.first_moments(), gradients)
