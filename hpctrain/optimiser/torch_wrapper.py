"""Any optimiser of torch's interface: `kind = "torch.optim:RMSprop"`, or one of the user's own."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from hpctrain.config_base import load_function
from hpctrain.errors import ConfigError
from hpctrain.models.flat import FlatModel
from hpctrain.models.memory_format import lay_like_parameters
from hpctrain.optimiser.base import Optimiser
from hpctrain.optimiser.muon import require_hidden_matrices
from hpctrain.state import Counter, Placed, State

_ANY_LR = 1e-3
"""Every step sets its own; some classes refuse to be made with 0."""


def make_optimiser(
    key: str,
    kind: str,
    args: Mapping[str, Any],
    groups: list[dict[str, Any]],
    flat: FlatModel,
    clip_norm: float | None = None,
) -> TorchOptimiser:
    """An optimiser of some of a model's parameters. Local.

    Args:
        key: Where the configuration names it; see `load_function`.
        kind: Its class.
        args: Of the class.
        groups: As torch takes them, each with "lr_scale".
        flat: The model.
        clip_norm: As in the table.

    Raises:
        ConfigError: the class is missing or refuses its arguments or parameters, or it is no
            optimiser that can be stepped without a closure.
    """
    make = load_function(key, kind, groups, lr=_ANY_LR, **args)
    if make is getattr(torch.optim, "Muon", None):  # since torch 2.9
        given = {p for group in groups for p in group["params"]}
        require_hidden_matrices(flat, [i for i, p in enumerate(flat.parameters) if p in given])
    try:
        optimizer = make(groups, lr=_ANY_LR, **args)
    except ValueError as error:
        raise ConfigError(f'"{kind}" in [optimiser]: {error}') from error
    needs = inspect.signature(optimizer.step).parameters.get("closure")
    if needs is not None and needs.default is inspect.Parameter.empty:
        raise ConfigError(
            f'"{kind}" in [optimiser] computes the loss itself, several times a step; '
            "train with it in a loop of your own (hpctrain.attach)"
        )
    return TorchOptimiser(flat, optimizer, clip_norm)


class TorchOptimiser(Optimiser):
    """Runs one of torch's own. Its memory is no flat vector, so [[sync]] rules leave it alone.

    Args:
        flat: The model.
        optimizer: Of its parameters, or of some; each group has "lr_scale".
        clip_norm: As in the table.
    """

    leaves_out = False

    def __init__(
        self, flat: FlatModel, optimizer: torch.optim.Optimizer, clip_norm: float | None
    ) -> None:
        super().__init__(flat, [], clip_norm, None, None)
        self._optimizer = optimizer
        self._fresh = deepcopy(optimizer.state_dict())
        held = {p for group in optimizer.param_groups for p in group["params"]}
        named = zip(flat.names, flat.parameters, strict=True)
        self._named = {name: parameter for name, parameter in named if parameter in held}
        self._resumed = False
        """Whether the next step is the first one with a stored state."""

    def _update_but(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        """Torch's optimisers leave out what has no gradient."""
        for position in unreached:
            self._flat.parameters[position].grad = None
        self._update(lr, batch)
        if unreached:
            self._flat.attach_gradients()

    def _update(self, lr: float, batch: int | None) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = lr * group["lr_scale"]
        try:
            self._optimizer.step()
        except KeyError as error:
            if not self._resumed:
                raise
            raise ConfigError(
                f"the stored optimiser state has no {error}, so it is another optimiser's; resume "
                "with the [optimiser] table the run was started with"
            ) from error
        self._resumed = False

    def reset(self) -> None:
        """As `Optimiser.reset`."""
        self._optimizer.load_state_dict(deepcopy(self._fresh))

    def state(self) -> State:
        """What it remembers, equal on all ranks: "<key>.<parameter>" and "<key>.group 0". Local.

        Of a group these are the numbers that it has changed or added; the others are settings.
        """
        tensors: dict[str, Placed] = {}
        counters: dict[str, Counter] = {}
        for name, parameter in self._named.items():
            for key, value in self._optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    tensors[f"{key}.{name}"] = Placed(value)
                elif value is not None:
                    counters[f"{key}.{name}"] = value
        for name, memory, fresh in self._shared():
            for key, value in memory.items():
                if isinstance(value, Tensor):
                    tensors[f"{key}.{name}"] = Placed(value)
                elif isinstance(value, (int, float)) and key != "lr" and value != fresh.get(key):
                    dtype = torch.float64 if isinstance(value, float) else None
                    tensors[f"{key}.{name}"] = Placed(torch.tensor(value, dtype=dtype))
        return State(tensors, counters)

    def load_state(self, state: State) -> None:
        """Take it back. Local.

        Raises:
            ConfigError: it is of another model.
        """
        known = self._named
        shared = {name: memory for name, memory, _ in self._shared()}
        kept: dict[str, Any] = {n: placed.tensor for n, placed in state.tensors.items()}
        for name, value in (kept | state.counters).items():
            key, _, owner = name.partition(".")
            if owner not in known and owner not in shared:
                raise ConfigError(
                    f"the stored optimiser state has {name}, which this model does not; resume "
                    "with the [optimiser] and [model] tables the run was started with"
                )
            if isinstance(value, Tensor) and value.dim():
                value = value.to(self._flat.params_P.device)
            if owner in known:
                self._optimizer.state[known[owner]][key] = value
            else:
                shared[owner][key] = value if value.dim() else value.item()
        lay_like_parameters(self._optimizer)
        self._resumed = True

    def _shared(self) -> Iterator[tuple[str, dict[Any, Any], dict[Any, Any]]]:
        """What it keeps for many parameters: name, memory, and what that was at the start."""
        groups = self._optimizer.param_groups
        for number, (group, fresh) in enumerate(
            zip(groups, self._fresh["param_groups"], strict=True)
        ):
            yield f"group {number}", group, fresh
        yield "all groups", self._optimizer.state, self._fresh["state"]
