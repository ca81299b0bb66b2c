"""AdamW on the flat parameter vector."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.optim.adamw import adamw

from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import Optimiser
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.state import Placed, State

_Kind = tuple[float, float, float]
"""Weight decay, updates missed and samples missed."""


class AdamWOptimiser(Optimiser):
    """Runs [optimiser] kind = "adamw"; the keys of that table."""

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
        (self._b1, self._b2), self._eps = betas, eps
        self._decays = [weight_decay * (len(shape) >= 2) for shape in flat.shapes]
        self._groups: list[_Group] = []
        self._grouped_by: np.ndarray | None = None
        """What parameters had missed when the groups were made."""

    def _update(self, lr: float, batch: int | None) -> None:
        if self._grouped_by is None or not np.array_equal(self._grouped_by, self._missed):
            self._group()
        for group in self._groups:
            updates, factor = self._updates - group.missed, 1.0
            t = float(updates)
            if batch is not None:
                # The kernel knows one number of updates for both corrections. It gets the t that
                # makes b2'^t right, and the step size makes good what that does to 1 - b1^t.
                t = (self._samples - group.samples_missed) / batch
                factor = (1.0 - self._b1**t) / (1.0 - self._b1**updates)
            group.before_R.fill_(t - 1.0)
            params, grads, exp_avgs, exp_avg_sqs = group.pieces
            adamw(
                params,
                grads,
                exp_avgs,
                exp_avg_sqs,
                [],
                group.before,
                fused=True,
                amsgrad=False,
                beta1=self._b1,
                beta2=self._b2 ** self._power(batch),
                lr=lr * factor,
                weight_decay=group.weight_decay / factor,
                eps=self._eps,
                maximize=False,
                found_inf=self._left_out,
            )

    def state(self) -> State:
        """As `Optimiser.state`, with the updates that its bias correction counts. Local.

        "counts" are the updates, and their samples with `half_life_batch`: a tensor, because
        replicas differ in them. "missed" are those that a parameter took no part in, if any.
        """
        state = super().state()
        counts = torch.tensor([self._updates, self._samples], dtype=torch.float64)
        state.tensors["counts"] = Placed(counts)
        if self._missed.any():
            state.tensors["missed"] = Placed(torch.from_numpy(self._missed))
        return state

    def _group(self) -> None:
        """Put together what has the same decay and the same number of updates behind it."""
        flat, self._grouped_by = self._flat, self._missed.copy()
        runs = _runs(flat, list(zip(self._decays, *self._missed.tolist(), strict=True)))
        self._groups = []
        for kind in sorted({kind for _, kind in runs}):
            owned = [place for run, other in runs if other == kind for place in self._owned(run)]
            if not owned:
                continue
            pieces = [
                [vector[there] for there, _ in owned] for vector in (flat.params_P, flat.grads_P)
            ]
            pieces += [[vector[here] for _, here in owned] for vector in self.vectors.values()]
            before_R = torch.zeros(len(owned), dtype=torch.float32, device=flat.params_P.device)
            self._groups.append(_Group(pieces, before_R, list(before_R), *kind))


@dataclass(frozen=True)
class _Group:
    """Parameters that one call of the kernel updates."""

    pieces: list[list[Tensor]]
    """Parts of the parameters, of their gradients and of both moments."""
    before_R: Tensor
    """Updates before this one, a number for each piece."""
    before: list[Tensor]
    """The same as the kernel takes them."""
    weight_decay: float
    missed: float
    """Updates in which no loss reached them, and the samples of these."""
    samples_missed: float


def _runs(flat: FlatModel, kinds: list[_Kind]) -> list[tuple[slice, _Kind]]:
    """Neighbouring parameters of one kind, as one slice each."""
    runs: list[tuple[slice, _Kind]] = []
    for where, kind in zip(flat.slices, kinds, strict=True):
        if runs and runs[-1][1] == kind:
            runs[-1] = (slice(runs[-1][0].start, where.stop), kind)
        else:
            runs.append((where, kind))
    return runs
