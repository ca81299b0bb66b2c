"""A user's own batch policy: `kind = "package.module:function"`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from hpctrain.batch.policy import BatchPolicy, Decision, Seen
from hpctrain.config_base import load_function
from hpctrain.errors import ConfigError
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaptiveTable, CustomBatch


def make_policy(table: CustomBatch) -> BatchPolicy:
    """What the user's function returns, held within the bounds. Local.

    Raises:
        ConfigError: the module or function is missing, the arguments do not fit, or what it
            returned is not a policy.
    """
    policy = load_function("batch", table.kind, table, **table.args)(table, **table.args)
    missing = [verb for verb in ("decide", "state", "load_state") if not hasattr(policy, verb)]
    if missing:
        raise ConfigError(
            f'batch.kind = "{table.kind}" returned {type(policy).__name__} without '
            f"{', '.join(missing)}; it must return a hpctrain.batch.BatchPolicy"
        )
    return Bounded(policy, table)


class Bounded:
    """A policy whose batches are held within those of its table.

    Args:
        policy: Anybody's.
        table: With the bounds.
    """

    def __init__(self, policy: BatchPolicy, table: AdaptiveTable) -> None:
        self._policy = policy
        self._table = table

    def decide(self, seen: Seen) -> Decision:
        """The policy's decision, or the nearest batch within the bounds. Local."""
        decision = self._policy.decide(seen)
        return replace(decision, batch_global=self._table.within(decision.batch_global))

    def state(self) -> State:
        """The policy's. Local."""
        return self._policy.state()

    def load_state(self, state: State) -> None:
        """The policy's. Local."""
        self._policy.load_state(state)
