"""Takes the gradients that a training loop discards out of the error-feedback residual again.

If the loop applies or discards all gradients, the exchange's own snapshot is enough, and nothing is
copied. In a GAN, one backward pass yields both kinds. The state of each parameter whose gradient
has not been applied is then copied from the snapshot, and is written back if it is discarded.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor

from hpctrain.exchange.base import Exchange
from hpctrain.state import State


class ResidualRollback:
    """Keeps or rolls back an exchange's state for each parameter. All methods are local.

    Parameters are identified by their position in the flat vector.

    Args:
        exchange: An exchange with error feedback.
        slices: The slice of each parameter in the flat vector.

    Attributes:
        pending: The parameters whose exchanged gradients are neither applied nor discarded.
        has_applied: True if some gradients have been applied since the last `settle`.
    """

    def __init__(self, exchange: Exchange, slices: Sequence[slice]) -> None:
        self._exchange = exchange
        self._slices = slices
        self.pending: set[int] = set()
        self.has_applied = False
        self._discarded: set[int] = set()
        self._saved: dict[int, list[Tensor]] = {}
        """Each parameter's state before its pending gradients, copied from an earlier snapshot."""
        self._locations: dict[int, list[tuple[str, slice]]] = {}

    @property
    def has_unapplied(self) -> bool:
        """True if some gradients are pending, or were discarded since the last `settle`."""
        return bool(self.pending or self._discarded)

    def mark_applied(self, positions: Iterable[int]) -> None:
        """Keep the residual's changes from the pending gradients of these parameters."""
        for position in self.pending.intersection(positions):
            self.pending.remove(position)
            self._saved.pop(position, None)
            self.has_applied = True

    def mark_discarded(self, positions: Iterable[int]) -> None:
        """Make `settle` undo the residual's changes from these parameters' pending gradients."""
        self._discarded |= self.pending.intersection(positions)
        self.pending -= self._discarded

    def settle(self) -> None:
        """Keep or roll back the state as the loop has decided. Call it before each exchange."""
        # The snapshot alone is enough only if the loop has discarded all gradients.
        if self._discarded and not (self.has_applied or self.pending):
            self._exchange.roll_back_residual()
        elif self._discarded or self.has_applied:
            self.release_snapshot()
        if restored := self._discarded & self._saved.keys():
            state = self._exchange.state()
            self._write_saved(state, restored)
            self._exchange.replace_residual(state)
            self._saved = {p: parts for p, parts in self._saved.items() if p not in restored}
        self._discarded.clear()
        self.has_applied = False

    def release_snapshot(self) -> None:
        """Drop the exchange's snapshot, after copying the parts that a rollback may need."""
        if missing := (self.pending | self._discarded) - self._saved.keys():
            state = self._exchange.committed_state()
            for position in missing:
                self._saved[position] = [part.clone() for part in self._views(state, position)]
        self._exchange.drop_residual_snapshot()

    def rescale(self, factor: float) -> None:
        """Multiply the residual, and the copies that are kept for a rollback, by `factor`."""
        self.release_snapshot()
        state = self._exchange.state().times(factor)
        self._exchange.load_state(state)
        for position, parts in self._saved.items():
            for (name, _), part in zip(self._locations[position], parts, strict=True):
                if state.tensors[name].pieces:  # only residuals are stored in pieces
                    part.mul_(factor)

    def without_unapplied(self, snapshot: State) -> State:
        """Return the exchange's snapshot as if all pending gradients had been discarded."""
        if self._saved:
            snapshot = snapshot.times(1.0)  # a copy, which the next line changes
            self._write_saved(snapshot, self._saved)
        return snapshot

    def _write_saved(self, state: State, positions: Iterable[int]) -> None:
        for position in positions:
            for view, part in zip(self._views(state, position), self._saved[position], strict=True):
                view.copy_(part)

    def _views(self, state: State, position: int) -> list[Tensor]:
        """Return the (N,) parts of the state's tensors that belong to one parameter."""
        if position not in self._locations:
            self._locations[position] = list(self._exchange.parameter_state(position).items())
            for name, placed in state.tensors.items():
                parts = placed.pieces.locate(self._slices[position]) if placed.pieces else ()
                self._locations[position] += [(name, part) for part in parts]
        return [state.tensors[name].tensor[part] for name, part in self._locations[position]]
