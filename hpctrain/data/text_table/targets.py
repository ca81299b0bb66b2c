"""Checks all rows of a text table, encodes its targets, and splits off the validation rows.

This needs no tokenizer, so a bad cell is reported before the slow work, and by `hpctrain check`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.config import NamedColumns, TextTable
from hpctrain.data.sources.categorical_columns import describe_similar_spellings, match_categories
from hpctrain.data.sources.table_files import is_csv
from hpctrain.data.sources.tabular import encode_targets, number_format_hint, split_rows
from hpctrain.data.text_table.rows import (
    find_empty_cells,
    iter_frames,
    raise_for_row,
    read_texts,
    refuse_empty_cells,
)
from hpctrain.errors import DataError
from hpctrain.units import join_truncated

_MAX_LISTED = 12
_LARGEST_TARGET = 1e18
"""The square of a larger target would overflow float32."""


@dataclass(frozen=True)
class Split:
    """The training rows or the validation rows."""

    files_N: np.ndarray
    """The position of each row's file among all files, ascending."""
    rows_N: np.ndarray
    """The rows' numbers, ascending in each file."""
    targets_N: np.ndarray
    """(N,) classes, (N, outputs) values, or (N, 0) if the targets are answers."""


def split_table(
    config: TextTable, files: Mapping[str, Path], model_classes: Sequence[str] = ()
) -> tuple[dict[str, Split], dict[str, Any]]:
    """Return the splits "train" and "test", and the task, classes and notes as JSON data. Local.

    If the classes are the `model_classes` of a pretrained head, they get its order.

    Raises:
        DataError: A cell is empty or unusable, a label is unknown, or a file has no rows.
        ConfigError: A key does not fit the columns.
    """
    import pandas

    checked = {key: check_rows(config, path) for key, path in files.items()}
    cells = pandas.concat({key: frame for key, (frame, _) in checked.items()})
    held_out_N = cells.index.get_level_values(0).str.startswith("test")
    # The table reader's rules for targets and splits apply.
    keys = ("train", "test", "test_fraction", "task", "classes", "limit_train", "limit_test")
    table = NamedColumns(targets="", standardise=False, **{k: getattr(config, k) for k in keys})
    targets_N = np.empty((len(cells), 0), np.float32)
    facts: dict[str, Any] = {"task": "language", "classes": [], "hint": ""}
    if config.targets:
        targets_N, facts = _encode_targets(config, table, files, cells, model_classes)
    n_dropped = sum(count for _, count in checked.values())
    facts["notes"] = [
        f"dropped {n_dropped:,} row(s) with empty cells" if n_dropped else "",
        describe_similar_spellings(", ".join(config.target_columns), facts["classes"]),
    ]
    labels_N = targets_N if facts["task"] == "classification" else None
    rows_N = cells.index.get_level_values(1).to_numpy()
    files_N = np.repeat(np.arange(len(files)), [len(frame) for frame, _ in checked.values()])
    chosen = zip(("train", "test"), split_rows(table, held_out_N, labels_N), strict=True)
    return {key: Split(files_N[at], rows_N[at], targets_N[at]) for key, at in chosen}, facts


def check_rows(config: TextTable, path: Path, n_chunks: int | None = None) -> tuple[Any, int]:
    """Check a file's cells, and return its usable rows' targets and the number of other rows.

    Raises the errors of `split_table`.
    """
    import pandas

    frames = iter_frames(path, config.options, [*config.text_columns, *config.target_columns])
    parts = []
    n_dropped = 0
    for frame in islice(frames, n_chunks):
        empty = find_empty_cells(config, frame)
        if not config.drop_empty:
            refuse_empty_cells(path, empty, "fill it in, or set data.drop_empty = true")
        complete = frame[~empty.any(axis=1)]
        n_dropped += len(frame) - len(complete)
        read_texts(config, path, complete)
        if len(complete):
            parts.append(complete[config.target_columns].copy())
    if not parts:
        raise DataError(f"{path}: has no rows{' without empty cells' if n_dropped else ''}")
    return pandas.concat(parts), n_dropped


def _encode_targets(
    config: TextTable,
    table: NamedColumns,
    files: Mapping[str, Path],
    cells: Any,
    model_classes: Sequence[str],
) -> tuple[np.ndarray, dict[str, Any]]:
    is_train_N = cells.index.get_level_values(0).str.startswith("train")
    columns = [_parse_target(config, files, cells[name]) for name in cells]
    if config.classes:
        _refuse_unknown_labels(files, columns[0], config.classes, "data.classes; add it there")
    spelled = cells.iloc[:, 0].infer_objects()
    targets_N, facts = encode_targets(table, files["train"], columns, is_train_N, spelled)
    if facts["task"] == "regression":
        return targets_N.astype(np.float32), facts
    names = facts["classes"]
    if not config.classes:
        seen = [names[index] for index in np.unique(targets_N[is_train_N])]
        _refuse_unknown_labels(files, columns[0], seen, "the training file's classes")
        places = {name.casefold(): index for index, name in enumerate(model_classes)}
        if sorted(places) == sorted(name.casefold() for name in names):
            order = np.array([places[name.casefold()] for name in names])
            targets_N = order[targets_N]
            facts["classes"] = [names[index] for index in np.argsort(order)]
    return targets_N.astype(np.int64), facts


def _parse_target(config: TextTable, files: Mapping[str, Path], cells: Any) -> Any:
    """Return a column of targets as float64 numbers or, if it holds labels, as texts."""
    import pandas

    if len(nested := cells[[isinstance(c, list | dict | np.ndarray) for c in cells.tolist()]]):
        _raise_for_first(files, nested, "but a row has one label or number")
    texts = match_categories(cells, config.classes)
    numbers = pandas.to_numeric(texts, errors="coerce").astype(np.float64)
    has_labels = bool(config.classes) or config.task == "classification"
    if numbers.isna().any() and not has_labels and texts.str.fullmatch(r"[-+\d.,' ]+").all():
        # pandas knows the file's decimal comma and the options for numbers.
        reread = {
            key: pandas.concat(iter_frames(path, config.options, [cells.name], as_text=False))
            for key, path in files.items()
            if is_csv(path)
        }
        if reread:
            parsed = pandas.concat(reread)[cells.name].reindex(cells.index)
            numbers = numbers.fillna(pandas.to_numeric(parsed, errors="coerce"))
    is_number = numbers.abs() < _LARGEST_TARGET
    if is_number.all():
        return numbers
    looks_numeric = is_number.any() or texts.str.fullmatch(r"[-+\d.,' ]*\d").any()
    if has_labels or not (looks_numeric or config.task == "regression"):
        return texts
    odd = texts[~is_number]
    remedy = number_format_hint(odd.iloc[0]) + 'data.task = "classification" takes them as labels'
    return _raise_for_first(files, odd, f"which is no usable number. {remedy}")


def _refuse_unknown_labels(
    files: Mapping[str, Path], column: Any, classes: Sequence[str], origin: str
) -> None:
    import pandas

    known = pandas.Series(classes)
    if column.dtype == np.float64:
        known = pandas.to_numeric(known, errors="coerce")
    if len(unknown := column[~column.isin(known)]):
        listed = join_truncated(list(classes), _MAX_LISTED)
        _raise_for_first(files, unknown, f"which is not among {origin} ({listed})")


def _raise_for_first(files: Mapping[str, Path], cells: Any, problem: str) -> None:
    key, row = cells.index[0]
    cell = cells.iloc[0]
    text = f"{cell:.15g}" if isinstance(cell, float) else str(cell)
    raise_for_row(files[key], row, f'{cells.name} holds "{text[:40]}", {problem}')
