"""Parameter groups, [[optimizer.group]], with their own arguments or their own optimizer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

import torch

from hpctrain.errors import ConfigError
from hpctrain.noise.optimizer_metric import SecondMoment
from hpctrain.optimizer.base import Optimizer
from hpctrain.optimizer.config import Group
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.params.flat import FlatModel
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator


def match_parameter_names(group: Group, names: Sequence[str]) -> list[str]:
    """Return the parameter names that match a parameter group's glob patterns.

    Raises:
        ConfigError: none of them matches.
    """
    matches = [name for name in names if any(fnmatchcase(name, p) for p in group.match)]
    if not matches:
        raise ConfigError(
            f"[[optimizer.group]] match = {group.match} fits none of the parameters that "
            f"no earlier group has taken; those have names such as {', '.join(names[:4])}, ..."
        )
    return matches


class GroupedOptimizer(Optimizer):
    """Steps several optimizers, each of which updates a subset of the parameters.

    Args:
        flat: The model.
        parts: The optimizers, by their names in a checkpoint.
        clip_norm: Maximum norm of all gradients together.
        half_life_batch: The reference batch size of the moments' decay.
    """

    skips_non_finite = False

    def __init__(
        self,
        flat: FlatModel,
        parts: Mapping[str, Optimizer],
        clip_norm: float | None,
        half_life_batch: int | None,
    ) -> None:
        super().__init__(flat, [], clip_norm, half_life_batch, shard=None)
        self._optimizers = parts

    def _update_used_params(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        for optimizer in self._optimizers.values():
            optimizer.step(lr, batch, unreached=unreached)

    def _apply_update(self, lr: float, batch: int | None) -> None:
        self._update_used_params((), lr, batch)

    def distribute_work(self, comm: Communicator) -> None:
        """Let each parameter group's optimizer split its computation among ranks. Collective."""
        for optimizer in self._optimizers.values():
            optimizer.distribute_work(comm)

    def first_moments(self) -> dict[int, FirstMoment]:
        moments: dict[int, FirstMoment] = {}
        for optimizer in self._optimizers.values():
            moments |= optimizer.first_moments()
        return moments

    def second_moment(self, position: int) -> SecondMoment | None:
        """Return a parameter's second moment from the optimizer that updates it, if any. Local."""
        moments = (optimizer.second_moment(position) for optimizer in self._optimizers.values())
        return next((moment for moment in moments if moment is not None), None)

    def list_torch_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the torch optimizers of all groups. Local."""
        return [o for part in self._optimizers.values() for o in part.list_torch_optimizers()]

    def reset(self) -> None:
        """Zero the state of every group's optimizer. Local."""
        for optimizer in self._optimizers.values():
            optimizer.reset()

    def state(self) -> State:
        """Return all optimizers' states for a checkpoint, keyed "<optimizer>.<name>". Local."""
        return State.nested({name: part.state() for name, part in self._optimizers.items()})

    def load_state(self, state: State) -> None:
        """Restore the state of every group's optimizer from a checkpoint. Local.

        Raises:
            ConfigError: the state belongs to another model or to other optimizers.
        """
        stored = {name.partition(".")[0] for name in (*state.tensors, *state.counters)}
        if unknown := sorted(stored - self._optimizers.keys()):
            raise ConfigError(
                f"the stored optimizer state has {unknown[0]}, which is not among this run's "
                f"optimizers ({', '.join(self._optimizers)}); resume with the [optimizer] and "
                "[[optimizer.group]] tables the run was started with"
            )
        for name, optimizer in self._optimizers.items():
            optimizer.load_state(state.below(name))
