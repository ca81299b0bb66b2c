"""Reads new tables, arrays and images in batches, with the preprocessing of a run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.analysis.predict.array_inputs import ArrayInputs
from hpctrain.analysis.predict.trained_model import TrainedModel
from hpctrain.data.array_dataset import normalize_images
from hpctrain.data.config import ImageFolder, ItemSource, NamedColumns
from hpctrain.data.file_io import walk_following_links
from hpctrain.data.file_patterns import list_matches
from hpctrain.data.sources import categorical_columns as categorical
from hpctrain.data.sources import image_folder, table_files, tabular
from hpctrain.data.sources.categorical_columns import to_unicode_nfc
from hpctrain.data.sources.csv_checks import ColumnUse, prepare_csv
from hpctrain.data.sources.csv_sniffer import SELECTING_OPTIONS
from hpctrain.data.sources.table_encoding import (
    EncodedColumn,
    check_mean_count,
    iter_blocks,
    list_one_hot_columns,
)
from hpctrain.data.sources.table_parts import list_all_tables
from hpctrain.data.text_table.samples import TokenRows
from hpctrain.errors import DataError, UsageError, warn_user
from hpctrain.migrations.run_files import match_garbled_categories
from hpctrain.runs.data_description import DataDescription

_MAX_LISTED = 12
_TABLE_ROWS = 10_000


@dataclass(frozen=True)
class InputBatch:
    """Consecutive samples of the input."""

    keys: list[Any]
    """The row number or the file of each sample."""
    inputs: Tensor
    """(B, *input_shape), as the model takes them."""
    unusable: set[int] = field(default_factory=set)
    """The positions of samples that get no prediction."""
    kept: dict[str, list[str]] = field(default_factory=dict)
    """The cells of the table's columns that are copied to the output."""
    arrays: ArrayInputs | None = None
    """The array files that the samples come from, whose layout the predictions get."""
    last_targets: np.ndarray | None = None
    """(B, *target_shape), the values to which a predicted change is added."""
    tokens: TokenRows | None = None
    """The tokens of the usable texts, if there are any. They take the place of `inputs`."""


def read_inputs(model: TrainedModel, source: str, keep: Sequence[str] = ()) -> Iterator[InputBatch]:
    """Return the batches of a file or folder of the kind that the run was trained on.

    `keep` names the columns of a table that are copied to the output.

    Raises:
        UsageError: The run has another kind of data.
        DataError: While iterating, if the input does not fit the run.
    """
    config = model.run.data
    if keep and not isinstance(config, NamedColumns):
        raise UsageError(f'--keep copies columns of a table, and data.kind is "{config.kind}"')
    if isinstance(config, ItemSource) and not config.collate and not model.data.spec.form:
        return _read_array(model, source)
    if not isinstance(config, NamedColumns | ImageFolder):
        raise UsageError(
            'predict needs a run with data.kind = "table", "text_table" or "images". Arrays and '
            "dataset functions also work if each sample is a pair of tensors and data.collate is "
            f'not set. This run has "{config.kind}"; in Python, hpctrain.load(RUN) returns its '
            "model"
        )
    path = Path(source).expanduser()
    if not (path.exists() if isinstance(config, ImageFolder) else list_matches(path)):
        raise DataError(f"{path}: there is no such file or folder")
    if isinstance(config, ImageFolder):
        return _read_images(config, path, model.batch_size)
    kept = [*map(to_unicode_nfc, keep)]
    return join_tables(path, lambda table: _read_table(config, table, model.data, kept))


def join_tables(path: Path, read: Callable[[Path], Iterator[InputBatch]]) -> Iterator[InputBatch]:
    """Yield the batches of each table of a file, folder or pattern, and number their rows on."""
    last_row = 0
    for table in list_all_tables(path):
        rows_before = last_row
        for batch in read(table):
            keys = [rows_before + row for row in batch.keys]
            last_row = max(keys, default=last_row)
            yield replace(batch, keys=keys)


def _read_array(model: TrainedModel, source: str) -> Iterator[InputBatch]:
    first_row = 1
    arrays = ArrayInputs(model, source)
    for values, lacks_history, last_targets in arrays.iter_batches():
        keys = [*range(first_row, first_row + len(values))]
        unusable = set(np.flatnonzero(lacks_history).tolist())
        yield InputBatch(keys, torch.from_numpy(values), unusable, {}, arrays, last_targets)
        first_row += len(values)


def _read_images(config: ImageFolder, path: Path, size: int) -> Iterator[InputBatch]:
    read = image_folder.make_image_batch_reader(
        config.side, augment="none", seed=0, exif_orientation=config.exif_orientation
    )
    files = _iter_image_files(path) if path.is_dir() else iter([str(path)])
    while batch := list(islice(files, size)):
        is_train = False
        epoch = 0
        images, damaged = read((batch, is_train), range(len(batch)), epoch)
        for position, reason in damaged.items():
            warn_user(f"warning: {batch[position]}: {reason}; it gets no prediction")
        names = [os.path.relpath(file, path if path.is_dir() else path.parent) for file in batch]
        inputs = normalize_images(images, *image_folder.channel_statistics(config))
        yield InputBatch(names, inputs, set(damaged))


def _iter_image_files(folder: Path) -> Iterator[str]:
    """Yield the images in and below a folder, sorted by name, and warn of other visible files."""
    suffixes = image_folder.IMAGE_SUFFIXES + image_folder.RARE_IMAGE_SUFFIXES
    skipped = []
    for parent, folders, entries in walk_following_links(folder):
        folders[:] = sorted(image_folder.drop_hidden_names(folders))
        for name in sorted(image_folder.drop_hidden_names(entries)):
            if name.lower().endswith(suffixes):
                yield os.path.join(parent, name)
            else:
                skipped.append(os.path.relpath(os.path.join(parent, name), folder))
    if skipped:
        warn_user(f"warning: {image_folder.describe_skipped_files(folder, skipped, suffixes)}")


def _read_table(
    config: NamedColumns, path: Path, data: DataDescription, keep: list[str]
) -> Iterator[InputBatch]:
    words = {to_unicode_nfc(name): known for name, known in config.words.items()}
    columns = data.input_columns
    matchable = _find_categories_matched_by_value(config, data, words)
    warned: set[str] = set()
    # The options that select rows or columns were meant for the training file.
    options = {key: value for key, value in config.options.items() if key not in SELECTING_OPTIONS}
    if table_files.is_csv(path):
        options = prepare_csv(path, options, ColumnUse({*columns, *keep}))
    texts = {*words, *({*keep} - {*columns})}
    verbatim = options | {"keep_default_na": False, "na_values": [""]}
    copies = enumerate(table_files.iter_table_chunks(path, verbatim, keep, _TABLE_ROWS))
    for number, frame in enumerate(
        table_files.iter_table_chunks(path, options, texts, _TABLE_ROWS)
    ):
        if missing := [name for name in columns if name not in frame]:
            raise DataError(
                f"{path}: the run needs the column {missing[0]}, and the file has "
                f"{', '.join(list(frame)[:_MAX_LISTED])}. If it is saved in another way than the "
                "training file, say how, as in --set 'data.options={skiprows=1}'"
            )
        kept = copy_columns(path, frame, keep)
        # A number's spelling, or a text such as "NA", must be copied unchanged. Only these need
        # the second reader, which doubles the time.
        if any(name not in texts or "" in cells for name, cells in kept.items()):
            chunk = next(chunk for position, chunk in copies if position == number)
            kept = copy_columns(path, chunk.reindex(frame.index), keep)
        if encoding := options.get("encoding"):
            for name in words.keys() & columns:
                cells = frame[name].dropna().astype(str).unique()
                if garbled := match_garbled_categories(cells, {*words[name]}, encoding):
                    frame[name] = frame[name].astype(object).replace(garbled)
        parts = [
            _parse_categories(path, frame[name], words[name], matchable.get(name), warned)
            if name in words
            else _parse_numbers(path, frame[name])
            for name in columns
        ]
        is_unusable_N = np.zeros(len(frame), bool)
        for name, (_, is_empty_N) in zip(columns, parts, strict=True):
            if is_empty_N.any() and not config.drop_empty:
                raise DataError(
                    f"{path}: {name} is empty or infinite in row {frame.index[is_empty_N][0]}. "
                    "With --set data.drop_empty=true, such rows get no prediction"
                )
            is_unusable_N |= is_empty_N
        inputs_ND, is_finite_N = _encode_rows(config, [c for part, _ in parts for c in part])
        unusable = set(np.flatnonzero(is_unusable_N | ~is_finite_N).tolist())
        yield InputBatch(frame.index.tolist(), inputs_ND, unusable, kept)


def _encode_rows(config: NamedColumns, columns: list[EncodedColumn]) -> tuple[Tensor, np.ndarray]:
    """Return the model's inputs (N, D), and which rows are finite after standardization (N,)."""
    if config.standardise:
        check_mean_count("", config.mean, len(columns))
    n_rows = len(columns[0].values_N)
    inputs_ND = torch.empty(n_rows, len(columns), dtype=torch.float32)
    is_finite_N = np.ones(n_rows, bool)
    for span, values_NK in iter_blocks(columns):
        if config.standardise:
            values_NK -= config.mean[span]
            values_NK /= config.std[span]
        is_finite_N &= np.isfinite(values_NK).all(1)
        inputs_ND[:, span] = torch.from_numpy(values_NK)
    return inputs_ND, is_finite_N


def copy_columns(path: Path, frame: Any, keep: list[str]) -> dict[str, list[str]]:
    """Return the cells of a table's columns `keep` as texts."""
    if missing := [name for name in keep if name not in frame]:
        raise UsageError(
            f"--keep {missing[0]}: there is no such column; "
            f"{path} has only {', '.join(list(frame)[:_MAX_LISTED])}"
        )
    columns = {name: frame[name].astype(object).where(frame[name].notna(), "") for name in keep}
    return {name: [*map(str, column.tolist())] for name, column in columns.items()}


def _find_categories_matched_by_value(
    config: NamedColumns, data: DataDescription, words: dict[str, list[str]]
) -> dict[str, list[str]]:
    """Return, by column, the categories that cells match by numeric value instead of by text."""
    if not config.codes_as_numbers:
        return {name: words[name] for name in data.matched_by_value if name in words}
    # A run with `codes_as_numbers` did not record which columns pandas read as numbers. In such a
    # column, a category spelled like 01 never matched, so its one-hot input has a mean of 0.
    matchable = {}
    means = iter(config.mean)
    for name in data.input_columns:
        # The means follow the inputs: one for each category, or one for a numeric column.
        mean_of = {text: next(means, 1.0) for text in words.get(name, [""])}
        numbers = [*filter(categorical.is_spelled_as_number, mean_of)]
        if name in words and not any(mean_of[text] for text in mean_of.keys() - numbers):
            matchable[name] = numbers
    return matchable


def _parse_categories(
    path: Path, column: Any, inputs: list[str], by_value: list[str] | None, warned: set[str]
) -> tuple[list[EncodedColumn], np.ndarray]:
    """Return a one-hot column for each of the categories `inputs`, and which cells are empty (N,).

    With `by_value`, only these categories are known, and cells match them by their value.
    """
    known = inputs if by_value is None else by_value
    # Match typed columns by value: Parquet stores numbers without their original text, and pandas
    # reads TRUE as True.
    is_typed = column.dtype.kind in "biuf" or {*known} == {"False", "True"}
    texts = categorical.match_categories(column, known, by_value=is_typed or by_value is not None)
    unknown = texts[~texts.isin([*known, ""])]
    _check_spelling(path, column.name, unknown, known)
    if len(unknown) and column.name not in warned:
        warned.add(column.name)
        listed = ", ".join(known[:_MAX_LISTED])
        if len(known) > _MAX_LISTED:
            listed += " and more"
        warn_user(
            f'warning: {path}: {column.name} holds "{unknown.iloc[0][:40]}" in row '
            f"{unknown.index[0]}, but training knew only {listed or 'others'}. Unknown categories "
            "count as none of these"
        )
    columns = list_one_hot_columns(texts.where(texts.isin(known)), inputs)
    return columns, (texts == "").to_numpy(bool)


def _check_spelling(path: Path, name: str, unknown: Any, known: list[str]) -> None:
    """Refuse a known category in other case or spacing, which would count as an unknown one."""

    def simplify(text: str) -> str:
        return "".join(text.casefold().split())

    spellings = {simplify(text): text for text in known} if len(unknown) else {}
    for row, text in unknown.drop_duplicates().items():
        if trained := spellings.get(simplify(text)):
            raise DataError(
                f'{path}: {name} holds "{text}" in row {row}, but training knew "{trained}". Spell '
                "it as in training, or rename it if it is another category"
            )


def _parse_numbers(path: Path, column: Any) -> tuple[list[EncodedColumn], np.ndarray]:
    """Return a column of numbers, and which of its cells are empty or infinite (N,)."""
    import pandas

    if not pandas.api.types.is_numeric_dtype(column):
        texts = column.astype(object).fillna("").astype(str).str.strip()
        column = pandas.to_numeric(texts.replace({"True": "1", "False": "0"}), errors="coerce")
        non_numbers = texts[column.isna() & (texts != "")]
        if len(non_numbers):
            hint = tabular.number_format_hint(non_numbers.iloc[0]).rstrip("; ")
            raise DataError(
                f'{path}: {column.name} holds "{non_numbers.iloc[0][:40]}" in row '
                f"{non_numbers.index[0]}, and the "
                f"run needs a number. {hint}"
            )
    values_N: np.ndarray = column.to_numpy(np.float64, na_value=np.nan)
    return [EncodedColumn(values_N)], ~np.isfinite(values_N)
