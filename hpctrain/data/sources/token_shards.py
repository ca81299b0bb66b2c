"""Joins the files of token ids that a pattern such as `ids*.bin` matches into one sequence."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.file_io import check_memmap_not_truncated
from hpctrain.data.file_patterns import base_folder, list_matches
from hpctrain.data.required_files import find_required_files
from hpctrain.data.sources.token_id_file import MappedTokenFile, open_token_id_file
from hpctrain.data.sources.tokenizer import load_tokenizer, vocabulary_size
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.data.config import Text

_MAX_OPEN_SHARDS = 64
_FULLY_CHECKED_SHARDS = 16


def inspect_token_shards(config: Text) -> dict[str, Any]:
    """List and check the files of token ids.

    Returns:
        The vocabulary's size as "n_tokens". As "shards", the fields of each `MappedTokenFile` of
        "train" and "test", with a path that is relative to the pattern's base folder.

    Raises:
        DataError: A file is missing or unreadable, or does not hold the configured ids.
    """
    n_tokens = config.vocabulary_size
    if n_tokens is None:
        assert config.tokenizer is not None
        n_tokens = vocabulary_size(load_tokenizer(config.tokenizer))
    shards: dict[str, list[Any]] = {}
    for key, pattern in find_required_files(config).items():
        folder = base_folder(pattern)
        shards[key] = []
        for index, name in enumerate(list_matches(pattern)):
            quick = index >= _FULLY_CHECKED_SHARDS
            file = open_token_id_file(folder / name, config.tokens, n_tokens, quick=quick)
            shards[key].append([name, file.count, file.dtype, file.offset])
    return {"n_tokens": n_tokens, "shards": shards}


class TokenShards:
    """The tokens from `start` to `stop` of several joined files, which are mapped on demand.

    Thread-safe: a file that leaves the cache is closed only when no reader has a view of it.
    """

    def __init__(self, files: Sequence[MappedTokenFile], start: int, stop: int) -> None:
        self._files = files
        # The position of each file's first token, counted from `start`, so it may be negative.
        self._starts = list(accumulate((file.count for file in files), initial=-start))
        self._length = stop - start
        self._map_file = lru_cache(_MAX_OPEN_SHARDS)(_map_token_file)
        self.nbytes = self._length * np.dtype(files[0].dtype).itemsize

    def __len__(self) -> int:
        return self._length

    def iter_pieces(self, start: int, stop: int) -> Iterator[np.ndarray]:
        """Yield a range of the tokens, as one view for each file that it touches."""
        stop = min(stop, self._length)
        while start < stop:
            index = bisect_right(self._starts, start) - 1
            tokens_N = self._map_file(self._files[index])
            check_memmap_not_truncated(tokens_N)
            first = self._starts[index]
            piece: Any = tokens_N[start - first : stop - first]
            # A memmap slice inherits its parent's `offset`, but `check_memmap_not_truncated` needs
            # the offset of the slice itself.
            piece.offset += (start - first) * piece.itemsize
            yield piece
            start = self._starts[index + 1]


def _map_token_file(file: MappedTokenFile) -> np.ndarray:
    """Map the (N,) tokens of a file into memory, or raise `DataError`."""
    try:
        return np.memmap(file.path, file.dtype, "r", file.offset, (file.count,))
    except (OSError, ValueError) as error:
        raise DataError(
            f"{file.path}: held {file.count:,} tokens at the start, but they cannot be read: "
            f"{error}. Keep the file unchanged and readable on all nodes until the run has ended"
        ) from None
