"""Base class and helpers for exchanges that compress the gradient with error feedback."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.config_constraints import check_dtype_is_float32
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange
from hpctrain.transport.communicator import Communicator

NON_FINITE_SLOT = 0
RESIDUAL_SQ_SLOT = 1
HEADER = 2
"""Number of header elements at the start of an all-reduced buffer: the count of ranks that saw inf
or NaN, and the sum of their residuals' squared norms.
"""


class CompressedExchange(Exchange):
    """Base class of methods that compress the float32 gradient after backward and then sum it.

    Each rank keeps its own error-feedback residual. Construction is collective.

    Args:
        kind: The value of `exchange.kind`, for messages.
        flat: The model.
        comm: The participating ranks; the exchange uses a duplicate of this communicator.

    Raises:
        ConfigError: the model is not float32.
    """

    awaited_bucket_index = -1

    def __init__(self, kind: str, flat: FlatModel, comm: Communicator) -> None:
        check_float32_model(kind, flat)
        self._kind = kind
        self._flat = flat
        self._comm = comm.duplicate()
        self._steps = 0
        self._residual_norm = 0.0

    def metrics_to_log(self) -> dict[str, float]:
        """Return the metric "residual_norm": the size of the gradient not yet sent. Local.

        It is the norm of all ranks' error-feedback residuals at the start of the last step.
        """
        return {"residual_norm": self._residual_norm}

    def load_state(self, state: State) -> None:
        """Restore the error-feedback residual and the step count from a checkpoint. Local.

        Raises:
            ConfigError: the state was saved with other settings or another model.
        """
        copy_checkpoint_into_state(self._kind, self.state(), state)
        self._steps = int(state.counters["steps"] or 0)

    def _residual_checkpoint(self, residual_N: Tensor, segments: VectorSegmentPacker) -> Placed:
        """Prepare this rank's error-feedback residual for saving in a checkpoint. Local.

        The result records which `segments` of the flat gradient the residual belongs to.
        """
        pieces = FlatVectorLayout(self._comm.rank, self._comm.size, segments.spans)
        return Placed(residual_N, "pieces", "sum", pieces)

    def _read_finite_flag_and_norm(self, sum_N: Tensor) -> bool:
        """Return False if the header of an all-reduced buffer shows inf or NaN on any rank. Local.

        Otherwise, store the norm of the error-feedback residuals, which the header also carries.
        """
        if not all_finite(sum_N) or float(sum_N[NON_FINITE_SLOT]):
            return False
        self._residual_norm = math.sqrt(float(sum_N[RESIDUAL_SQ_SLOT]))
        return True


class VectorSegmentPacker:
    """Copies chosen slices of a flat vector into one contiguous buffer and back. Local.

    This lets scattered parameters be sent in one message.

    Args:
        slices: The segments, ascending; adjacent ones are merged.
    """

    def __init__(self, slices: Iterable[slice]) -> None:
        self._slices: list[slice] = []
        for piece in slices:
            if self._slices and self._slices[-1].stop == piece.start:
                piece = slice(self._slices.pop().start, piece.stop)
            self._slices.append(piece)
        self.n = sum(piece.stop - piece.start for piece in self._slices)
        self.spans = tuple(StridedRange.contiguous(s.start, s.stop) for s in self._slices)

    def pack(self, vector_P: Tensor, out_N: Tensor) -> None:
        """Copy the segments of a flat vector into `out_N`, which may be on another device."""
        for piece, packed in zip(self._slices, self._split_packed_buffer(out_N), strict=True):
            packed.copy_(vector_P[piece])

    def unpack(self, values_N: Tensor, vector_P: Tensor) -> None:
        """Copy a packed buffer back into the segments of a flat vector."""
        for piece, packed in zip(self._slices, self._split_packed_buffer(values_N), strict=True):
            vector_P[piece].copy_(packed)

    def _split_packed_buffer(self, packed_N: Tensor) -> Sequence[Tensor]:
        """Return one view per segment of a packed buffer, which may have padding at its end."""
        return packed_N[: self.n].split_with_sizes([s.stop - s.start for s in self._slices])


def check_float32_model(kind: str, flat: FlatModel) -> None:
    """Check that the model's parameters are float32, as gradient compression requires. Local.

    `kind` names the method in the error message.

    Raises:
        ConfigError: the parameters have another dtype.
    """
    try:
        check_dtype_is_float32(kind, str(flat.dtype).removeprefix("torch."))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def copy_checkpoint_into_state(kind: str, live: State, saved: State) -> None:
    """Copy the tensors of a checkpointed state into those of the live state. Local.

    Raises:
        ConfigError: their names or shapes differ.
    """
    shapes = {name: tuple(placed.tensor.shape) for name, placed in live.tensors.items()}
    stored = {name: tuple(placed.tensor.shape) for name, placed in saved.tensors.items()}
    # Another exchange's residual may have the same shape, so compare the counters' names too.
    shapes |= dict.fromkeys(live.counters, ())
    stored |= dict.fromkeys(live.counters.keys() & saved.counters.keys(), ())
    if shapes != stored:
        raise ConfigError(
            f'the checkpoint does not fit exchange.kind = "{kind}": its state has the shapes '
            f"{stored}, but this run needs {shapes}. Resume with the "
            "[exchange] and [model] tables the run was started with"
        )
    for name, placed in live.tensors.items():
        placed.tensor.copy_(saved.tensors[name].tensor)
