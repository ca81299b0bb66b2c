"""Checkpoint an optimizer, including the state that its own `state_dict()` omits."""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpctrain.custom_loop.core.collectives import load_received_state_dict
from hpctrain.custom_loop.core.multi_optimizer import (
    MultiOptimizer,
    optimizer_params,
    unwrap_optimizers,
)
from hpctrain.custom_loop.resume.optimizer_order import match_by_name, reorder_state_dict
from hpctrain.custom_loop.resume.state_adapters import StateDictCheckpointer
from hpctrain.errors import ConfigError
from hpctrain.optimizer.weight_copies import find_copies_outside_state, load_copies
from hpctrain.params.dtensor import is_dtensor
from hpctrain.state import EXTRA, Placed, State

_ADDED_GROUPS_KEY = "added_groups"
_KEEPS_RATES_KEY = "keeps_rates"
"""Absent if the script replaces its tensor of the learning rate, which a resume must not fill."""
NAMES_KEY = "names"
"""The counter that lists each optimizer's parameters by name, as JSON; null stands for no name."""


class OptimizerCheckpointer(StateDictCheckpointer):
    """Saves and restores an optimizer, or a model's list of optimizers. Every method is local.

    In addition to `state_dict()` it saves the parameters that belong to no saved module, such as a
    learned temperature, and the names of all others. A resume matches the state by these names, and
    adds the groups that the loop had added.

    Args:
        name, obj, sharded, gpu: See `StateDictCheckpointer`.
        named_parameters: Returns the parameters of all saved modules by name.
    """

    def __init__(
        self,
        name: str,
        obj: Any,
        sharded: Sequence[nn.Parameter],
        gpu: torch.device | None,
        named_parameters: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        super().__init__(name, obj, sharded, gpu)
        self._named_parameters = named_parameters
        self.optimizers = unwrap_optimizers(obj)
        self._n_initial_groups = [len(optimizer.param_groups) for optimizer in self.optimizers]
        self._initial_rates = [group.get("lr") for group in self._list_groups()]
        self._saved_positions: list[list[int]] = []
        """During a restore, where each parameter of each optimizer stood in the checkpoint."""

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def state_dict(self) -> Any:
        states = [_local_optim_state_dict(optimizer) for optimizer in self.optimizers]
        is_list = isinstance(self.obj, MultiOptimizer)
        return {str(index): state for index, state in enumerate(states)} if is_list else states[0]

    def load_state_dict(self, state: Any) -> None:
        is_list = isinstance(self.obj, MultiOptimizer)
        for index, optimizer in enumerate(self.optimizers):
            saved = state[str(index)] if is_list else state
            saved = reorder_state_dict(saved, optimizer, self._saved_positions[index])
            _load_local_optim_state_dict(optimizer, saved)

    def state(self) -> State:
        """Return the optimizer's state for a checkpoint.

        It includes the parameters that belong to no saved module, and the parameter groups that
        were added during training.
        """
        state = super().state()
        names = {id(parameter): name for name, parameter in self._named_parameters().items()}
        if standalone := self._params_outside_modules(names):
            state.tensors |= {f"param.{i}": Placed(p.detach()) for i, p in standalone.items()}
            state.counters[EXTRA] = len(standalone)
        if not self._sharded_by_shape:
            for index, optimizer in enumerate(self.optimizers):
                for path, copy in find_copies_outside_state(optimizer).items():
                    state.tensors[f"copy.{index}.{path}"] = Placed(copy)
        listed = [[names.get(id(p)) for p in optimizer_params(opt)] for opt in self.optimizers]
        state.counters[NAMES_KEY] = json.dumps(listed)
        pairs = zip(self._initial_rates, self._list_groups(), strict=False)
        if any(isinstance(rate, Tensor) and rate is group["lr"] for rate, group in pairs):
            state.counters[_KEEPS_RATES_KEY] = 1
        added = []
        for optimizer, first in zip(self.optimizers, self._n_initial_groups, strict=True):
            groups = list(enumerate(optimizer.param_groups))[first:]
            added.append({i: [names.get(id(p)) for p in group["params"]] for i, group in groups})
        if any(added):
            state.counters[_ADDED_GROUPS_KEY] = json.dumps(added)
        return state

    def lacks_param_groups(self, state: State) -> bool:
        """Return True if the checkpoint has parameter groups that the optimizer lacks now."""
        return bool(self._missing_param_groups(state))

    def load_state(self, state: State) -> None:
        """Restore the optimizer from a checkpoint, first adding saved parameter groups it lacks.

        Raises:
            ConfigError: The checkpoint is of another kind of optimizer, or of other parameters.
        """
        named = self._named_parameters()
        for optimizer, index, names in self._missing_param_groups(state):
            _insert_param_group(optimizer, index, [(name, named[name]) for name in names])
        # The settings that each group needs. The state of another optimizer class lacks some.
        needed = [
            [getattr(opt, "defaults", {}).keys() & group.keys() for group in opt.param_groups]
            for opt in self.optimizers
        ]
        self._saved_positions = self._match_parameters(state, named)
        for rate, group in zip(self._initial_rates, self._list_groups(), strict=False):
            is_initial = isinstance(rate, Tensor) and rate is group["lr"]
            if is_initial and _KEEPS_RATES_KEY not in state.counters:
                group["lr"] = group["lr"].clone()
        super().load_state(state)
        self._restore_in_place = True
        for index, optimizer in enumerate(self.optimizers):
            copies = state.below(f"copy.{index}").tensors
            load_copies(optimizer, {path: placed.tensor for path, placed in copies.items()})
        for optimizer, settings in zip(self.optimizers, needed, strict=True):
            for group, keys in zip(optimizer.param_groups, settings, strict=True):
                if missing := sorted(keys - group.keys()):
                    raise ConfigError(
                        f"the stored state lacks {', '.join(missing)}, so it is not that of "
                        f"{type(optimizer).__name__}"
                    )
        saved_indices: list[int] = []  # these count through all optimizers
        for positions in self._saved_positions:
            first = len(saved_indices)
            saved_indices += [first + position for position in positions]
        for index, parameter in self._params_outside_modules(set(map(id, named.values()))).items():
            if stored := state.tensors.get(f"param.{saved_indices[index]}"):
                parameter.detach().copy_(stored.tensor)

    def _match_parameters(self, state: State, named: Mapping[str, Tensor]) -> list[list[int]]:
        """Return the position in the checkpoint of each parameter of each optimizer."""
        saved = json.loads(str(state.counters.get(NAMES_KEY, "[]")))
        if len(saved) != len(self.optimizers):  # without saved names, the order must match
            return [list(range(len(optimizer_params(opt)))) for opt in self.optimizers]
        pairs = zip(saved, self.optimizers, strict=True)
        return [match_by_name(names, optimizer_params(opt), named) for names, opt in pairs]

    def _missing_param_groups(self, state: State) -> list[tuple[Any, int, list[str]]]:
        """Return (optimizer, index, parameter names) for each saved group that it lacks.

        A resumed script repeats only the start of its interrupted epoch, so it may have added a
        later group, but not the earlier ones.
        """
        added = json.loads(str(state.counters.get(_ADDED_GROUPS_KEY, "[]")))
        named = self._named_parameters()
        missing = []
        for optimizer, groups in zip(self.optimizers, added, strict=False):
            present = set(optimizer_params(optimizer))
            n_groups = len(optimizer.param_groups)
            for index, names in groups.items():
                is_absent = all(name in named and named[name] not in present for name in names)
                if int(index) >= n_groups or (names and is_absent):
                    missing.append((optimizer, int(index), names))
                    n_groups += 1
        return missing

    def _params_outside_modules(self, saved: Container[int]) -> dict[int, Tensor]:
        """Return the optimizer's parameters that belong to no checkpointed module, by index.

        A learned temperature is an example.
        """
        params = [p for optimizer in self.optimizers for p in optimizer_params(optimizer)]
        return {i: p for i, p in enumerate(params) if id(p) not in saved and not is_dtensor(p)}


class OptimizerWrapperState:
    """Saves the state that an optimizer wrapper adds to its inner optimizer's."""

    def __init__(self, wrapper: Any, inner: torch.optim.Optimizer) -> None:
        self._wrapper = wrapper
        self._inner = inner

    def state_dict(self) -> dict[str, Any]:
        """Return the entries that an optimizer wrapper adds to its inner optimizer's state dict.

        The step count of post-local SGD is an example.
        """
        inner = self._inner.state_dict()
        return {key: value for key, value in self._wrapper.state_dict().items() if key not in inner}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that an optimizer wrapper keeps beside its inner optimizer's."""
        self._wrapper.load_state_dict(self._wrapper.state_dict() | state)


def _insert_param_group(optimizer: Any, index: int, named: list[tuple[str, Tensor]]) -> None:
    """Add a group of parameters at this index, and add the groups after it anew."""
    has_names = "param_names" in optimizer.param_groups[0]  # then torch wants them in all groups
    group = {"params": named if has_names else [parameter for _, parameter in named]}
    groups = [group, *optimizer.param_groups[index:]]
    del optimizer.param_groups[index:]
    if _is_zero_redundancy_optimizer(optimizer):  # a group's shards depend on the groups before it
        del optimizer.optim.param_groups[index:]
    for group in groups:
        optimizer.add_param_group(group)


def _is_zero_redundancy_optimizer(optimizer: Any) -> bool:
    """Return True for a `ZeroRedundancyOptimizer`, of which each rank saves its own shard."""
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def _local_optim_state_dict(optimizer: Any) -> Any:
    """Return the optimizer's `state_dict()`; for ZeRO only this rank's shard, without a gather."""
    if not _is_zero_redundancy_optimizer(optimizer):
        return optimizer.state_dict()
    groups = [{k: v for k, v in g.items() if k != "params"} for g in optimizer.param_groups]
    return {"share": optimizer.optim.state_dict(), "param_groups": groups}


def _load_local_optim_state_dict(optimizer: Any, state: Any) -> None:
    """Load an optimizer's state, or this rank's ZeRO shard, after checking its group sizes."""
    groups = state.get("param_groups") if isinstance(state, dict) else None
    if groups and all("params" in group for group in groups):
        before = [len(group["params"]) for group in groups]
        now = [len(group["params"]) for group in optimizer.param_groups]
        if before != now:
            raise ConfigError(f"its groups had {before} parameters, and have {now}")
    if _is_zero_redundancy_optimizer(optimizer):
        for group, settings in zip(optimizer.param_groups, state["param_groups"], strict=True):
            group.update(settings)
        optimizer = optimizer.optim
        state = state["share"]
    earlier = [dict(holder) for holder in _list_tensor_holders(optimizer)]
    load_received_state_dict(optimizer, state)
    # torch has replaced the tensors, but a CUDA graph or the script still uses the earlier ones.
    taken = {p.data_ptr() for p in optimizer_params(optimizer) if _describe_memory(p)}
    for tensors, holder in zip(earlier, _list_tensor_holders(optimizer), strict=True):
        for key, old in tensors.items():
            if (layout := _describe_memory(old)) and layout == _describe_memory(holder.get(key)):
                if old.data_ptr() not in taken:
                    old.detach().copy_(holder[key])
                elif not torch.equal(old, holder[key]):
                    continue  # these two tensors no longer shared their memory at the checkpoint
                taken.add(old.data_ptr())
                holder[key] = old


def _list_tensor_holders(optimizer: Any) -> list[dict[str, Any]]:
    """Return an optimizer's groups, and the state of each of its parameters."""
    states = map(getattr(optimizer, "state", {}).get, optimizer_params(optimizer))
    return [*optimizer.param_groups, *(s if isinstance(s, dict) else {} for s in states)]


def _describe_memory(value: Any) -> tuple[object, ...]:
    """Return the layout of a tensor that has its own dense memory, or () for other values."""
    if not isinstance(value, Tensor) or is_lazy(value) or value.layout != torch.strided:
        return ()
    return (value.shape, value.stride(), value.dtype, value.device) if value.data_ptr() else ()
