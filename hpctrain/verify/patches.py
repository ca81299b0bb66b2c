"""Where a script can be seen from outside: what it asks torch for is told to a recorder.

The process belongs to `verify`. It runs this one script and ends, so nothing is put back.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.data import DataLoader

import hpctrain
from hpctrain import torch_compat
from hpctrain.data.per_sample_seeding import SeedingIndex
from hpctrain.verify.recorder import CannotFollow, ScriptRecorder
from hpctrain.verify.save_redirect import divert_files, instead

_AROUND = ("DistributedDataParallel", "DataParallel", "OptimizedModule")
"""Modules that stand around a model; the script means the one inside."""
_ATTENTION = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")


def install(seen: ScriptRecorder, folder: Path) -> None:
    """Tell `seen` what this process's script does from now on.

    Args:
        seen: Hears of it, and may change it.
        folder: Where files go that `torch.save` writes.
    """
    _loaders(seen)
    _models(seen)
    _masks(seen)
    _gradients(seen)
    _seeds(seen)
    divert_files(seen, folder)
    _entry_points(seen)
    _before(LRScheduler, "step", lambda *_, **__: seen.schedule())
    _before(ReduceLROnPlateau, "step", lambda _, metrics, *__, **___: seen.plateau(metrics))
    register_optimizer_step_pre_hook(seen.begin_step)
    register_optimizer_step_post_hook(lambda one, *_: seen.end_step(one))


def _before(owner: Any, name: str, tell: Callable[..., None]) -> None:
    """Tell of each call of a function, then make it."""

    def telling(call: Any) -> Any:
        def function(*args: Any, **kwargs: Any) -> Any:
            tell(*args, **kwargs)
            return call(*args, **kwargs)

        return function

    instead(owner, name, telling)


def _entry_points(seen: ScriptRecorder) -> None:
    """Note a call of `attach` or `reconcile`, which average a model's buffers when they end."""

    def call(name: str, *args: Any, **kwargs: Any) -> Any:
        seen.trace.attached = True
        return hpctrain.__getattr__(name)(*args, **kwargs)  # imports it only now

    for name in ("attach", "reconcile"):
        setattr(hpctrain, name, partial(call, name))


def _loaders(seen: ScriptRecorder) -> None:
    def here(read: Any) -> Any:
        def __iter__(one: Any) -> Any:
            one.num_workers = 0  # to start processes takes longer than a few batches
            return read(one)

        return __iter__

    def index(read: Any, iterator: Any) -> Any:
        """A tracked loader wraps its indices for the workers that it still expects."""
        found = read(iterator)
        is_wrapped = isinstance(found, SeedingIndex) and not torch_compat.iterator_workers(iterator)
        return found._index if is_wrapped else found

    instead(DataLoader, "__iter__", here)
    instead(DataLoader, "__len__", lambda f: lambda one: seen.length(partial(f, one)))
    each: Any = torch_compat.LoaderIterator
    instead(
        each,
        torch_compat.NEXT_INDEX,
        lambda f: lambda one: seen.places(one, partial(index, f, one)),
    )
    instead(each, "__next__", lambda f: lambda one: seen.batch(one, partial(f, one)))


def _models(seen: ScriptRecorder) -> None:
    def called(call: Any) -> Any:
        def __call__(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
            seen.trace.lossy |= bool(torch_compat.ddp_comm_hooks(module))
            if type(module).__name__ == "FullyShardedDataParallel":
                raise CannotFollow("FSDP1 hides its parameters; take fully_shard, which is FSDP2")
            if (
                seen.inside
                or not torch.is_grad_enabled()
                or type(module).__name__ in _AROUND
                or torch_compat.backward_pass_id() is not None  # activation checkpointing
                or next(module.parameters(), None) is None
            ):
                return call(module, *args, **kwargs)
            args, kwargs = seen.enter(module, args, kwargs)
            seen.inside = True
            try:
                return call(module, *args, **kwargs)
            finally:
                seen.leave()

        return __call__

    instead(nn.Module, "__call__", called)


def _masks(seen: ScriptRecorder) -> None:
    """Dropout leaves out nothing: one process with all samples would draw other masks."""

    def keeping(_: Any) -> Any:
        def function(input: Tensor, p: float = 0.5, training: bool = True, *_: Any) -> Tensor:  # noqa: A002
            seen.mask(bool(p and training))
            return input

        return function

    def attending(attend: Any) -> Any:
        def function(*args: Any, **kwargs: Any) -> Any:
            given = dict(zip(_ATTENTION, args, strict=False)) | kwargs
            seen.mask(bool(given.pop("dropout_p", 0.0)))
            first = [given.pop(name) for name in _ATTENTION[:3]]
            return attend(*first, **given)

        return function

    for name in ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout"):
        instead(functional, name, keeping)
    instead(functional, "scaled_dot_product_attention", attending)


def _gradients(seen: ScriptRecorder) -> None:
    def clipping(clip: Any) -> Any:
        def function(parameters: Any, *args: Any, **kwargs: Any) -> Any:
            some = [parameters] if isinstance(parameters, Tensor) else list(parameters)
            most: Any = args[0] if args else kwargs.get("max_norm", kwargs.get("clip_value"))
            return seen.clip(some, float(most), partial(clip, some, *args, **kwargs))

        return function

    def counting(loss: Any) -> Any:
        signature = inspect.signature(loss)

        def function(*args: Any, **kwargs: Any) -> Any:
            if torch.is_grad_enabled():
                given = signature.bind(*args, **kwargs)
                given.apply_defaults()
                seen.count(**given.arguments)
            return loss(*args, **kwargs)

        return function

    _before(Tensor, "backward", lambda loss, *_, **__: seen.backward(loss))
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        instead(nn.utils, name, clipping)
        setattr(nn.utils.clip_grad, name, getattr(nn.utils, name))
    for name in ("cross_entropy", "nll_loss"):
        instead(functional, name, counting)


def _seeds(seen: ScriptRecorder) -> None:
    libraries: Any = ((torch, "manual_seed"), (random, "seed"), (np.random, "seed"))
    for library, name in (*libraries, (np.random, "default_rng")):

        def seeding(seed: Any, which: str = f"{library.__name__}.{name}") -> Any:
            return lambda *args, **kwargs: seed(*seen.seed(which, args), **kwargs)

        instead(library, name, seeding)
