"""Builds a configured run's optimizer to fit the route by which its gradients arrive."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, cast

from hpctrain.exchange.base import Exchange
from hpctrain.exchange.config import Auto, Dense, Topk
from hpctrain.optimizer import AdamW
from hpctrain.optimizer.base import NoOpOptimizer, Optimizer
from hpctrain.params.autograd_gradients import AutogradGradients
from hpctrain.params.flat import FlatModel

if TYPE_CHECKING:
    from hpctrain.config.run_config import Run
    from hpctrain.exchange.topk.topk_exchange import TopkExchange


def has_private_gradient(run: Run) -> bool:
    """Return `ExchangeContext.has_private_gradient` for a configured run.

    The types are compared exactly, because a user's subclass may read the flat gradient. So may a
    regularizer. Only a run with sync rules continues after a skipped step.
    """
    has_other_readers = run.regulariser or run.sync or "epoch" in run.batch.needs
    return type(run.exchange) in (Topk, Auto) and not has_other_readers


def build_optimizer(run: Run, flat: FlatModel, exchange: Exchange) -> Optimizer | NoOpOptimizer:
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
    optimizer = run.optimiser.build(flat, exchange.shard)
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
