"""Finds out for `hpctrain check` whether a model's own loss compares the samples of a pass.

It calls the loss in training mode, which may change any state, so the model must be thrown away.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hpctrain import torch_compat
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch, map_tensors
from hpctrain.data.loading.opaque_batch import OpaqueBatch
from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.data.spec import Samples
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.custom_loss import COUNTS_ADVICE
from hpctrain.models.loss import call_no_grad_if_possible, cast_inputs, custom_loss_args
from hpctrain.models.module_snapshot import preserve_module

TIME_LIMIT_S = 30.0
_SAME_SHAPE_TOLERANCE = 1e-4
_OTHER_SHAPE_TOLERANCE = 1e-2
"""Relative differences between sums of losses. Other shapes may select other kernels."""
_COMPARES_SAMPLES = (
    "per_sample_loss gives a sample a loss that depends on the other samples of its pass, and a "
    "pass has only part of the batch, so the result depends on batch.micro_batch and on the number "
    "of ranks. To compare all samples of a batch, train with a script that calls sync.gather()"
)
_WEIGHTS_SAMPLES = (
    "per_sample_loss returns a mean in which the samples of a pass have unequal weights, as in a "
    "mean over tokens, so the result depends on batch.micro_batch and on the number of ranks. To "
    f"average over the tokens of all ranks, {COUNTS_ADVICE}"
)
_SKIPPED = "the test whether per_sample_loss compares samples was skipped, because {}"


class _OutOfTime(BaseException):
    """Interrupts the user's code, whose `except Exception` does not catch it."""


def describe_compared_samples(module: nn.Module, samples: Samples, pass_size: int) -> str:
    """Return a warning if the loss compares samples or if that cannot be tested, and else "".

    Args:
        module: A model on the CPU, in training mode, with a method `per_sample_loss`.
        samples: The training set, from which the samples of two passes are drawn and read once.
        pass_size: The number of samples in a training pass, which no trial exceeds.
    """
    half = min(pass_size // 2, len(samples) // 4)
    if not half:
        return ""
    if any(isinstance(layer, torch.jit.ScriptModule) for layer in module.modules()):
        return _SKIPPED.format("TorchScript may hide batch normalization")
    try:
        with _time_limit(TIME_LIMIT_S), force_eager_mode():
            rows = np.random.default_rng(0).choice(len(samples), 4 * half, replace=False)
            batch = samples.batch(rows, epoch=0)
            if isinstance(batch[0], OpaqueBatch):
                return _SKIPPED.format("the batches of data.collate have no row for each sample")
            trials = _Trials(module, batch)
            if not trials.compares_samples():
                return ""
            return _WEIGHTS_SAMPLES if trials.is_weighted_mean() else _COMPARES_SAMPLES
    except _OutOfTime:
        return _SKIPPED.format(f"it took more than {TIME_LIMIT_S:g} s")
    except Exception as error:  # the user's loss need not accept these passes
        return _SKIPPED.format(f"it raised {error!r}")


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Raise `_OutOfTime` in this thread after a time. Signals would reach only the main thread."""
    target = ctypes.c_ulong(threading.get_ident()), ctypes.py_object(_OutOfTime)
    has_ended = threading.Event()
    is_late = threading.Event()

    def interrupt() -> None:
        while not has_ended.wait(seconds):  # again and again, since native code may swallow it
            is_late.set()
            ctypes.pythonapi.PyThreadState_SetAsyncExc(*target)

    threading.Thread(target=interrupt, name="time limit", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
        if is_late.is_set():  # native code may have turned it into another exception
            raise _OutOfTime


class _Trials:
    """Passes on rows of one batch, which start from the same state of model and generators."""

    def __init__(self, module: Any, batch: tuple[BatchData, BatchData]) -> None:
        self._module = module
        self._batch = batch
        self._noises: set[object] = set()
        """For each pass, None if it drew no random numbers, and else what tells how many."""
        for layer in module.modules():
            if isinstance(layer, torch_compat.BatchNormBase):
                layer.training = False  # SyncBatchNorm would not call `batch_norm`

    def compares_samples(self) -> bool:
        """Return True if the summed loss of a pass is not a sum over its samples.

        With the same noise at each position, swapping the second halves of two passes leaves such a
        sum unchanged, also for dropout and for a mean that is expanded to all samples.
        """
        a, b, c, d = torch.arange(len(self._batch[0])).view(4, -1).tolist()
        ab, again, cd, ad, cb = (self._sum(rows) for rows in (a + b, a + b, c + d, a + d, c + b))
        size = max(map(abs, (ab, cd, ad, cb)))
        is_repeatable = abs(ab - again) <= _SAME_SHAPE_TOLERANCE * size / 10
        if not is_repeatable or len(self._noises) > 1:
            return False  # the passes had different noise
        if abs(ab + cd - ad - cb) > _SAME_SHAPE_TOLERANCE * size:
            return True
        # Before training, all samples may look alike, and then only their number matters.
        if self._noises != {None}:
            return False  # a smaller pass would have other noise
        return abs(ab - self._sum(a) - self._sum(b)) > _OTHER_SHAPE_TOLERANCE * size

    def is_weighted_mean(self) -> bool:
        """Return True if all samples of a pass get one loss, which lies between its halves' losses.

        A contrastive loss grows with the number of samples instead.
        """
        for rows in torch.arange(len(self._batch[0])).view(2, 2, -1):
            loss_B = self._compute_losses(rows.flatten().tolist())
            low, high = sorted(self._sum(half) / len(half) for half in rows.tolist())
            margin = _OTHER_SHAPE_TOLERANCE * max(abs(low), abs(high))
            if (loss_B != loss_B[0]).any() or not low - margin <= loss_B[0] <= high + margin:
                return False
        return True

    def _sum(self, rows: list[int]) -> float:
        return float(self._compute_losses(rows).sum())

    def _compute_losses(self, rows: list[int]) -> Tensor:
        module = self._module
        inputs, targets = (_take_rows(part, rows) for part in self._batch)
        args = custom_loss_args(cast_inputs(inputs, module), targets)
        with preserve_module(module) as read_own_generators, _WithoutBatchNorm():
            before = _read_generators(), *read_own_generators()
            returned = call_no_grad_if_possible(lambda: module.per_sample_loss(*args))
            after = _read_generators(), *read_own_generators()
        self._noises.add(None if after == before else after)
        if isinstance(returned, Mapping):
            returned = returned["loss"]
        loss_B: Tensor = returned[0] if isinstance(returned, tuple) else returned
        return loss_B.detach().double()


class _WithoutBatchNorm(TorchFunctionMode):
    """Skips batch normalization, through which every sample affects the others."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (nn.functional.batch_norm, torch.batch_norm):
            return args[0].clone()
        return func(*args, **(kwargs or {}))


def _take_rows(batch: BatchData, rows: list[int]) -> BatchData:
    if isinstance(batch, Tensor):
        return batch[rows]
    return NestedBatch(map_tensors(batch.tree, lambda tensor: tensor[rows]), len(rows))


def _read_generators() -> bytes:
    return b"".join(state.numpy().tobytes() for state in GLOBAL_RNGS.state().values())
