"""Loads a text file for language modeling, as bytes, characters, tokenizer tokens or token ids.

A file of token ids, or a plain file taken by bytes, is mapped into memory; the system reads what is
used, and all ranks of a node share it. Other texts are unpacked and encoded once per node into
shared memory.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.file_io import DataSearchPath, DecompressingReader, is_compressed, strip_bom
from hpctrain.data.required_files import find_required_files
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources.text_corpus import CharVocabulary, ChunkedTextCorpus, TokenWindowDataset
from hpctrain.data.sources.token_id_file import MappedTokenFile, looks_like_token_ids
from hpctrain.data.sources.token_shards import TokenShards
from hpctrain.data.sources.tokenizer import TokenizedText, load_tokenizer, vocabulary_size
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Text

_TEST_FRACTION = 0.1
"""The validation fraction if neither `test` nor `test_fraction` is given."""
_CHECKED_AT_START = 1 << 20
"""The number of token ids that are compared with the vocabulary before training."""


def load_text_dataset(config: Text, node: Communicator, seed: int) -> DataSets:
    """Load the training and validation text as fixed-length sequences of tokens.

    Collective over the node.

    Raises:
        DataError: a file is missing, corrupt, too short or no Unicode text, or the validation text
            has a character that the training text lacks.
    """
    if config.has_token_ids:
        return _load_token_ids(config, node, seed)
    shared = load_into_shared_memory(node, lambda: _plan_token_arrays(config))
    parts = {}
    for split in ("train", "test"):
        if split in shared.arrays:
            parts[split] = shared.arrays[split]
        else:
            path, dtype, offset, count = shared.metadata["mapped"][split]
            parts[split] = np.memmap(path, dtype, "r", offset, (count,))
    spec = Spec("language", (config.context,), "int64", shared.metadata["n_tokens"])
    train = TokenWindowDataset(parts["train"], config.context, seed)
    test = TokenWindowDataset(parts["test"], config.context)
    return DataSets(train, test, spec, windows=shared.windows, hint=shared.metadata["hint"])


def _load_token_ids(config: Text, node: Communicator, seed: int) -> DataSets:
    """Open the files of token ids that rank 0 has inspected. Collective over the node."""
    inspection = config.inspection
    n_tokens = inspection["n_tokens"]
    texts = {}
    for key, shards in inspection["shards"].items():
        pattern = getattr(config, key)
        first_name, *_ = shards[0]
        folder = DataSearchPath.resolve(config.root).find_base_folder(pattern, first_name)
        files = [MappedTokenFile(folder / name, *layout) for name, *layout in shards]
        texts[key] = _JoinedFiles(Path(pattern), sum(file.count for file in files), files)
    datasets = {}
    for split, part in _split_tokens(config, texts["train"], texts.get("test")).items():
        assert isinstance(part.file, _JoinedFiles)
        joined = TokenShards(part.file.files, part.start, part.stop)
        first_piece = next(joined.iter_pieces(0, len(joined)))
        # Within a single file, a batch is read in one operation.
        tokens = first_piece if len(first_piece) == len(joined) else joined
        shift_seed = seed if split == "train" else None
        datasets[split] = TokenWindowDataset(tokens, config.context, shift_seed, n_tokens)
        datasets[split].check_ids(first_piece[:_CHECKED_AT_START], first_piece)
    spec = Spec("language", (config.context,), "int64", n_tokens)
    hint = _hint_at_token_type(config, texts["train"], n_tokens)
    return DataSets(datasets["train"], datasets["test"], spec, hint=hint)


def _plan_token_arrays(config: Text) -> ArrayLoadPlan:
    """Open the text files and build the vocabulary, ready for loading into shared memory.

    Returns the shapes of the token arrays to allocate, and a function that fills them.
    """
    paths = find_required_files(config)
    tokenizer = load_tokenizer(config.tokenizer) if config.tokenizer else None
    train = _open_text_file(config, paths["train"], tokenizer)
    test = _open_text_file(config, paths["test"], tokenizer) if config.test else None
    parts = _split_tokens(config, train, test)
    n_tokens = 256  # for bytes; characters and a tokenizer set their own number below
    vocabulary = None
    valid = parts["test"]
    file = valid.file
    by_char = config.tokens == "char"
    if by_char and isinstance(train, ChunkedTextCorpus) and isinstance(file, ChunkedTextCorpus):
        stop = parts["train"].stop
        known = {code for code, first in train.first_position.items() if first < stop}
        # Some characters first occur after the training range.
        if len(known) < len(train.first_position):
            in_test = file.unique_chars_in_range(valid.start, valid.stop)
            known |= train.first_position.keys() & in_test
        vocabulary = sorted(known)
        n_tokens = len(vocabulary)
    if n_tokens > 2**16:
        raise DataError(f"{train.path}: {n_tokens} distinct characters; the limit is 65536")
    if tokenizer is not None:
        n_tokens = vocabulary_size(tokenizer)
    dtype = np.min_scalar_type(n_tokens - 1)
    mapped = {}
    shapes = {}
    for split, part in parts.items():
        if isinstance(part.file, MappedTokenFile):
            offset = part.file.offset + part.start * np.dtype(part.file.dtype).itemsize
            mapped[split] = [str(part.file.path), part.file.dtype, offset, part.stop - part.start]
        else:
            shapes[split] = ((part.stop - part.start,), dtype)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        codebook = CharVocabulary(vocabulary) if vocabulary is not None else None
        for corpus in (train, test):
            if isinstance(corpus, ChunkedTextCorpus | TokenizedText):
                dests = [(arrays[key], part) for key, part in parts.items() if part.file is corpus]
                _write_tokens_to_arrays(corpus, codebook, dests)
        return {}

    hint = _hint_at_token_type(config, train, n_tokens)
    metadata = {"mapped": mapped, "n_tokens": n_tokens, "hint": hint}
    return ArrayLoadPlan(shapes, fill, metadata)


def _hint_at_token_type(config: Text, file: _TextFile, n_tokens: int) -> str:
    """Return a hint to print at startup if `data.tokens` seems not to fit the file, else ""."""
    is_by_bytes = config.tokens == "byte" and isinstance(file, MappedTokenFile)
    if is_by_bytes and looks_like_token_ids(file.path):
        return (
            f"{file.path.name} is read by bytes, but seems to hold token ids: if so, set "
            'data.tokens = "uint16" or "uint32"'
        )
    if config.tokens == "uint16" and n_tokens > 2**16:
        return (
            f"uint16 holds no id above 65,535: if {file.path.name} should have larger ones, write "
            'it again as uint32, and set data.tokens = "uint32"'
        )
    return ""


def _open_text_file(config: Text, path: Path, tokenizer: Any) -> _TextFile:
    if tokenizer is not None:
        return TokenizedText.read(path, tokenizer)
    if config.tokens == "char" or is_compressed(path):
        return ChunkedTextCorpus.read(path, by_character=config.tokens == "char")
    with DecompressingReader(path) as stream:
        # Read a few bytes now, so that an unreadable file fails early with its path in the message.
        strip_bom(path, stream.read(4))
    return MappedTokenFile(path, path.stat().st_size)


def _split_tokens(config: Text, train: _TextFile, test: _TextFile | None) -> dict[str, _TokenRange]:
    """Return the ranges of tokens for "train" and "test"."""
    if test:
        return {
            "train": _token_range(config, "train", train, 0, train.count),
            "test": _token_range(config, "test", test, 0, test.count),
        }
    split_at = _validation_start_position(config, train)
    return {
        "train": _token_range(config, "train", train, 0, split_at),
        "test": _token_range(config, "test", train, split_at, train.count),
    }


def _validation_start_position(config: Text, file: _TextFile) -> int:
    """Return the token position at which the validation part of the training file starts."""
    fraction = _TEST_FRACTION if config.test_fraction is None else config.test_fraction
    return file.count - int(file.count * fraction)


def _token_range(config: Text, split: str, file: _TextFile, start: int, stop: int) -> _TokenRange:
    """Return the range of a text file's tokens to use for training or for validation.

    The range is cut to the configured maximum number of samples. It raises `DataError` if the range
    is too short for one sequence.
    """
    limit = config.limit_train if split == "train" else config.limit_test
    shifted = split == "train"
    if limit is not None:
        most = TokenWindowDataset.tokens_for_windows(limit, config.context, shifted=shifted)
        stop = min(stop, start + most)
    least = TokenWindowDataset.tokens_for_windows(1, config.context, shifted=shifted)
    if stop - start < least:
        unit = "token" if config.tokenizer or config.has_token_ids else config.tokens
        raise DataError(
            f"{file.path}: has only {stop - start} {unit}s for the {split} part; one window with "
            f"data.context = {config.context} needs {least}. Use a longer text or a shorter "
            "context"
        )
    return _TokenRange(file, start, stop)


@dataclass(frozen=True)
class _JoinedFiles:
    """The files of token ids that a path or pattern names, which hold `count` tokens in all."""

    path: Path
    count: int
    files: list[MappedTokenFile]


_TextFile = _JoinedFiles | MappedTokenFile | ChunkedTextCorpus | TokenizedText


@dataclass(frozen=True)
class _TokenRange:
    """The range of tokens in a text file that forms the training set or the validation set."""

    file: _TextFile
    start: int
    stop: int


def _write_tokens_to_arrays(
    corpus: ChunkedTextCorpus | TokenizedText,
    codebook: CharVocabulary | None,
    targets: list[tuple[np.ndarray, _TokenRange]],
) -> None:
    """Copy a text's token ids into the training and validation arrays.

    Each array gets its own range of the text. The text is freed chunk by chunk, to limit memory
    use.
    """
    for offset, codes in corpus.iter_and_free_chunks():
        for array, part in targets:
            first = max(part.start, offset)
            last = min(part.stop, offset + len(codes))
            if first < last:
                piece = codes[first - offset : last - offset]
                tokens = piece if codebook is None else codebook.encode(piece, corpus.path, first)
                array[first - part.start : last - part.start] = tokens
