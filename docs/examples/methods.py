"""Examples of custom synchronization methods, a batch size policy and a regularizer.

See docs/development/add-a-method.md.
"""

from pydantic import Field

from hpctrain.batch import AdaptiveTable, Decision
from hpctrain.regularize import RegularizerTable
from hpctrain.regularize.regularizers import Regularizer
from hpctrain.state import State
from hpctrain.sync import RuleTable
from hpctrain.sync.rule import PeriodicRule, ShardedRule


class Halfway(RuleTable):
    """Move each replica's parameters part of the way toward the average of all replicas."""

    part: float = Field(default=0.5, gt=0, le=1)

    def build(self, context):
        return HalfwayRule(self, context)


class HalfwayRule(PeriodicRule):
    def __init__(self, table, context):
        super().__init__(table, context)
        self._part = table.part

    def run_sync_round(self, at, vector_N):
        """Update the parameter vector in place. Replicas communicate through `self.members`."""
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        vector_N.lerp_(mean_N, self._part)
        self.record_sync_round(at, {})


class Lookahead(RuleTable):
    """Keep only a part of the replicas' mean change."""

    part: float = 0.8
    reads_gradient_norm = False

    @property
    def counts_from_start(self):
        return True

    def build(self, context):
        return LookaheadRule(self, context)


class LookaheadRule(ShardedRule):
    """A `ShardedRule` works on this rank's shard of the model, on the model's device."""

    keeps_weights = True

    def __init__(self, config, context):
        super().__init__(config, context)
        self._part = config.part
        self._center_K = self.shard.read().clone()

    def run_sharded_round(self, at):
        mean_K = self.shard.read()
        self.shard.mean(mean_K)
        self.shard.write(self._center_K.lerp_(mean_K, self._part))
        self.record_sync_round(at, {})

    def restart_parameters(self, shard_K, where):
        self._center_K[where] = shard_K[where]

    def state(self):
        state = super().state()
        state.tensors["center"] = self.shard.for_checkpoint(self._center_K, is_common=True)
        return state

    def load_state(self, state):
        super().load_state(state)
        self._center_K.copy_(self.shard.from_checkpoint(state.tensors["center"]))


class Doubling(AdaptiveTable):
    """Double the batch size every `epochs` epochs, within `batch_min` and `batch_max`."""

    epochs: float = Field(default=5, gt=0)

    def build(self):
        return DoublingPolicy(self)


class DoublingPolicy:
    def __init__(self, table):
        self._table = table

    def decide(self, seen):
        times = int(seen.epoch / self._table.epochs)
        return Decision(self._table.within(self._table.batch_global * 2**times))

    def state(self):
        return State()

    def load_state(self, state):
        """Do nothing, because this policy has no state to restore."""


class Lasso(RegularizerTable):
    """L1 regularization: push every parameter toward zero with the same strength."""

    strength: float = Field(default=1e-4, gt=0)

    def build(self, flat, replica_seed):
        return Shrinking(self.strength, flat)


class Shrinking(Regularizer):
    def __init__(self, strength, flat):
        self._strength, self._flat = strength, flat

    def adjust_gradient(self, step, samples):
        self._flat.grads_P.add_(self._flat.params_P.sign(), alpha=self._strength)
