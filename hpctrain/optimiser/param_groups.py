"""[[optimiser.group]]: parameters with settings, or with an optimiser, of their own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from hpctrain.errors import ConfigError
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import Optimiser
from hpctrain.optimiser.config import AdamW, CustomOptimiser, Group, SameGroup
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.optimiser.torch_wrapper import make_optimiser
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator


def make_grouped(table: AdamW | CustomOptimiser, flat: FlatModel) -> Optimiser:
    """The table's optimiser, and beside it those of groups that name a `kind`. Local.

    Raises:
        ConfigError: as `make_optimiser`, or a group matches nothing.
    """
    rest = {name: position for position, name in enumerate(flat.names)}
    settings: list[dict[str, Any]] = []
    others: dict[str, Optimiser] = {}
    for number, group in enumerate(table.group):
        taken = [rest.pop(name) for name in _found(group, list(rest))]
        if isinstance(group, SameGroup):
            one = {"params": [flat.parameters[i] for i in taken], "lr_scale": group.lr_scale}
            settings.append(one | group.args)
        else:
            name = f"{group.kind.rpartition(':')[2]} {number}"
            others[name] = group.build(flat, taken)
    clip_norm = None if others else table.clip_norm
    if isinstance(table, AdamW):
        alone = table.model_copy(update={"group": [], "clip_norm": clip_norm})
        shard = ParameterShard([flat.slices[i] for i in rest.values()], None)
        first = {"rest": alone.build(flat, shard)}
        return GroupedOptimiser(flat, first | others, table.clip_norm, table.half_life_batch)
    if rest:
        left = [flat.parameters[i] for i in rest.values()]
        settings.append({"params": left, "lr_scale": 1.0})
    if settings:
        own = make_optimiser("optimiser", table.kind, table.args, settings, flat, clip_norm)
        if not others:
            return own
        others = {"rest": own} | others
    return GroupedOptimiser(flat, others, table.clip_norm, None)


def _found(group: Group, names: Sequence[str]) -> list[str]:
    """Those that it matches."""
    found = [name for name in names if any(fnmatchcase(name, p) for p in group.match)]
    if not found:
        raise ConfigError(
            f"[[optimiser.group]] match = {group.match} fits none of the parameters that "
            f"are left: {', '.join(names[:4])}, ..."
        )
    return found


class GroupedOptimiser(Optimiser):
    """Runs several optimisers, each of some of the parameters.

    Args:
        flat: The model.
        parts: By the names that they have in a checkpoint.
        clip_norm: As in the table, of all gradients together.
        half_life_batch: As in the table.
    """

    leaves_out = False

    def __init__(
        self,
        flat: FlatModel,
        parts: Mapping[str, Optimiser],
        clip_norm: float | None,
        half_life_batch: int | None,
    ) -> None:
        super().__init__(flat, [], clip_norm, half_life_batch, None)
        self._parts = parts

    def _update_but(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        for part in self._parts.values():
            part.step(lr, batch, unreached=unreached)

    def _update(self, lr: float, batch: int | None) -> None:
        self._update_but((), lr, batch)

    def divide(self, comm: Communicator) -> None:
        """As `Optimiser.divide`. Collective."""
        for part in self._parts.values():
            part.divide(comm)

    def reset(self) -> None:
        """As `Optimiser.reset`."""
        for part in self._parts.values():
            part.reset()

    def state(self) -> State:
        """What each of them remembers, "<part>.<name>". Local."""
        return State.nested({name: part.state() for name, part in self._parts.items()})

    def load_state(self, state: State) -> None:
        """Take it back. Local.

        Raises:
            ConfigError: it is of another model or of other optimisers.
        """
        stored = {name.partition(".")[0] for name in (*state.tensors, *state.counters)}
        if unknown := sorted(stored - self._parts.keys()):
            raise ConfigError(
                f"the stored optimiser state has {unknown[0]}, and this run has "
                f"{', '.join(self._parts)}; resume with the [optimiser] and [[optimiser.group]] "
                "tables the run was started with"
            )
        for name, part in self._parts.items():
            part.load_state(state.below(name))
