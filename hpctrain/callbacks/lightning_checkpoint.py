"""Write and read Lightning's checkpoint dictionary through Lightning's save and load hooks.

The model, the optimizers and the schedulers are saved by `track`. Where the dictionary holds one of
the model's tensors, only its name is stored.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils import prune

from hpctrain import torch_compat
from hpctrain.callbacks.framework_base import import_framework
from hpctrain.state import strip_wrapper_prefixes

lightning: Any = import_framework("lightning", "lightning.pytorch", "pytorch_lightning")

SAVE_HOOKS_KEY = "told"
"""The key under which a checkpoint stores the result of `run_save_hooks`."""
_TENSOR_REFERENCE_KEY = "hpctrain.tensor"
"""The only key of a dictionary that stands for one of the model's tensors."""


def run_save_hooks(trainer: Any) -> dict[str, Any]:
    """Call Lightning's `on_save_checkpoint` hooks, and return the checkpoint dictionary.

    The model's tensors, the optimizers and the schedulers are left out: hpctrain saves them
    separately.
    """
    module = trainer.lightning_module
    counters = {"epoch": trainer.current_epoch, "global_step": trainer.global_step}
    checkpoint = counters | {"callbacks": {c.state_key: c.state_dict() for c in trainer.callbacks}}
    if not overrides_on_load_checkpoint(trainer):  # nothing would read what the save hooks add
        return checkpoint
    states = optim_and_scheduler_states(trainer)
    context = _standard_entries(trainer, states, trainer.fit_loop.state_dict())
    checkpoint |= context | {"state_dict": module.state_dict()}
    trainer.precision_plugin.on_save_checkpoint(checkpoint)
    for callback in trainer.callbacks:
        # ModelPruning's hook would add a masked copy of the model, but `track` already saves the
        # model with its masks.
        if not isinstance(callback, lightning.callbacks.ModelPruning):
            callback.on_save_checkpoint(trainer, module, checkpoint)
    module.on_save_checkpoint(checkpoint)
    rest = {key: value for key, value in checkpoint.items() if key not in context}
    stored: dict[str, Any] = replace_tensors_with_names(rest, module)
    return stored


def run_load_hooks(
    trainer: Any, state: dict[str, Any], tensors: Callable[[str], Tensor], states: dict[str, Any]
) -> None:
    """Call the load hooks of the module, data module and callbacks, in Lightning's order.

    Args:
        trainer: The Lightning trainer.
        state: The state that `Track` saved; it includes the result of `run_save_hooks`.
        tensors: Returns the model's tensor for "param.NAME" or "buffer.NAME".
        states: The states of the optimizers and schedulers, under Lightning's checkpoint keys.
    """
    module = trainer.lightning_module
    checkpoint = _standard_entries(trainer, states, state["loops"])
    checkpoint |= replace_names_with_tensors(state[SAVE_HOOKS_KEY], tensors)
    if "state_dict" not in checkpoint:
        checkpoint["state_dict"] = module.state_dict()
    module.on_load_checkpoint(checkpoint)
    if trainer.datamodule and state["data"]:
        trainer.datamodule.load_state_dict(state["data"])
    for callback in trainer.callbacks:
        callback.on_load_checkpoint(trainer, module, checkpoint)
    for callback in trainer.callbacks:
        if callback_state := checkpoint.get("callbacks", {}).get(callback.state_key):
            callback.load_state_dict(callback_state)
    trainer.precision_plugin.on_load_checkpoint(checkpoint)


def overrides_on_load_checkpoint(trainer: Any) -> bool:
    """Return True if the module, a callback or the plugin defines `on_load_checkpoint`."""
    owners = [trainer.lightning_module, trainer.precision_plugin, *trainer.callbacks]
    defaults = (lightning.LightningModule.on_load_checkpoint, lightning.Callback.on_load_checkpoint)
    return any(type(owner).on_load_checkpoint not in defaults for owner in owners)


def optim_and_scheduler_states(trainer: Any) -> dict[str, Any]:
    """Return the current optimizer and scheduler states, under Lightning's keys."""
    # ZeroRedundancyOptimizer has no state_dict() until the ranks have gathered it.
    optimizers = [getattr(optimizer, "optim", optimizer) for optimizer in trainer.optimizers]
    return {
        "optimizer_states": [optimizer.state_dict() for optimizer in optimizers],
        "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
    }


def _standard_entries(trainer: Any, states: dict[str, Any], fit_loop: Any) -> dict[str, Any]:
    """Return Lightning's standard checkpoint entries, which hooks may read but are not stored."""
    context = states | {"pytorch-lightning_version": lightning.__version__}
    context["loops"] = {"fit_loop": fit_loop}
    for owner in (trainer.lightning_module, trainer.datamodule):
        if owner and owner.hparams:
            context[owner.CHECKPOINT_HYPER_PARAMS_KEY] = dict(owner.hparams)
    return context


def named_params_and_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers by their names in a checkpoint."""
    persistent = module.state_dict().keys()
    tensors: list[tuple[str, str, Tensor]] = [("param", n, p) for n, p in module.named_parameters()]
    tensors += [("buffer", n, b) for n, b in module.named_buffers() if n in persistent]
    initialized = [(kind, n, t) for kind, n, t in tensors if not is_lazy(t)]
    return {f"{kind}.{strip_wrapper_prefixes(n)}": t.detach() for kind, n, t in initialized}


def replace_tensors_with_names(value: Any, module: nn.Module) -> Any:
    """Copy nested containers, replacing each parameter or buffer of the model by its name.

    This keeps a checkpoint from storing those tensors twice.
    """
    tensors = named_params_and_buffers(module)
    names = {_tensor_memory_key(tensor): name for name, tensor in tensors.items()}
    names.pop(None, None)  # lazy, sparse and empty tensors have no key

    def replace_entry(entry: Any) -> Any:
        if isinstance(entry, Tensor) and (name := names.get(_tensor_memory_key(entry))):
            return {_TENSOR_REFERENCE_KEY: name}
        return _map_container(entry, replace_entry)

    return replace_entry(value)


def replace_names_with_tensors(value: Any, tensors: Callable[[str], Tensor]) -> Any:
    """Copy nested containers, replacing each parameter or buffer name by the model's tensor.

    This is the inverse of `replace_tensors_with_names`.
    """
    if isinstance(value, dict) and value.keys() == {_TENSOR_REFERENCE_KEY}:
        return tensors(value[_TENSOR_REFERENCE_KEY])
    return _map_container(value, lambda entry: replace_names_with_tensors(entry, tensors))


def _map_container(value: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to each entry of a mapping, list or tuple; return other values as is."""
    if isinstance(value, Mapping):
        mapped = copy(value) if isinstance(value, dict) else dict(value)
        for key, entry in value.items():
            mapped[key] = function(entry)
        return mapped
    return type(value)(map(function, value)) if type(value) in (list, tuple) else value


def _tensor_memory_key(tensor: Tensor) -> object:
    """Return a key that is equal for tensors that view the same memory in the same way."""
    if is_lazy(tensor) or tensor.layout != torch.strided or not tensor.numel():
        return None
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def list_pruned_tensors(module: nn.Module) -> list[tuple[str, str]]:
    """Return the submodule and the name of each tensor that has a pruning mask."""
    return [
        (path, torch_compat.pruned_tensor_name(hook))
        for path, part in module.named_modules()
        for hook in torch_compat.forward_pre_hooks(part).values()
        if isinstance(hook, prune.BasePruningMethod)
    ]


def add_pruning_masks(module: nn.Module, saved: list[tuple[str, str]]) -> None:
    """Add the `torch.nn.utils.prune` masks that a saved state expects and the module lacks."""
    present = set(list_pruned_tensors(module))
    for path, name in saved:
        if (path, name) not in present:
            prune.identity(module.get_submodule(path), name)


def lottery_ticket_weights(trainer: Any) -> list[nn.Parameter]:
    """Return the original weights to which Lightning's `ModelPruning` resets a pruned model.

    That callback keeps them for the lottery ticket method, but does not checkpoint them.
    """
    return [
        parameter
        for callback in trainer.callbacks
        if isinstance(callback, lightning.callbacks.ModelPruning)
        for layer in (callback._original_layers or {}).values()
        for parameter in layer["data"].parameters()
    ]
