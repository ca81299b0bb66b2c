"""Encodes and decodes all peers' sparse messages at once, one per row of a matrix.

This is the reference for all formats.

The wire format is that of `sparse_codec.py`. Shapes are static, so the host reads nothing back, and
the number of operations does not depend on the number of messages. The device writes the body of a
message, its element count, its scale and whether its values are finite. The host adds the rest of
the header (`seal_messages`) and validates the received messages (`validate_messages`).

Shapes: M messages, C elements of capacity, B bytes, J index blocks.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from hpctrain.compress.topk import compact_formats
from hpctrain.compress.topk.select_rows import SparseRows
from hpctrain.compress.topk.sparse_codec import (
    BLOCK_BITS,
    COUNT_WORD,
    FINITE_WORD,
    SCALE_WORD,
    SparseEncoding,
)

_BLOCK = 1 << BLOCK_BITS
_EXPONENT_MASK = 0x7F800000
"""The exponent bits of a float32. Keeping only these rounds down to a power of two."""
_INDEX_DTYPES = {"uint32": torch.int32, "block16": torch.int16}
_VALUE_DTYPES = {"float32": torch.float32, "float16": torch.float16, "bfloat16": torch.bfloat16}


class BatchedSparseCodec:
    """Converts between `SparseRows` and (M, B) uint8 messages on any device.

    Args:
        n: Length of the dense vector.
        capacity: Maximum number of elements in a message, at most `n`.
        coding: The wire formats of indices and values.
    """

    def __init__(self, n: int, capacity: int, coding: SparseEncoding) -> None:
        self.n = n
        self.capacity = capacity
        self.coding = coding
        self.nbytes = coding.message_nbytes(n, capacity)
        self.sections = coding.message_sections(n, capacity)
        self._counts, self._indices, self._values = self.sections

    def encode(self, rows: SparseRows) -> tuple[Tensor, Tensor]:
        """Return one message per row, and the (M, C) values as the receivers will decode them."""
        values_MC = rows.values_MC
        messages_MB = values_MC.new_zeros((len(values_MC), self.nbytes), dtype=torch.uint8)
        counts_M1 = rows.valid_MC.sum(1, keepdim=True)
        largest_M1 = torch.linalg.vector_norm(values_MC, math.inf, dim=1, keepdim=True)
        _header_word(messages_MB, COUNT_WORD).copy_(counts_M1)
        _header_word(messages_MB, FINITE_WORD).copy_(largest_M1 < math.inf)
        if self.coding.index != "none":
            self._encode_indices(rows, messages_MB)
        if self.coding.value == "log4":
            section = messages_MB[:, self._values]
            ranges_M1 = compact_formats.encode_values(values_MC, rows.valid_MC, section)
            _header_word(messages_MB, SCALE_WORD).copy_(ranges_M1)
        elif self.coding.value != "none":
            self._encode_values(values_MC, counts_M1, largest_M1, messages_MB)
        return messages_MB, self._decode_values(messages_MB, rows.valid_MC)

    def decode(self, messages_MB: Tensor) -> SparseRows:
        """Return the elements of validated messages.

        Each padding element gets its column number as its index, so that a scatter does not write
        all padding to the same address.
        """
        columns_C = torch.arange(self.capacity, device=messages_MB.device)
        indices_MC = columns_C.expand(len(messages_MB), -1)
        valid_MC = columns_C < _header_word(messages_MB, COUNT_WORD)
        if self.coding.index != "none":
            indices_MC = self._decode_indices(messages_MB, indices_MC).where(valid_MC, columns_C)
        return SparseRows(indices_MC, self._decode_values(messages_MB, valid_MC), valid_MC)

    def _encode_indices(self, rows: SparseRows, messages_MB: Tensor) -> None:
        if self.coding.index == "elias_fano":
            sections = messages_MB[:, self._counts], messages_MB[:, self._indices]
            compact_formats.encode_indices(rows.indices_MC, rows.valid_MC, *sections)
            return
        # The conversion to a narrower integer keeps the low bits.
        section = messages_MB[:, self._indices].view(_INDEX_DTYPES[self.coding.index])
        section.copy_(rows.indices_MC * rows.valid_MC)
        if self.coding.index == "block16":
            counts_MJ = messages_MB[:, self._counts].view(torch.int32)
            end = counts_MJ.shape[1] * _BLOCK
            edges = torch.arange(0, end + 1, _BLOCK, device=messages_MB.device)
            edges = edges.expand(len(messages_MB), -1).contiguous()
            # Padding is moved past the last block, so that no block counts it.
            firsts = torch.searchsorted(rows.indices_MC.where(rows.valid_MC, end), edges)
            counts_MJ.copy_(firsts.diff())

    def _decode_indices(self, messages_MB: Tensor, columns_MC: Tensor) -> Tensor:
        if self.coding.index == "elias_fano":
            sections = messages_MB[:, self._counts], messages_MB[:, self._indices]
            return compact_formats.decode_indices(*sections, columns_MC)
        # The indices are read as signed integers; the masks below make them unsigned again.
        signed_MC = messages_MB[:, self._indices].view(_INDEX_DTYPES[self.coding.index]).long()
        if self.coding.index == "uint32":
            return signed_MC.bitwise_and_(0xFFFFFFFF)
        ends_MJ = messages_MB[:, self._counts].view(torch.int32).cumsum(1)
        blocks_MC = torch.searchsorted(ends_MJ, columns_MC.contiguous(), right=True)
        return signed_MC.bitwise_and_(_BLOCK - 1).add_(blocks_MC, alpha=_BLOCK)

    def _encode_values(
        self, values_MC: Tensor, counts_M1: Tensor, largest_M1: Tensor, messages_MB: Tensor
    ) -> None:
        section = messages_MB[:, self._values]
        scales_M1 = _header_word(messages_MB, SCALE_WORD, torch.float32)
        if self.coding.value == "sign":
            sums_M1 = values_MC.abs().sum(1, keepdim=True, dtype=torch.float64)
            scales_M1.copy_(sums_M1 / counts_M1.clamp(min=1))
            section.copy_(compact_formats.pack_bits(values_MC < 0.0))
            return
        if self.coding.value == "float16":
            # A power of two scales without rounding; 2^15 stays below float16's maximum, 65504.
            # Both the scale and its inverse must fit into float32.
            powers_M1 = (largest_M1.view(torch.int32) & _EXPONENT_MASK).view(torch.float32)
            scales_M1.copy_(powers_M1.mul_(2.0**-14).clamp_(2.0**-120, 2.0**120))
            values_MC = values_MC / scales_M1
        section.view(_VALUE_DTYPES[self.coding.value]).copy_(values_MC)

    def _decode_values(self, messages_MB: Tensor, valid_MC: Tensor) -> Tensor:
        if self.coding.value == "none":
            return torch.zeros_like(valid_MC, dtype=torch.float32)
        section = messages_MB[:, self._values]
        scales_M1 = _header_word(messages_MB, SCALE_WORD, torch.float32)
        if self.coding.value == "sign":
            is_negative_MC = compact_formats.unpack_bits(section)[:, : self.capacity]
            values_MC = torch.where(is_negative_MC, -scales_M1, scales_M1)
        elif self.coding.value == "log4":
            ranges_M1 = scales_M1.view(torch.int32)
            values_MC = compact_formats.decode_values(section, ranges_M1, self.capacity)
        elif self.coding.value == "float16":
            values_MC = section.view(torch.float16) * scales_M1
        else:
            values_MC = section.view(_VALUE_DTYPES[self.coding.value]).float()
        return values_MC.where(valid_MC, 0.0)


def _header_word(messages_MB: Tensor, word: int, dtype: torch.dtype = torch.int32) -> Tensor:
    """Return an (M, 1) view of one 32-bit field of all headers."""
    return messages_MB.view(dtype).narrow(1, word, 1)
