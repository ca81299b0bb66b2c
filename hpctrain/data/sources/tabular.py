"""Turns a table into a dataset: selects its columns, checks their cells and finds the task."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.label_type_detection import diagnose_regression_targets, looks_like_id
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources import categorical_columns as categorical
from hpctrain.data.sources.categorical_columns import to_unicode_nfc
from hpctrain.data.sources.csv_checks import ColumnUse, prepare_csv
from hpctrain.data.sources.csv_sniffer import MAX_COLUMNS, NAMELESS, SELECTING_OPTIONS
from hpctrain.data.sources.table_encoding import (
    EncodedColumn,
    check_mean_count,
    list_one_hot_columns,
    write_splits,
)
from hpctrain.data.sources.table_files import is_csv, is_parquet, iter_table_chunks, read_dataframe
from hpctrain.data.sources.table_parts import find_tables
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import BackendError, ConfigError, DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.units import join_truncated

if TYPE_CHECKING:
    from hpctrain.data.config import NamedColumns

_Files = Mapping[str, Path]
"""The tables, by the keys of `find_tables`."""

MAX_CELL_CHARACTERS = 10_000
MAX_CLASSES = 100_000
MAX_MAGNITUDE = 1e100
"""The largest magnitude in a standardized column, so that its sum of squares fits float64."""
_MAX_INT_CLASSES = 20
"""A target with up to this many different whole numbers holds classes."""
_LISTED_CATEGORIES = 20
_MAX_LISTED = 12
_TEST_FRACTION = 0.2
"""The validation fraction if neither `test` nor `test_fraction` is given."""
_DATE = re.compile(r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}")
# Matches a number such as "$5" or "5 kg". The groups are the text before it and after it.
_WITH_UNIT = re.compile(r"[-+]?([^\d.,+#-]{0,8})[-+]?\d[\d.,' \xa0]*(\D{0,8})")
_LETTER = r"[^\W\d_]"
_CODE = r"\w[\w./ -]*"
_UNITS_ROW = "if the first row holds units or more names, delete it from the file"
_OLD_CODES = ". This run reads codes such as 01 as numbers (codes_as_numbers); train a new one"
_NA_WORDS = "NA, None and null count as empty unless data.options = { keep_default_na = false }"


def load_tabular_dataset(config: NamedColumns, node: Communicator, seed: int) -> DataSets:
    """Load a table into the node's shared memory; `seed` is unused. Collective over the node.

    Raises:
        DataError: a file is missing or no table, or cells are empty or hold no numbers.
        ConfigError: a key does not fit the columns.
        BackendError: pandas is not installed.
    """
    with _explain_memory_error(config):
        shared = load_into_shared_memory(node, lambda: parse_table_for_loading(config))
    arrays = shared.arrays
    meta = shared.metadata
    train = InMemoryArrayDataset(arrays["train_inputs"], arrays["train_targets"])
    test = InMemoryArrayDataset(arrays["test_inputs"], arrays["test_targets"])
    mean, std = (tuple(meta["found"].get(key, ())) for key in ("target_mean", "target_std"))
    task = meta["task"]
    shape = train.inputs.shape[1:]
    spec = Spec(task, shape, "float32", meta["n_outputs"], target_mean=mean, target_std=std)
    keys = ("found", "classes", "hint", "columns", "input_columns", "matched_by_value")
    details = {key: meta[key] for key in (*keys, "warnings")}
    return DataSets(train, test, spec, windows=shared.windows, **details)


def parse_table_for_loading(config: NamedColumns) -> ArrayLoadPlan:
    """Parse and preprocess a CSV or Parquet table, ready for loading into shared memory.

    Returns the shapes of the arrays to allocate, and a function that encodes the table into them.
    All limits are checked before that function is called.

    Raises the same errors as `load_tabular_dataset`. Local.
    """
    with _explain_memory_error(config):
        return _preprocess_table(config)


@contextmanager
def _explain_memory_error(config: NamedColumns) -> Iterator[None]:
    try:
        yield
    except MemoryError:
        raise DataError(
            f"{config.train}: the table does not fit into this process's memory. Request more "
            'memory, or convert it to .npy or HDF5 and use data.kind = "arrays"'
        ) from None


def check_first_rows(config: NamedColumns, rows: int) -> None:
    """Check the columns of a table and the cells of its first rows, without reading it all. Local.

    Raises the same errors as `load_tabular_dataset`.
    """
    import pandas

    files, _ = find_tables(config)
    config = _normalize_column_names(config)
    options = _prepare_files(config, files, rows)
    frames = {
        key: next(iter_table_chunks(file, options[key], config.words, rows), pandas.DataFrame())
        for key, file in files.items()
    }
    inputs, targets, _ = _select_columns(config, files, frames)
    if config.options.keys() & {*SELECTING_OPTIONS, "columns", "filters"}:
        # These options select rows or columns, so training may not read the previewed cells.
        return
    data = pandas.concat([frame[inputs + targets] for frame in frames.values()], keys=frames)
    data, _ = _drop_incomplete_rows(config, files, data)
    if not len(data):
        return
    numbers = _extract_valid_numbers(config, data)
    for name in data.columns.difference(list(numbers), sort=False):
        _parse_column(config, files, data[name], ())


def _preprocess_table(config: NamedColumns) -> ArrayLoadPlan:
    """Read the table, select and check its columns, split its rows and plan their encoding."""
    try:
        import pandas
    except ImportError:
        need = 'data.kind = "table" needs pandas: pip install pandas pyarrow'
        raise BackendError(need) from None
    files, unread = find_tables(config)
    config = _normalize_column_names(config)
    path = files["train"]
    options = _prepare_files(config, files)
    frames = {key: read_dataframe(file, options[key]) for key, file in files.items()}
    inputs, targets, left_out = _select_columns(config, files, frames)
    codes = _find_code_columns(config, frames, inputs, targets)
    spelled = _read_spellings(options, files, frames, [] if config.codes_as_numbers else codes)
    data = pandas.concat([frame[inputs + targets] for frame in frames.values()], keys=frames)
    data, dropped = _drop_incomplete_rows(config, files, data)
    held_out = data.index.get_level_values(0).str.startswith("test")
    if held_out.all() or (config.test and not held_out.any()):
        empty = files["train" if held_out.all() else "test"]
        cause = f" without empty cells; {dropped}" if dropped else ""
        raise DataError(f"{empty}: has no rows{cause}")
    columns = [_parse_column(config, files, data[name], config.classes) for name in targets]
    spelled = spelled.reindex(data.index)
    targets_N, meta = encode_targets(config, path, columns, ~held_out, spelled.get(targets[0]))
    meta["found"]["codes_as_numbers"] = config.codes_as_numbers and bool(codes)

    train, test = split_rows(config, held_out, None if meta["task"] == "regression" else targets_N)

    notes = [unread, dropped, categorical.describe_similar_spellings(targets[0], meta["classes"])]
    numbers = _extract_valid_numbers(config, data)
    encoded = []
    vocab: dict[str, list[str]] = {}
    texts: dict[str, str] = {}
    n_inputs = len(inputs)
    by_value = []
    warnings = []
    for name in inputs:
        known = config.words.get(name, [])
        if name in spelled:
            if categorical.needs_matching_by_value(spelled[name][~held_out], known):
                by_value.append(name)
            column = categorical.match_categories(spelled[name], known, by_value=name in by_value)
        elif name in numbers:
            column = numbers[name]
        else:
            column = _parse_column(config, files, data[name], known)
        if column.dtype == np.float64:
            values_N = np.asarray(column)
            encoded.append(EncodedColumn(values_N))
            if not config.inputs and looks_like_id(name, values_N[~held_out]):
                warnings.append(_describe_id_column(name))
        else:
            vocab[name] = known or categorical.list_column_categories(path, column.iloc[train])
            n_inputs += len(vocab[name]) - 1
            if n_inputs > MAX_COLUMNS:
                raise DataError(
                    f"{path}: with a column for each category of {name} there are more than "
                    f"{MAX_COLUMNS:,} inputs, the limit; name some columns in data.leave_out"
                )
            texts[name] = f"{join_truncated(vocab[name], _LISTED_CATEGORIES)}: 0 or 1 each"
            if new := sorted({*column.iloc[test].unique()} - {*vocab[name]}):
                texts[name] += f"; in validation also {', '.join(new)[:80]}: 0 everywhere"
            if text := categorical.describe_unlisted_rows(name, column.iloc[train], vocab[name]):
                if config.codes_as_numbers and name in codes:
                    text += _OLD_CODES
                warnings.append(text)
            notes.append(categorical.describe_similar_spellings(name, vocab[name] + new))
            encoded += list_one_hot_columns(column, vocab[name])
    meta["found"]["words"] = vocab
    described = [_summarize_columns(inputs, texts, targets, left_out), *filter(None, notes)]
    meta |= {"input_columns": inputs, "matched_by_value": by_value}
    meta["warnings"] = warnings[:_MAX_LISTED]
    meta["columns"] = "; ".join(described[:_MAX_LISTED])
    return _plan_table_arrays(config, encoded, targets_N, {"train": train, "test": test}, meta)


def _plan_table_arrays(
    config: NamedColumns,
    inputs: list[EncodedColumn],
    targets_N: np.ndarray,
    rows: dict[str, np.ndarray],
    meta: dict[str, Any],
) -> ArrayLoadPlan:
    """Return the plan that encodes the `rows` of each split directly into shared memory."""
    is_regression = meta["task"] == "regression"
    # Each part has its columns, and the prefix of its keys in the configuration.
    parts = {"inputs": (inputs, "")}
    if is_regression:
        parts["targets"] = ([*map(EncodedColumn, targets_N.T)], "target_")
    if config.standardise:
        for columns, prefix in parts.values():
            check_mean_count(prefix, getattr(config, f"{prefix}mean"), len(columns))
    target_dtype = np.float32 if is_regression else np.int64
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    for split, indices in rows.items():
        shapes[f"{split}_inputs"] = ((len(indices), len(inputs)), np.float32)
        shapes[f"{split}_targets"] = ((len(indices), *targets_N.shape[1:]), target_dtype)

    @_explain_memory_error(config)
    def fill(shared: dict[str, np.ndarray]) -> dict[str, Any]:
        found = dict(meta["found"])
        for part, (columns, prefix) in parts.items():
            outputs = {split: shared[f"{split}_{part}"] for split in rows}
            scale = getattr(config, f"{prefix}mean"), getattr(config, f"{prefix}std")
            used = write_splits(columns, rows, outputs, scale if config.standardise else None)
            found |= {prefix + key: values for key, values in used.items()}
        if not is_regression:
            for split, indices in rows.items():
                shared[f"{split}_targets"][:] = targets_N[indices]
        return {"found": found}

    return ArrayLoadPlan(shapes, fill, meta)


def split_rows(
    config: NamedColumns, held_out_N: np.ndarray, labels_N: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices of the training rows and of the validation rows."""
    if config.test:
        train = np.flatnonzero(~held_out_N)
        test = np.flatnonzero(held_out_N)
    else:
        share = _TEST_FRACTION if config.test_fraction is None else config.test_fraction
        remedy = "name a file with data.test"
        train, test = train_test_split(labels_N, len(held_out_N), share, remedy)
    return train[: config.limit_train], test[: config.limit_test]


def _describe_id_column(name: str) -> str:
    return (
        f"the column {name} looks like an id, and the model takes it as an input. "
        f'data.leave_out = ["{name}"] leaves it out, and `predict --keep` can still '
        "copy it; if it is a quantity, list the input columns in data.inputs"
    )


def _normalize_column_names(config: NamedColumns) -> NamedColumns:
    """Return the configuration with its column names normalized to Unicode NFC."""
    targets = [config.targets] if isinstance(config.targets, str) else config.targets
    names = {"targets": targets, "inputs": config.inputs, "leave_out": config.leave_out}
    vocab = {to_unicode_nfc(name): texts for name, texts in config.words.items()}
    update = {key: [*map(to_unicode_nfc, columns)] for key, columns in names.items()}
    return config.model_copy(update={**update, "words": vocab})


def _prepare_files(config: NamedColumns, files: _Files, rows: int | None = None) -> dict[str, Any]:
    """Check the CSV files, or their first `rows` rows, and return the options of each file."""
    use = ColumnUse({*config.targets, *config.inputs}, {*config.leave_out}, not config.inputs)
    return {
        key: prepare_csv(file, config.options, use, rows) if is_csv(file) else config.options
        for key, file in files.items()
    }


def _find_code_columns(
    config: NamedColumns, frames: Mapping[str, Any], inputs: list[str], targets: list[str]
) -> list[str]:
    """Return the columns in which a cell such as 01 is a category's code rather than a number.

    These are the inputs listed in `data.words`, and the target column if it may hold classes.
    """
    codes = [name for name in inputs if name in config.words]
    if len(targets) > 1 or config.task == "regression":
        return codes
    target = frames["train"][targets[0]]
    is_few = target.dtype.kind not in "iuf" or target.nunique() <= _MAX_INT_CLASSES
    if config.task == "classification" or config.classes or is_few:
        codes.append(targets[0])
    return codes


def _read_spellings(
    options: Mapping[str, Any], files: _Files, frames: Mapping[str, Any], names: list[str]
) -> Any:
    """Return the columns `names` of all files in their original spelling, such as 01 instead of 1.

    A CSV file is read a second time, with these columns as text. The first pass must parse them as
    numbers to show whether the target holds classes.
    """
    import pandas

    parts = {}
    for key, frame in frames.items():
        is_text = all(pandas.api.types.is_string_dtype(frame[name]) for name in names)
        is_spelled = is_text or is_parquet(files[key])
        spelled = frame if is_spelled else read_dataframe(files[key], options[key], names)
        parts[key] = spelled[names]
    return pandas.concat(parts)


def _select_columns(
    config: NamedColumns, files: _Files, frames: Mapping[str, Any]
) -> tuple[list[str], list[str], list[str]]:
    """Return the names of the input columns, the target columns and the unused columns."""
    columns = list(frames["train"])
    targets = list(config.targets)
    nameless = [name for name in columns if re.match(NAMELESS, name)]
    without = {*config.leave_out, *targets, *nameless}
    inputs = config.inputs or [name for name in columns if name not in without]
    for key, names in {"targets": targets, "inputs": inputs, "leave_out": config.leave_out}.items():
        for part, frame in frames.items():
            if missing := [name for name in names if name not in frame]:
                raise ConfigError(
                    f"data.{key}: there is no column {missing[0]} in {files[part]}, which has "
                    f"{', '.join(list(frame)[:_MAX_LISTED])}. Names are in its first line, unless "
                    'data.options say otherwise: { skiprows = 1 }, { names = ["a", "b"] }'
                )
    if not targets:
        raise ConfigError("data.targets: needs at least one column")
    if not inputs or set(inputs) & set(targets):
        raise ConfigError("data.inputs: needs columns that are not targets")
    used = {*inputs, *targets}
    if len(used) < len(inputs) + len(targets):
        raise ConfigError("data.inputs and data.targets: name each column only once")
    return inputs, targets, [name for name in columns if name not in used]


def _drop_incomplete_rows(config: NamedColumns, files: _Files, data: Any) -> tuple[Any, str]:
    """Return the rows without empty or infinite cells, and a note on the dropped rows.

    Raises:
        DataError: There are such cells and `drop_empty` is off, or a cell is too long.
    """
    infinite = _find_infinite_cells(data)
    empty = data.isna()
    text_columns = data.select_dtypes(exclude=["number", "bool"]).columns
    for name in text_columns:
        lengths = _cell_text_lengths(files["train"], data[name])
        if lengths.max() > MAX_CELL_CHARACTERS:
            split, _ = lengths.idxmax()  # rows are indexed by (split, number)
            raise DataError(
                f"{files[split]}: a cell of {name} is longer than "
                f"{MAX_CELL_CHARACTERS:,} characters, the limit; check its quotes, or add the "
                "column to data.leave_out"
            )
        empty[name] |= lengths == 0
    unusable = empty | infinite.to_numpy()
    rows = unusable.any(axis=1)
    if not rows.any():
        return data, ""
    findings = []
    for kind, counts in (("empty cells", empty.sum()), ("infinite values", infinite.sum())):
        affected = [f"{name} ({count:,})" for name, count in counts.items() if count]
        if affected:
            findings.append(f"{kind} in {join_truncated(affected, _MAX_LISTED)}")
    causes = " and ".join(findings)
    hint = ""
    if config.options.get("keep_default_na", True) and empty[text_columns].any(axis=None):
        hint = f"; {_NA_WORDS}"
    if config.drop_empty:
        return data[~rows], f"dropped {rows.sum():,} of {len(data):,} rows for {causes}{hint}"
    # A first row of units has empty cells, and makes pandas read every column as text.
    if rows.iloc[0] and rows.sum() == 1 and len(text_columns) == len(data.columns):
        hint = f"; {_UNITS_ROW}{hint}"
    split, _ = rows.idxmax()  # the first unusable row
    name = unusable.any().idxmax()  # the first column with an unusable cell
    column = "" if name in config.targets else f', and data.leave_out = ["{name}"] drops a column'
    raise DataError(
        f"{files[split]}: {causes}, of {len(data):,} rows. data.drop_empty = true "
        f"leaves out such rows{column}{hint}"
    )


def _find_infinite_cells(data: Any) -> Any:
    """Return a DataFrame that is True where a table's cell is infinite."""
    import pandas

    kinds_D = np.array([dtype.kind for dtype in data.dtypes])
    infinite_ND = np.zeros(data.shape, bool)
    # `isin` takes one column at a time, which is too slow for the numbers of a wide table.
    floats_NK = data.loc[:, kinds_D == "f"].to_numpy(np.float64, na_value=np.nan)
    infinite_ND[:, kinds_D == "f"] = np.isinf(floats_NK)
    infinite_ND[:, kinds_D == "O"] = data.loc[:, kinds_D == "O"].isin([np.inf, -np.inf])
    return pandas.DataFrame(infinite_ND, data.index, data.columns)


def _cell_text_lengths(path: Path, column: Any) -> Any:
    """Return the number of characters in each cell of a table column.

    A column with lists, structures or images, as JSON or Parquet may hold, raises `DataError`.
    """
    with suppress(UnicodeDecodeError):
        if column.dtype != object or {*map(type, column)}.isdisjoint((list, dict, np.ndarray)):
            return column.astype(str).str.strip().str.len()
    raise DataError(
        f"{path}: {column.name} holds lists or binary data, not a number or a text in each row; "
        f'data.leave_out = ["{column.name}"] drops this column'
    )


def _get_magnitude_limit(config: NamedColumns) -> float:
    return MAX_MAGNITUDE if config.standardise else float(np.finfo(np.float32).max)


def _extract_valid_numbers(config: NamedColumns, data: Any) -> dict[str, np.ndarray]:
    """Return the columns that already hold numbers within the limit, as float64, by name.

    They are converted together, because a pandas call for each takes seconds in a wide table.
    The other columns need `_parse_column`.
    """
    is_numeric_D = np.array([dtype.kind in "biuf" for dtype in data.dtypes])
    numbers = data.loc[:, is_numeric_D & ~data.columns.isin(config.words)]
    values_KN = numbers.to_numpy(np.float64).T
    is_valid_K = np.maximum(values_KN.max(1), -values_KN.min(1)) <= _get_magnitude_limit(config)
    return dict(compress(zip(numbers.columns.tolist(), values_KN, strict=True), is_valid_K))


def _parse_column(config: NamedColumns, files: _Files, column: Any, known: Sequence[str]) -> Any:
    """Convert a table column to float64 numbers or, if it holds categories, to strings.

    Strings that match one of the `known` categories get its Unicode spelling.

    Raises:
        DataError: It holds something else, such as dates or numbers in another format.
    """
    import pandas

    name = column.name
    numbers = column
    is_categorical = name in config.words and name not in config.targets
    if is_categorical or not pandas.api.types.is_numeric_dtype(column):
        texts = categorical.match_categories(column, known)
        if is_categorical or _find_words(texts.drop_duplicates()).all():
            return texts
        numbers = pandas.to_numeric(texts, errors="coerce")
        if numbers.isna().any():
            has_classes = config.classes or config.task == "classification"
            if name in config.targets and has_classes and texts.str.fullmatch(_CODE).all():
                return texts
            _raise_mixed_type_column(config, files, texts, numbers.notna(), _find_words(texts))
    numbers = numbers.astype(np.float64)
    limit = _get_magnitude_limit(config)
    if (sizes := np.abs(numbers.to_numpy())).max() > limit:
        row = sizes.argmax()
        split, _ = numbers.index[row]
        raise DataError(
            f"{files[split]}: {name} holds {numbers.iloc[row]:g}, and the limit is "
            f"{limit:.2g}; correct the value, or use a larger unit"
        )
    return numbers


def _find_words(texts: Any) -> Any:
    """Return for each cell of a column of texts whether it has a letter and is no number."""
    import pandas

    return pandas.to_numeric(texts, errors="coerce").isna() & texts.str.contains(_LETTER)


def _raise_mixed_type_column(
    config: NamedColumns, files: _Files, texts: Any, is_number: Any, is_word: Any
) -> NoReturn:
    """Raise the error for a column that holds neither only numbers nor only words."""
    name = texts.name
    distinct = sorted(texts.unique())
    listed = "..."
    is_few = len(distinct) <= min(_LISTED_CATEGORIES, len(texts) // 2)
    if is_few:
        listed = ", ".join(json.dumps(text[:40], ensure_ascii=False) for text in distinct)
    codes_hint = f'data.words = {{ "{name}" = [{listed}] }} lists its categories; '
    if name in config.targets:
        codes_hint = ""
        if config.task is None and texts.str.fullmatch(_CODE).all():
            codes_hint = 'data.task = "classification" if these are classes; '
    if is_word.mean() > 0.5:
        odd = texts[~is_word].iloc[0]
        problem = f"among words. {_missing_value_hint(odd)}{codes_hint}"
    else:
        odd = max(texts[~is_number].unique(), key=len)
        hint = number_format_hint(odd)
        advises_removing_unit = hint.startswith("Remove")
        if is_few and is_number.any() and advises_removing_unit:
            hint = ""  # 2A is probably a code, and removing the "unit" A would merge it with 2
        may_be_code = is_few or bool(is_number.any() and is_word.any())
        if may_be_code:
            hint = codes_hint + hint
        problem = f"which is not a number. {hint}"
        # `number_format_hint` falls back to the missing-value hint if it recognizes no format.
        fits_no_number_format = _missing_value_hint(odd) in problem
        only_first_row_is_text = is_number.iloc[1:].all()
        if only_first_row_is_text and fits_no_number_format:
            problem += f"{_UNITS_ROW}; "
    if name not in config.targets:
        problem += f'data.leave_out = ["{name}"] drops this column'
    split, _ = (texts == odd).idxmax()  # the first row with that text
    file = files[split]
    raise DataError(f'{file}: {name} holds "{odd[:40]}", {problem.rstrip("; ")}')


def _missing_value_hint(odd: str) -> str:
    return f'data.options = {{ na_values = ["{odd[:40]}"] }} if that stands for an empty cell; '


def number_format_hint(odd: str) -> str:
    """Return advice, for an error message, on a table cell that could not be parsed as a number.

    It may be a date or have a unit or a decimal comma. The advice names a pandas option if one
    helps.
    """
    if _DATE.match(odd):
        return "Convert dates to numbers, such as a year and a month; "
    if re.search(r"(^|\d[eE])[\u2212\u2013]\s?[.,]?\d", odd):
        return 'Replace its Unicode minus sign or dash with the ASCII "-" in all cells; '
    if any(character.isdigit() and not character.isascii() for character in odd):
        return "Write it with the digits 0 to 9; "
    if re.search(r"\d[\xa0\u202f\u2019]\d{3}", odd):  # pandas takes only ASCII for `thousands`
        return "Save the numbers without the separator between thousands; "
    # Anything but digits with separators between them has a unit, or stands for an empty cell.
    if not re.fullmatch(r"[-+]?\d+[.,' ][\d.,' ]*", odd):
        if match := _WITH_UNIT.fullmatch(odd):
            prefix, suffix = match.groups()
            if unit := prefix.strip() or suffix.strip():
                return f'Remove "{unit}" from the cells; in a spreadsheet, format them as numbers; '
        return _missing_value_hint(odd)
    marks = re.findall(r"\D", odd.lstrip("-+"))
    thousands = f'thousands = "{marks[0]}"'
    decimal = f'decimal = "{marks[-1]}"'
    # The cases are 1,234.5 or 1,234,567; then 1.234,5; and then 1,5 or the ambiguous 1,234.
    if marks[-1] == "." or marks.count(marks[-1]) > 1:
        options = f"{{ {thousands} }}"
    elif len(marks) > 1:
        options = f"{{ {decimal}, {thousands} }}"
    else:
        options = f"{{ {decimal} }}"
        if re.search(r"\D\d{3}$", odd):
            options += f" or {{ {thousands} }}"
    return f"data.options = {options} reads such numbers; "


def encode_targets(
    config: NamedColumns, path: Path, columns: list[Any], is_train: np.ndarray, spelled: Any
) -> tuple[np.ndarray, dict[str, Any]]:
    """Decide whether a table's target columns mean classification or regression, and encode them.

    Returns (N,) class indices or (N, outputs) values, with metadata such as the class names.

    The task depends only on the training file, so another validation file cannot change it.

    `spelled` is the first target column in the file's original spelling, which gives the class
    names. If `spelled` is None, or holds floats from a Parquet file, numeric classes are named by
    their values.
    """
    text = [column.name for column in columns if column.dtype != np.float64]
    values = columns[0].to_numpy()
    if text or config.classes:
        has_classes = True
    else:
        # Classes are a few whole numbers, with at least four rows each on average.
        distinct = np.unique(values[is_train])
        is_few = len(distinct) <= min(_MAX_INT_CLASSES, is_train.sum() // 4)
        has_classes = bool(is_few and (distinct % 1 == 0).all())
    default_task = "classification" if len(columns) == 1 and has_classes else "regression"
    task = config.task or default_task
    if task == "regression":
        if text:
            raise ConfigError(f"{path}: {text[0]} holds text, and a regression needs numbers")
        values = np.stack([column.to_numpy() for column in columns], axis=1)
        hint = "" if config.task else diagnose_regression_targets(values)
        if len(columns) > 1 and config.standardise:
            hint = "rmse is in their standard deviations"
        meta = {"n_outputs": len(columns), "classes": [], "hint": hint, "found": {}}
        return values, meta | {"task": task}
    if len(columns) > 1:
        raise ConfigError(
            f"data.targets names {len(columns)} columns, but a classification has one column; "
            'name only one, or set data.task = "regression"'
        )
    classes, kinds = columns[0].factorize(sort=True)  # unlike NumPy, it sorts only distinct texts
    names = [str(kind) if text else f"{kind:.15g}" for kind in kinds]
    if spelled is not None and not text and spelled.dtype.kind != "f":
        names, classes = _name_classes_as_spelled(spelled, values, is_train, config.classes)
    if len(names) > MAX_CLASSES:
        raise DataError(
            f"{path}: {columns[0].name} holds {len(names):,} classes, and the limit is "
            f"{MAX_CLASSES:,}; check data.targets and data.task"
        )
    if config.classes:
        indices: dict[str, int] = {}
        for index, name in enumerate(config.classes):
            indices.setdefault(name, index)
        if new := [name for name in names if name not in indices]:
            raise DataError(
                f"{path}: {columns[0].name} holds {new[0][:40]}, and data.classes are "
                f"{', '.join(config.classes)[:80]}; add the missing class to that list"
            )
        classes = np.array([indices[name] for name in names])[classes]
        names = config.classes
    elif len(names) == 1:
        raise DataError(f"{path}: {columns[0].name} is {names[0]} in every row: nothing to learn")
    elif len(names) > len(values) // 2:
        raise DataError(
            f"{path}: {columns[0].name} differs in nearly every row, so it has no classes; check "
            "data.targets and data.task"
        )
    hint = "" if text or config.task else 'numbers to predict? then data.task = "regression"'
    meta = {"n_outputs": len(names), "classes": names, "hint": hint}
    return classes, meta | {"task": task, "found": {"classes": names}}


def _name_classes_as_spelled(
    spelled: Any, values_N: np.ndarray, is_train: np.ndarray, known: Sequence[str]
) -> tuple[list[str], np.ndarray]:
    """Return the names of numeric classes, sorted by value, and each row's class index (N,)."""
    texts = categorical.match_categories(spelled, known)
    if not (values_N % 1).any():
        # Programs write the same label as 1 or 1.0, and as True or TRUE. Merge such variants under
        # the spelling that occurs first.
        spellings = texts.unique()
        label_of = {t: re.sub(r"[.,]0{1,2}$", "", t.lower()) for t in (*known, *spellings)}
        first = {label: text for text, label in reversed(label_of.items())}
        listed = set(known)
        texts = texts.map({t: t if t in listed else first[label_of[t]] for t in spellings})
    if known and categorical.needs_matching_by_value(texts[is_train], known):
        texts = categorical.match_categories(texts, known, by_value=True)
    value_of = dict(zip(texts, values_N.tolist(), strict=True))
    names = sorted(value_of, key=lambda name: (value_of[name], name))
    return names, texts.map({name: index for index, name in enumerate(names)}).to_numpy(np.int64)


def _summarize_columns(
    inputs: list[str], texts: dict[str, str], targets: list[str], left_out: list[str]
) -> str:
    """Format a one-line summary of the target, input and unused columns."""
    labels = [f"{n} ({texts[n]})" if n in texts else n for n in inputs]
    text = f"{join_truncated(targets, _MAX_LISTED)} from {join_truncated(labels, _MAX_LISTED)}"
    left = [re.sub(NAMELESS, "a column without a name", name) for name in left_out[:_MAX_LISTED]]
    return text + (f"; left out: {', '.join(left)}" if left else "")
