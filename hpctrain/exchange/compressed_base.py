"""What exchanges that compress have in common: parts of the flat gradient, and what fits them."""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.config import require_float32
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.state import Pieces, Placed, Span, State
from hpctrain.transport.communicator import Communicator

HEADER = 2
"""Of a sum's first entries: how many ranks saw inf or NaN, and the squares of their residuals."""


class CompressedExchange(Exchange):
    """A method that compresses a float32 gradient after backward, with a residual per rank.

    Args:
        kind: Of the [exchange] table, for messages.
        flat: The model.
        comm: The ranks that take part; the exchange works on a duplicate. Collective.

    Raises:
        ConfigError: the model is not float32.
    """

    current = -1

    def __init__(self, kind: str, flat: FlatModel, comm: Communicator) -> None:
        require_float32_model(kind, flat)
        self._kind, self._flat, self._comm = kind, flat, comm.duplicate()
        self._steps = 0
        self._residual_norm = 0.0

    def tally(self) -> dict[str, float]:
        """Local. Root of the sum over ranks of the squared residuals that the step began with."""
        return {"residual_norm": self._residual_norm}

    def load_state(self, state: State) -> None:
        """Local. Take a state back; ConfigError where it is of other settings or another model."""
        take_back(self._kind, self.state(), state)
        self._steps = int(state.counters["steps"] or 0)

    def _waiting(self, residual_N: Tensor, parts: Parts) -> Placed:
        """Local. This rank's residual of these parts of the gradient."""
        pieces = Pieces(self._comm.rank, self._comm.size, parts.spans)
        return Placed(residual_N, "pieces", "sum", pieces)

    def _take_header(self, sum_N: Tensor) -> bool:
        """Local. Whether a sum that begins with a header is finite, and all ranks' gradients."""
        if not all_finite(sum_N) or float(sum_N[0]):
            return False
        self._residual_norm = math.sqrt(float(sum_N[1]))
        return True


class Parts:
    """Some pieces of a flat vector, one behind the other. Every method is local.

    Args:
        slices: The pieces, ascending; neighbours are joined.
    """

    def __init__(self, slices: Iterable[slice]) -> None:
        self._slices: list[slice] = []
        for piece in slices:
            if self._slices and self._slices[-1].stop == piece.start:
                piece = slice(self._slices.pop().start, piece.stop)
            self._slices.append(piece)
        self.n = sum(piece.stop - piece.start for piece in self._slices)
        self.spans = tuple(Span.whole(piece.start, piece.stop) for piece in self._slices)

    def gather(self, vector_P: Tensor, out_N: Tensor) -> None:
        """Copy the pieces into `out_N`, which may be on another device."""
        start = 0
        for piece in self._slices:
            stop = start + piece.stop - piece.start
            out_N[start:stop].copy_(vector_P[piece])
            start = stop

    def scatter(self, values_N: Tensor, vector_P: Tensor) -> None:
        """Copy `values_N` into the pieces; the opposite of `gather`."""
        start = 0
        for piece in self._slices:
            stop = start + piece.stop - piece.start
            vector_P[piece].copy_(values_N[start:stop])
            start = stop


def require_float32_model(kind: str, flat: FlatModel) -> None:
    """As `require_float32`, of a model that is not described by a [train] table. Local.

    Raises:
        ConfigError: the parameters are not float32.
    """
    try:
        require_float32(kind, str(flat.params_P.dtype).removeprefix("torch."))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def take_back(kind: str, own: State, given: State) -> None:
    """Copy a stored state's tensors into the live ones of `own`. Local.

    Raises:
        ConfigError: they differ in names or shapes.
    """
    shapes = {name: tuple(placed.tensor.shape) for name, placed in own.tensors.items()}
    stored = {name: tuple(placed.tensor.shape) for name, placed in given.tensors.items()}
    # Residuals of other exchanges come in the same pieces, but with other counters.
    shapes |= dict.fromkeys(own.counters, ())
    stored |= dict.fromkeys(own.counters.keys() & given.counters.keys(), ())
    if shapes != stored:
        raise ConfigError(
            f'the checkpoint holds for exchange.kind = "{kind}" {stored or "nothing"} and this '
            f"run needs {shapes or 'nothing'}. Resume with the [exchange] and [model] tables the "
            "run was started with"
        )
    for name, placed in own.tensors.items():
        placed.tensor.copy_(given.tensors[name].tensor)
