"""Saves and restores a module's parameters, buffers and other `state_dict()` entries.

Every entry point saves and restores modules through `get_module_state` and `load_module_state`.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpctrain import torch_compat
from hpctrain.errors import ConfigError, UsageError
from hpctrain.migrations.components import (
    check_imaginary_parts,
    list_unsaved_buffers,
    read_params_and_buffers,
)
from hpctrain.params.complex_tensors import view_complex128_as_real
from hpctrain.params.dtensor import is_dtensor, local_shard, shard_for_checkpoint, uses_fsdp1
from hpctrain.params.frozen_base import BASE_KEY, find_frozen_base
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.state import EXTRA, ORDER, Placed, State, strip_wrapper_prefixes

FSDP1_KEY = "fsdp1"
"""Name of the checkpoint counter that marks parameters as the flat shards of FSDP1."""
UNSAVED_KEY = "unsaved"
"""Name of the checkpoint counter that says which `state_dict()` entry was skipped, and why."""

_Tensors = Mapping[str, Tensor]
_SavedTensors = Mapping[str, Placed]


class _StateDictContents:
    """Sorts a module's `state_dict()` entries into parameters, buffers and extra state.

    Checkpoints save and restore the three in different ways.

    Attributes:
        entries: The module's `state_dict()`. Empty with FSDP1, whose `state_dict()` would gather
            the whole model on every rank.
        tensors: The module's own tensors by "param.NAME" and "buffer.NAME". These are all
            parameters but those of a LoRA model's frozen base, and the persistent buffers.
        aliases: For each key of `entries` that is such a tensor, its name in `tensors`.
    """

    def __init__(self, module: nn.Module) -> None:
        self.is_fsdp1 = uses_fsdp1(module)
        # Call `state_dict()` first: its hooks make FSDP2 register the shards again after an
        # evaluation.
        self.entries: dict[str, Any] = {} if self.is_fsdp1 else module.state_dict()
        parameters = module.named_parameters()
        buffers = module.named_buffers()
        live: dict[str, Tensor] = {f"param.{strip_wrapper_prefixes(n)}": p for n, p in parameters}
        live |= {f"buffer.{strip_wrapper_prefixes(n)}": buffer for n, buffer in buffers}
        # Reversed, so that the first name of a shared tensor wins.
        by_memory = {_memory_identity(tensor): name for name, tensor in reversed(live.items())}
        self.aliases: dict[str, str] = {}
        for key, value in self.entries.items():
            if isinstance(value, Tensor):
                memory = _memory_identity(value)
                # Tied tensors share their memory, so the entry's own name is preferred.
                named = (f"{kind}.{strip_wrapper_prefixes(key)}" for kind in ("param", "buffer"))
                same = (n for n in named if n in live and _memory_identity(live[n]) == memory)
                name = next(same, by_memory.get(memory))
                if name:
                    self.aliases[key] = name
        saved = _persistent_buffer_names(module) if self.is_fsdp1 else set(self.aliases.values())
        self.tensors = {n: t for n, t in live.items() if n.startswith("param.") or n in saved}
        if base := find_frozen_base(module):
            for key in base.omitted:
                self.tensors.pop(f"param.{key}", None)  # a tied tensor has only its first name


def unwrapped_state_dict(module: nn.Module) -> dict[str, Any]:
    """Return a module's `state_dict(keep_vars=True)` without wrapper prefixes in its keys.

    An example is the "_orig_mod." that `torch.compile` adds.
    """
    return {strip_wrapper_prefixes(k): v for k, v in module.state_dict(keep_vars=True).items()}


def persistent_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the persistent buffers, such as running statistics, by name."""
    persistent = _persistent_buffer_names(module)
    named = ((strip_wrapper_prefixes(name), buffer) for name, buffer in module.named_buffers())
    return {name: buffer for name, buffer in named if f"buffer.{name}" in persistent}


def get_module_state(module: nn.Module) -> State:
    """Return a module's state for a checkpoint; the tensors alias the module's memory.

    - "param.NAME", frozen ones too, is replicated. Of a DTensor it is this rank's shard, and the
      counter "shape.NAME" is the full shape.
    - "buffer.NAME" is per rank if it is floating, complex or a single integer, since it holds
      statistics of the rank's samples; another world size takes the mean. Tables of integers are
      replicated.
    - The counter "tied.NAME" is the first name of a tensor that `state_dict()` has under another.
    - The counter "extra" and the tensors "extra.N" hold all other entries, such as extra state and
      entries that hooks add.
    - The counter "order" lists the names of the parameters and buffers.
    - The counter "base" is the digest of a LoRA model's frozen base, whose parameters are left out.

    complex128 is stored as pairs of float64, because safetensors has no such type.
    """
    contents = _StateDictContents(module)
    state = State()
    for name, tensor in contents.tensors.items():
        if is_lazy(tensor):
            continue
        kind, _, plain = name.partition(".")
        if is_dtensor(tensor):
            state.tensors[name] = shard_for_checkpoint(tensor)
            state.counters[f"shape.{plain}"] = " ".join(map(str, tensor.shape))
            continue
        value = view_complex128_as_real(tensor.detach())
        is_count = not value.dim() and value.dtype != torch.bool
        is_statistic = value.is_floating_point() or value.is_complex() or is_count
        per_rank = kind == "buffer" and is_statistic
        state.tensors[name] = Placed(value, "per_rank", "mean") if per_rank else Placed(value)
    for key, name in contents.aliases.items():
        _, _, first_name = name.partition(".")
        alias = strip_wrapper_prefixes(key)
        if alias != first_name and name in contents.tensors:
            state.counters[f"tied.{alias}"] = first_name
    state.counters[ORDER] = json.dumps([name.partition(".")[2] for name in contents.tensors])
    if contents.is_fsdp1:
        state.counters[FSDP1_KEY] = True
    if base := find_frozen_base(module):
        state.counters[BASE_KEY] = base.digest
    _pack_extra_state(state, _extra_state_entries(module, contents))
    return state


def saved_order(state: State) -> list[str]:
    """Return a model's parameter and buffer names in order; [] if the state lists none."""
    return list(json.loads(str(state.counters.get(ORDER, "[]"))))


def describe_reordering(before: State, now: State) -> str:
    """Say which tensors of a model have changed places, or return "" if none has."""
    old = saved_order(before)
    new = saved_order(now)
    common = set(old) & set(new)
    old = [name for name in old if name in common]
    new = [name for name in new if name in common]
    for was_first, is_first in zip(old, new, strict=True):
        if was_first != is_first:
            return f"{is_first} now comes before {was_first}"
    return ""


def load_module_state(module: nn.Module, state: State) -> None:
    """Restore a module in place, through its `load_state_dict()` and hooks.

    Raises:
        ConfigError: The names, shapes or frozen base in the state are not this model's.
    """
    _check_frozen_base(module, state)
    stored = read_params_and_buffers(module, state)
    _create_missing_buffers(module, stored)
    contents = _StateDictContents(module)
    _check_tensor_names_match(module, contents.tensors, stored)
    # Loading the module's own tensors into itself runs its hooks without a second copy of it.
    resized = _copy_saved_tensors(contents.tensors, stored)
    entries = contents.entries
    extra = unpack_extra_state(state, _extra_state_entries(module, contents))
    for key, name in contents.aliases.items():
        if name in resized:  # as in quantization observers and lazy modules
            entries[key] = stored[name].tensor
    if contents.is_fsdp1:
        for name, submodule in _modules_with_extra_state(module).items():
            if name in extra:
                submodule.set_extra_state(extra[name])
    else:
        keys = {strip_wrapper_prefixes(key): key for key in entries}
        entries.update({keys.get(name, name): value for name, value in extra.items()})
        _call_load_state_dict(module, entries, contents.tensors, {n: stored[n] for n in resized})
    if extra or resized:  # a hook may have loaded rounded copies of the parameters
        tensors = _StateDictContents(module).tensors
        if mismatched := _copy_saved_tensors(tensors, stored):
            name = mismatched[0]
            raise _shape_mismatch_error(name, tensors[name], stored[name])


def unpack_extra_state(state: State, current: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the entries of `state_dict()` that are neither parameters nor buffers.

    Args:
        state: The result of `get_module_state`.
        current: The module's present entries, into which objects are restored in place. Without
            them, objects are left as placeholders.
    """
    if EXTRA not in state.counters:
        return {}
    stored = state.below(EXTRA).tensors
    tensors = [stored[str(index)].tensor for index in range(len(stored))]
    if current is None:
        return dict(deserialize(str(state.counters[EXTRA]), tensors))
    # Serializing lists the current tensors in the same order, which gives their devices.
    _, live = serialize(dict(current), "", objects=True, skipped=[])
    if len(live) == len(tensors):
        tensors = [tensor.to(like.device) for tensor, like in zip(tensors, live, strict=True)]
    return dict(deserialize(str(state.counters[EXTRA]), tensors, current))


def _memory_identity(tensor: Tensor) -> object:
    """Return a hashable key that is equal for tensors that view the same memory in the same way.

    It matches `state_dict()` entries to parameters and buffers. Object identity cannot, since
    `state_dict()` detaches tensors.
    """
    if is_lazy(tensor) or tensor.layout != torch.strided:
        return id(tensor)
    local = local_shard(tensor)
    return local.device, local.data_ptr(), local.dtype, local.shape, local.stride()


def _buffer_checkpoint_name(module_path: str, name: str) -> str:
    """Return the checkpoint name ("buffer.NAME") of a submodule's buffer."""
    return "buffer." + strip_wrapper_prefixes(f"{module_path}.{name}".removeprefix("."))


def _persistent_buffer_names(module: nn.Module) -> set[str]:
    """Return the checkpoint names ("buffer.NAME") of the module's persistent buffers."""
    return {
        _buffer_checkpoint_name(path, name)
        for path, part in module.named_modules()
        for name in torch_compat.buffer_dict(part)
        if name not in torch_compat.non_persistent_buffers(part)
    }


def _modules_with_extra_state(module: nn.Module) -> dict[str, nn.Module]:
    """Return the submodules that override `get_extra_state`, by their `state_dict()` key."""
    default = nn.Module.get_extra_state
    owners = [(n, m) for n, m in module.named_modules() if type(m).get_extra_state is not default]
    return {f"{path}._extra_state": part for path, part in owners}


def _extra_state_entries(module: nn.Module, contents: _StateDictContents) -> dict[str, Any]:
    """Return the module's `state_dict()` entries that are neither parameters nor buffers."""
    if contents.is_fsdp1:
        return {key: m.get_extra_state() for key, m in _modules_with_extra_state(module).items()}
    entries = contents.entries.items()
    return {strip_wrapper_prefixes(k): value for k, value in entries if k not in contents.aliases}


def _pack_extra_state(state: State, extra: dict[str, Any]) -> None:
    """Add the `state_dict()` entries that are neither parameters nor buffers to a checkpoint.

    Entries that cannot be serialized are skipped, and the first of them is noted in `state`.
    """
    if not extra:
        return
    skipped: list[UsageError] = []
    state.counters[EXTRA], tensors = serialize(extra, "state_dict()", objects=True, skipped=skipped)
    state.tensors |= {f"{EXTRA}.{index}": Placed(tensor) for index, tensor in enumerate(tensors)}
    if skipped:
        state.counters[UNSAVED_KEY] = str(skipped[0])


def _create_missing_buffers(module: nn.Module, stored: Mapping[str, Placed]) -> None:
    """Create, from a checkpoint, the buffers that a freshly built module does not have yet.

    Such buffers are None or empty until the first forward pass fills them.
    """
    for path, part in module.named_modules():
        for name, buffer in torch_compat.buffer_dict(part).items():
            saved = stored.get(_buffer_checkpoint_name(path, name))
            if saved is None or is_lazy(buffer):
                continue
            if buffer is None or (not buffer.numel() and buffer.shape != saved.shape):
                like = next(module.parameters(), None) if buffer is None else buffer
                setattr(part, name, saved.tensor.to("cpu" if like is None else like.device))


def _check_frozen_base(module: nn.Module, state: State) -> None:
    """Raise `ConfigError` if a checkpoint's adapters were trained on other pretrained weights."""
    base = find_frozen_base(module)
    stored = state.counters.get(BASE_KEY)
    if base is None or stored is None or stored == base.digest:
        return
    cause = "The pretrained model has changed, or [model] names another one"
    if base.is_from_copy:
        cause = "Either its dtype, [model.args] or lora.bias has changed, or the run's copy in "
        cause += "lora_base is damaged: delete that folder, and the model's source is read again"
    raise ConfigError(
        f"the adapters were trained on another base model: its weights had the SHA-256 "
        f"{stored!s:.12}, and these have {base.digest:.12}. {cause}"
    )


def _check_tensor_names_match(module: nn.Module, live: _Tensors, stored: _SavedTensors) -> None:
    """Raise `ConfigError` if a checkpoint's parameter and buffer names are not the model's."""
    optional = {name for name, tensor in live.items() if is_lazy(tensor)}
    optional |= list_unsaved_buffers(module)
    missing = sorted(live.keys() - stored.keys() - optional)
    surplus = sorted(stored.keys() - live.keys())
    if missing or surplus:
        raise ConfigError(
            f"the stored state is not this model's: it is missing {missing[:3]}, and has "
            f"unexpected tensors {surplus[:3]}"
        )


@torch.no_grad()
def _copy_saved_tensors(live: _Tensors, stored: _SavedTensors) -> list[str]:
    """Copy a checkpoint's tensors into a module's parameters and buffers, one at a time.

    Returns the names of those that were not copied because their shape differs.
    """
    resized = []
    for name, tensor in live.items():
        if name not in stored:
            continue
        if is_dtensor(tensor):
            local = local_shard(tensor)
            local.copy_(stored[name].tensor.view_as(local))
        elif is_lazy(tensor) or view_complex128_as_real(tensor).shape != stored[name].shape:
            resized.append(name)
        else:
            saved = stored[name].tensor
            check_imaginary_parts(name, tensor, saved)
            view_complex128_as_real(tensor.detach()).copy_(saved)
            del saved  # frees this tensor before the next one is read
    return resized


def _call_load_state_dict(
    module: nn.Module, entries: dict[str, Any], live: _Tensors, resized: _SavedTensors
) -> None:
    """Call the module's `load_state_dict`, and turn a shape mismatch into a `ConfigError`."""
    # Not strict: a `state_dict()` that leaves out frozen parameters would fail its own load.
    takes_strict = "strict" in inspect.signature(module.load_state_dict).parameters
    options: dict[str, Any] = {"strict": False} if takes_strict else {}
    try:
        module.load_state_dict(entries, **options)
    except RuntimeError as error:
        for name, placed in resized.items():
            if not is_lazy(live[name]) and live[name].shape != placed.shape:
                raise _shape_mismatch_error(name, live[name], placed) from error
        raise


def _shape_mismatch_error(name: str, live: Tensor, stored: Placed) -> ConfigError:
    saved = tuple(stored.shape)
    actual = tuple(live.shape)
    return ConfigError(f"{name} has shape {saved} in the stored state and {actual} in the model")
