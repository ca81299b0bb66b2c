"""Chooses once where top-k reads the gradient, and where it leaves the sum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.optimizer import AdamW

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings


@dataclass(frozen=True)
class GradientRoute:
    """The way of a step's gradient through top-k. All routes give the same sum."""

    source: Literal["vector", "borrowed", "autograd"]
    """Where the selection reads the gradient. Only a CPU rank that is a sender of its own can leave
    the flat "vector". It then reads what DDP lends it ("borrowed"), or even the tensors that
    "autograd" has allocated, if nothing else needs a flat gradient.
    """
    target: Literal["weights", "gradient", "entries"]
    """The sum is subtracted from the "weights", or overwrites the "gradient", or stays a list of
    "entries" for `SparseAdamWOptimizer`.
    """
    overwrites_residual: bool
    """True if a step may compute in the residual itself, because no step is ever discarded."""


def choose_route(
    config: TopkSettings, context: ExchangeContext, senders: Senders, *, selects: bool
) -> GradientRoute:
    """Return the route with the fewest passes over the gradient. Local.

    Args:
        config: The [exchange] section.
        context: The model and the optimizer settings.
        senders: The nodes or ranks that select elements.
        selects: False if every step is dense, as on a single node.
    """
    optimizer = context.optimiser
    is_private = context.on_host and context.has_private_gradient
    target: Literal["weights", "gradient", "entries"]
    if config.gives == "update":
        target = "weights"
    elif is_private and selects and type(optimizer) is AdamW and not optimizer.group:
        target = "entries"
    else:
        target = "gradient"

    source: Literal["vector", "borrowed", "autograd"]
    if not context.on_host or senders.intra_comm.size > 1 or context.flat.has_bfloat16:
        source = "vector"
    elif is_private and target != "gradient":
        source = "autograd"
    else:
        source = "borrowed"

    # The measurement of xi reads the old residual.
    return GradientRoute(source, target, target == "entries" and not config.xi_every)
