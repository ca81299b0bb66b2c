"""Tokenizes the JSONL, Parquet and text shards of a corpus into one .npy file.

The ids go to `OUT.partial`, so that no run can train on a part of the corpus. After each batch,
`OUT.progress` gets a line "DIGEST TEXTS TOKENS": the digest of the settings and the shards so far,
the finished texts of the last of them, and all tokens. A later start continues at the last line
whose digest still holds, so a damaged shard can be repaired or removed.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import IO, Any

import numpy as np

from hpctrain.atomic_file import fsync
from hpctrain.data import file_io
from hpctrain.data.config import Text
from hpctrain.data.file_patterns import base_folder, is_pattern, list_matches
from hpctrain.data.sources.json_table import is_json
from hpctrain.data.sources.table_files import is_parquet
from hpctrain.data.sources.tokenizer import iter_text_chunks, vocabulary_size
from hpctrain.errors import DataError, UsageError, warn_user
from hpctrain.units import join_truncated

_SHARD_SUFFIXES = {".jsonl", ".ndjson", ".json", ".parquet", ".txt"}
_BATCH_CHARS_PER_CORE = 1 << 20
_HEADER_BYTES = 128
"""NumPy pads the header of every vector to this length, so it can be rewritten."""


def refuse_corpus_as_raw_text(config: Text) -> None:
    """Raise a `DataError` if a new run names JSON, Parquet or many shards as one text. Local."""
    if config.has_token_ids:
        return
    search = file_io.DataSearchPath.resolve(config.root)
    for name in filter(None, (config.train, config.test)):
        path = search.first_existing_path(file_io.compressed_name_variants(name))
        if path and (is_pattern(path) or path.is_dir() or _holds_json(path) or is_parquet(path)):
            raise DataError(
                f'{path}: is JSON, Parquet or several files, but data.kind = "text" learns every '
                f"character of one file. Run `hpctrain tokenize '{path}' --tokenizer "
                f"{config.tokenizer or 'NAME'} --out tokens.npy`, and train on its result. To "
                "learn the JSON itself, put it in a .txt file after a line of other text"
            )


def list_shards(source: Path) -> list[Path]:
    """Return the files of a path, pattern or folder in natural order, or raise a `DataError`."""
    pattern = source / "**/*" if source.is_dir() else source
    folder = base_folder(pattern)
    names = [name for name in list_matches(pattern) if not (folder / name).is_dir()]
    if source.is_dir():
        if others := {name for name in names if _SHARD_SUFFIXES.isdisjoint(Path(name).suffixes)}:
            warn_user(f"{source}: only shards are read, not {join_truncated(sorted(others))}")
        names = [name for name in names if name not in others]
        words = set(re.findall("[a-z]+", " ".join(names)))
        if "train" in words and words & {"test", "val", "valid", "validation"}:
            raise DataError(f"{source}: has several splits; name one, as in '{source}/*train*'")
    if not names:
        raise DataError(f"{source}: names no file, and no folder of .jsonl, .parquet or .txt files")
    return [folder / name for name in names]


class CorpusTokenizer:
    """Writes the token ids of `shards`, with the token `separator` after each document."""

    def __init__(self, shards: list[Path], column: str, tokenizer: Any, separator: str) -> None:
        self.dtype = np.dtype("<u2" if vocabulary_size(tokenizer) <= 2**16 else "<u4")
        self._shards = shards
        self._column = column
        self._separator = separator
        self._backend = tokenizer.backend_tokenizer
        self._backend.no_truncation()
        self._backend.no_padding()
        # A model must learn the start token that its tokenizer puts before every prompt.
        probe = self._backend.encode("a")
        start = probe.tokens[: probe.special_tokens_mask.index(0)]
        self._start = [token for token in start if token != separator]
        digest = hashlib.sha256(repr((column, separator, self._backend.to_str())).encode())
        self._digests = []
        for shard in shards:
            digest.update(f"{shard.name} {shard.stat().st_size} {shard.stat().st_mtime}".encode())
            self._digests.append(digest.hexdigest())
        self._digests.append(f"{digest.hexdigest()}-end")

    def write(self, out: Path) -> Iterator[tuple[int, int]]:
        """Write what `out` lacks; yield the finished shards and tokens, first and after each batch.

        Raises:
            UsageError: `out` belongs to other inputs, or another process is writing it.
            DataError: A shard is damaged.
        """
        partial = Path(f"{out}.partial")
        with open(f"{out}.progress", "a+") as journal, ThreadPoolExecutor(2) as pool:
            index, n_texts, n_tokens = self._resume(journal, out if out.exists() else partial)
            yield index, n_tokens
            if out.exists():
                return
            partial.touch()
            os.truncate(partial, _HEADER_BYTES + n_tokens * self.dtype.itemsize)
            jobs = (pool.submit(self._encode, *each) for each in self._iter_batches(index, n_texts))
            # The next batch is submitted first, so that the cores stay busy meanwhile.
            for job, _ in pairwise(chain[Any](jobs, [None])):
                ids_N, index, n_texts = job.result()
                n_tokens += len(ids_N)
                _append_to_npy(partial, ids_N, n_tokens)
                print(self._digests[index], n_texts, n_tokens, file=journal, flush=True)
                yield index, n_tokens
            os.replace(partial, out)

    def _resume(self, journal: IO[str], file: Path) -> tuple[int, int, int]:
        """Lock the journal; return the shard, its finished texts and the tokens to go on from."""
        try:
            fcntl.flock(journal, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:  # Any other error means that the file system has no locks.
            if isinstance(error, BlockingIOError):
                raise UsageError(f"{file}: another process is writing it; start only one") from None
        journal.seek(0)
        lines = [line for line in journal if line.endswith("\n")] if file.exists() else []
        indices = {digest: index for index, digest in enumerate(self._digests)}
        kept = [line for line in lines if line.split()[0] in indices]
        digest, n_texts, n_tokens = kept[-1].split() if kept else (self._digests[0], "0", "0")
        if (lines and not kept) or (file.suffix == ".npy" and digest != self._digests[-1]):
            raise UsageError(f"{file}: is from other files or settings; remove it, or change --out")
        journal.truncate(sum(map(len, kept)))
        return indices[digest], int(n_texts), int(n_tokens)

    def _iter_batches(self, first: int, n_done: int) -> Iterator[tuple[list[str], int, int]]:
        """Yield each batch, with the shard in which it ends and the finished texts of that."""
        batch_chars = _BATCH_CHARS_PER_CORE * len(os.sched_getaffinity(0))
        batch: list[str] = []
        n_chars = 0
        for index in range(first, len(self._shards)):
            texts = enumerate(self._iter_texts(self._shards[index]), 1)
            for n_texts, text in islice(texts, n_done, None):
                batch.append(text)
                n_chars += len(text)
                if n_chars >= batch_chars:
                    yield batch, index, n_texts
                    batch, n_chars = [], 0
            n_done = 0
        yield batch, len(self._shards), 0

    def _iter_texts(self, path: Path) -> Iterator[str]:
        """Yield a shard's documents in pieces, with their start and end tokens as further texts."""
        is_table = is_parquet(path) or _holds_json(path)
        documents = _iter_rows(path, self._column) if is_table else [iter_text_chunks(path)]
        for pieces in documents:
            if first := next(pieces, ""):
                yield from chain(self._start, [first], pieces, [self._separator])

    def _encode(self, texts: list[str], *position: int) -> tuple[Any, ...]:
        encodings = self._backend.encode_batch_fast(texts, add_special_tokens=False)
        ids = chain.from_iterable(encoding.ids for encoding in encodings)
        return np.fromiter(ids, self.dtype), *position


def _iter_rows(path: Path, column: str) -> Iterator[Iterator[str]]:
    """Yield the text of each row of a JSONL or Parquet file, as a document of one piece."""
    from pyarrow.parquet import ParquetFile

    n_done = 0
    reader = file_io.DecompressingReader(path)
    try:
        with reader.wrap_read_errors(), file_io.open_decompressed(path) as file:
            rows = (json.loads(line) if line.strip() else {column: ""} for line in file)
            if is_parquet(path):
                # Without these settings, a whole row group would be read at once.
                table = ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
                batches = table.iter_batches(256, columns=[column], use_threads=False)
                rows = (row for batch in batches for row in batch.to_pylist())
            for row in rows:
                text = "" if row[column] is None else row[column]
                str.encode(text)  # This fails for anything but valid Unicode.
                yield iter([text])
                n_done += 1
    except (ValueError, KeyError, TypeError) as error:
        raise DataError(
            f'{path}, row {n_done + 1:,}: is no JSONL or Parquet row with a text in "{column}" '
            f"({type(error).__name__}: {error}). Repair or remove the file, or set --column"
        ) from None


def _holds_json(path: Path) -> bool:
    return ".jsonl" in path.suffixes or is_json(path)


def _append_to_npy(path: Path, ids_N: np.ndarray, n_total: int) -> None:
    with open(path, "r+b") as file:
        header = {"descr": ids_N.dtype.str, "fortran_order": False, "shape": (n_total,)}
        np.lib.format.write_array_header_1_0(file, header)
        file.seek(0, os.SEEK_END)
        file.write(ids_N.data)
        file.flush()
        fsync(file.fileno())
