"""The buffers of an error-feedback residual, for top-k and int4."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor


def allocate_zeros(n: int, device: torch.device) -> Tensor:
    """Return (n,) float32 zeros. On a CPU, they take neither time nor memory until written."""
    if device.type == "cpu" and n:
        return torch.from_numpy(np.zeros(n, np.float32))
    return torch.zeros(n, dtype=torch.float32, device=device)


class ResidualBuffers:
    """Holds an error-feedback residual, the part of past gradients not yet sent.

    The residual can be rolled back to a snapshot without being copied.

    Each step writes the next residual into another buffer. Two buffers alternate; a third is
    allocated when `roll_back_residual` has to go back more than one step.
    """

    residual_N: Tensor
    """The residual after the last committed step."""
    _residual_sq: Any
    """The residual's squared norm, in a form that the subclass chooses."""
    _buffers: list[Tensor]
    """The alternating residual buffers; empty if there is no residual, or if it stays in place."""
    _snapshot: tuple[Tensor, Any] | None = None
    """The residual and its squared norm that `roll_back_residual` restores."""

    @property
    def snapshot_residual_N(self) -> Tensor:
        """The error-feedback residual at the last snapshot, or the current one if there is none.

        This is the value that a rollback would restore.
        """
        if self._snapshot is None:
            return self.residual_N
        residual_N, _ = self._snapshot
        return residual_N

    def take_residual_snapshot(self) -> None:
        """Snapshot the error-feedback residual, for `roll_back_residual`.

        An existing snapshot is kept. This works only without momentum.
        """
        if self._snapshot is None:
            self._snapshot = self.residual_N, self._residual_sq

    def roll_back_residual(self) -> None:
        """Roll the error-feedback residual back to its snapshot, if any."""
        if self._snapshot is not None:
            self.residual_N, self._residual_sq = self._snapshot

    def drop_residual_snapshot(self) -> None:
        """Drop the snapshot of the error-feedback residual; later steps can no longer be undone."""
        self._snapshot = None

    def _unused_residual_buffer(self) -> Tensor:
        """Return a buffer for the next error-feedback residual, allocating one if necessary.

        It holds neither the current residual nor the snapshot that is kept for a rollback.
        """
        snapshot_N = self.snapshot_residual_N
        for buffer_N in self._buffers:
            if buffer_N is not self.residual_N and buffer_N is not snapshot_N:
                return buffer_N
        self._buffers.append(allocate_zeros(len(self.residual_N), self.residual_N.device))
        return self._buffers[-1]
