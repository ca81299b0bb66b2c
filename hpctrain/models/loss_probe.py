"""Tries a model's own loss on a few samples, to learn its terms and to warn of two mistakes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hpctrain.compat import torch_compat
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.data.spec import DataSets
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.loss import call_no_grad_if_possible, cast_inputs, custom_loss_args
from hpctrain.models.module_snapshot import preserve_module

_log = logging.getLogger(__name__)

_MAX_SAMPLES = 4
_SAME_SHAPE_TOLERANCE = 1e-4
_OTHER_SHAPE_TOLERANCE = 1e-2
"""Relative differences between sums of losses. Other shapes may select other kernels, or TF32."""
_SECOND_VALUE = (
    "the second value that per_sample_loss returns is logged as the accuracy and is not trained, "
    "but it {}. To train and log several terms, return a dictionary such as "
    '{{"loss": first + second, "second": second}}'
)
_COMPARES_SAMPLES = (
    "per_sample_loss gives a sample a loss that depends on the other samples of its pass, and a "
    "pass has only part of the batch, so the result depends on batch.micro_batch and on the number "
    "of ranks. To compare all samples of a batch, train with a script that calls sync.gather()"
)


@dataclass(frozen=True)
class LossProbe:
    """What a few passes have shown about a model's own loss."""

    term_names: list[str] = field(default_factory=list)
    """The entries of its dictionary, other than "loss" and "accuracy"."""
    warnings: list[str] = field(default_factory=list)


def probe_loss(
    module: nn.Module,
    data: DataSets,
    pass_size: int,
    autocast: Callable[[], AbstractContextManager[None]],
    *,
    is_split: bool,
) -> LossProbe:
    """Run a model's own loss, if it has one, and leave the model and the generators as they were.

    All ranks make the same passes on the same samples, because a loss may be collective.

    Args:
        module: The model, in training mode.
        data: The datasets.
        pass_size: The number of samples in a training pass, which no trial exceeds.
        autocast: Returns the context of a training pass.
        is_split: True if a batch is divided among several ranks or passes.
    """
    probe = LossProbe()
    if not hasattr(module, "per_sample_loss"):
        return probe
    size = min(pass_size, _MAX_SAMPLES, max(len(data.train) // 2, 1))
    trials = _Trials(module, data)
    try:
        with force_eager_mode():
            try:
                returned = trials.run(range(size), with_gradients=True)
            except (RuntimeError, ValueError, IndexError, AssertionError):
                # The loss may need a whole pass, or mixed precision.
                is_split = False
                with autocast():
                    returned = trials.run(
                        range(min(pass_size, len(data.train))), with_gradients=True
                    )
            if isinstance(returned, Mapping):
                names = [str(name) for name in returned if name not in ("loss", "accuracy")]
                probe.term_names.extend(names)
            elif isinstance(returned, tuple) and (mistake := _judge_accuracy(module, returned[1])):
                probe.warnings.append(_SECOND_VALUE.format(mistake))
            del returned  # it holds the activations
            if is_split and size > 1 and trials.compares_samples(size // 2):
                probe.warnings.append(_COMPARES_SAMPLES)
    except Exception as error:  # a real mistake recurs in the first step, with a better message
        _log.info("the loss could not be probed: %r", error)
    return probe


def _judge_accuracy(module: nn.Module, correct_B: Tensor | None) -> str:
    """Return why the second value of a loss's pair is no accuracy, or ""."""
    if correct_B is None:
        return ""
    if correct_B.requires_grad:
        return "has a gradient, as a term of the loss would"
    # With `counts`, it is the number of correct tokens.
    most = float("inf") if hasattr(module, "counts") else 1.0
    return "lies outside 0 to 1" if ((correct_B < 0) | (correct_B > most)).any() else ""


class _Trials:
    """Passes that all start from the same state of the model and the generators."""

    def __init__(self, module: nn.Module, data: DataSets) -> None:
        self._module = module
        self._data = data
        self._noises: set[object] = set()
        """For each pass, None if it drew no random numbers, and else what tells how many."""

    def run(self, rows: Sequence[int], *, with_gradients: bool = False) -> Any:
        """Return the model's loss for these training samples."""
        module: Any = self._module
        device = next(module.parameters()).device
        with preserve_module(module) as read_own_generators, _WithoutBatchNorm():
            for layer in module.modules():
                if isinstance(layer, torch_compat.BatchNormBase):
                    layer.training = False  # SyncBatchNorm would not call `batch_norm`
            inputs, targets = self._data.train.batch(np.array(rows), epoch=0)
            args = custom_loss_args(cast_inputs(inputs.to(device), module), targets.to(device))
            if with_gradients:
                with torch.enable_grad():
                    return module.per_sample_loss(*args)
            before = _read_generators(device), *read_own_generators()
            returned = call_no_grad_if_possible(lambda: module.per_sample_loss(*args))
            after = _read_generators(device), *read_own_generators()
            # A GPU's generator advances alike for small tensors of different shapes.
            shapes = tuple(getattr(leaf, "shape", None) for leaf in iter_leaves(args))
            self._noises.add(None if after == before else (after, shapes))
            return returned

    def compares_samples(self, half: int) -> bool:
        """Return True if the summed loss of a pass is not a sum over its samples.

        With the same noise at each position, swapping the second halves of two passes leaves such a
        sum unchanged, also for dropout and for a mean that is expanded to all samples.
        """
        if any(isinstance(layer, torch.jit.ScriptModule) for layer in self._module.modules()):
            return False  # its batch normalization cannot be skipped
        a, b, c, d = (list(range(part * half, (part + 1) * half)) for part in range(4))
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

    def _sum(self, rows: Sequence[int]) -> float:
        returned = self.run(rows)
        if isinstance(returned, Mapping):
            returned = returned["loss"]
        loss_B = returned[0] if isinstance(returned, tuple) else returned
        return float(loss_B.detach().double().sum())


class _WithoutBatchNorm(TorchFunctionMode):
    """Skips batch normalization, through which every sample affects the others."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (nn.functional.batch_norm, torch.batch_norm):
            return args[0].clone()
        return func(*args, **(kwargs or {}))


def _read_generators(device: torch.device) -> bytes:
    states = list(GLOBAL_RNGS.state().values())
    if device.type == "cuda":
        states.append(torch.cuda.get_rng_state(device))
    return b"".join(state.numpy().tobytes() for state in states)
