"""Recognizes lookup tables, such as embeddings, by the rows that their gradients leave untouched.

A module's class cannot tell: a plain parameter may be indexed, and an `nn.Embedding` may also serve
as the output layer, which gives every row a gradient.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from torch import Tensor, nn

from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator

OBSERVED_STEPS = (0, 10, 100)
"""The later steps find a table whose first gradient is zero, as behind a head of zeros."""
_MIN_UNTOUCHED_SHARE = 0.1
"""A padded vocabulary has fewer untouched rows than this."""


class LookupTableFinder:
    """Counts the zero rows of this rank's gradients, for the compressed parameters `positions`."""

    def __init__(self, flat: FlatModel, positions: Sequence[int]) -> None:
        self._flat = flat
        # The zero rows of a linear layer belong to inactive units.
        layers = (module for module in flat.module.modules() if isinstance(module, nn.Linear))
        linear = {parameter for layer in layers for parameter in layer.parameters()}
        self._untouched_shares: dict[int, Tensor | float] = {
            position: 1.0
            for position in positions
            if len(flat.shapes[position]) == 2 and flat.parameters[position] not in linear
        }

    def observe(self, positions: Sequence[int], borrowed: Mapping[int, Tensor]) -> None:
        """Look at gradients that are complete, but not summed yet. Local.

        `borrowed` holds those that lie in DDP's buckets.
        """
        for position in self._untouched_shares.keys() & set(positions):
            gradient_N = borrowed.get(position)
            if gradient_N is None:
                region = self._flat.slices[position]
                ((_, gradient_N),) = self._flat.gradient_parts(region.start, region.stop)
            is_touched_R = gradient_N.view(self._flat.shapes[position][0], -1).any(1)
            self._untouched_shares[position] = 1 - is_touched_R.float().mean()

    def find(self, comm: Communicator, known: Sequence[int]) -> list[int]:
        """Return the positions of the tables, given those that were `known` before. Collective."""
        if not self._untouched_shares:
            return []
        shares_M = np.array([float(share) for share in self._untouched_shares.values()])
        has_gradient_M = shares_M < 1
        sums_2M = np.stack([shares_M * has_gradient_M, has_gradient_M])
        comm.allreduce(sums_2M.reshape(-1))
        tables = []
        for position, (total, n_ranks) in zip(self._untouched_shares, sums_2M.T, strict=True):
            is_table = total > _MIN_UNTOUCHED_SHARE * n_ranks if n_ranks else position in known
            if is_table:
                tables.append(position)
        return tables
