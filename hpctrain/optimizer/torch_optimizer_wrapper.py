"""Adapter for any `torch.optim.Optimizer`, such as `kind = "torch.optim:RMSprop"`."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from hpctrain.config_base import import_user_function
from hpctrain.errors import ConfigError
from hpctrain.noise.optimizer_metric import SecondMoment, read_torch_second_moment
from hpctrain.optimizer import weight_copies
from hpctrain.optimizer.base import Optimizer
from hpctrain.optimizer.first_moment import FirstMoment, find_first_moments
from hpctrain.optimizer.muon import check_params_suit_muon
from hpctrain.params.flat import FlatModel
from hpctrain.params.memory_format import match_optimizer_state_strides
from hpctrain.state import Counter, Placed, State

_PLACEHOLDER_LR = 1e-3
"""The learning rate at construction; every step overrides it, but some classes reject 0."""
_AS_PAIRS = " as pairs"
"""The key suffix of a complex128 state tensor, which safetensors can only store as real pairs."""
_WEIGHT_COPIES = "weight copies"
"""The checkpoint key prefix of the weight copies that are kept outside `optimizer.state`."""


def build_torch_optimizer(
    key: str,
    kind: str,
    args: Mapping[str, Any],
    groups: list[dict[str, Any]],
    flat: FlatModel,
    clip_norm: float | None = None,
) -> TorchOptimizerWrapper:
    """Import and instantiate a torch optimizer class for some of a model's parameters.

    Args:
        key: The configuration key that names the class, for messages.
        kind: The class, as "package.module:Class".
        args: The class's keyword arguments.
        groups: torch parameter groups, each with an additional "lr_scale".
        flat: The model.
        clip_norm: Maximum gradient norm, or None.

    Raises:
        ConfigError: the class is missing, rejects its arguments or parameters, or cannot step
            without a closure.
    """
    cls = import_user_function(key, kind, groups, lr=_PLACEHOLDER_LR, **args)
    if cls is getattr(torch.optim, "Muon", None):  # since torch 2.9
        params = {p for group in groups for p in group["params"]}
        check_params_suit_muon(flat, [i for i, p in enumerate(flat.parameters) if p in params])
    try:
        optimizer = cls(groups, lr=_PLACEHOLDER_LR, **args)
    except ValueError as error:
        raise ConfigError(f'"{kind}" in [optimizer]: {error}') from error
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is inspect.Parameter.empty:
        raise ConfigError(
            f'"{kind}" in [optimizer] computes the loss itself, several times a step; '
            "train with it in a custom training loop (hpctrain.attach)"
        )
    return TorchOptimizerWrapper(flat, optimizer, clip_norm)


class TorchOptimizerWrapper(Optimizer):
    """Wraps a `torch.optim.Optimizer` in the `Optimizer` interface.

    Its state is not in flat vectors. [[sync]] methods therefore leave that state unchanged, except
    for copies of the weights, such as master weights.

    Args:
        flat: The model.
        optimizer: An optimizer of all or some of its parameters; each group has an "lr_scale".
        clip_norm: Maximum gradient norm, or None.
    """

    skips_non_finite = False

    def __init__(
        self, flat: FlatModel, optimizer: torch.optim.Optimizer, clip_norm: float | None
    ) -> None:
        super().__init__(flat, vectors=[], clip_norm=clip_norm, half_life_batch=None, shard=None)
        self._optimizer = optimizer
        self._initial_state = deepcopy(optimizer.state_dict())
        params = {p for group in optimizer.param_groups for p in group["params"]}
        named = zip(flat.names, flat.parameters, strict=True)
        self._named_params = {name: parameter for name, parameter in named if parameter in params}
        self._resumed = False
        """True until the first step after loading a checkpointed state."""

    def _update_used_params(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        """Set the unused parameters' `.grad` to None for the step, so that torch skips them."""
        for position in unreached:
            self._flat.parameters[position].grad = None
        self._apply_update(lr, batch)
        if unreached:
            self._flat.attach_gradients()

    def _apply_update(self, lr: float, batch: int | None) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = lr * group["lr_scale"]
        try:
            self._optimizer.step()
        except KeyError as error:
            if not self._resumed:
                raise
            raise ConfigError(
                f"the stored optimizer state has no {error}, so it is another optimizer's; resume "
                "with the [optimizer] table the run was started with"
            ) from error
        except RuntimeError as error:
            if "complex" in str(error).lower():
                self._flat.refuse_complex(
                    f"{type(self._optimizer).__name__} with these arguments",
                    f"Give it another optimizer in [[optimizer.group]]. The error was: {error}",
                    [i for i, name in enumerate(self._flat.names) if name in self._named_params],
                )
            raise
        self._resumed = False

    def first_moments(self) -> dict[int, FirstMoment]:
        moments = find_first_moments(self._optimizer)
        return {i: moments[p] for i, p in enumerate(self._flat.parameters) if p in moments}

    def second_moment(self, position: int) -> SecondMoment | None:
        """Return a parameter's second moment, if the class keeps it as torch's Adam does."""
        parameter = self._flat.parameters[position]
        state = self._optimizer.state.get(parameter, {})
        if "exp_avg_sq" not in state:
            return None
        groups = self._optimizer.param_groups
        group = next(g for g in groups if any(p is parameter for p in g["params"]))
        moment = read_torch_second_moment(state, group)
        assert moment is not None
        # torch gives the state the strides of its parameter, so this is the flat vector's order.
        return moment._replace(values=moment.values.as_strided((moment.values.numel(),), (1,)))

    def list_torch_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the wrapped optimizer in a list."""
        return [self._optimizer]

    def reset(self) -> None:
        """Restore the wrapped optimizer's initial state, for the present weights."""
        copies = weight_copies.find_weight_copies([self._optimizer])
        self._optimizer.load_state_dict(deepcopy(self._initial_state))
        weight_copies.load_copies(self._optimizer, {copy.path: copy.parameter for copy in copies})

    def state(self) -> State:
        """Return the wrapped optimizer's state for a checkpoint, identical on all ranks.

        The keys are "<key>.<parameter>" and "<key>.group 0". Of a parameter group, only the numbers
        that the optimizer changed or added are saved; the others are settings.
        """
        tensors: dict[str, Placed] = {}
        counters: dict[str, Counter] = {}
        for name, parameter in self._named_params.items():
            for key, value in self._optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor) and value.dtype == torch.complex128:
                    tensors[f"{key}{_AS_PAIRS}.{name}"] = Placed(torch.view_as_real(value))
                elif isinstance(value, Tensor):
                    tensors[f"{key}.{name}"] = Placed(value)
                elif value is not None:
                    counters[f"{key}.{name}"] = value
        for name, entries, initial in self._iter_param_group_states():
            for key, value in entries.items():
                if isinstance(value, Tensor):
                    tensors[f"{key}.{name}"] = Placed(value)
                elif isinstance(value, (int, float)) and key != "lr" and value != initial.get(key):
                    dtype = torch.float64 if isinstance(value, float) else None
                    tensors[f"{key}.{name}"] = Placed(torch.tensor(value, dtype=dtype))
        for path, copy in weight_copies.find_copies_outside_state(self._optimizer).items():
            tensors[f"{_WEIGHT_COPIES}.{path}"] = Placed(copy)
        return State(tensors, counters)

    def load_state(self, state: State) -> None:
        """Restore the wrapped optimizer's state from a checkpoint.

        Raises:
            ConfigError: the state belongs to another model.
        """
        params = self._named_params
        shared = {name: entries for name, entries, _ in self._iter_param_group_states()}
        tensors: dict[str, Any] = {n: placed.tensor for n, placed in state.tensors.items()}
        copies: dict[str, Any] = {}
        for name, value in (tensors | state.counters).items():
            key, _, owner = name.partition(".")
            if key == _WEIGHT_COPIES:
                copies[owner] = value
                continue
            if owner not in params and owner not in shared:
                raise ConfigError(
                    f"the stored optimizer state has {name}, which belongs to no parameter or "
                    "group of this run; resume with the [optimizer] and [model] tables the run "
                    "was started with"
                )
            if key.endswith(_AS_PAIRS):
                key = key.removesuffix(_AS_PAIRS)
                value = torch.view_as_complex(value)
            # Real scalars, such as step counts, stay on the host.
            if isinstance(value, Tensor) and (value.dim() or value.is_complex()):
                value = value.to(self._flat.params_P.device)
            if owner in params:
                self._optimizer.state[params[owner]][key] = value
            else:
                # `state` has saved a group's plain numbers as scalar tensors.
                shared[owner][key] = value if value.dim() else value.item()
        weight_copies.load_copies(self._optimizer, copies)
        match_optimizer_state_strides(self._optimizer)
        self._resumed = True

    def _iter_param_group_states(self) -> Iterator[tuple[str, dict[Any, Any], dict[Any, Any]]]:
        """Yield the torch optimizer's state that belongs to no single parameter, to checkpoint it.

        Each item is (name, live dict, initial dict), for one parameter group or for all groups.
        """
        pairs = zip(self._optimizer.param_groups, self._initial_state["param_groups"], strict=True)
        for number, (group, initial) in enumerate(pairs):
            yield f"group {number}", group, initial
        yield "all groups", self._optimizer.state, self._initial_state["state"]
