"""Error feedback for top-k on a GPU.

The update rule is that of `error_feedback.py`. Everything runs on the device's current stream,
after the backward pass that produced the gradient. NCCL has already summed the gradient within the
node, so no peer gradients are added. The code has been tested with CPU tensors only, which take the
same path.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.residual_buffers import ResidualBuffers
from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment
from hpctrain.compress.topk.error_feedback import PreTopkUpdateRule
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import SparseEntries, TopkSelector
from hpctrain.compress.topk.select_gpu import SparseRows, select_topk_row
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy, pinned_copy

_Handles = Sequence[AsyncOpHandle]


class GpuErrorFeedback(ResidualBuffers[Tensor], AnyErrorFeedback):
    """Error feedback for top-k on a GPU: unsent gradient elements are kept for later steps.

    It holds the residual (the values not yet sent) and the momentum of one gradient shard.

    The built-in sparse collectives use `device_accumulator` and `subtract_sent_rows`. For custom
    collectives, this class has the interface of `ErrorFeedback`, and copies the requested values to
    the host.

    Args:
        rule: The update rule applied before selection.
        grad_N: This rank's gradient of the current step, overwritten.
        params_N: The parameters, for weight decay.
        sum_N: (N,) float32 host buffer for the dense all-reduce of the accumulator.
        second_moment: AdamW's second moment, or None.
        has_residual: False if all elements are sent at every step.
    """

    def __init__(
        self,
        rule: PreTopkUpdateRule,
        grad_N: Tensor,
        params_N: Tensor,
        sum_N: np.ndarray,
        second_moment: AdamSecondMoment | None = None,
        *,
        has_residual: bool,
    ) -> None:
        self.n = len(grad_N)
        self.residual_N = torch.zeros_like(grad_N if has_residual else grad_N[:0])
        self.velocity_N = torch.zeros_like(grad_N if rule.momentum else grad_N[:0])
        self._residual_sq = AsyncHostCopy(torch.zeros((), dtype=torch.float32, device="cpu"))
        self._buffers = [self.residual_N] if has_residual else []
        self._rule = rule
        self._grad_N = grad_N
        self._params_N = params_N
        self._sum_N = sum_N
        self._has_residual = has_residual
        self.second_moment = second_moment
        self._next_velocity_N = torch.zeros_like(self.velocity_N)
        self._acc_N = self.residual_N if has_residual else torch.zeros_like(grad_N)
        self._lr = 0.0
        self._clip = 1.0
        self._track_norm = True
        self._accumulated = False
        self._prefetched: AsyncHostCopy | None = None
        """The device-to-host copy that the last `prefetch_*` call started."""
        self._finite: AsyncHostCopy | None = None
        """Host copy of the flag that the accumulator is finite; None until it is requested."""

    @property
    def residual_norm_sq(self) -> float:
        """The squared norm of the error-feedback residual after the last completed step.

        Reading it waits for the GPU if the value has not been copied to the host yet.
        """
        return float(self._residual_sq.wait_and_get_tensor())

    def begin_step(self, lr: float, clip: float = 1.0, *, track_norm: bool = True) -> None:
        """Prepare error feedback for a new step, with its learning rate and clipping factor.

        The accumulator (residual + lr * update direction) is marked as not yet computed.
        """
        self._lr = lr
        self._clip = clip
        self._track_norm = track_norm
        self._accumulated = False
        self._prefetched = None
        self._finite = None
        if self._buffers:
            self._acc_N = self._unused_residual_buffer()
        if self.second_moment:
            self.second_moment.compute_bias_corrections()

    def device_accumulator(self) -> Tensor:
        """Return residual + lr * update direction, (N,), without waiting for the GPU."""
        self._add_update_to_residual()
        return self._acc_N

    def device_scores(self, start: int = 0, stop: int | None = None) -> Tensor:
        """Return a range of the accumulator times the selection's weights, if there are any."""
        range_N = self.device_accumulator()[start:stop]
        if self.weights is None:
            return range_N
        return self.weights.narrow(start, stop).to_tensor().mul_(range_N)

    def subtract_sent_rows(self, rows: SparseRows, sent_MC: Tensor) -> None:
        """Subtract the sent values of all messages at once, like `subtract_sent_values`."""
        indices_K = rows.indices_MC.flatten()
        self._acc_N.index_add_(0, indices_K, sent_MC.flatten(), alpha=-1)
        if self._rule.masking:  # assigning zeros would also hit the indices of the padding
            velocity_K = self._next_velocity_N[indices_K].mul_(rows.valid_MC.flatten())
            self._next_velocity_N.index_add_(0, indices_K, velocity_K, alpha=-1)

    def compute_accumulator(self) -> bool:
        """Compute residual + lr * update direction for all elements; return True if finite.

        This waits for the GPU, unless a range of the accumulator or all of it was prefetched.
        """
        self._add_update_to_residual()
        if self._finite is None:
            self._finite = AsyncHostCopy(torch.isfinite(self._acc_N.sum()))
        return bool(self._finite.wait_and_get_tensor())

    def prefetch_accumulator_sample(self, region: slice) -> _Handles:
        """Start a GPU-to-CPU copy of a strided sample of the error-corrected gradient.

        The sample is used to tune the top-k density. Returns the handle to wait on.
        """
        self._add_update_to_residual()
        return self._start_host_copy(self._acc_N[region])

    def sample_accumulator(self, region: slice) -> np.ndarray:
        """Return the slice `region` of the error-corrected gradient, copied to a NumPy array."""
        if self._prefetched is None:
            self.prefetch_accumulator_sample(region)
        return self._wait_for_host_copy()

    def prefetch_topk(self, k: int, start: int = 0, stop: int | None = None) -> _Handles:
        """Start the top-k selection and the copy of its result to the host; return the handle."""
        self._add_update_to_residual()
        finite = torch.isfinite(self._acc_N.sum())
        self._finite = AsyncHostCopy(finite)
        # Pack everything into one copy, so that the host waits for the device only once.
        parts = [finite.to(torch.uint8)]
        range_N = self._acc_N[start:stop]
        k = min(k, len(range_N))
        if k:
            row = select_topk_row(range_N, k, self.device_scores(start, stop))
            parts = [row.indices_MC.to(torch.int32), row.values_MC, *parts]
        message = torch.cat([part.reshape(-1).view(torch.uint8) for part in parts])
        return self._start_host_copy(message)

    def select_topk(
        self, selector: TopkSelector, k: int, start: int = 0, stop: int | None = None
    ) -> SparseEntries:
        """Return the k largest-magnitude elements of the error-corrected gradient to send.

        Only the range [start, stop) is searched. Indices and values are NumPy arrays on the host.
        """
        if self._prefetched is None:
            self.prefetch_topk(k, start, stop)
        message = self._wait_for_host_copy()
        is_finite = bool(message[-1])  # `prefetch_topk` has packed indices, values and this flag
        indices, values = np.split(message[:-1], 2)
        values = values.view(np.float32)
        nonzero = values != 0.0
        return SparseEntries(indices.view(np.uint32)[nonzero], values[nonzero], is_finite)

    def prefetch_values_at_indices(self, indices_K: np.ndarray) -> _Handles:
        """Start a GPU-to-CPU copy of the error-corrected gradient's values at the given indices."""
        return self._start_host_copy(self._acc_N[self._indices_to_device(indices_K)])

    def accumulator_values_at(self, indices_K: np.ndarray) -> np.ndarray:
        """Return the error-corrected gradient's values at the given indices as a NumPy array."""
        if self._prefetched is None:
            self.prefetch_values_at_indices(indices_K)
        return self._wait_for_host_copy()

    def subtract_sent_values(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        """Subtract the transmitted values, so that only the unsent rest becomes the residual.

        With momentum masking, the momentum of the transmitted elements is also set to zero.
        """
        indices = self._indices_to_device(indices_K)
        self._acc_N.index_add_(0, indices, numpy_to_device(-sent_K, self._acc_N.device))
        if self._rule.masking:
            self._next_velocity_N[indices] = 0.0

    def prefetch_full_accumulator(self) -> _Handles:
        """Start a GPU-to-CPU copy of the whole error-corrected gradient; return the handle."""
        self._add_update_to_residual()
        self._finite = AsyncHostCopy(torch.isfinite(self._acc_N.sum()))
        return self._start_host_copy(self._acc_N)

    def dense_accumulator(self) -> tuple[np.ndarray, bool]:
        """Return a CPU copy of the whole error-corrected gradient, and whether it is finite.

        The caller all-reduces the copy in place, in a step without sparsification.
        """
        if self._prefetched is None:
            self.prefetch_full_accumulator()
        self._sum_N[:] = self._wait_for_host_copy()
        return self._sum_N, self.compute_accumulator()

    def copy_accumulator_to_shm(self) -> None:
        """Do nothing, because on GPUs the all-reduced sum needs no copy to shared memory.

        It is already in the host buffer that `dense_accumulator` returned.
        """

    def commit_step(self, *, sent_all: bool = False, frozen: Sequence[slice] = ()) -> None:
        """Store this step's unsent values as the error-feedback residual for the next step.

        The slices `frozen` keep their previous residual and momentum.
        """
        vectors = (self.residual_N, self.velocity_N)
        before = [[vector[region].clone() for region in frozen] for vector in vectors]
        if not self._has_residual:
            # An always dense shard has a residual only from a checkpoint; this step has sent it.
            self.residual_N = self.residual_N[:0]
        elif sent_all or not self._rule.feedback:
            self.residual_N = self._acc_N.zero_()
            self._residual_sq = AsyncHostCopy(torch.zeros((), dtype=torch.float32, device="cpu"))
        else:
            self.residual_N = self._acc_N
            self._measure_residual_norm()
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N
        if self.second_moment:
            self.second_moment.commit_second_moment(frozen)
        for vector, parts in zip((self.residual_N, self.velocity_N), before, strict=True):
            for region, values in zip(frozen, parts, strict=True):
                # The residual may have become empty above; then nothing is restored.
                vector[region] = values[: len(vector[region])]
        if frozen:
            self._measure_residual_norm()

    def _measure_residual_norm(self) -> None:
        """Compute the error-feedback residual's squared norm, and start copying it to the host.

        The value is NaN in steps that do not track the norm.
        """
        nan = torch.tensor(math.nan, dtype=torch.float32, device="cpu")
        norm_sq = _squared_norm(self.residual_N) if self._track_norm else nan
        self._residual_sq = AsyncHostCopy(norm_sq)

    def residual_and_momentum(self) -> tuple[Tensor, Tensor]:
        """Return the error-feedback residual and the momentum buffer for a checkpoint.

        They may alias live memory.
        """
        saved_N = self.snapshot_residual_N
        if not len(saved_N):  # a checkpoint also covers the shards that are always dense
            saved_N = torch.zeros_like(self._grad_N)
        return saved_N, self.velocity_N

    def load_residual_and_momentum(
        self, residual_N: Tensor, velocity_N: Tensor | None, *, norm_tracked: bool = True
    ) -> None:
        """Restore the error-feedback residual and the momentum buffer from a checkpoint."""
        # The shard may have been sparse in the saved run, for example on more nodes.
        if not self._has_residual and residual_N.any():
            self.residual_N = torch.zeros_like(self._grad_N)
        self.residual_N.copy_(residual_N[: len(self.residual_N)])
        # If the last step did not measure the norm, store NaN, as an uninterrupted run would.
        unknown = not norm_tracked and bool(self.residual_N.any())
        nan = torch.tensor(math.nan, dtype=torch.float32, device="cpu")
        norm_sq = nan if unknown else _squared_norm(self.residual_N)
        self._residual_sq = AsyncHostCopy(norm_sq)
        if velocity_N is not None:
            self.velocity_N.copy_(velocity_N)

    def _start_host_copy(self, values: Tensor) -> _Handles:
        self._prefetched = AsyncHostCopy(values)
        return (self._prefetched,)

    def _wait_for_host_copy(self) -> np.ndarray:
        """Wait for the pending device-to-host copy and return its array."""
        assert self._prefetched is not None
        copy = self._prefetched
        self._prefetched = None
        return copy.wait_and_get_tensor().numpy()

    def _add_update_to_residual(self) -> None:
        """Compute residual + lr * update direction, the vector that top-k selects from.

        Further calls in the same step do nothing.
        """
        if self._accumulated:
            return
        self._accumulated = True
        rule = self._rule
        grad = self._grad_N
        if self._clip != 1.0:
            grad.mul_(self._clip)
        if rule.weight_decay:
            grad.add_(self._params_N, alpha=rule.weight_decay)
        direction = grad
        if rule.momentum:
            velocity = self._next_velocity_N
            torch.add(grad, self.velocity_N, alpha=rule.momentum, out=velocity)
            direction = grad.add_(velocity, alpha=rule.momentum) if rule.nesterov else velocity
        if self.second_moment:
            direction = self.second_moment.adam_direction(direction, grad, slice(None))
        if rule.feedback and len(self.residual_N):
            residual_N = self.residual_N
            if self.decay != 1.0:
                residual_N = torch.mul(residual_N, self.decay, out=self._acc_N)
            torch.add(residual_N, direction, alpha=self._lr, out=self._acc_N)
        else:
            torch.mul(direction, self._lr, out=self._acc_N)

    def _indices_to_device(self, indices_K: np.ndarray) -> Tensor:
        return numpy_to_device(indices_K.astype(np.int64), self._acc_N.device)


def numpy_to_device(values: np.ndarray, device: torch.device) -> Tensor:
    """Copy a NumPy array to `device` on the current stream, without blocking the host."""
    return pinned_copy(torch.from_numpy(values), device).to(device, non_blocking=True)


def _squared_norm(vector: Tensor) -> Tensor:
    """Return the squared Euclidean norm as a scalar tensor on the vector's device."""
    norm: Tensor = torch.linalg.vector_norm(vector)
    return norm.square()
