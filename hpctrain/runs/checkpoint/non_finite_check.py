"""Finds inf and NaN in a training state, so that a diverged state never replaces a checkpoint."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from hpctrain.state import State

_CHECKED_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class NonFiniteCheck:
    """Finds unintended inf or NaN in model and optimizer tensors before they are checkpointed.

    Every method is local.

    Some values are not finite on purpose. Buffers, such as attention masks, may hold inf at any
    time, except for the running variance of a normalization layer. Any tensor may keep the inf that
    it was created with, and a buffer also the NaN.

    Args:
        initial: The state before training and before a checkpoint is restored, by component.
        parts: The names of the components that are checked.
    """

    def __init__(self, initial: Mapping[str, State], parts: Collection[str]) -> None:
        self._parts = frozenset(parts)
        self._initial = {
            f"{part}/{name}": _classify_non_finite(placed.tensor)
            for part in self._parts & initial.keys()
            for name, placed in initial[part].tensors.items()
        }

    def find_non_finite(self, tensors: Mapping[str, Tensor]) -> str | None:
        """Return the key of the first tensor that contains unexpected inf or NaN, or None.

        Keys have the form "component/name". Values that are non-finite on purpose, such as those of
        an attention mask, are ignored.
        """
        for key, tensor in tensors.items():
            part, _, name = key.partition("/")
            if part not in self._parts:
                continue
            kind = _classify_non_finite(tensor)
            if not kind:
                continue
            initial = self._initial.get(key)
            is_buffer = name.startswith("buffer.")
            if kind == "nan":
                intended = is_buffer and initial == "nan"
            else:
                may_hold_inf = is_buffer and not name.endswith("running_var")
                intended = initial in ("inf", "nan") or may_hold_inf
            if not intended:
                return key
        return None


def _classify_non_finite(tensor: Tensor) -> str:
    """Return "nan" if the tensor contains NaN, else "inf" if it contains inf, else "".

    It takes one pass over the tensor and makes no copy.
    """
    tensor = tensor.detach()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    if tensor.dtype not in _CHECKED_DTYPES or not tensor.numel():
        return ""
    low, high = torch.stack(torch.aminmax(tensor)).tolist()
    if math.isnan(low) or math.isnan(high):
        return "nan"
    return "inf" if math.isinf(low) or math.isinf(high) else ""
