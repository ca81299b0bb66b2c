"""AdamW's second moment of one piece of the gradient, before anything of it is selected.

Per step, with g this party's part of the mean gradient, M the number of parties, u the velocity of
`feedback` with momentum b1, and t the updates so far, this one included:

    v <- b2 * v + (1 - b2) * M g²
    d = (1 - b1) / (1 - b1^t) * u / (sqrt(M v / (1 - b2^t)) + eps)

That is 1 / M of AdamW's direction for the gradient M g, so the sum over parties is the mean of
their directions. Where gradients are mostly noise, M g² is the same for any number of parties, as
long as the global batch is: their mean v serves another number of them.

Source: Loshchilov, Hutter 2017 (arXiv 1711.05101, algorithm 2), its decay left out, which concerns
the parameters alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True)
class Scaling:
    """By what a direction is divided."""

    betas: tuple[float, float]
    """Of AdamW; the first is the momentum of the direction."""
    eps: float
    parties: int
    """How many compress."""


class SecondMoment:
    """The second moment of one piece, on the device of its gradient. All methods are local.

    Args:
        scaling: The rule.
        params_N: The piece of the parameters, for its length and device.
        updates_R: (R,) float64; the updates so far of each of the model's parameters, which the
            caller counts.
        lengths_R: (R,) how many entries the piece has of each.
    """

    def __init__(
        self,
        scaling: Scaling,
        params_N: Tensor,
        updates_R: np.ndarray,
        lengths_R: np.ndarray,
    ) -> None:
        self.squares_N = torch.zeros_like(params_N)
        """v, as last committed."""
        self._next_N = torch.zeros_like(params_N)
        self._scaling, self._updates_R, self._lengths_R = scaling, updates_R, lengths_R
        self._factor_N: float | Tensor = 1.0
        self._eps_N: float | Tensor = 0.0

    def begin(self) -> None:
        """A step starts: correct for how few updates there were, entry by entry if they differ."""
        (b1, b2), t_R = self._scaling.betas, self._updates_R + 1.0
        first_R = (1.0 - b1) / (1.0 - b1**t_R)
        factor_R = np.sqrt(self._scaling.parties / (1.0 - b2**t_R)) / first_R
        self._factor_N, self._eps_N = map(self._spread, (factor_R, self._scaling.eps / first_R))

    def divide(
        self, direction_K: Tensor, grad_K: Tensor, where: slice, *, look: bool = False
    ) -> Tensor:
        """The direction d of some entries, in new memory.

        Args:
            direction_K: u there.
            grad_K: g there.
            where: Which entries of the piece.
            look: Leave v as it is; else it takes part in the next `commit`.
        """
        b2 = self._scaling.betas[1]
        after = torch.mul(self.squares_N[where], b2, out=None if look else self._next_N[where])
        after.addcmul_(grad_K, grad_K, value=(1.0 - b2) * self._scaling.parties)
        factor, eps = (
            part if isinstance(part, float) else part[where]
            for part in (self._factor_N, self._eps_N)
        )
        root = after.sqrt().mul_(factor).add_(eps)
        return torch.div(direction_K, root, out=root)

    def _spread(self, values_R: np.ndarray) -> float | Tensor:
        """What holds of each parameter, for each entry; a number where they are all alike."""
        held = values_R[self._lengths_R > 0]
        if not len(held) or (held == held[0]).all():
            return float(held[:1].sum())
        return torch.from_numpy(values_R.repeat(self._lengths_R)).to(self.squares_N)

    def commit(self, kept: Sequence[slice] = ()) -> None:
        """The step counts, but in the parts `kept`."""
        for where in kept:
            self._next_N[where] = self.squares_N[where]
        self.squares_N, self._next_N = self._next_N, self.squares_N
