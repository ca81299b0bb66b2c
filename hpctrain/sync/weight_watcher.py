"""Detects the parameters that a script sets between the steps of its optimizers.

Version counters miss writes through `.data`, and cannot tell loaded weights from weights that were
swapped out and back. So the values are compared, by a linear sketch of 127 numbers per parameter
that roughly preserves distances. It is taken before and after every step, on the device and without
waiting for it, and reads the parameters once each time.

A projection, such as weight clipping or a pruning mask, moves a parameter at most as far as the
update before it did, and counts as part of that update. If some parameter has moved more than twice
as far, all parameters that changed with it count as set. So does one that stops being inf or NaN.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from hpctrain.models.dtensor import local_shard
from hpctrain.state import Placed, State

_SKETCH_SIZE = 127
"""A prime, so that the columns of the sketch do not line up with those of a weight matrix."""
_JUMP_FACTOR = 2.0
_ROUNDING_ULPS = 32


class WeightWatcher:
    """Remembers which parameters were set, until each rule has asked. All methods are local.

    Args:
        parameters: The T parameters, on one device, in the order of the flat vector.
        n_rules: R, the number of rules.
    """

    def __init__(self, parameters: Sequence[Tensor], n_rules: int) -> None:
        self._parameters = parameters
        self._everything = tuple(range(len(parameters)))
        dtype = torch.promote_types(parameters[0].dtype, torch.float32)
        like = local_shard(parameters[0]).new_empty(0, dtype=dtype)
        rows = max(local_shard(p).numel() for p in parameters) // _SKETCH_SIZE
        uniform = np.random.default_rng(0).uniform(-0.5, 0.5, rows)
        factors = torch.from_numpy(uniform + 0.75 * np.sign(uniform))
        self._row_factors = factors.to(like.device, like.dtype)
        self._sketch_TK = like.new_zeros(len(parameters), _SKETCH_SIZE)
        self._update_T = like.new_zeros(len(parameters))
        """How far each parameter was moved by its last step and the rounds next to that step."""
        self._rounds_T = like.new_zeros(len(parameters))
        """How far each parameter was moved by rounds since its last step."""
        self._was_set_RT = like.new_zeros(n_rules, len(parameters))
        self._masks: dict[tuple[int, ...], Tensor] = {}
        self._measure_moves(self._everything)

    def check(self, positions: tuple[int, ...] | None = None) -> None:
        """Note which of these parameters (by default all) were set since they were last seen."""
        # Weights that replace NaN have jumped. Those that are NaN now fail every comparison below.
        moved_T = self._measure_moves(positions or self._everything, non_finite=math.inf)
        rounding_T = _ROUNDING_ULPS * torch.finfo(moved_T.dtype).eps * self._sketch_TK.norm(dim=1)
        has_jumped = (moved_T > _JUMP_FACTOR * self._update_T + rounding_T).any()
        self._was_set_RT.masked_fill_((moved_T > rounding_T) & has_jumped, 1.0)

    def ignore_changes(self, positions: tuple[int, ...]) -> None:
        """Accept the present values of these parameters, without counting them as set."""
        self._measure_moves(positions)

    def record_step(self, positions: tuple[int, ...]) -> None:
        """Attribute the change of these parameters since `check` to an optimizer."""
        if positions not in self._masks:
            mask_T = torch.from_numpy(np.isin(self._everything, positions))
            self._masks[positions] = mask_T.to(self._update_T.device)
        stepped_T = self._masks[positions]
        moved_T = self._measure_moves(positions) + self._rounds_T
        self._update_T.copy_(torch.where(stepped_T, moved_T, self._update_T))
        self._rounds_T.masked_fill_(stepped_T, 0.0)

    @contextmanager
    def synchronizing(self) -> Iterator[None]:
        """Attribute the changes inside a `with` block to the synchronization of the replicas."""
        self.check()
        yield
        moved_T = self._measure_moves(self._everything)
        self._update_T += moved_T
        self._rounds_T += moved_T

    def any_set(self) -> bool:
        """Return True if a rule has yet to learn of a set parameter. It waits for the device."""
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
        """Return the sketches and the pending flags, for a checkpoint.

        Other replicas resume with their mean, and the mean sketch is that of the mean weights.
        """
        tensors = {
            "sketch": self._sketch_TK,
            "update": self._update_T,
            "rounds": self._rounds_T,
            "was_set": self._was_set_RT,
        }
        return State({name: Placed(tensor) for name, tensor in tensors.items()})

    def load_state(self, state: State) -> None:
        """Restore the state, or start from the restored model if the checkpoint has none."""
        own = self.state().tensors
        if all(n in state.tensors and state.tensors[n].shape == own[n].shape for n in own):
            for name, placed in own.items():
                placed.tensor.copy_(state.tensors[name].tensor)
        else:
            self._measure_moves(self._everything)
            self.clear_flags()

    def _measure_moves(self, positions: tuple[int, ...], non_finite: float = 0.0) -> Tensor:
        """Sketch these parameters again; return the (T,) distances moved, 0 for all others.

        A distance that is inf or NaN is returned as `non_finite`.
        """
        previous_TK = self._sketch_TK.clone()
        sketches = self._sketch_TK.unbind()
        for position in positions:
            values_N = local_shard(self._parameters[position]).reshape(-1)
            rows, rest = divmod(values_N.numel(), _SKETCH_SIZE)
            sketch_K = sketches[position]
            if rows:
                matrix = values_N[rest:].view(rows, _SKETCH_SIZE)
                torch.mv(matrix.to(sketch_K.dtype).T, self._row_factors[:rows], out=sketch_K)
                sketch_K[:rest].add_(values_N[:rest])
            else:
                sketch_K[:rest].copy_(values_N)
        moved_T: Tensor = previous_TK.sub_(self._sketch_TK).norm(dim=1)
        return moved_T.nan_to_num_(non_finite, non_finite)
