"""What is done to each layer of a model by itself: torch.compile, and computing it twice.

A model that is compiled as a whole hands out all gradients when its backward pass ends, and nothing
is left for them to travel behind. Compiled by itself, each layer hands out its own as it is done.

Source of the second: Chen et al. 2016, arXiv 1604.06174, with one segment a layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from hpctrain import torch_compat

_SHAPES = 64
"""Most shapes for which a layer's code is compiled."""
_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)


def compile_layers(module: nn.Module, *, fixed_shapes: bool = False) -> None:
    """Compile in place, names unchanged. Local.

    Args:
        module: The model.
        fixed_shapes: Make code for each shape that comes, and none for variable ones. Blocks of
            several widths share their code, which torch would take for variable shapes; on a GPU
            that makes convolutions slow.
    """
    if fixed_shapes:
        # Of one function; ResNet-50 needs more than the usual 8.
        torch_compat.raise_recompile_limit(_SHAPES)
    dynamic = False if fixed_shapes else None
    for layer in layers(module):
        if type(layer).forward.__module__.startswith("torch."):
            # A frame of torch's own modules, nn.Sequential's for one, is passed over in silence.
            layer.forward = torch.compile(_called(layer.forward), dynamic=dynamic)
        else:
            layer.compile(dynamic=dynamic)


def _called(forward: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        return forward(*args, **kwargs)

    return call


def uncompiled(wanted: bool = True) -> AbstractContextManager[None]:
    """Inside, what is compiled computes as it is written, if that is `wanted`. Local."""
    stance = getattr(torch.compiler, "set_stance", None)  # since torch 2.6
    if not wanted or stance is None or not torch_compat.compiler_is_loaded():
        return nullcontext()
    eager: AbstractContextManager[None] = stance("force_eager")
    return eager


def recompute_layers(module: nn.Module) -> None:
    """Keep of each layer what goes in, and compute it again in the backward pass. Local, in place.

    Results are the same to the last bit, dropout and running statistics included.
    """
    for layer in layers(module):
        layer.forward = _recomputed(layer)


def _recomputed(layer: nn.Module) -> Callable[..., Any]:
    forward = layer.forward
    moving: set[str] | None = None

    @wraps(forward)
    def run(*args: Any, **kwargs: Any) -> Any:
        nonlocal moving
        if not torch.is_grad_enabled() or torch_compat.inside_func_transform():
            return forward(*args, **kwargs)  # nothing is kept, or torch.func differentiates
        if torch.compiler.is_compiling():  # which writes a buffer once by itself
            return checkpoint(forward, *args, use_reentrant=False, **kwargs)
        again = _Again(layer, moving)
        result = checkpoint(
            forward, *args, use_reentrant=False, context_fn=lambda: (nullcontext(), again), **kwargs
        )
        if moving is None and layer.training:
            moving = again.moved()
        return result

    return run


class _Again:
    """The second pass through a layer: begins with the buffers of the first, and leaves no trace.

    Running statistics are such buffers, and the vectors of spectral normalisation.

    Args:
        layer: Before its first pass.
        moving: Names of the buffers that a pass changes; None: not known yet.
    """

    def __init__(self, layer: nn.Module, moving: set[str] | None) -> None:
        self._layer = layer
        self._before = {
            name: buffer.clone()
            for name, buffer in layer.named_buffers()
            if moving is None or name in moving
        }
        self._after: dict[str, Tensor] = {}

    def moved(self) -> set[str]:
        """Which buffers have another value than before the first pass. Local."""
        now = dict(self._layer.named_buffers())
        return {name for name, old in self._before.items() if not torch.equal(old, now[name])}

    def __enter__(self) -> None:
        now = dict(self._layer.named_buffers())
        self._after = {name: now[name].clone() for name in self._before}
        self._set(self._before)

    def __exit__(self, *_: object) -> None:
        self._set(self._after)

    def _set(self, values: dict[str, Tensor]) -> None:
        now = dict(self._layer.named_buffers())
        for name, value in values.items():
            now[name].copy_(value)


def layers(module: nn.Module) -> Iterator[nn.Module]:
    """The parts that have parts of their own: a transformer's block, a residual block. Local.

    They are looked for at any depth, down to the first list of several. A model of single
    operations only is one layer.
    """
    found = list(_layers(module))
    yield from found or [module]


def _layers(module: nn.Module) -> Iterator[nn.Module]:
    listed = _lists_layers(module)
    for part in _composite(module):
        holds_lists = not listed and any(map(_lists_layers, part.modules()))
        inner = list(_layers(part)) if holds_lists or isinstance(part, _CONTAINERS) else []
        if inner:
            yield from inner
        elif not isinstance(part, (nn.ModuleList, nn.ModuleDict)):  # nobody calls these
            yield part


def _lists_layers(module: nn.Module) -> bool:
    return isinstance(module, _CONTAINERS) and len(_composite(module)) > 1


def _composite(module: nn.Module) -> list[nn.Module]:
    """Its parts that have parts, which a parametrisation, such as spectral_norm's, is not."""
    return [
        part
        for part in module.children()
        if any(name != "parametrizations" for name, _ in part.named_children())
    ]
