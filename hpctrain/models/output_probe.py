"""Records a model's outputs for a made-up input, so that a rebuilt model can be compared with it.

Equal weights do not guarantee equal outputs, because a model may keep random features or statistics
in plain attributes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hpctrain import torch_compat
from hpctrain.data.spec import Spec
from hpctrain.errors import warn_user
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.loss import call_no_grad_if_possible, cast_inputs
from hpctrain.models.module_snapshot import SnapshotError, preserve_module
from hpctrain.params.frozen_base import find_frozen_base

_log = logging.getLogger(__name__)

_SAMPLES = 2
"""The probe's batch size. Batch normalization without running statistics needs two samples."""
_SHORT_CONTEXT = 16
"""The sequence length that is tried first, since a full context could take minutes on a CPU."""
_MAX_VALUES = 128
"""The maximum number of values that are recorded from each output tensor."""
_CPU_TOLERANCE = 5e-3
_GPU_TOLERANCE = 3e-2
"""The tolerance depends on the device that recorded the outputs, because a GPU may multiply in
TF32, which has only three decimal digits.
"""
_BFLOAT16_TOLERANCE = 0.2
"""Another processor rounds a bfloat16 model differently, and the errors grow with each layer."""
_NEGLIGIBLE = 1e-4
"""Outputs below this size may be the rounding error of larger terms that cancel."""


@dataclass(frozen=True)
class OutputProbe:
    """Some of a model's outputs for an input that depends only on its shape and dtype."""

    input_shape: tuple[int, ...]
    input_dtype: str
    outputs: list[float]
    tolerance: float
    """The largest result of `measure_deviation` that is attributed to rounding differences."""

    def measure_deviation(self, module: nn.Module) -> float:
        """Return the relative distance of a module's outputs from the recorded ones.

        The module must be in eval mode. Exceptions from its forward pass are not caught.
        """
        with preserve_module(module):
            outputs = _compute_outputs(module, self.input_shape, self.input_dtype)
        if len(outputs) != len(self.outputs) or not np.isfinite(outputs).all():
            return float("inf")
        size = max(np.linalg.norm(self.outputs), _NEGLIGIBLE * np.sqrt(len(outputs)))
        return float(np.linalg.norm(outputs - self.outputs) / size)


def record_probe(module: nn.Module, spec: Spec) -> OutputProbe | None:
    """Run a module in eval mode on a made-up input, and leave it as it was.

    Returns None if the module fails on that input, or does not give the same finite output twice.
    """
    shapes = [spec.input_shape]
    # Tuples compare by their first entries, so this tests the length of the context.
    if spec.task == "language" and spec.input_shape > (_SHORT_CONTEXT,):
        shapes.insert(0, (_SHORT_CONTEXT, *spec.input_shape[1:]))
    tolerance = _CPU_TOLERANCE if _is_on_cpu(module) else _GPU_TOLERANCE
    base = find_frozen_base(module)
    if (base and base.widened) or any(p.dtype == torch.bfloat16 for p in module.parameters()):
        tolerance = _BFLOAT16_TOLERANCE
    index_check = nullcontext() if _is_on_cpu(module) else _IndexCheck()
    for shape in shapes:
        try:
            # Run eagerly, because compiled layers would be recompiled for the probe's shape.
            with preserve_module(module), force_eager_mode(), index_check:
                first = _compute_outputs(module, shape, spec.input_dtype)
                second = _compute_outputs(module, shape, spec.input_dtype)
        except SnapshotError as error:
            warn_user(f"warning: hpctrain.load will skip its check of this model, because {error}")
            return None
        except Exception as error:  # a user's model need not accept a made-up input
            _log.info("the model takes no probe input of shape %s: %r", shape, error)
            continue
        # Compare the two outputs with a tolerance, because some GPU kernels add in a varying order.
        if len(first) and np.isfinite(first).all() and _is_repeated(first, second):
            outputs = [float(f"{value:.6g}") for value in first]
            return OutputProbe(shape, spec.input_dtype, outputs, tolerance)
    return None


class _IndexCheck(TorchFunctionMode):
    """Tries each operation that takes an integer tensor on CPU copies first.

    An invalid index raises an exception on the CPU, but makes a GPU unusable for the rest of the
    run. Only these operations are tried, because the whole model could take minutes on the CPU.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensors: list[Tensor] = []
        # Collect the tensors among the nested arguments.
        torch_compat.tree_map_only(Tensor, tensors.append, (args, kwargs))
        if any(tensor.dtype in (torch.int32, torch.int64) for tensor in tensors):
            cpu_args, cpu_kwargs = torch_compat.tree_map_only(
                Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), (args, kwargs)
            )
            func(*cpu_args, **cpu_kwargs)
        return func(*args, **kwargs)


def _is_on_cpu(module: nn.Module) -> bool:
    return _find_device(module).type == "cpu"


def _is_repeated(first: np.ndarray, second: np.ndarray) -> bool:
    if first.shape != second.shape:
        return False
    return bool(np.linalg.norm(first - second) <= 1e-5 * np.linalg.norm(first))


def _compute_outputs(module: nn.Module, shape: tuple[int, ...], dtype: str) -> np.ndarray:
    """Return evenly spaced values (N,) of each tensor that the module gives for the probe input."""
    # `RandomState` gives the same numbers in all NumPy versions. Inputs from 0 to 1 suit most
    # models.
    values = np.random.RandomState(0).random_sample((_SAMPLES, *shape))  # noqa: NPY002
    values = values.round() if dtype == "int64" else values
    inputs = torch.from_numpy(values.astype(dtype)).to(_find_device(module))
    outputs = call_no_grad_if_possible(lambda: module(cast_inputs(inputs, module)))
    kept: list[float] = []
    for tensor in _iter_float_tensors(getattr(outputs, "logits", outputs)):
        values_N = tensor.detach().flatten()
        stride = len(values_N) // _MAX_VALUES + 1
        kept += values_N[::stride].tolist()
    return np.array(kept)


def _iter_float_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the real tensors of a nested output. Integers are left out: rounding can flip them."""
    if isinstance(value, Mapping | list | tuple):
        children = value.values() if isinstance(value, Mapping) else value
        for part in children:
            yield from _iter_float_tensors(part)
    elif isinstance(value, Tensor) and value.is_complex():
        yield torch.view_as_real(value.resolve_conj())
    elif isinstance(value, Tensor) and value.is_floating_point():
        yield value


def _find_device(module: nn.Module) -> torch.device:
    return next((parameter.device for parameter in module.parameters()), torch.device("cpu"))
