"""Summarizes the samples of a run as its readers have decoded them, whatever their files' format.

Nothing here depends on the seed, the augmentation or the number of ranks.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from unicodedata import normalize

import numpy as np

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.config import ImageFolder, Source
from hpctrain.data.custom_summaries import summarize_custom_dataset
from hpctrain.data.loading.map_dataset import TorchDatasetAdapter
from hpctrain.data.sources.image_folder import ImageFileDataset, read_thumbnail
from hpctrain.data.sources.libsvm import SparseMatrixDataset
from hpctrain.data.sources.text_corpus import TokenWindowDataset
from hpctrain.data.spec import DataSets, Samples
from hpctrain.data.text_table.samples import TextSamples
from hpctrain.data.value_summary import (
    MAX_SCATTERED_ROWS,
    Summary,
    hash_bytes,
    hash_texts,
    pick_rows,
    spread_rows,
    summarize_values,
)
from hpctrain.errors import DataError

_TOKENS_PER_BLOCK = 1024
_MAX_FILES = 256
"""The most files of one array that are all read, however small they are."""
_N_THUMBNAILS = 128
_THUMBNAIL_BYTES = 8 << 20
"""No further image is decoded after files of this size, so that large images delay no start."""
_THUMBNAIL_TOLERANCE = 6
"""The levels, of 255, by which another encoding or decoder may change a thumbnail's pixel."""


def summarize_data(source: Source, data: DataSets) -> dict[str, Summary]:
    """Return a summary of each part of the data, by a name such as "training inputs". Local."""
    summaries = summarize_names(data.classes, data.input_columns)
    splits = (
        ("training", data.train, source.limit_train),
        ("validation", data.test, source.limit_test),
    )
    for split, samples, limit in splits:
        # An unreadable file is skipped here, and reported when a batch is read from it.
        with suppress(OSError, DataError):
            for part, summary in _summarize_samples(source, samples, data.is_unseeded).items():
                # Another limit selects other samples from the same data.
                only_if = f"{summary.only_if} {limit or ''}".strip()
                summaries[f"{split} {part}"] = replace(summary, only_if=only_if)
    return summaries


def summarize_names(classes: Iterable[str], input_columns: Iterable[str]) -> dict[str, Summary]:
    """Return the summaries of the class names and the input columns, if there are any."""
    names = {"class names": [*map(_normalize_class_name, classes)], "columns": [*input_columns]}
    return {part: Summary(hash_texts(texts)) for part, texts in names.items() if texts}


def _normalize_class_name(name: str) -> str:
    """Undo what a spreadsheet or a file system may do to a name, such as TRUE for True."""
    try:
        return str(float(name))
    except ValueError:
        return normalize("NFC", name).casefold()


def _summarize_samples(source: Source, samples: Samples, is_unseeded: bool) -> dict[str, Summary]:
    if isinstance(samples, InMemoryArrayDataset):
        return {"inputs": _summarize(samples.inputs), "targets": _summarize(samples.targets)}
    if isinstance(samples, SparseMatrixDataset):
        rows = pick_rows(len(samples), samples.n_features, is_in_memory=True)
        inputs = summarize_values(samples.batch(rows, epoch=0)[0].numpy(), len(samples))
        return {"inputs": inputs, "targets": _summarize(samples.targets)}
    if isinstance(samples, TokenWindowDataset):
        return {"tokens": _summarize_tokens(samples)}
    if isinstance(samples, TextSamples):
        hashes = [hash_bytes(array.data) for array in vars(samples.rows).values()]
        return {"tokens": Summary(hash_texts(hashes)), "targets": _summarize(samples.targets_N)}
    if isinstance(samples, ImageFileDataset):
        assert isinstance(source, ImageFolder)
        images = _summarize_images(samples, exif_orientation=source.exif_orientation)
        return {"images": images, "labels": _summarize(samples.labels_N)}
    assert isinstance(samples, TorchDatasetAdapter)
    dataset: object = samples.dataset
    if isinstance(dataset, OnDiskArrayDataset):
        return _summarize_arrays(samples, dataset)
    return summarize_custom_dataset(dataset, samples.rows, is_unseeded=is_unseeded)


def _summarize(array: np.ndarray) -> Summary:
    rows = pick_rows(len(array), math.prod(array.shape[1:]), is_in_memory=True)
    return summarize_values(array[rows], len(array))


def _summarize_tokens(samples: TokenWindowDataset) -> Summary:
    tokens = samples.tokens
    n_blocks = math.ceil(len(tokens) / _TOKENS_PER_BLOCK)
    pieces = []
    for start in (pick_rows(n_blocks, _TOKENS_PER_BLOCK) * _TOKENS_PER_BLOCK).tolist():
        stop = start + _TOKENS_PER_BLOCK
        if isinstance(tokens, np.ndarray):
            pieces.append(tokens[start:stop])
        else:  # A view would keep its shard open.
            pieces += [np.array(piece) for piece in tokens.iter_pieces(start, stop)]
    return summarize_values(np.concatenate(pieces), len(tokens))


def _summarize_images(samples: ImageFileDataset, *, exif_orientation: bool) -> Summary:
    """Summarize evenly spaced images by their thumbnails, which survive another encoding."""
    count = min(len(samples), _N_THUMBNAILS)
    rows = samples.rows[np.arange(count) * len(samples) // count]
    thumbnails = np.full((count, 2, 2, 3), np.nan)
    n_bytes = 0
    # Multiples of an irrational number give an order whose every beginning is spread out.
    for index in np.argsort(np.arange(count) * math.sqrt(2) % 1):
        file = samples.files[rows[index]]
        thumbnails[index] = read_thumbnail(file, exif_orientation)
        n_bytes += os.path.getsize(file) if os.path.exists(file) else 0
        if n_bytes > _THUMBNAIL_BYTES:
            break
    levels = [None if math.isnan(level) else round(level) for level in np.ravel(thumbnails)]
    return Summary(str(len(samples)), [*levels], _THUMBNAIL_TOLERANCE)


def _summarize_arrays(
    samples: TorchDatasetAdapter, dataset: OnDiskArrayDataset
) -> dict[str, Summary]:
    """Summarize each variable by itself, because their magnitudes can differ widely."""
    sides = (("inputs", dataset.input_array, 0), ("targets", dataset.target_array, dataset.lead))
    summaries = {}
    with samples.reader.lock:
        for side, channels, lead in sides:
            picked = pick_rows(len(samples), sum(channels.sizes))
            only_if = ""
            n_files = max(len(array.variable.files) for array in channels.arrays)
            if n_files > _MAX_FILES and len(picked) > MAX_SCATTERED_ROWS:
                picked = spread_rows(len(samples), MAX_SCATTERED_ROWS)
                only_if = "many files"
            rows = np.sort(dataset.find_input_rows(samples.rows[picked])) + lead
            for index, array in enumerate(channels.arrays):
                name = f"{side}[{index}]" if index else side
                summary = summarize_values(array.read(rows), len(samples))
                summaries[name] = replace(summary, only_if=only_if)
    return summaries
