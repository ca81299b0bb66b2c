"""Byte- and character-level text corpora, and the token windows for language modeling."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.data.file_io import DecompressingReader, check_memmap_not_truncated, strip_bom
from hpctrain.data.sources.token_shards import TokenShards
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from torch import Tensor

_CODE_POINTS = 0x110000


@dataclass
class ChunkedTextCorpus:
    """A text file for byte- or character-level language modeling, held in memory as chunks.

    The chunks are freed one by one as they are converted to token ids.
    """

    path: Path
    by_character: bool
    chunks: list[bytes]
    """The file's bytes; at character level, whole characters in UTF-8."""
    count: int = 0
    """Number of tokens: bytes or characters."""
    first_position: dict[int, int] = field(default_factory=dict)
    """Position of the first occurrence of each code point; only at character level."""

    @classmethod
    def read(cls, path: Path, *, by_character: bool) -> ChunkedTextCorpus:
        """Read and decompress a text file, count its tokens and collect its characters.

        Raises:
            DataError: the file is corrupt, or no Unicode text where characters are asked for.
        """
        with DecompressingReader(path) as stream:
            if by_character:
                chunks = [text.encode() for text in stream.iter_text()]
            elif chunks := list(stream.iter_chunks()):
                strip_bom(path, chunks[0])  # only to refuse UTF-16: the bytes stay as they are
        corpus = cls(path, by_character, chunks)
        present = np.zeros(_CODE_POINTS if by_character else 0, bool)
        for codes in corpus._decode_chunks(corpus.chunks):
            if by_character:
                before = present.copy()
                present[codes] = True
                for new in np.flatnonzero(present & ~before).tolist():
                    corpus.first_position[new] = corpus.count + int(np.argmax(codes == new))
            corpus.count += len(codes)
        return corpus

    def unique_chars_in_range(self, start: int, stop: int) -> set[int]:
        """Return the distinct Unicode code points in a range of the text.

        Call it before `iter_and_free_chunks`, which frees the text.
        """
        points: set[int] = set()
        position = 0
        for codes in self._decode_chunks(self.chunks):
            part = codes[max(start - position, 0) : max(stop - position, 0)]
            points |= set(np.unique(part).tolist())
            position += len(codes)
        return points

    def iter_and_free_chunks(self) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the text chunk by chunk, freeing each chunk afterwards; it works only once.

        Each item is (position in the text, array of bytes or Unicode code points).
        """
        position = 0
        for codes in self._decode_chunks(_pop_chunks_in_order(self.chunks)):
            yield position, codes
            position += len(codes)

    def _decode_chunks(self, chunks: Iterator[bytes] | list[bytes]) -> Iterator[np.ndarray]:
        """Convert each chunk of text to an array of bytes (uint8) or code points (uint32)."""
        for chunk in chunks:
            if not self.by_character or chunk.isascii():
                yield np.frombuffer(chunk, np.uint8)
            else:
                yield np.frombuffer(chunk.decode().encode("utf-32-le"), np.uint32)


class CharVocabulary:
    """A lookup table from Unicode code points to token ids, for character-level models."""

    def __init__(self, vocabulary: list[int]) -> None:
        self._tokens = np.full(_CODE_POINTS, -1, np.int32)
        self._tokens[vocabulary] = np.arange(len(vocabulary))

    def encode(self, codes: np.ndarray, path: Path, position: int) -> np.ndarray:
        """Map an array of code points to int32 token ids.

        Raises:
            DataError: a character is not in the vocabulary; names it and its position.
        """
        tokens: np.ndarray = self._tokens[codes]
        if len(unknown := np.flatnonzero(tokens < 0)):
            code = int(codes[unknown[0]])
            raise DataError(
                f"{path}: character {chr(code)!r} (U+{code:04X}) at character "
                f"{position + int(unknown[0])} does not occur in the training text, so the model "
                'has no token for it; take it out, or use data.tokens = "byte"'
            )
        return tokens


@dataclass(frozen=True)
class TokenWindowDataset:
    """A language-modeling dataset that cuts a text into non-overlapping windows of tokens.

    It implements the `Samples` protocol for next-token prediction.

    With a shift seed, the first window of epoch e starts at a random place of the first `context`
    tokens, so that every epoch cuts the text elsewhere; window i starts i·context later. Inputs are
    a window's tokens, targets the tokens one place further on.

    Args:
        tokens: (n,) unsigned integers.
        context: tokens in a window.
        shift_seed: None = all epochs cut at multiples of `context`.
        vocabulary_size: If given, every batch is checked for ids beyond it.
    """

    tokens: np.ndarray | TokenShards
    context: int
    shift_seed: int | None = None
    vocabulary_size: int | None = None

    def __len__(self) -> int:
        # The last target needs one more token, and the shift skips up to context - 1.
        spare = 1 if self.shift_seed is None else self.context
        return max(0, (len(self.tokens) - spare) // self.context)

    @property
    def nbytes(self) -> int:
        """Size of the token array, in bytes."""
        return self.tokens.nbytes

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        starts_B = self.first_window_offset(epoch) + indices.astype(np.int64) * self.context
        tokens_BT = self._read_windows(starts_B)
        inputs_BT = tokens_BT[:, :-1].astype(np.int64, order="C")
        targets_BT = tokens_BT[:, 1:].astype(np.int64, order="C")
        return torch.from_numpy(inputs_BT), torch.from_numpy(targets_BT)

    def _read_windows(self, starts_B: np.ndarray) -> np.ndarray:
        """Return the checked (B, context + 1) tokens that begin at these positions."""
        length = self.context + 1
        if isinstance(self.tokens, np.ndarray):
            check_memmap_not_truncated(self.tokens)
            windows = np.lib.stride_tricks.sliding_window_view(self.tokens, length)
            tokens_BT: np.ndarray = windows[starts_B]
            self.check_ids(tokens_BT, self.tokens)
            return tokens_BT
        tokens_BT = np.empty((len(starts_B), length), np.uint32)
        for row, start in enumerate(starts_B.tolist()):
            filled = 0
            for piece in self.tokens.iter_pieces(start, start + length):
                self.check_ids(piece, source=piece)
                tokens_BT[row, filled : filled + len(piece)] = piece
                filled += len(piece)
        return tokens_BT

    def check_ids(self, tokens: np.ndarray, source: np.ndarray) -> None:
        """Raise `DataError` if a token id lies beyond the vocabulary.

        On a GPU, such an id would cause an obscure device-side error. The message names the file
        behind the memory-mapped array `source`.
        """
        if self.vocabulary_size and (largest := int(tokens.max(initial=0))) >= self.vocabulary_size:
            raise DataError(
                f"{getattr(source, 'filename', 'the data')}: holds the token id {largest}, "
                f"but the vocabulary has {self.vocabulary_size} tokens; check data.tokens and "
                "data.vocabulary_size or data.tokenizer"
            )

    def labels(self) -> np.ndarray | None:
        return None

    def first_window_offset(self, epoch: int) -> int:
        """Return the token at which an epoch's first training sequence starts.

        It is random, from 0 to context - 1, so that each epoch cuts the text at different places.
        """
        if self.shift_seed is None:
            return 0
        rng = make_seeded_generator(RngPurpose.SHIFT, self.shift_seed, epoch)
        return int(rng.integers(self.context))

    @staticmethod
    def tokens_for_windows(windows: int, context: int, *, shifted: bool) -> int:
        """Return how many tokens a text needs for exactly `windows` sequences of `context`."""
        return windows * context + (context if shifted else 1)


def _pop_chunks_in_order(chunks: list[bytes]) -> Iterator[bytes]:
    """Yield a list's chunks in order, removing each so that it can be freed."""
    chunks.reverse()
    while chunks:
        yield chunks.pop()
