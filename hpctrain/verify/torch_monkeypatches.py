"""Monkeypatch torch so that a script's batches, backward passes and updates are recorded.

The process belongs to `verify`. It runs this one script and exits, so no patch is undone.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import optimizer as torch_optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import DataLoader

import hpctrain
from hpctrain import torch_compat
from hpctrain.data.loading.per_sample_seeding import WorkerSeedingIndex
from hpctrain.verify.monkeypatch import monkeypatch
from hpctrain.verify.trace_recorder import ScriptRecorder, UnsupportedScriptError

_WRAPPER_CLASS_NAMES = ("DistributedDataParallel", "DataParallel", "OptimizedModule")
"""Modules that only wrap a model; the model inside them is recorded instead."""
_ATTENTION_ARGUMENTS = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")


def install_torch_hooks(recorder: ScriptRecorder) -> None:
    """Monkeypatch torch to report a script's batches, forward and backward passes and steps.

    The recorder may replace the data involved.
    """
    _patch_data_loaders(recorder)
    _patch_module_call(recorder)
    _disable_dropout(recorder)
    _patch_loss_and_clipping(recorder)
    _patch_seed_functions(recorder)
    _patch_model_sync_api(recorder)
    _add_pre_call_hook(LRScheduler, "step", lambda *_, **__: recorder.on_scheduler_step())
    _add_pre_call_hook(ReduceLROnPlateau, "step", recorder.on_plateau_step)
    torch_optimizer.register_optimizer_step_pre_hook(recorder.before_optimizer_step)
    torch_optimizer.register_optimizer_step_post_hook(recorder.after_optimizer_step)


def _add_pre_call_hook(owner: Any, name: str, hook: Callable[..., None]) -> None:
    """Patch a function so that `hook` is called with the same arguments before it."""

    def wrap(call: Any, /, *args: Any, **kwargs: Any) -> Any:
        hook(*args, **kwargs)
        return call(*args, **kwargs)

    monkeypatch(owner, name, wrap)


def _patch_model_sync_api(recorder: ScriptRecorder) -> None:
    """Patch `hpctrain.attach` and `hpctrain.reconcile` to note that the script called them.

    They average a model's buffers at the end, so until then buffers may differ between ranks.
    The patch also notes a 16-bit all-reduce, whose rounding is not a mistake of the script.
    """

    def call(name: str, *args: Any, **kwargs: Any) -> Any:
        recorder.trace.attached = True
        wire_dtype = getattr(kwargs.get("exchange"), "wire_dtype", "native")
        if wire_dtype != "native":
            recorder.trace.lossy = True
        return hpctrain.__getattr__(name)(*args, **kwargs)  # imports it only now

    for name in ("attach", "reconcile"):
        setattr(hpctrain, name, partial(call, name))


def _patch_data_loaders(recorder: ScriptRecorder) -> None:
    """Patch `DataLoader` to load in this process and report its length, indices and batches."""

    def without_workers(read: Any, loader: Any) -> Any:
        recorder.on_workers_removed(loader.dataset, loader.num_workers)
        loader.num_workers = 0  # starting workers takes longer than a few batches
        return read(loader)

    def next_indices(read: Any, iterator: Any) -> Any:
        """Return the next batch's indices, unwrapped if a tracked loader expected workers."""
        indices = read(iterator)
        if isinstance(indices, WorkerSeedingIndex) and not torch_compat.iterator_workers(iterator):
            return indices._index
        return indices

    def record_indices(read: Any, iterator: Any) -> Any:
        return recorder.on_sampler_indices(iterator, partial(next_indices, read, iterator))

    def record_batch(read: Any, iterator: Any) -> Any:
        return recorder.on_next_batch(iterator, partial(read, iterator))

    monkeypatch(DataLoader, "__iter__", without_workers)
    monkeypatch(DataLoader, "__len__", lambda f, loader: recorder.on_loader_len(partial(f, loader)))
    monkeypatch(torch_compat.LoaderIterator, torch_compat.NEXT_INDEX, record_indices)
    monkeypatch(torch_compat.LoaderIterator, "__next__", record_batch)


def _patch_module_call(recorder: ScriptRecorder) -> None:
    """Patch `nn.Module.__call__` to report each outermost forward pass that needs gradients."""

    def wrap(call: Any, /, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        recorder.trace.lossy |= bool(torch_compat.ddp_comm_hooks(module))
        if type(module).__name__ == "FullyShardedDataParallel":
            reason = "verify cannot read the parameters of FSDP1; use fully_shard, which is FSDP2"
            raise UnsupportedScriptError(reason)
        if (
            recorder.in_forward
            or not torch.is_grad_enabled()
            or type(module).__name__ in _WRAPPER_CLASS_NAMES
            or torch_compat.backward_pass_id() is not None  # activation checkpointing
            or next(module.parameters(), None) is None
        ):
            return call(module, *args, **kwargs)
        args, kwargs = recorder.before_forward(module, args, kwargs)
        recorder.in_forward = True
        try:
            return call(module, *args, **kwargs)
        finally:
            recorder.after_forward()

    monkeypatch(nn.Module, "__call__", wrap)


def _disable_dropout(recorder: ScriptRecorder) -> None:
    """Turn dropout into a no-op that only notes its calls, so that gradients can be compared.

    A single process with all samples would otherwise draw other masks than the ranks.
    """

    def no_op(f: Any, input: Tensor, p: float = 0.5, training: bool = True, *_: Any) -> Any:  # noqa: A002
        recorder.on_dropout(bool(p and training))
        return input

    def wrap_attention(attend: Any, *args: Any, **kwargs: Any) -> Any:
        arguments = dict(zip(_ATTENTION_ARGUMENTS, args, strict=False)) | kwargs
        recorder.on_dropout(bool(arguments.pop("dropout_p", 0.0)))
        qkv = [arguments.pop(name) for name in ("query", "key", "value")]
        return attend(*qkv, **arguments)

    for name in ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout"):
        monkeypatch(functional, name, no_op)
    monkeypatch(functional, "scaled_dot_product_attention", wrap_attention)


def _patch_loss_and_clipping(recorder: ScriptRecorder) -> None:
    """Patch `backward`, gradient clipping and the classification losses to report their calls."""

    def wrap_clip(clip: Any, parameters: Any, *args: Any, **kwargs: Any) -> Any:
        params = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        threshold: Any = args[0] if args else kwargs.get("max_norm", kwargs.get("clip_value"))
        run_clip = partial(clip, params, *args, **kwargs)
        return recorder.on_clip_gradients(params, float(threshold), run_clip)

    def wrap_loss(loss: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled():
            bound = inspect.signature(loss).bind(*args, **kwargs)
            bound.apply_defaults()
            recorder.count_loss_targets(**bound.arguments)
        return loss(*args, **kwargs)

    _add_pre_call_hook(Tensor, "backward", lambda loss, *_, **__: recorder.on_backward(loss))
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        monkeypatch(nn.utils, name, wrap_clip)
        setattr(nn.utils.clip_grad, name, getattr(nn.utils, name))
    for name in ("cross_entropy", "nll_loss"):
        monkeypatch(functional, name, wrap_loss)


def _patch_seed_functions(recorder: ScriptRecorder) -> None:
    """Patch the seeding functions of torch, random and NumPy to record or replace their seeds.

    A single-process rerun of the script can then use the same seeds as a rank.
    """

    def wrap(key: str, set_seed: Any, *args: Any, **kwargs: Any) -> Any:
        return set_seed(*recorder.on_rng_seed(key, args), **kwargs)

    functions: Any = (
        (torch, "manual_seed"),
        (random, "seed"),
        (np.random, "seed"),
        (np.random, "default_rng"),
    )
    for library, name in functions:
        monkeypatch(library, name, partial(wrap, f"{library.__name__}.{name}"))
