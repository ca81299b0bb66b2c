"""Recognizes lookup tables, such as embeddings, by the weights that a batch leaves untouched.

A module's class cannot tell: a plain parameter may be indexed, an `nn.Embedding` may also serve as
the output layer, which gives every row a gradient, and a linear layer may get one-hot inputs. The
weights of an input that is absent from a batch get no gradient, or only that of a penalty, which
is the same on all ranks, up to a common factor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.compress.topk.matrices import COLUMNS, ROWS
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator

OBSERVED_STEPS = (0, 10, 100)
"""The later steps find a table whose first gradient is zero, as behind a head of zeros."""
_MIN_UNTOUCHED_ROWS = 0.1
"""A padded vocabulary has a smaller share of untouched rows than this."""
_MIN_UNTOUCHED_COLUMNS = 0.8
"""The inactive units before a linear layer leave a smaller share of its columns untouched."""
_ROUNDING = 1e-5
_CLEAR_DIFFERENCE = 1e-2
"""Relative differences between two ranks' norms."""
MIN_VOCABULARY_ASPECT = 5
"""The rows per column from which a matrix may be an output layer. Hidden layers have up to 4."""
_MIN_VOCABULARY = 2000


def has_vocabulary_layer(model: nn.Module) -> bool:
    """Return True if the model trains an output layer over a vocabulary.

    This is needed before the first gradient, so it misses an embedding that a model multiplies by
    itself, unless that sets `is_output_layer`.
    """
    for layer in model.modules():
        if not (isinstance(layer, nn.Linear) or getattr(layer, "is_output_layer", False)):
            continue
        for weight in layer.parameters():
            if weight.requires_grad and weight.ndim == 2:
                rows, columns = weight.shape
                if rows >= max(_MIN_VOCABULARY, MIN_VOCABULARY_ASPECT * columns):
                    return True
    return False


class LookupTableFinder:
    """Looks for untouched rows and columns in the gradients of the parameters `positions`."""

    def __init__(self, flat: FlatModel, positions: Sequence[int]) -> None:
        self._flat = flat
        # The zero rows of a linear layer belong to inactive units.
        layers = (module for module in flat.module.modules() if isinstance(module, nn.Linear))
        linear = {parameter for layer in layers for parameter in layer.parameters()}
        self._norms: dict[tuple[int, int], Tensor] = {}
        """The gradient's L1 norm in each row or column, by position and `ROWS` or `COLUMNS`."""
        for position in positions:
            shape = flat.shapes[position]
            if len(shape) == 2:
                kinds = (COLUMNS,) if flat.parameters[position] in linear else (COLUMNS, ROWS)
                for kind in kinds:
                    length = shape[0] if kind == ROWS else shape[1]
                    self._norms[position, kind] = flat.grads_P.new_zeros(length)

    def observe(self, positions: Sequence[int], borrowed: Mapping[int, Tensor]) -> None:
        """Look at gradients that are complete, but not summed yet. Local.

        `borrowed` holds those that lie in DDP's buckets.
        """
        for position, kind in self._norms:
            if position not in positions:
                continue
            gradient_N = borrowed.get(position)
            if gradient_N is None:
                region = self._flat.slices[position]
                ((_, gradient_N),) = self._flat.gradient_parts(region.start, region.stop)
            gradient_RC = gradient_N.view(self._flat.shapes[position][0], -1)
            axis = 1 if kind == ROWS else 0
            norms_L = torch.linalg.vector_norm(gradient_RC, 1, axis, dtype=torch.float32)
            self._norms[position, kind] = norms_L

    def find(self, comm: Communicator, known: Mapping[int, int]) -> dict[int, int]:
        """Return `ROWS` or `COLUMNS` for each table, given those `known` before. Collective."""
        keys = list(self._norms)
        if not keys:
            return {}
        own_F = torch.cat([self._norms[key].float() for key in keys]).cpu().numpy()
        cuts = np.cumsum([len(self._norms[key]) for key in keys])[:-1]
        shares_M = self._measure_shares(comm, np.split(own_F, cuts))
        has_gradient_M = shares_M < 1
        sums_2M = np.stack([shares_M * has_gradient_M, has_gradient_M])
        comm.allreduce(sums_2M.reshape(-1))

        tables = {}
        for (position, kind), (total, n_ranks) in zip(keys, sums_2M.T, strict=True):
            least = _MIN_UNTOUCHED_ROWS if kind == ROWS else _MIN_UNTOUCHED_COLUMNS
            is_table = total > least * n_ranks if n_ranks else known.get(position) == kind
            if is_table:
                tables[position] = kind
        return tables

    def _measure_shares(self, comm: Communicator, norms: list[np.ndarray]) -> np.ndarray:
        """Return each candidate's share of untouched inputs on this rank. Collective."""
        first_F = np.concatenate(norms)
        comm.broadcast(first_F, 0)
        cuts = np.cumsum([len(norms_L) for norms_L in norms])[:-1]
        shares_M = np.array(list(map(find_untouched_share, norms, np.split(first_F, cuts))))
        if comm.rank == 0 and comm.size > 1:
            shares_M[shares_M == 0] = 1  # it cannot see a penalty, and so has no vote
        return shares_M


def find_untouched_share(own_L: np.ndarray, first_L: np.ndarray) -> float:
    """Return the share of a rank's norms that are zero, or that match those of rank 0."""
    if not np.isfinite(own_L).all():  # a gradient that has overflowed counts as none
        return 1.0
    is_zero_L = own_L == 0
    in_both_L = ~is_zero_L & (first_L > 0) & np.isfinite(first_L)
    if not in_both_L.any():
        return float(is_zero_L.mean())
    ratios_K = own_L[in_both_L] / first_L[in_both_L]
    # The median is the common factor if most are untouched. It is 1 for equal shares of the batch.
    n_matching = 0
    for factor in (np.median(ratios_K), 1.0):
        differences_K = np.abs(ratios_K / factor - 1)
        # Rank 0 itself, and a rank with the same samples, have no touched ones to tell apart.
        if (differences_K > _CLEAR_DIFFERENCE).any():
            n_equal = np.count_nonzero(differences_K < _ROUNDING)
            n_matching = max(n_matching, n_equal - 1)  # one may be the median itself
    return float(is_zero_L.sum() + n_matching) / len(own_L)
