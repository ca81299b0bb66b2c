"""The low-rank part: sends each gradient matrix's leading directions at once, beside top-k.

A few directions hold much of a gradient's signal, but are spread over all of its elements, so top-k
delivers them late. All ranks hold the same orthonormal bases of each matrix G with m rows and n
columns: P (m by r) and Q (n by r). A step has five stages:

1. Each rank computes the factors A = G Q and B = Gᵀ P - Q Cᵀ, where C = Pᵀ A.
2. It subtracts the part A Qᵀ + P Bᵀ from G. The rest goes through top-k.
3. The factors are all-reduced in bfloat16, within top-k's last messages.
4. The part is linear in them, so their sums give the part of the summed gradient. The optimizer
   gets it, plus top-k's sum.
5. The bases move by one averaged power iteration on the summed factors.

Unlike PowerSGD (Vogels et al. 2019, arXiv 1905.13727), this needs no round of its own, because both
factors use the bases of the step before. `compress/topk/low_rank_bases.py` has the arithmetic.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from hpctrain.compress.topk.low_rank_bases import BasesLayout
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.exchange.topk.node_defaults import choose_ranks
from hpctrain.state import Placed, State

_STATE_KEY = "low_rank_powers"


def plan_bases(
    shapes: Mapping[int, tuple[int, int]],
    max_rank: int,
    whole_shapes: Sequence[tuple[int, int]] = (),
) -> BasesLayout:
    """Return the layout for the compressed parameters' (rows, columns), given by their indices.

    If those are shards, `whole_shapes` has the shapes of their matrices, which decide the ranks.
    """
    ranks = choose_ranks(whole_shapes or list(shapes.values()), max_rank)
    places = {}
    for (position, shape), rank in zip(shapes.items(), ranks, strict=True):
        if rank:
            places[position] = shape, min(rank, *shape)  # a shard may have only a few rows
    return BasesLayout(places)


class LowRankPart:
    """The bases of all matrices, and their place in a checkpoint. All methods are local.

    Attributes:
        powers_F: The running means that determine the bases, and the only state. Each step makes a
            new tensor, so a rollback needs only the old one.
    """

    def __init__(self, layout: BasesLayout, device: torch.device, kernels: MatrixKernels) -> None:
        self.bases = kernels.make_bases(layout, device)
        self.set_powers(torch.zeros(layout.length, dtype=torch.float32, device=device))

    def set_powers(self, powers_F: Tensor) -> None:
        """Replace the running means, and compute the bases from them."""
        self.powers_F = powers_F
        self.bases.orthonormalize(powers_F)

    def move_bases(self) -> None:
        """Move the bases toward the directions of the summed factors."""
        self.set_powers(self.bases.iterate(self.powers_F))

    def state(self) -> State:
        """Return the part's entry of a checkpoint."""
        return State({_STATE_KEY: Placed(self.powers_F)})

    def load_state(self, state: State) -> None:
        """Restore the bases. They begin anew if the matrices differ, as with other FSDP shards."""
        powers_F = torch.zeros_like(self.powers_F)
        saved = state.tensors.get(_STATE_KEY)
        if saved and saved.shape == powers_F.shape:
            powers_F.copy_(saved.tensor)
        self.set_powers(powers_F)
