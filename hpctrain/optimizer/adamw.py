"""AdamW on the flat parameter vector, with torch's fused kernel."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from hpctrain import torch_compat
from hpctrain.noise.optimizer_metric import SecondMoment
from hpctrain.optimizer.base import Optimizer
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel
from hpctrain.state import Placed, State

_GroupKey = tuple[float, float, float]
"""The values shared by the parameters of one fused AdamW call: the weight decay, and the numbers of
updates and of samples in which they received no gradient.
"""


class AdamWOptimizer(Optimizer):
    """Fused AdamW on the flat parameter vector; the keyword arguments are keys of [optimizer]."""

    def __init__(
        self,
        flat: FlatModel,
        shard: ParameterShard | None,
        *,
        betas: Sequence[float],
        eps: float,
        weight_decay: float,
        clip_norm: float | None,
        half_life_batch: int | None,
    ) -> None:
        super().__init__(flat, ["exp_avg", "exp_avg_sq"], clip_norm, half_life_batch, shard)
        self._b1, self._b2 = betas
        self._eps = eps
        # Biases and normalization weights do not decay.
        self._decays = [weight_decay if len(shape) >= 2 else 0.0 for shape in flat.shapes]
        self._groups: list[_FusedAdamWGroup] = []
        self._grouped_missed = b""
        """The parameters' missed updates at the time when the kernel groups were built."""

    def _apply_update(self, lr: float, batch: int | None) -> None:
        if self._grouped_missed != self._missed.tobytes():
            self._group_params_for_fused_call()
        for group in self._groups:
            updates = self._updates - group.missed
            factor = 1.0
            t = float(updates)
            if batch is not None:
                # The kernel uses one step count for both bias corrections. Pass the t that makes
                # b2'^t right, and compensate its effect on 1 - b1^t in the learning rate.
                t = (self._samples - group.samples_missed) / batch
                factor = (1.0 - self._b1**t) / (1.0 - self._b1**updates)
            group.steps_R.fill_(float(np.float32(t - 1.0) + np.float32(1.0)))  # as torch rounds it
            torch_compat.fused_adamw(
                *group.pieces,
                [],  # max_exp_avg_sqs, which only AMSGrad needs
                group.state_steps,
                amsgrad=False,
                beta1=self._b1,
                beta2=self._b2 ** self._momentum_decay_exponent(batch),
                lr=lr * factor,
                weight_decay=group.weight_decay / factor,
                eps=self._eps,
                maximize=False,
                found_inf=self._found_inf,
            )

    def first_moments(self) -> dict[int, FirstMoment]:
        moments = {}
        for position, in_state in self._state_slices.items():
            values = self._flat.view(position, self.vectors["exp_avg"][in_state])
            moments[position] = FirstMoment(values, self._b1)
        return moments

    @cached_property
    def _state_slices(self) -> dict[int, slice]:
        """The slice of the optimizer state for each parameter that is updated whole, by index.

        The result is cached, since top-k needs it in every step, and computing it takes quadratic
        time with parameter groups.
        """
        slices = {}
        for position, region in enumerate(self._flat.slices):
            for in_flat, in_state in self._local_shard_slices(region):
                if in_flat == region:
                    slices[position] = in_state
        return slices

    def second_moment(self, position: int) -> SecondMoment | None:
        """Return a parameter's second moment, with the bias correction of its last update.

        It is None before the first update, and unless this optimizer updates the whole parameter.
        """
        region = self._flat.slices[position]
        owned = self._local_shard_slices(region)
        missed, samples_missed = self._missed[:, position].tolist()
        decays = self._updates - missed
        if self._half_life_batch is not None:
            decays = (self._samples - samples_missed) / self._half_life_batch
        owns_whole = any(in_flat == region for in_flat, _ in owned)
        if decays <= 0 or not owns_whole:
            return None
        ((_, in_state),) = owned
        return SecondMoment(self.vectors["exp_avg_sq"][in_state], 1.0 - self._b2**decays, self._eps)

    def state(self) -> State:
        """Return AdamW's moments and its step counts (for bias correction) to checkpoint.

        "counts" holds the number of updates, and of their samples with `half_life_batch`. It is a
        tensor because replicas can differ. "missed" counts the updates that each parameter skipped,
        if any did.
        """
        state = super().state()
        counts = torch.tensor([self._updates, self._samples], dtype=torch.float64)
        state.tensors["counts"] = Placed(counts)
        if self._missed.any():
            state.tensors["missed"] = Placed(torch.from_numpy(self._missed))
        return state

    def _group_params_for_fused_call(self) -> None:
        """Group the parameters by weight decay and update count, one fused AdamW call per group."""
        flat = self._flat
        self._grouped_missed = self._missed.tobytes()
        missed_updates, missed_samples = self._missed.tolist()
        keys = list(zip(self._decays, missed_updates, missed_samples, strict=True))
        runs = _merge_adjacent_params(flat, keys)
        self._groups = []
        for key in sorted({key for _, key in runs}):
            owned = [pair for run, k in runs if k == key for pair in self._local_shard_slices(run)]
            if not owned:
                continue
            in_flat, in_state = zip(*owned, strict=True)
            pieces = (
                [flat.params_P[part] for part in in_flat],
                [flat.grads_P[part] for part in in_flat],
                [self.vectors["exp_avg"][part] for part in in_state],
                [self.vectors["exp_avg_sq"][part] for part in in_state],
            )
            steps_R = torch.zeros(len(owned), dtype=torch.float32, device=flat.params_P.device)
            self._groups.append(_FusedAdamWGroup(pieces, steps_R, list(steps_R), *key))


@dataclass(frozen=True)
class _FusedAdamWGroup:
    """The parameter slices that one call of the fused AdamW kernel updates."""

    pieces: tuple[list[Tensor], list[Tensor], list[Tensor], list[Tensor]]
    """The views of the parameters, gradients, first moments and second moments."""
    steps_R: Tensor
    """The number of this update, once for each slice."""
    state_steps: list[Tensor]
    """Scalar views of `steps_R`, in the form that the kernel takes."""
    weight_decay: float
    missed: float
    """Number of updates in which these parameters received no gradient."""
    samples_missed: float


def _merge_adjacent_params(flat: FlatModel, keys: list[_GroupKey]) -> list[tuple[slice, _GroupKey]]:
    """Merge adjacent parameters with equal keys into one slice of the flat vector each."""
    runs: list[tuple[slice, _GroupKey]] = []
    for region, key in zip(flat.slices, keys, strict=True):
        if runs:
            last_region, last_key = runs[-1]
            if last_key == key:
                runs[-1] = (slice(last_region.start, region.stop), key)
                continue
        runs.append((region, key))
    return runs
