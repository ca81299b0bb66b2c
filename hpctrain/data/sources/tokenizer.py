"""Tokenizes text files with a Hugging Face tokenizer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.file_io import DecompressingReader
from hpctrain.errors import BackendError, DataError

_CHUNK_BYTES = 1 << 20
"""The bytes of text per tokenizer call. A tokenizer needs about 100 times that much memory."""

OFFLINE_ADVICE = (
    "Check the name or folder. For nodes without internet, fill Hugging Face's cache first, with "
    "`hpctrain check CONFIG.toml --ranks 1` on a login node where HF_HUB_OFFLINE is not set"
)


def load_tokenizer(name: str, origin: str = "data.tokenizer", **arguments: Any) -> Any:
    """Load a tokenizer from a folder, from Hugging Face's cache or from its hub.

    `origin` says in messages where the name is from, and `arguments` go to `from_pretrained`.

    Raises:
        BackendError: transformers is not installed.
        DataError: there is no such tokenizer.
    """
    try:
        transformers = import_module("transformers")
    except ImportError:
        raise BackendError(f"{origin} needs transformers: pip install transformers") from None
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            name, **{"trust_remote_code": False} | arguments
        )
    except (OSError, ValueError) as error:
        raise DataError(
            f'{origin} = "{name}" cannot be loaded: {error}\n{OFFLINE_ADVICE}'
        ) from error
    # For a folder with a model but no tokenizer, transformers makes one without a vocabulary.
    if len(tokenizer) <= len(tokenizer.all_special_tokens):
        raise DataError(f'{origin} = "{name}" has no vocabulary. {OFFLINE_ADVICE}')
    return tokenizer


def vocabulary_size(tokenizer: Any) -> int:
    """Return the tokenizer's vocabulary size: its largest token id plus one."""
    return int(max(tokenizer.get_vocab().values())) + 1


@dataclass
class TokenizedText:
    """The token ids of a text file, held as a list of chunks."""

    path: Path
    chunks: list[np.ndarray]
    count: int

    @classmethod
    def read(cls, path: Path, tokenizer: Any) -> TokenizedText:
        """Tokenize a file as one running text, without adding special tokens.

        Raises:
            DataError: the file is corrupt or no Unicode text.
        """
        pieces = [
            np.array(tokenizer.encode(text, add_special_tokens=False, verbose=False), np.uint32)
            for text in iter_text_chunks(path)
        ]
        return cls(path, pieces, sum(map(len, pieces)))

    def iter_and_free_chunks(self) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the text's token ids chunk by chunk, freeing each chunk; it works only once.

        Each item is (position in the text, token ids).
        """
        position = 0
        while self.chunks:
            piece = self.chunks.pop(0)
            yield position, piece
            position += len(piece)


def iter_text_chunks(path: Path) -> Iterator[str]:
    """Yield a file's text in chunks that end after a newline, or else before a space."""
    rest = ""
    with DecompressingReader(path) as stream:
        for block, following in pairwise(chain(stream.iter_text(_CHUNK_BYTES), [""])):
            text = rest + block
            end = len(text)
            if following and "\n" in text:
                end = text.rfind("\n") + 1
            elif following and text.rfind(" ") > 0:
                end = text.rfind(" ")
            yield text[:end]
            rest = text[end:]
