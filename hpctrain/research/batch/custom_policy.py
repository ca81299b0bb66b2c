"""Load a user-defined batch size policy, configured as `kind = "package.module:function"`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from hpctrain.batch.policy import BatchPolicy, Decision, PolicyInputs
from hpctrain.config_base import import_user_function
from hpctrain.errors import ConfigError
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import AdaptiveTable, CustomBatch


def build_custom_batch_policy(config: CustomBatch) -> BatchPolicy:
    """Create a user-defined batch size policy, limited to the configured batch size bounds.

    It calls the factory function that `batch.kind` names.

    Raises:
        ConfigError: the module or function is missing, the arguments do not match, or the function
            does not return a policy.
    """
    create_policy = import_user_function("batch", config.kind, config, **config.args)
    policy = create_policy(config, **config.args)
    missing = [name for name in ("decide", "state", "load_state") if not hasattr(policy, name)]
    if missing:
        raise ConfigError(
            f'batch.kind = "{config.kind}" returned {type(policy).__name__} without '
            f"{', '.join(missing)}; it must return a hpctrain.batch.BatchPolicy"
        )
    return ClampedBatchSizePolicy(policy, config)


class ClampedBatchSizePolicy:
    """Wraps a batch size policy and clamps its decisions to `batch_min` and `batch_max`.

    Args:
        policy: The policy to wrap.
        config: The [batch] section with the bounds.
    """

    def __init__(self, policy: BatchPolicy, config: AdaptiveTable) -> None:
        self._policy = policy
        self._config = config

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the wrapped policy's next batch size, clamped to the configured bounds."""
        decision = self._policy.decide(seen)
        return replace(decision, batch_global=self._config.within(decision.batch_global))

    def state(self) -> State:
        """Return the wrapped batch size policy's state to save in a checkpoint."""
        return self._policy.state()

    def load_state(self, state: State) -> None:
        """Restore the wrapped batch size policy from a checkpoint."""
        self._policy.load_state(state)
