"""Detects the parameters that a script overwrites ("sets") between optimizer steps.

Version counters miss writes through `.data`, and cannot tell loaded weights from weights that were
swapped out and back. So the values of a sample are compared (`weight_sample.py`). It is read before
and after every step, on the device and without waiting for it. An edit that misses the sample
counts as part of the update.

A projection, such as weight clipping or a pruning mask, moves a parameter at most as far as the
update before it did, and counts as part of that update. If some parameter has moved more than twice
as far, all parameters that changed with it count as set. So does one that stops being inf or NaN.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from hpctrain.state import Placed, State
from hpctrain.sync.weight_sample import WeightSample

_JUMP_FACTOR = 2.0
"""A parameter counts as set if it moves more than this many times as far as in its last update."""
_ROUNDING_ULPS = 32
"""Changes of up to this many units in the last place count as rounding errors."""


class WeightWatcher:
    """Flags overwritten parameters until each sync rule has read its flags. All methods are local.

    Args:
        parameters: The T parameters, on one device, in the order of the flat vector.
        n_rules: R, the number of rules.
        vector_P: The flat vector, if the parameters are views of one.
    """

    def __init__(
        self, parameters: Sequence[Tensor], n_rules: int, vector_P: Tensor | None = None
    ) -> None:
        self._sample = WeightSample(parameters, vector_P)
        self._everything = self._sample.everything
        self._rounding_T = self._estimate_rounding()
        """How far rounding may move each parameter; recomputed only in synchronization rounds."""
        self._update_T = torch.zeros_like(self._rounding_T)
        """How far each parameter was moved by its last step and the rounds next to that step."""
        self._rounds_T = torch.zeros_like(self._rounding_T)
        """How far each parameter was moved by rounds since its last step."""
        self._was_set_RT = self._rounding_T.new_zeros(n_rules, len(parameters))
        self._masks: dict[tuple[int, ...], Tensor] = {}

    def check(self, positions: tuple[int, ...] | None = None) -> None:
        """Note which of these parameters (by default all) were set since they were last seen."""
        moved_T = self._sample.measure_moves(positions or self._everything)
        # Weights that stay NaN have a NaN distance, so neither comparison below flags them.
        jump_limit_T = self._rounding_T.add(self._update_T, alpha=_JUMP_FACTOR)
        has_jumped = (moved_T > jump_limit_T).any()
        self._was_set_RT.masked_fill_((moved_T > self._rounding_T) & has_jumped, 1.0)

    def mark_set(self, positions: Sequence[int]) -> None:
        """Note that these parameters were set, whatever the sample shows."""
        for position in positions:
            self._was_set_RT[:, position] = 1.0

    def ignore_changes(self, positions: tuple[int, ...]) -> None:
        """Accept the present values of these parameters, without counting them as set."""
        self._sample.measure_moves(positions)

    def record_step(self, positions: tuple[int, ...]) -> None:
        """Attribute the change of these parameters since `check` to an optimizer."""
        if positions not in self._masks:
            mask_T = torch.from_numpy(np.isin(self._everything, positions))
            self._masks[positions] = mask_T.to(self._update_T.device)
        stepped_T = self._masks[positions]
        moved_T = self._measure_finite_moves(positions) + self._rounds_T
        torch.where(stepped_T, moved_T, self._update_T, out=self._update_T)
        self._rounds_T.masked_fill_(stepped_T, 0.0)

    @contextmanager
    def synchronizing(self) -> Iterator[None]:
        """Attribute the changes inside a `with` block to the synchronization of the replicas."""
        self.check()
        yield
        moved_T = self._measure_finite_moves(self._everything)
        self._update_T += moved_T
        self._rounds_T += moved_T
        self._rounding_T.copy_(self._estimate_rounding())

    def any_set(self) -> bool:
        """Return True if any rule has unread flags. This waits for the device."""
        return bool(self._was_set_RT.any())

    def take_flags(self, rule: int) -> np.ndarray:
        """Return (T,) float64, positive for the parameters set since this rule last asked."""
        flags_T = self._was_set_RT[rule].cpu().numpy().astype(np.float64)
        self._was_set_RT[rule].zero_()
        return flags_T

    def clear_flags(self) -> None:
        """Forget which parameters were set."""
        self._was_set_RT.zero_()

    def state(self) -> State:
        """Return the sample, the distances and the pending flags, for a checkpoint."""
        state = self._sample.state()
        state.tensors |= {name: Placed(tensor) for name, tensor in self._named_tensors().items()}
        return state

    def load_state(self, state: State) -> None:
        """Restore the state. A missing sample is read from the restored model instead."""
        self._sample.load_state(state)
        self._rounding_T.copy_(self._estimate_rounding())
        self.clear_flags()
        for name, tensor in self._named_tensors().items():
            if name in state.tensors and state.tensors[name].shape == tensor.shape:
                tensor.copy_(state.tensors[name].tensor)

    def _named_tensors(self) -> dict[str, Tensor]:
        return {
            "rounding": self._rounding_T,
            "update": self._update_T,
            "rounds": self._rounds_T,
            "was_set": self._was_set_RT,
        }

    def _measure_finite_moves(self, positions: tuple[int, ...]) -> Tensor:
        """Return the (T,) distances that these parameters have moved, with 0 for inf and NaN."""
        return self._sample.measure_moves(positions).nan_to_num_(nan=0.0, posinf=0.0)

    def _estimate_rounding(self) -> Tensor:
        norms_T = self._sample.norms().nan_to_num_(nan=0.0, posinf=0.0)
        return _ROUNDING_ULPS * torch.finfo(norms_T.dtype).eps * norms_T
