"""Moves GPU tensors along the routes of `slice_routes.py`, to sum gradients or model updates.

A vector has one slice per rank. A slice's leader is the rank that sums it for a group of ranks, and
a hop is one phase of sending slices to their leaders.

Each hop is one all-to-all with unequal parts, so the groups need no process groups of their own,
and may differ in size. A rank also sends to itself, so that all summands arrive in one tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.transport.multi_leader.slice_routes import Hop

ExchangeRows = Callable[[Tensor, list[int], list[int]], Tensor]
"""An all-to-all of a tensor's rows, given how many go to each rank and come from each."""


class GpuHop:
    """One rank's part in a hop. The rank holds H slices, and leads L of them, with M summands each.

    A message is a row of B bytes, and slices are in ascending order. Construction is local.

    Attributes:
        led_L: The positions of the led slices among those held.
    """

    def __init__(
        self, hop: Hop, rank: int, size: int, exchange: ExchangeRows, device: torch.device
    ) -> None:
        self._exchange = exchange
        held = sorted([*hop.destinations, *hop.sources])
        self.led_L = torch.tensor([held.index(index) for index in hop.sources], device=device)
        self._leaders = _Peers([hop.destinations.get(index, rank) for index in held], size, device)
        sources_LM = [sorted([rank, *sources]) for sources in hop.sources.values()]
        self._n_summands = len(sources_LM[0])
        self._sources = _Peers([source for row in sources_LM for source in row], size, device)

    def send_to_leaders(self, messages_HB: Tensor) -> Tensor:
        """Return the (L * M, B) summands of the led slices, by slice and rank. Collective."""
        return self._send(messages_HB, self._leaders, self._sources)

    def send_back(self, sums_LB: Tensor) -> Tensor:
        """Return the (H, B) messages of the held slices, from their leaders. Collective."""
        copies = sums_LB.repeat(1, self._n_summands).view(-1, sums_LB.shape[1])
        return self._send(copies, self._sources, self._leaders)

    def _send(self, rows: Tensor, destinations: _Peers, sources: _Peers) -> Tensor:
        received = self._exchange(rows[destinations.by_rank], destinations.counts, sources.counts)
        return received[sources.by_row]


class _Peers:
    """The permutation that sorts rows by peer rank, as an all-to-all needs, and its inverse."""

    def __init__(self, rank_of_row: Sequence[int], size: int, device: torch.device) -> None:
        self.counts: list[int] = np.bincount(rank_of_row, minlength=size).tolist()
        order = sorted(range(len(rank_of_row)), key=rank_of_row.__getitem__)
        self.by_rank: Tensor | slice = slice(None)  # rows that are in order need no copy
        self.by_row: Tensor | slice = slice(None)
        if order != sorted(order):
            self.by_rank = torch.tensor(order, device=device)
            self.by_row = self.by_rank.argsort()
