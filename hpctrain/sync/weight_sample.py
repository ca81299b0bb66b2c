"""Measures how far each parameter of a model has moved, on a sample of its elements.

The sample consists of strided views of the parameters, which one `torch.cat` reads. On a GPU that
takes one kernel per 64 views of a dtype. The parameters therefore need not share a flat vector,
which FSDP2's shards and bfloat16 models lack. On a CPU `torch.cat` copies the views one by one, so
the sample is gathered from the flat vector if there is one.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import groupby

import numpy as np
import torch
from torch import Tensor

from hpctrain.params.dtensor import local_shard, shard_addresses
from hpctrain.params.memory_format import is_channels_last
from hpctrain.state import Placed, State

_MAX_STRIDE = 251
"""The largest distance between sampled elements.

Sampling before and after a step then reads 0.8 % of a large model, and reaches every matrix row of
at least this length.
"""
_MIN_ELEMENTS = 64
"""The fewest elements that are sampled of a parameter; a smaller one is read whole."""


@dataclass(frozen=True)
class _Selection:
    """Some of the parameters, with K sampled elements in all."""

    positions_by_dtype: list[list[int]]
    where: slice | Tensor
    """The place of the K elements in the whole sample."""
    offsets: Tensor
    """(T + 1,) the bounds of each parameter in the K elements; the other parameters have none."""
    in_vector_K: Tensor | None
    """The indices of the elements in the flat vector, if they are gathered from one."""


class WeightSample:
    """Keeps a copy of S evenly spaced elements of the parameters, on their device.

    A position is an index into `parameters`. The host waits for the device only when a tuple of
    positions is used for the first time.

    Args:
        parameters: The T parameters, on one device.
        vector_P: The flat vector of which the parameters are consecutive views, if there is one.
    """

    def __init__(self, parameters: Sequence[Tensor], vector_P: Tensor | None) -> None:
        self._parameters = parameters
        self._vector_P = vector_P if vector_P is not None and vector_P.is_cpu else None
        self._addresses_in_vector = shard_addresses(parameters)
        self.everything = tuple(range(len(parameters)))
        """The positions of all parameters."""
        shards = list(map(local_shard, parameters))
        self._shapes = [shard.shape for shard in shards]
        self._dtypes = [shard.dtype for shard in shards]
        self._strides = [_choose_stride(shard.numel()) for shard in shards]
        self._channels_last = {i for i, shard in enumerate(shards) if is_channels_last(shard)}
        self._device = shards[0].device
        self._views = shards
        self._addresses: list[int | None] = [None] * len(shards)
        """Each parameter's address when its view was created; None if the view must be rebuilt."""
        self._update_views()
        self._order = sorted(self.everything, key=lambda i: self._dtypes[i].itemsize)
        """The positions in the order of the sample, in which equal dtypes are adjacent."""
        self._places = self._as_index(np.argsort(self._order))
        """The inverse of `_order`: each parameter's place in the sample."""
        self._counts_T = np.array([len(self._views[i]) for i in self._order])
        dtype = reduce(torch.promote_types, self._dtypes, torch.float32)
        self._values_S = shards[0].new_zeros(int(self._counts_T.sum()), dtype=dtype)
        self._selections: dict[tuple[int, ...], _Selection] = {}
        self.measure_moves(self.everything)

    def measure_moves(self, positions: tuple[int, ...]) -> Tensor:
        """Read these parameters again; return the (T,) distances moved, 0 for all others.

        A distance is NaN if an element stays non-finite, and inf if an element changes between
        finite and non-finite.
        """
        selection = self._select(positions)
        values_K = self._read(selection).nan_to_num_(nan=math.inf, posinf=math.inf, neginf=math.inf)
        previous_K = self._values_S[selection.where]
        # This is (values - previous)² in a single operation.
        squares_K = torch.nn.functional.mse_loss(values_K, previous_K, reduction="none")
        self._values_S[selection.where] = values_K
        return self._root_of_sums(squares_K, selection)

    def norms(self) -> Tensor:
        """Return the (T,) norms of the parameters' samples, as they were last read."""
        return self._root_of_sums(self._values_S.square(), self._select(self.everything))

    def state(self) -> State:
        """Return the sample for a checkpoint.

        Averaging the replicas' samples gives the sample of the averaged model.
        """
        channels_last = json.dumps(sorted(self._channels_last))
        return State({"sample": Placed(self._values_S)}, {"channels_last": channels_last})

    def load_state(self, state: State) -> None:
        """Restore the sample, or read it from the restored model if the checkpoint has none."""
        # A resume may give a parameter another memory format at the same address.
        self._addresses = [None] * len(self._parameters)
        saved = state.tensors.get("sample")
        if saved is not None and saved.shape == self._values_S.shape:
            self._channels_last = set(json.loads(str(state.counters["channels_last"])))
            self._values_S.copy_(saved.tensor)
        else:
            self.measure_moves(self.everything)

    def _read(self, selection: _Selection) -> Tensor:
        """Return a (K,) copy of the present values."""
        self._update_views()
        if self._vector_P is not None and self._addresses == self._addresses_in_vector:
            assert selection.in_vector_K is not None
            return self._vector_P.index_select(0, selection.in_vector_K)
        parts = [torch.cat([self._views[i] for i in same]) for same in selection.positions_by_dtype]
        return (torch.cat(parts) if len(parts) > 1 else parts[0]).to(self._values_S.dtype)

    def _root_of_sums(self, squares_K: Tensor, selection: _Selection) -> Tensor:
        # Unlike `index_add_`, this sums in a fixed order on a GPU.
        sums_T = torch.segment_reduce(squares_K, "sum", offsets=selection.offsets, unsafe=True)
        return sums_T[self._places].sqrt_()

    def _update_views(self) -> None:
        """Rebuild the views of parameters whose storage was replaced, as by `p.data = ...`."""
        addresses = shard_addresses(self._parameters)
        if addresses == self._addresses:
            return
        for position, address in enumerate(addresses):
            if address == self._addresses[position]:
                continue
            shard = local_shard(self._parameters[position])
            if shard.shape != self._shapes[position]:
                # The next synchronization round rejects a parameter whose shape has changed.
                continue
            if position in self._channels_last:
                shard = shard.movedim(1, -1)
            view = shard.reshape(-1)[:: self._strides[position]]
            self._views[position] = view.to(self._device)
            # The view is really a copy if the script has changed the memory format or the device.
            is_copy = view.numel() > 0 and self._views[position].data_ptr() != address
            self._addresses[position] = None if is_copy else address

    def _select(self, positions: tuple[int, ...]) -> _Selection:
        if positions in self._selections:
            return self._selections[positions]
        chosen = set(positions)
        # Evict the cached selections that are proper subsets of the new one. Otherwise an optimizer
        # that gains parameters layer by layer would leave one index tensor per stage.
        self._selections = {k: v for k, v in self._selections.items() if not set(k) < chosen}
        in_order = [i for i in self._order if i in chosen]
        is_chosen_T = np.isin(self._order, positions)
        counts_T = np.where(is_chosen_T, self._counts_T, 0)
        offsets = np.cumsum([0, *counts_T])
        is_chosen_S = is_chosen_T.repeat(self._counts_T)
        by_dtype = groupby(in_order, key=lambda position: self._dtypes[position])
        self._selections[positions] = _Selection(
            positions_by_dtype=[list(same) for _, same in by_dtype],
            where=self._as_index(np.flatnonzero(is_chosen_S)),
            offsets=torch.from_numpy(offsets).to(self._device),
            in_vector_K=None if self._vector_P is None else self._locate_in_vector(in_order),
        )
        return self._selections[positions]

    def _locate_in_vector(self, positions: list[int]) -> Tensor:
        edges = np.cumsum([0, *(shape.numel() for shape in self._shapes)])
        ranges = [np.arange(edges[i], edges[i + 1], self._strides[i]) for i in positions]
        return torch.from_numpy(np.concatenate(ranges))

    def _as_index(self, indices: np.ndarray) -> slice | Tensor:
        """Return the indices as a slice if they are consecutive, else as a device tensor."""
        if len(indices) and (np.diff(indices) == 1).all():
            return slice(int(indices[0]), int(indices[-1]) + 1)
        return torch.from_numpy(indices).to(self._device)


def _choose_stride(size: int) -> int:
    """Return a stride that is coprime to `size`, so that the sample spreads over the columns."""
    candidates = range(min(size // _MIN_ELEMENTS, _MAX_STRIDE), 1, -1)
    return next((stride for stride in candidates if math.gcd(stride, size) == 1), 1)
