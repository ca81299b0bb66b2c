"""Applies `torch.compile` and activation checkpointing to each layer of a model separately.

A model that is compiled as a whole produces all gradients at the end of its backward pass, so their
all-reduce cannot overlap with computation. Layers that are compiled separately produce their
gradients one after the other.

Source for activation checkpointing: Chen et al. 2016, arXiv 1604.06174, with one segment per layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from hpctrain import torch_compat
from hpctrain.models.hugging_face import find_hf_models, switch_off_kv_cache

_RECOMPILE_LIMIT = 64
"""Maximum number of input shapes for which a layer's code is compiled."""
_CONTAINER_TYPES = (nn.Sequential, nn.ModuleList, nn.ModuleDict)


def compile_layers(module: nn.Module, *, fixed_shapes: bool = False, whole: bool = False) -> None:
    """Apply `torch.compile` to each layer in place, keeping the parameter names.

    Args:
        module: The model.
        fixed_shapes: Compile for each input shape separately, never for dynamic shapes. Blocks of
            different widths share their code, which torch would treat as dynamic shapes; on a GPU
            that makes convolutions slow.
        whole: Treat the model as one layer, which also compiles what lies outside its blocks.
    """
    if fixed_shapes:
        # The limit is per function, and ResNet-50 needs more than the default of 8.
        torch_compat.increase_recompile_limit(_RECOMPILE_LIMIT)
    dynamic = False if fixed_shapes else None  # None lets torch decide
    layers = [module] if whole else iter_model_blocks(module)
    for layer in layers:
        if type(layer).forward.__module__.startswith("torch."):
            # Dynamo silently skips frames of torch's own modules, such as nn.Sequential's.
            layer.forward = torch.compile(_wrap_forward_for_compile(layer.forward), dynamic=dynamic)
        else:
            layer.compile(dynamic=dynamic)


def _wrap_forward_for_compile(forward: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a torch module's `forward` in a plain function, which `torch.compile` does trace."""

    def call(*args: Any, **kwargs: Any) -> Any:
        return forward(*args, **kwargs)

    return call


def force_eager_mode(enabled: bool = True) -> AbstractContextManager[None]:
    """Return a context in which compiled code runs eagerly, if `enabled`."""
    stance = getattr(torch.compiler, "set_stance", None)  # since torch 2.6
    if not enabled or stance is None or not torch_compat.is_dynamo_imported():
        return nullcontext()
    eager: AbstractContextManager[None] = stance("force_eager")
    return eager


def enable_activation_checkpoints(module: nn.Module) -> None:
    """Apply activation checkpointing to each layer of the model, in place.

    A layer keeps only its inputs and is recomputed in the backward pass. Results are bitwise
    identical, including dropout and running statistics.
    """
    for model in find_hf_models(module):
        switch_off_kv_cache(model, recomputes=True)
    for layer in iter_model_blocks(module):
        layer.forward = _checkpointed_forward(layer)


def _checkpointed_forward(layer: nn.Module) -> Callable[..., Any]:
    """Return the layer's `forward` wrapped in non-reentrant activation checkpointing."""
    forward = layer.forward
    mutable: set[str] | None = None

    @wraps(forward)
    def run(*args: Any, **kwargs: Any) -> Any:
        nonlocal mutable
        if not torch.is_grad_enabled() or torch_compat.in_torch_func_transform():
            return forward(*args, **kwargs)  # no activations are saved, or torch.func is active

        def call(*_: Any) -> Any:
            return forward(*args, **kwargs)

        # `checkpoint` restores the generators of only those GPUs that it finds among its positional
        # inputs. The empty tensor names the layer's device, even if objects hide all its inputs.
        markers = [weight.new_empty(0) for weight in islice(layer.parameters(), 1)]
        inputs = [*args, *kwargs.values(), *markers]
        if torch.compiler.is_compiling():  # compiled code updates buffers only once anyway
            tensors = [value for value in inputs if isinstance(value, Tensor)]
            return checkpoint(call, *tensors, use_reentrant=False)
        replay = _RestoreBuffersOnRecompute(layer, mutable)
        contexts = nullcontext(), replay  # for the forward pass and for the recomputation
        result = checkpoint(call, *inputs, use_reentrant=False, context_fn=lambda: contexts)
        if mutable is None and layer.training:
            mutable = replay.changed_buffer_names()
        return result

    return run


class _RestoreBuffersOnRecompute:
    """Context manager that keeps activation checkpointing from updating a layer's buffers twice.

    The forward pass is recomputed with the buffers' original values, and the updated values are put
    back afterwards.

    Such buffers are running statistics and the vectors of spectral normalization.

    Args:
        layer: The layer, before its first forward pass.
        mutable: Names of the buffers that a forward pass changes; None if not known yet.
    """

    def __init__(self, layer: nn.Module, mutable: set[str] | None) -> None:
        self._layer = layer
        buffers = layer.named_buffers()
        self._before = {n: b.clone() for n, b in buffers if mutable is None or n in mutable}
        self._after: dict[str, Tensor] = {}

    def changed_buffer_names(self) -> set[str]:
        """Return the names of the layer's buffers that its forward pass has modified.

        An example is the running mean of batch normalization.
        """
        buffers = dict(self._layer.named_buffers())
        return {name for name, old in self._before.items() if not torch.equal(old, buffers[name])}

    def __enter__(self) -> None:
        buffers = dict(self._layer.named_buffers())
        self._after = {name: buffers[name].clone() for name in self._before}
        self._load_buffers(self._before)

    def __exit__(self, *_: object) -> None:
        self._load_buffers(self._after)

    def _load_buffers(self, values: dict[str, Tensor]) -> None:
        buffers = dict(self._layer.named_buffers())
        for name, value in values.items():
            buffers[name].copy_(value)


def iter_model_blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yield a model's composite blocks, such as transformer or residual blocks.

    The search goes to any depth, down to the first container of several blocks. A model that
    consists of single operations counts as one layer.
    """
    yield from list(_find_layer_blocks(module)) or [module]


def _find_layer_blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yield a model's building blocks, such as its transformer or residual blocks.

    A block is a submodule that has submodules itself. Containers of blocks, such as a `ModuleList`,
    are searched recursively.
    """
    is_container = _is_block_container(module)
    for child in filter(_has_submodules, module.children()):
        # A block in a container stays whole. Any other child may be a mere wrapper around blocks.
        has_containers = not is_container and any(map(_is_block_container, child.modules()))
        descend = has_containers or isinstance(child, _CONTAINER_TYPES)
        if descend and (inner := list(_find_layer_blocks(child))):
            yield from inner
        elif not isinstance(child, (nn.ModuleList, nn.ModuleDict)):  # these have no forward
            yield child


def _is_block_container(module: nn.Module) -> bool:
    """Return True for a `Sequential`, `ModuleList` or `ModuleDict` that holds several blocks.

    A block is a module that has submodules itself, such as a transformer layer.
    """
    return isinstance(module, _CONTAINER_TYPES) and sum(map(_has_submodules, module.children())) > 1


def _has_submodules(module: nn.Module) -> bool:
    """Return True if the module has submodules, not counting parametrizations."""
    return any(name != "parametrizations" for name, _ in module.named_children())
