"""Random sign sketches of gradients, for runs in which no rank ever has the mean gradient.

    (S g)_c = sum over i = c mod m of sign_i g_i,     sign_i = +-1, drawn anew for every sketch

S is linear and E |S g|² = |g|², so the gradient noise estimators stay unbiased if each group's
sketch replaces its gradient. One all-reduce of m + 3 numbers gives them to all ranks. It is started
at one sketch and awaited at the next, so no rank waits for another. A GPU's sketch is sent one step
later, when its copy has reached the host.

Only 2^17 signs are drawn. Each chunk of 2^16 elements reads its signs from a random offset in that
pool and multiplies them by one more random sign. Signs within a chunk are independent. Two chunks
may share signs at random positions, but the per-chunk sign keeps E sign_i sign_j = 0.

Source: Alon, Matias, Szegedy 1999 (the sign sketch of a second moment); Charikar, Chen,
Farach-Colton 2002 (its buckets; here a position's bucket is fixed and only the signs are random).
"""

from __future__ import annotations

import sys
from functools import partial
from hashlib import blake2b

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from hpctrain.compress.kernel_threads import map_over_ranges
from hpctrain.compress.numba_fallback import numba_import_error
from hpctrain.noise.noise_scale_estimate import GroupSums
from hpctrain.noise.seeded_draws import draw_once_per_seed, draw_signs
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.pinned_memory import AsyncHostCopy, pinned_copy

SKETCH_SIZE = 1024
"""Number m of elements in a sketch. Noise that spreads over more than m directions appears to
spread over m.
"""
_CHUNK = 64 * SKETCH_SIZE
"""Number of consecutive gradient elements that share one offset into the pool of signs."""
_CHUNKS_PER_KERNEL = 64
"""Number of chunks that are processed together on a GPU: 16 MiB."""
_MIN_NUMBA_ELEMENTS = 8 * _CHUNK
_PARAMETER_STRIDE = _CHUNK << 32
"""The distance between the start indices of two parameters, so large that they share no chunk."""
_HEADER_SIZE = 3
"""The all-reduce sums 1, b_j and b_j |S g_j|² of each rank j, followed by the vector b_j S g_j."""
SEED_STRIDE = 1_000_003
"""Multiplies a seed before a counter is added, to keep the results of nearby seeds apart."""


class GradientRandomProjection:
    """Compresses a gradient to a short vector (a sketch) by a random sign projection. Local.

    The projection preserves the squared norm in expectation, so it can replace the gradient in
    noise estimates. The gradient may be added in slices of any partition.

    Args:
        seed: Seed of the random signs; identical on all ranks.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._pool_seed = seed
        self._signs = torch.empty(0, dtype=torch.float32)
        """The pool of signs; on a GPU, followed by its negation."""
        self._flat_draws = np.empty(0, np.int64)
        """One random number per chunk of the flat gradient; the array is extended on demand."""
        self.sums_M: Tensor | None = None
        """The sketch S g so far, as (m,) float64; None until a part of the gradient is added."""
        self._by_parameter = False
        """True if the gradient is added parameter by parameter, not as slices of a flat vector."""

    def restart(self, seed: int) -> None:
        """Reset the sketch, and reseed the chunks' offsets into the unchanged pool of signs."""
        self._seed = seed
        self.sums_M = None
        self._flat_draws = np.empty(0, np.int64)

    def add_parameter_gradient(self, position: int, grad_N: Tensor) -> None:
        """Add the gradient of the parameter with index `position`, in place of a flat gradient.

        Each parameter has chunks of its own, whose signs are the same on every kind of device.
        """
        self._by_parameter = True
        self.add_gradient_slice(position * _PARAMETER_STRIDE, grad_N)

    def add_gradient_slice(self, start: int, part_N: Tensor) -> None:
        """Add the gradient's elements [start, start + N) to its random projection."""
        self._begin_sums(part_N)
        stop = start + len(part_N)
        n_chunks = _count_chunks(stop)
        if not self._by_parameter and n_chunks > len(self._flat_draws):
            # The gradient's length is unknown here, and doubling keeps the repeated draws few.
            count = max(n_chunks, 2 * len(self._flat_draws))
            first_seed = self._seed * SEED_STRIDE + 1
            self._flat_draws = draw_once_per_seed(first_seed, count, 2 * _CHUNK)

        # The chunks in [first_chunk, stop_chunk) lie wholly within the slice.
        first_chunk = _count_chunks(start)
        stop_chunk = stop // _CHUNK
        if part_N.is_cuda:  # launching a kernel is costly, so a GPU projects whole chunks together
            project, project_chunks = self._project_chunk_by_chunk, self._project_full_chunks
        else:
            project, project_chunks = self._project_with_numpy, self._project_with_numba
        if first_chunk < stop_chunk and (part_N.is_cuda or _can_use_numba(part_N)):
            head_stop = first_chunk * _CHUNK - start
            tail_start = stop_chunk * _CHUNK - start
            project(start, part_N[:head_stop])
            project_chunks(first_chunk, part_N[head_stop:tail_start].view(-1, _CHUNK))
            project(start + tail_start, part_N[tail_start:])
        else:
            project(start, part_N)

    def _begin_sums(self, part_N: Tensor) -> Tensor:
        """Return the sketch so far, after creating it and the signs on the gradient's device."""
        if self.sums_M is None:
            self.sums_M = torch.zeros(SKETCH_SIZE, dtype=torch.float64, device=part_N.device)
        if not len(self._signs):
            # The signs are drawn on the CPU, so that they are the same for every kind of device.
            self._signs = draw_signs(self._pool_seed, 2 * _CHUNK).to(part_N.dtype)
            if not part_N.is_cpu:
                self._signs = _upload(torch.cat([self._signs, -self._signs]), part_N.device)
        return self.sums_M

    def _project_with_numba(self, first: int, chunks_KC: Tensor) -> None:
        """Add K whole chunks, from number `first`, to the random projection in all threads."""
        from hpctrain.noise.sketch_numba import add_signed_rows

        assert self.sums_M is not None
        count = len(chunks_KC)
        draws = [self._random_sign_and_offset(chunk) for chunk in range(first, first + count)]
        signs_K, shifts_K = np.array(draws, np.int64).T.copy()
        chunks_KRM = chunks_KC.detach().numpy().reshape(count, -1, SKETCH_SIZE)
        sums_KM = np.zeros((count, SKETCH_SIZE), np.float32)
        add_rows = partial(add_signed_rows, chunks_KRM, self._signs.numpy(), shifts_K, sums_KM)
        map_over_ranges(add_rows, count, _CHUNK)
        sums_M = self.sums_M.numpy()
        with np.errstate(all="ignore"):  # the exchange reports inf and NaN
            for signed_M in sums_KM * signs_K[:, None]:
                sums_M += signed_M

    def _project_with_numpy(self, start: int, part_N: Tensor) -> None:
        """Add a gradient slice to the random projection, reading it once."""
        assert self.sums_M is not None
        sums_M = self.sums_M.numpy()
        pool = self._signs.numpy()
        values_N = part_N.detach().numpy()
        done = 0
        while done < len(values_N):
            chunk, offset = divmod(start + done, _CHUNK)
            # In rows of length m, column c holds the terms of (S g)_c. Take the chunk's whole rows
            # at once, and a partial row at either end of the slice by itself.
            column = offset % SKETCH_SIZE
            available = min(_CHUNK - offset, len(values_N) - done)
            width = min(SKETCH_SIZE - column, available)
            length = available - available % width if width == SKETCH_SIZE else width

            sign, shift = self._random_sign_and_offset(chunk)
            sign_rows = pool[shift + offset :][:length].reshape(-1, width)
            value_rows = values_N[done : done + length].reshape(-1, width)
            sums = sums_M[column : column + width]
            add = np.add if sign > 0 else np.subtract
            # NumPy multiplies and sums in one call, in a fifth of the time that torch takes.
            with np.errstate(all="ignore"):  # the exchange reports inf and NaN
                add(sums, np.einsum("ij,ij->j", value_rows, sign_rows), out=sums)
            done += length

    def _project_chunk_by_chunk(self, start: int, part_N: Tensor) -> None:
        """Add a gradient slice to the random projection on a GPU, one fixed-size chunk at a time.

        Partial chunks are zero-padded.
        """
        assert self.sums_M is not None
        stop = start + len(part_N)
        for chunk in range(start // _CHUNK, _count_chunks(stop)):
            chunk_start = chunk * _CHUNK
            chunk_stop = chunk_start + _CHUNK
            # The chunk and the slice share the gradient's elements [low, high).
            low = max(chunk_start, start)
            high = min(chunk_stop, stop)
            length = high - low

            sign, shift = self._random_sign_and_offset(chunk)
            first_sign = shift + low - chunk_start
            signs = self._signs[first_sign : first_sign + length]
            signed = part_N[low - start : high - start] * signs
            if length < _CHUNK:
                # Padding keeps element i in column i mod m, however the gradient was sliced.
                signed = F.pad(signed, (low - chunk_start, chunk_stop - high))
            self.sums_M += sign * signed.view(-1, SKETCH_SIZE).sum(0)

    def _project_full_chunks(self, first: int, chunks_KC: Tensor) -> None:
        """Add K whole chunks, from number `first`, to the random projection on a GPU."""
        assert self.sums_M is not None
        offsets = []
        for chunk in range(first, first + len(chunks_KC)):
            sign, shift = self._random_sign_and_offset(chunk)
            if sign < 0:
                shift += 2 * _CHUNK  # reading the negated pool saves a multiplication
            offsets.append(shift)
        offsets_K = _upload(torch.tensor(offsets, device="cpu"), chunks_KC.device)
        windows = self._signs.unfold(0, _CHUNK, 1)  # a view: row i holds the signs from offset i

        offsets_by_kernel = offsets_K.split(_CHUNKS_PER_KERNEL)
        chunks_by_kernel = chunks_KC.split(_CHUNKS_PER_KERNEL)
        for rows, chunks in zip(offsets_by_kernel, chunks_by_kernel, strict=True):
            # The signed copy has no name, so that it is freed before the next one is allocated.
            by_chunk = windows[rows].mul_(chunks).view(len(chunks), -1, SKETCH_SIZE).sum(1)
            self.sums_M += by_chunk.sum(0, dtype=torch.float64)

    def _random_sign_and_offset(self, chunk: int) -> tuple[int, int]:
        """Return the random choices with which one chunk of the gradient is projected.

        They are an overall sign, and the offset at which the chunk reads its elements' signs from a
        shared pool of random signs.
        """
        if self._by_parameter:  # these indices exceed the 32 bits that torch keeps of a seed
            digest = blake2b(f"{self._seed} {chunk * _CHUNK}".encode(), digest_size=4).digest()
            drawn = int.from_bytes(digest, "little") % (2 * _CHUNK)
        else:
            drawn = int(self._flat_draws[chunk])
        sign_bit, offset = divmod(drawn, _CHUNK)
        return 2 * sign_bit - 1, offset

    def to_numpy(self) -> np.ndarray:
        """Return the gradient's random projection as an (m,) float64 NumPy array. Local."""
        assert self.sums_M is not None, "no part was added"
        return self.sums_M.cpu().numpy()


def _can_use_numba(part_N: Tensor) -> bool:
    """Return True if the kernel fits and numba is loaded, which a sketch alone is not worth."""
    fits = part_N.dtype == torch.float32 and part_N.is_contiguous()
    is_worthwhile = len(part_N) >= _MIN_NUMBA_ELEMENTS and "numba" in sys.modules
    return fits and is_worthwhile and not numba_import_error("hpctrain.noise.sketch_numba")


def _count_chunks(n_elements: int) -> int:
    """Return the number of chunks that cover a gradient's first elements, rounded up."""
    return (n_elements + _CHUNK - 1) // _CHUNK


def _upload(values: Tensor, device: torch.device) -> Tensor:
    """Copy a host tensor to a GPU without waiting for the work that is queued there."""
    return pinned_copy(values, device).to(device, non_blocking=True)


class GradientProjectionAllreduce:
    """All-reduces short random projections (sketches) of the ranks' gradients, without blocking.

    They give the gradient noise when no rank has the exact mean gradient.

    Construction is collective.

    Args:
        comm: The communicator of all ranks; it is duplicated for these messages.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm.duplicate()
        self._message = np.zeros(_HEADER_SIZE + SKETCH_SIZE)
        self._handle: AsyncOpHandle | None = None
        self._unsent: tuple[AsyncHostCopy, float, float] | None = None
        """A sketch on its way to the host, with the samples of the replica and of this rank."""

    def start_allreduce(
        self, sketch: GradientRandomProjection, batch_replica: float, batch_local: float
    ) -> None:
        """Start the non-blocking all-reduce of this rank's projected gradient. Collective.

        The previous one must have been completed with `wait_for_gradient_stats`. A GPU's sketch is
        only copied to the host, and `send_copied_sketch` starts its all-reduce.

        Args:
            sketch: Sketch of the sum of this rank's gradients divided by `batch_replica`.
            batch_replica: Number of samples in the step, over the ranks of the replica.
            batch_local: Number of samples on this rank; may be 0.
        """
        assert self._handle is None, "an earlier sketch is still in flight"
        self._message[:] = 0.0
        # A rank without samples must still join the all-reduce, so it contributes zeros.
        if not batch_local:
            self._handle = self._comm.iallreduce(self._message)
            return
        assert sketch.sums_M is not None, "no part was added"
        self._unsent = AsyncHostCopy(sketch.sums_M), batch_replica, batch_local
        if sketch.sums_M.is_cpu:  # there is no copy to wait for
            self.send_copied_sketch()

    def send_copied_sketch(self) -> None:
        """Start the all-reduce of a sketch that is still unsent, without waiting for other ranks.

        Call it after the next backward pass, so that the GPU has work while the copy is awaited.
        """
        if self._unsent is None:
            return
        copy, batch_replica, batch_local = self._unsent
        self._unsent = None
        sum_M = copy.wait_and_get_tensor().numpy() * batch_replica  # b_j S g_j
        weighted_sq = sum_M @ sum_M / batch_local  # b_j |S g_j|²
        self._message[:_HEADER_SIZE] = (1.0, batch_local, weighted_sq)
        self._message[_HEADER_SIZE:] = sum_M
        self._handle = self._comm.iallreduce(self._message)

    def wait_for_gradient_stats(self) -> GroupSums | None:
        """Wait for the all-reduce of the projected gradients, and return their norm statistics.

        Returns None if no all-reduce is in flight, or if no rank had samples. Collective.
        """
        self.send_copied_sketch()
        if self._handle is None:
            return None
        self._handle.wait()
        self._handle = None
        groups, samples, weighted_sq = self._message[:_HEADER_SIZE].tolist()
        if not samples:
            return None
        sum_M = self._message[_HEADER_SIZE:]  # B S gbar, because S is linear
        mean_sq = float(sum_M @ sum_M) / samples**2
        return GroupSums(groups, samples, weighted_sq, mean_sq)
