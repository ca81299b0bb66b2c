"""The interface of top-k's selection stage, which the sparse collectives use on any device."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
from torch import Tensor

from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment
from hpctrain.compress.topk.select import SparseEntries, TopkSelector
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.transport.communicator import AsyncOpHandle

_Handles = Sequence[AsyncOpHandle]


@runtime_checkable
class AnyErrorFeedback(Protocol):
    """The residual and the momentum of one gradient shard, on a CPU or a GPU.

    A sparse step calls `begin_step`, `select_topk`, `subtract_sent_values` and `commit_step`. The
    formulas are in `error_feedback.py`.
    """

    n: int
    residual_N: Any
    """The residual after the last committed step: an array, or a tensor on the GPU."""
    second_moment: AdamSecondMoment | None
    weights: SelectionWeights | None = None
    """The weights of this step's selections; None ranks by magnitude."""
    decay: float = 1.0
    """The factor by which this step multiplies the shard's residuals; must be 1 with momentum."""
    overwrites_residual: bool = False
    """True if this step computes in the residuals themselves, as no part of it can be discarded."""

    @property
    def residual_norm_sq(self) -> float:
        """The squared norm of the error-feedback residual after the last completed step.

        It is NaN if that step did not measure it (`track_norm` was False).
        """

    def begin_step(self, lr: float, clip: float = 1.0, *, track_norm: bool = True) -> None:
        """Prepare error feedback for a new step, with its learning rate and clipping factor.

        The accumulator (residual + lr * update direction) is marked as not yet computed.

        Args:
            lr: The learning rate.
            clip: The factor by which gradient clipping scales this step's gradient.
            track_norm: Compute `residual_norm_sq`, which takes one pass over the residual.
        """

    def sample_accumulator(self, region: slice) -> np.ndarray:
        """Compute residual + lr * update direction for the slice `region`, without side effects.

        The density is tuned on such a sample.
        """

    def compute_accumulator(self) -> bool:
        """Compute residual + lr * update direction for all elements; return True if finite."""

    def select_topk(
        self, selector: TopkSelector, k: int, start: int = 0, stop: int | None = None
    ) -> SparseEntries:
        """Select the k largest-magnitude elements of the error-corrected gradient to send.

        Only the range [start, stop) is searched, and the returned indices count from `start`. A
        partial range requires `compute_accumulator` first.
        """

    def device_accumulator(self) -> Tensor:
        """Return the (N,) accumulator on its device; what the caller leaves in it is kept."""

    def accumulator_values_at(self, indices_K: np.ndarray) -> np.ndarray:
        """Return the values of the error-corrected gradient (the accumulator) at given indices."""

    def dense_accumulator(self) -> tuple[np.ndarray, bool]:
        """Return the whole error-corrected gradient, and whether it is free of inf and NaN.

        The caller all-reduces the array in place, in a step without sparsification.
        """

    def subtract_sent_values(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        """Subtract the transmitted values, so that only the unsent rest becomes the residual.

        With momentum masking, the momentum of the transmitted elements is also set to zero.

        No index may occur twice.
        """

    def copy_accumulator_to_shm(self) -> None:
        """Put the all-reduced update in shared memory, where the node's other ranks read it."""

    def commit_step(self, *, sent_all: bool = False, frozen: Sequence[slice] = ()) -> None:
        """Store this step's unsent values as the error-feedback residual for the next step.

        With `sent_all`, after a dense all-reduce, the residual becomes zero.

        The residual and the velocity keep their old values in the regions `frozen`.
        """

    def residual_and_momentum(self) -> tuple[Tensor, Tensor]:
        """Return the error-feedback residual (N,) and the momentum buffer (N,) for a checkpoint.

        The residual is the one that a rollback would restore. The velocity is empty without
        momentum. Both may alias live memory.
        """

    def load_residual_and_momentum(
        self, residual_N: Tensor, velocity_N: Tensor | None, *, norm_tracked: bool = True
    ) -> None:
        """Restore the error-feedback residual and the momentum buffer from a checkpoint.

        `norm_tracked` is the `track_norm` of the last step before the checkpoint.
        """

    def take_residual_snapshot(self) -> None:
        """Snapshot the residual, unless there is a snapshot already."""

    def roll_back_residual(self) -> None:
        """Return to the residual's snapshot, if there is one."""

    def drop_residual_snapshot(self) -> None:
        """Drop the snapshot, which makes the later steps final."""

    def prefetch_topk(self, k: int, start: int = 0, stop: int | None = None) -> _Handles:
        """Start selecting the k largest gradient elements on the GPU; return handles to wait on.

        Once they complete, `select_topk` does not block; other buckets can proceed meanwhile. On
        the CPU there is nothing to start, and no handle.
        """
        return ()

    def prefetch_values_at_indices(self, indices_K: np.ndarray) -> _Handles:
        """Start a GPU-to-CPU copy of the error-corrected gradient's values at the given indices.

        Once the returned handles complete, `accumulator_values_at` does not block.
        """
        return ()

    def prefetch_accumulator_sample(self, where: slice) -> _Handles:
        """Start a GPU-to-CPU copy of a strided sample of the error-corrected gradient.

        The sample is used to tune the top-k density. Returns handles to wait on.
        """
        return ()

    def prefetch_full_accumulator(self) -> _Handles:
        """Start a GPU-to-CPU copy of the whole error-corrected gradient, for a dense all-reduce.

        Returns handles to wait on.
        """
        return ()
