"""Sign and QSGD quantization: 1 to 8 bits per element, with one scale per chunk.

    x ~ scale * level       level: an integer of magnitude at most s, one of 2^bits codes

    "sign", 1 bit: level = +1 or -1 (a zero counts as +1), scale = mean |x| of the chunk.
    "qsgd", b bits: s = 2^(b-1) - 1; level = sign(x) floor(s |x| / max|x| + u), u uniform in [0, 1).
        Unbiased: scale = max|x| / s, so that the expectation is x.
        Otherwise: scale = <x, level> / <level, level>, the least-squares scale of the sampled
        levels. The error then never has a larger norm than x, which error feedback requires
        (with few bits the unbiased error can exceed x, and residuals would grow without bound).

The mean magnitude is the least-squares scale for signs. A message holds the scales of all chunks
(float32), then the codes; within a block of chunks, code j of a byte belongs to the j-th run of
elements. Decoding is exact, element by element, so all machines decode identical bits.

Source: signs from Karimireddy, Rebjock, Stich, Jaggi 2019 (arXiv 1901.09847, Algorithm 1); levels
from Alistarh et al. 2017 (QSGD, arXiv 1610.02132), with a chunk's largest magnitude as its norm and
fixed-width codes instead of Elias codes, as in the authors' experiments. Everything is local.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np

_CodesAndScales = tuple[np.ndarray, np.ndarray]

Scheme = Literal["sign", "qsgd"]

_BLOCK_ELEMENTS = 1 << 16


@dataclass(frozen=True)
class Quantizer:
    """Encoder and decoder for sign or QSGD quantization of a vector of `n` elements.

    Args:
        n: Length of the vector.
        scheme: "sign" or "qsgd".
        bits: Bits per element; 1 for "sign", else 2, 4 or 8.
        chunk: Number of elements that share a scale, a multiple of 32.
        unbiased: With "qsgd", use the unbiased scale instead of the least-squares one.
    """

    n: int
    scheme: Scheme
    bits: int
    chunk: int
    unbiased: bool = False

    @property
    def n_chunks(self) -> int:
        """Number of chunks of the vector, each with its own scale; the last may be shorter."""
        return math.ceil(self.n / self.chunk)

    @property
    def padded_length(self) -> int:
        """Length of the vector rounded up to full chunks, as it is encoded and decoded."""
        return self.n_chunks * self.chunk

    @property
    def message_bytes(self) -> int:
        """Size in bytes of the quantized vector: 4 per chunk, and `bits` / 8 per padded element."""
        return 4 * self.n_chunks + self.padded_length * self.bits // 8

    @property
    def max_quantization_level(self) -> int:
        """The largest integer to which an element's magnitude is quantized; s in the QSGD paper."""
        return 1 if self.bits == 1 else 2 ** (self.bits - 1) - 1

    def cache_sized_chunk_ranges(self) -> list[range]:
        """Split the vector's quantization chunks into ranges that each fit in the CPU cache."""
        step = max(1, _BLOCK_ELEMENTS // self.chunk)
        starts = range(0, self.n_chunks, step)
        return [range(start, min(start + step, self.n_chunks)) for start in starts]

    def chunks_to_element_slice(self, chunks: range) -> slice:
        """Return the slice of vector elements that a range of chunks covers."""
        return slice(chunks.start * self.chunk, chunks.stop * self.chunk)

    def view_chunk_scales(self, message: np.ndarray) -> np.ndarray:
        """Return a float32 view of the scale factors, one per chunk, in a quantized byte buffer."""
        return message[: 4 * self.n_chunks].view(np.float32)

    def encode(self, x_N: np.ndarray, message: np.ndarray, rng: np.random.Generator) -> None:
        """Quantize a vector into `message`.

        Args:
            x_N: float32, `padded_length` elements, finite; those beyond `n` are 0.
            message: uint8, `message_bytes` long.
            rng: Generates the `padded_length` uniform numbers of "qsgd".
        """
        scales = self.view_chunk_scales(message)
        for chunks in self.cache_sized_chunk_ranges():
            x_CK = x_N[self.chunks_to_element_slice(chunks)].reshape(-1, self.chunk)
            if self.scheme == "sign":
                codes, scale_C = self._quantize_sign(x_CK, chunks)
            else:
                codes, scale_C = self._quantize_qsgd(x_CK, rng)
            scales[chunks.start : chunks.stop] = scale_C
            self._pack_codes(codes, self._view_packed_codes(message, chunks))

    def decode_block(self, message: np.ndarray, chunks: range, out_N: np.ndarray) -> None:
        """Decode one block of a quantized message into `out_N`.

        Args:
            message: A message from `encode`.
            chunks: One of the ranges from `cache_sized_chunk_ranges`.
            out_N: float32 buffer for the block's elements; those beyond `n` become 0.
        """
        packed = self._view_packed_codes(message, chunks)
        level_of_code: np.ndarray
        if self.bits == 1:
            level_of_code = np.array([-1, 1], np.float32)
        else:
            level_of_code = np.arange(2**self.bits, dtype=np.float32) - self.max_quantization_level
        codes = np.empty((8 // self.bits, len(packed)), np.uint8)
        for place, stretch in enumerate(codes):
            np.right_shift(packed, self.bits * place, out=stretch)
        np.bitwise_and(codes, 2**self.bits - 1, out=codes)
        level_of_code.take(codes.reshape(-1), out=out_N, mode="clip")
        out_CK = out_N.reshape(-1, self.chunk)
        out_CK *= self.view_chunk_scales(message)[chunks.start : chunks.stop, None]
        out_N[max(0, self.n - chunks.start * self.chunk) :] = 0.0

    def decode_and_sum(
        self, messages: np.ndarray, total_N: np.ndarray, local_rank: int, acc_N: np.ndarray
    ) -> bool:
        """Dequantize the all-gathered gradients of all ranks, and sum them in rank order.

        This rank's dequantized gradient is also subtracted from `acc_N`, which leaves its rounding
        error there for error feedback.

        Args:
            messages: (ranks, `message_bytes`).
            total_N: float32, `padded_length` elements; receives the sum.
            local_rank: The row of this rank's message.
            acc_N: float32, `padded_length` elements; the vector that this rank encoded.

        Returns:
            False if the sum could overflow float32; then nothing was changed.
        """
        bound_C = np.zeros(self.n_chunks)
        for message in messages:
            bound_C += self.view_chunk_scales(message)
        # The comparison is negated so that a NaN also counts as an overflow.
        if not (bound_C * self.max_quantization_level < float(np.finfo(np.float32).max)).all():
            return False
        for chunks in self.cache_sized_chunk_ranges():
            where = self.chunks_to_element_slice(chunks)
            read_N = np.empty(where.stop - where.start, np.float32)
            total_N[where] = 0.0
            for rank, message in enumerate(messages):
                self.decode_block(message, chunks, read_N)
                total_N[where] += read_N
                if rank == local_rank:
                    acc_N[where] -= read_N
        return True

    def _quantize_sign(self, x_CK: np.ndarray, chunks: range) -> _CodesAndScales:
        counts = np.full(len(x_CK), self.chunk, np.float32)
        if chunks.stop == self.n_chunks:
            # The last chunk's padding does not count toward its mean.
            counts[-1] = self.n - (self.n_chunks - 1) * self.chunk
        with np.errstate(over="ignore"):  # every receiver detects an infinite scale
            scale_C = np.abs(x_CK).sum(axis=1) / counts
        return (x_CK >= 0).view(np.uint8), scale_C

    def _quantize_qsgd(self, x_CK: np.ndarray, rng: np.random.Generator) -> _CodesAndScales:
        max_level = np.float32(self.max_quantization_level)
        magnitude_CK = np.abs(x_CK)
        norm_C = magnitude_CK.max(axis=1)
        magnitude_CK /= np.where(norm_C > 0, norm_C, np.float32(1))[:, None]
        magnitude_CK *= max_level
        level_CK = rng.random(x_CK.shape, np.float32)
        level_CK += magnitude_CK
        # The sum may round up to the next integer.
        np.minimum(np.floor(level_CK, out=level_CK), max_level, out=level_CK)
        scale_C = norm_C / max_level
        if not self.unbiased:
            # The least-squares scale: <x, level> / <level, level>.
            length_C = np.einsum("ck,ck->c", level_CK, level_CK)
            along_C = np.einsum("ck,ck->c", level_CK, magnitude_CK)
            scale_C *= along_C / np.maximum(length_C, np.float32(1))
        np.copysign(level_CK, x_CK, out=level_CK)
        level_CK += max_level
        return level_CK.astype(np.uint8), scale_C

    def _view_packed_codes(self, message: np.ndarray, chunks: range) -> np.ndarray:
        """Return the bytes of a quantized message that hold the bit-packed values of `chunks`."""
        entries = self.chunks_to_element_slice(chunks)
        packed = message[4 * self.n_chunks :]
        return packed[entries.start * self.bits // 8 : entries.stop * self.bits // 8]

    def _pack_codes(self, codes_CK: np.ndarray, packed: np.ndarray) -> None:
        stretches = codes_CK.reshape(8 // self.bits, -1)
        packed[:] = stretches[0]
        for place, stretch in enumerate(stretches[1:], start=1):
            packed |= stretch << np.uint8(self.bits * place)
