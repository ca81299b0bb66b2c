"""Language modelling over a text file, by bytes, by characters or by the tokens of a tokenizer.

A plain file taken by bytes is mapped into memory; the system reads what is used, and all ranks of a
node share it. Other texts are unpacked and encoded once per node into shared memory.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.file_io import Stream, is_packed, without_mark
from hpctrain.data.shared_memory import Survey, load_once
from hpctrain.data.sources.base import at_most
from hpctrain.data.sources.corpus import Codebook, Corpus, TextSamples
from hpctrain.data.sources.tokenizer import TokenizedText, load_tokenizer, vocabulary_size
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Text

_SHARE = 0.1
"""Held out when neither `test` nor `test_fraction` is given."""


def load(table: Text, node: Communicator, seed: int) -> DataSets:
    """Collective over the node.

    Raises:
        DataError: a file is missing, corrupt, too short or not UTF-8, or the held-out text has
            a character that the training text lacks.
    """
    shared = load_once(node, lambda: _survey(table))
    parts = {}
    for split in ("train", "test"):
        if split in shared.arrays:
            parts[split] = shared.arrays[split]
        else:
            path, start, stop = shared.facts["mapped"][split]
            parts[split] = np.memmap(path, np.uint8, "r", start, (stop - start,))
    spec = Spec("language", (table.context,), "int64", shared.facts["n_tokens"])
    return DataSets(
        TextSamples(parts["train"], table.context, seed),
        TextSamples(parts["test"], table.context),
        spec,
        windows=shared.windows,
    )


def _survey(table: Text) -> Survey:
    paths = table.files()
    tokenizer = load_tokenizer(table.tokenizer) if table.tokenizer else None
    train = _open(table, paths["train"], tokenizer)
    test = _open(table, paths["test"], tokenizer) if table.test else None
    parts = {
        "train": _cut(table, "train", train, 0, train.count if test else _border(table, train)),
        "test": _cut(table, "test", test, 0, test.count)
        if test
        else _cut(table, "test", train, _border(table, train), train.count),
    }
    n_tokens, vocabulary = 256, None
    held = parts["test"]
    if isinstance(train, Corpus) and isinstance(held.file, Corpus) and table.tokens == "char":
        stop = parts["train"].stop
        known = {code for code, first in train.first_seen.items() if first < stop}
        if len(known) < len(train.first_seen):  # some stand behind the part that is taken
            known |= train.first_seen.keys() & held.file.within(held.start, held.stop)
        vocabulary = sorted(known)
        n_tokens = len(vocabulary)
    if n_tokens > 2**16:
        raise DataError(f"{train.path}: {n_tokens} distinct characters; at most 65536 can be")
    if tokenizer is not None:
        n_tokens = vocabulary_size(tokenizer)
    dtype = np.min_scalar_type(n_tokens - 1)
    mapped, shapes = {}, {}
    for split, part in parts.items():
        if isinstance(part.file, _Plain):
            mapped[split] = [str(part.file.path), part.start, part.stop]
        else:
            shapes[split] = ((part.stop - part.start,), dtype)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        codebook = Codebook(vocabulary) if vocabulary is not None else None
        for corpus in (train, test):
            if isinstance(corpus, Corpus | TokenizedText):
                mine = [
                    (arrays[split], part) for split, part in parts.items() if part.file is corpus
                ]
                _encode(corpus, codebook, mine)
        return {}

    return Survey(shapes, fill, {"mapped": mapped, "n_tokens": n_tokens})


def _open(table: Text, path: Path, tokenizer: Any) -> _File:
    if tokenizer is not None:
        return TokenizedText.read(path, tokenizer)
    if table.tokens == "char" or is_packed(path):
        return Corpus.read(path, by_character=table.tokens == "char")
    with Stream(path) as stream:
        without_mark(path, stream.read(4))  # says now, with its name, if it cannot be read
    return _Plain(path, path.stat().st_size)


def _border(table: Text, file: _File) -> int:
    fraction = _SHARE if table.test_fraction is None else table.test_fraction
    return file.count - int(file.count * fraction)


def _cut(table: Text, split: str, file: _File, start: int, stop: int) -> _Part:
    """The part of a file that a split takes, as far as its limit lets it."""
    limit = table.limit_train if split == "train" else table.limit_test
    if limit is not None:
        shifted = split == "train"
        wanted = TextSamples.tokens_for(limit, table.context, shifted=shifted)
        stop = start + at_most(stop - start, wanted)
    least = TextSamples.tokens_for(1, table.context, shifted=split == "train")
    if stop - start < least:
        unit = "token" if table.tokenizer else table.tokens
        raise DataError(
            f"{file.path}: {stop - start} {unit}s for the {split} part; one window with "
            f"data.context = {table.context} needs {least}. Use a longer text or a shorter "
            "context"
        )
    return _Part(file, start, stop)


@dataclass(frozen=True)
class _Plain:
    """An uncompressed file that is taken by bytes: mapped, not read."""

    path: Path
    count: int


_File = _Plain | Corpus | TokenizedText


@dataclass(frozen=True)
class _Part:
    file: _File
    start: int
    stop: int


def _encode(
    corpus: Corpus | TokenizedText,
    codebook: Codebook | None,
    targets: list[tuple[np.ndarray, _Part]],
) -> None:
    """Write the tokens of each part into its array, letting the text go piece by piece."""
    for place, codes in corpus.release():
        for array, part in targets:
            first, last = max(part.start, place), min(part.stop, place + len(codes))
            if first < last:
                piece = codes[first - place : last - place]
                tokens = piece if codebook is None else codebook.encode(piece, corpus.path, first)
                array[first - part.start : last - part.start] = tokens
