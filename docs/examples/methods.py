"""A custom sync method, batch size policy and regularizer (docs/development/add-a-method.md)."""

from pydantic import Field

from hpctrain.batch import AdaptiveTable, Decision
from hpctrain.regularise import RegulariserTable
from hpctrain.regularise.regularisers import Regulariser
from hpctrain.state import State
from hpctrain.sync import RuleTable
from hpctrain.sync.rule import PeriodicRule


class Halfway(RuleTable):
    """Every replica goes part of the way to the average."""

    part: float = Field(default=0.5, gt=0, le=1)

    def build(self, context):
        return HalfwayRule(self, context)


class HalfwayRule(PeriodicRule):
    def __init__(self, table, context):
        super().__init__(table, context)
        self._part = table.part

    def meet(self, at, vector_N):
        """Change the vector in place; the replicas talk by `self.members`."""
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        vector_N.lerp_(mean_N, self._part)
        self.held(at, {})


class Doubling(AdaptiveTable):
    """Twice the batch every so many epochs, within batch_min and batch_max."""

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
        """Nothing is remembered."""


class Lasso(RegulariserTable):
    """Moves all parameters to zero, by the same amount."""

    strength: float = Field(default=1e-4, gt=0)

    def build(self, flat, replica_seed):
        return Shrinking(self.strength, flat)


class Shrinking(Regulariser):
    def __init__(self, strength, flat):
        self._strength, self._flat = strength, flat

    def adjust_gradient(self, step, samples):
        self._flat.grads_P.add_(self._flat.params_P.sign(), alpha=self._strength)
