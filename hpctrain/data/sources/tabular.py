"""Tables with a name for each column, CSV and Parquet: what is learnt from which columns."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from hpctrain.data.array_dataset import ArraySamples
from hpctrain.data.file_io import Stream
from hpctrain.data.labels import question_about
from hpctrain.data.partition import hold_out
from hpctrain.data.shared_memory import Survey, load_once
from hpctrain.data.sources.base import at_most
from hpctrain.data.sources.categorical_columns import (
    categories_of,
    composed,
    spelling_remark,
    unified,
)
from hpctrain.data.sources.csv_sniffer import MAX_COLUMNS, read_csv, require_width
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import BackendError, ConfigError, DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import NamedColumns

MAX_CELL_CHARACTERS = 10_000
MAX_CLASSES = 100_000
MAX_MAGNITUDE = 1e100
"""The limit for numbers that are standardized: their squares must add up in float64."""
_FEW_NUMBERS = 20
"""A target with up to this many different whole numbers holds classes."""
_LISTED_CATEGORIES = 20
_NAMED = 12
_SHARE = 0.2
"""Held out when neither `test` nor `test_fraction` is given."""
_NAMELESS = r"Unnamed: \d.*"
"""What pandas calls a column without a name, such as the numbers of rows."""
_DATE = re.compile(r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}")
_WITH_UNIT = re.compile(r"[-+]?([^\d.,+#-]{0,8})[-+]?\d[\d.,' \xa0]*(\D{0,8})")
_LETTER = r"[^\W\d_]"
_UNITS_ROW = "if the first row holds units or more names, delete it from the file"
_NA_WORDS = "NA, None and null count as empty unless data.options = { keep_default_na = false }"


def load(table: NamedColumns, node: Communicator, seed: int) -> DataSets:
    """Collective over the node. `seed` plays no part.

    Raises:
        DataError: a file is missing or no table, or cells are empty or hold no numbers.
        ConfigError: a key does not fit the columns.
        BackendError: pandas is not installed.
    """
    shared = load_once(node, lambda: survey_table(table))
    arrays, told = shared.arrays, shared.facts
    train, test = (
        ArraySamples(arrays[f"{split}_inputs"], arrays[f"{split}_targets"])
        for split in ("train", "test")
    )
    spec = Spec(
        told["task"],
        train.inputs.shape[1:],
        "float32",
        told["n_outputs"],
        target_mean=tuple(told["found"].get("target_mean", ())),
        target_std=tuple(told["found"].get("target_std", ())),
    )
    return DataSets(
        train,
        test,
        spec,
        windows=shared.windows,
        found=told["found"],
        classes=told["classes"],
        question=told["question"],
        columns=told["columns"],
    )


def survey_table(table: NamedColumns) -> Survey:
    """Parse the table's files and decide what is learnt from them. Local; raises as `load`."""
    try:
        return _survey(table)
    except MemoryError:
        raise DataError(
            f"{table.train}: the table does not fit into this process's memory. Request more "
            'memory, or convert it to .npy or HDF5 and use data.kind = "arrays"'
        ) from None


def _survey(table: NamedColumns) -> Survey:
    try:
        import pandas
    except ImportError:
        need = 'data.kind = "table" needs pandas: pip install pandas pyarrow'
        raise BackendError(need) from None
    files, table = table.files(), _with_composed_names(table)
    path, frames = files["train"], {key: _read(file, table) for key, file in files.items()}
    inputs, targets, left_out = _chosen(table, files, frames)
    whole = pandas.concat([frame[inputs + targets] for frame in frames.values()], keys=frames)
    whole, dropped = _filled(table, files, whole)
    held_out = whole.index.get_level_values(0) == "test"
    if held_out.all() or (table.test and not held_out.any()):
        empty = files["train" if held_out.all() else "test"]
        raise DataError(f"{empty}: has no rows{f' without empty cells; {dropped}' * bool(dropped)}")
    columns = [_parsed(table, files, whole[name], table.classes) for name in targets]
    targets_N, told = _understood(table, path, columns, ~held_out)
    real = told["task"] == "regression"

    if table.test:
        rows = [np.flatnonzero(~held_out), np.flatnonzero(held_out)]
    else:
        share = _SHARE if table.test_fraction is None else table.test_fraction
        labels = None if real else targets_N
        rows = [*hold_out(labels, len(whole), share, "name a file with data.test")]
    limits = (table.limit_train, table.limit_test)
    train, test = (
        part[: at_most(len(part), most)] for part, most in zip(rows, limits, strict=True)
    )

    remarks = [dropped, spelling_remark(targets[0], told["classes"])]
    parts, words, texts = [], dict[str, list[str]](), dict[str, str]()
    n_inputs = len(inputs)
    for name in inputs:
        column = _parsed(table, files, whole[name], table.words.get(name, ()))
        if column.dtype != np.float64:
            words[name] = table.words.get(name) or categories_of(path, column.iloc[train])
            n_inputs += len(words[name]) - 1
            if n_inputs > MAX_COLUMNS:
                raise DataError(
                    f"{path}: with a column for each category of {name} there are more than "
                    f"{MAX_COLUMNS:,} inputs, the limit; name some columns in data.leave_out"
                )
            texts[name] = f"{_listed(words[name], _LISTED_CATEGORIES)}: 0 or 1 each"
            if new := sorted({*column.iloc[test].unique()} - {*words[name]}):
                texts[name] += f"; held out also {', '.join(new)[:80]}: 0 everywhere"
            remarks.append(spelling_remark(name, words[name] + new))
            column = pandas.DataFrame({word: column == word for word in words[name]})
        parts.append(column.to_numpy(np.float64).reshape(len(whole), -1))
    inputs_ND, scale = _scaled(table, "", np.concatenate(parts, axis=1), train)
    told["found"] |= {"words": words} | scale
    if real:
        targets_N, scale = _scaled(table, "target_", targets_N, train)
        told["found"] |= scale
    arrays = {
        f"{split}_{part}": values[chosen].astype(
            np.float32 if part == "inputs" or real else np.int64
        )
        for split, chosen in (("train", train), ("test", test))
        for part, values in (("inputs", inputs_ND), ("targets", targets_N))
    }

    def fill(shared: dict[str, np.ndarray]) -> dict[str, Any]:
        for name, values in arrays.items():
            shared[name][:] = values
        return {}

    described = [_described(inputs, texts, targets, left_out), *filter(None, remarks)]
    told["columns"] = "; ".join(described[:_NAMED])
    return Survey({name: (each.shape, each.dtype) for name, each in arrays.items()}, fill, told)


def _with_composed_names(table: NamedColumns) -> NamedColumns:
    """Return the settings with column names in the Unicode form that `_read` gives them."""
    targets = [table.targets] if isinstance(table.targets, str) else table.targets
    names = {"targets": targets, "inputs": table.inputs, "leave_out": table.leave_out}
    words = {composed(name): texts for name, texts in table.words.items()}
    update = {key: [*map(composed, given)] for key, given in names.items()}
    return table.model_copy(update={**update, "words": words})


def _is_parquet(path: Path) -> bool:
    """Whether the path is a Parquet file, or a folder of them as Spark and pandas write it."""
    if not path.is_dir():
        with Stream(path) as stream:  # PAR1 may also begin a column name
            return bool(re.match(rb"PAR1[^ -~\t\r\n]", stream.read(5)))
    parts = (file for file in path.rglob("[!._]*") if file.is_file())
    if not any(map(_is_parquet, parts)):
        raise DataError(f"{path}: is a folder without Parquet files; name a CSV or Parquet file")
    return True


def _read(path: Path, table: NamedColumns) -> Any:
    """A DataFrame whose columns have composed names without blanks around them."""
    import pandas

    if not _is_parquet(path):
        frame = read_csv(path, table.options)
    else:
        try:
            frame = pandas.read_parquet(path, **table.options)
        except ImportError:
            need = f"{path}: needs pyarrow: pip install pyarrow"
            raise BackendError(need) from None
        except TypeError as error:
            raise ConfigError(f"data.options are those of pandas.read_parquet: {error}") from None
        except (ValueError, OSError, NotImplementedError) as error:
            raise DataError(f"{path}: cannot be read as Parquet: {error}") from None
        if all(frame.index.names):  # such a column is one of the table for other programs
            frame = frame.reset_index()
    require_width(path, len(frame.columns))
    frame.columns = [composed(str(name).strip()) for name in frame.columns]
    if len(twice := frame.columns[frame.columns.duplicated()]):
        raise DataError(f"{path}: has two columns with the name {twice[0]}; rename one")
    return frame


def _chosen(
    table: NamedColumns, files: Mapping[str, Path], frames: Mapping[str, Any]
) -> tuple[list[str], list[str], list[str]]:
    """Names of inputs and targets, and of what is left out."""
    there = list(frames["train"])
    targets = list(table.targets)
    nameless = [name for name in there if re.match(_NAMELESS, name)]
    without = {*table.leave_out, *targets, *nameless}
    inputs = table.inputs or [name for name in there if name not in without]
    for key, names in {"targets": targets, "inputs": inputs, "leave_out": table.leave_out}.items():
        for part, frame in frames.items():
            if missing := [name for name in names if name not in frame]:
                raise ConfigError(
                    f"data.{key}: there is no column {missing[0]} in {files[part]}, which has "
                    f"{', '.join(list(frame)[:_NAMED])}. Names are in its first line, unless "
                    'data.options say otherwise: { skiprows = 1 }, { names = ["a", "b"] }'
                )
    if not targets:
        raise ConfigError("data.targets: needs at least one column")
    if not inputs or set(inputs) & set(targets):
        raise ConfigError("data.inputs: needs columns that are no targets")
    used = {*inputs, *targets}
    if len(used) < len(inputs) + len(targets):
        raise ConfigError("data.inputs and data.targets: name each column only once")
    return inputs, targets, [name for name in there if name not in used]


def _filled(table: NamedColumns, files: Mapping[str, Path], whole: Any) -> tuple[Any, str]:
    """Return the rows without empty or infinite cells, and a remark on the rows that were dropped.

    Raises:
        DataError: There are such cells and `drop_empty` is off, or a cell is too long.
    """
    infinite, empty = whole.isin([np.inf, -np.inf]), whole.isna()
    text_columns = whole.select_dtypes(exclude=["number", "bool"]).columns
    for name in text_columns:
        lengths = _text_lengths(files["train"], whole[name])
        if lengths.max() > MAX_CELL_CHARACTERS:
            raise DataError(
                f"{files[lengths.idxmax()[0]]}: a cell of {name} is longer than "
                f"{MAX_CELL_CHARACTERS:,} characters, the limit; check its quotes, or add the "
                "column to data.leave_out"
            )
        empty[name] |= lengths == 0
    unusable = empty | infinite
    rows = unusable.any(axis=1)
    if not rows.any():
        return whole, ""
    causes = " and ".join(
        f"{kind} in {_listed([f'{name} ({n:,})' for name, n in counts.items() if n], _NAMED)}"
        for kind, counts in (("empty cells", empty.sum()), ("infinite values", infinite.sum()))
        if counts.any()
    )
    hint = ""
    if table.options.get("keep_default_na", True) and empty[text_columns].any(axis=None):
        hint = f"; {_NA_WORDS}"
    if table.drop_empty:
        return whole[~rows], f"dropped {rows.sum():,} of {len(whole):,} rows for {causes}{hint}"
    if rows.iloc[0] and rows.sum() == 1 and len(text_columns) == len(whole.columns):
        hint = f"; {_UNITS_ROW}{hint}"
    name = unusable.any().idxmax()
    column = "" if name in table.targets else f', data.leave_out = ["{name}"] a column'
    raise DataError(
        f"{files[rows.idxmax()[0]]}: {causes}, of {len(whole):,} rows. data.drop_empty = true "
        f"leaves out such rows{column}{hint}"
    )


def _text_lengths(path: Path, column: Any) -> Any:
    """Return the length of each cell as text; refuse Parquet's lists, structures and images."""
    with suppress(UnicodeDecodeError):
        if not any(isinstance(cell, np.ndarray | dict) for cell in column.dropna().iloc[:1]):
            return column.astype(str).str.strip().str.len()
    raise DataError(
        f"{path}: {column.name} holds lists or binary data, not a number or a text in each row; "
        f'data.leave_out = ["{column.name}"] takes the other columns'
    )


def _parsed(
    table: NamedColumns, files: Mapping[str, Path], column: Any, known: Sequence[str]
) -> Any:
    """Return a column as float64 numbers, or as texts in the spelling of the `known` categories.

    Raises:
        DataError: It holds something else, such as dates or numbers in another format.
    """
    import pandas

    name, numbers = column.name, column
    words = name in table.words and name not in table.targets
    if words or not pandas.api.types.is_numeric_dtype(column):
        texts = column.astype(str).str.strip()
        numbers = pandas.to_numeric(texts, errors="coerce")
        is_word = numbers.isna() & texts.str.contains(_LETTER)
        if words or is_word.all():
            return unified(texts, known)
        if numbers.isna().any():
            _refuse_mixture(table, files, texts, numbers.notna(), is_word)
    numbers = numbers.astype(np.float64)
    limit = MAX_MAGNITUDE if table.standardise else float(np.finfo(np.float32).max)
    if (sizes := np.abs(numbers.to_numpy())).max() > limit:
        row = sizes.argmax()
        raise DataError(
            f"{files[numbers.index[row][0]]}: {name} holds {numbers.iloc[row]:g}, and the limit is "
            f"{limit:.2g}; correct the value, or use a larger unit"
        )
    return numbers


def _refuse_mixture(
    table: NamedColumns, files: Mapping[str, Path], texts: Any, is_number: Any, is_word: Any
) -> NoReturn:
    """Raise the error for a column that holds neither only numbers nor only words."""
    name = texts.name
    if is_word.mean() > 0.5:
        odd = texts[~is_word].iloc[0]
        problem = f"among words. {_as_empty(odd)}"
        if name not in table.targets:
            problem += f'data.words = {{ "{name}" = [...] }} lists its categories; '
    else:
        odd = max(texts[~is_number].unique(), key=len)
        problem = f"which is no number. {_remedy(odd)}"
        if is_number.iloc[1:].all() and _as_empty(odd) in problem:
            problem += f"{_UNITS_ROW}; "
    if name not in table.targets:
        problem += f'data.leave_out = ["{name}"] takes the other columns'
    file = files[(texts == odd).idxmax()[0]]
    raise DataError(f'{file}: {name} holds "{odd[:40]}", {problem.rstrip("; ")}')


def _as_empty(odd: str) -> str:
    return f'data.options = {{ na_values = ["{odd[:40]}"] }} if that stands for an empty cell; '


def _remedy(odd: str) -> str:
    """Say how a number in another format can be read: by an option of pandas where there is one."""
    if _DATE.match(odd):
        return "Convert dates to numbers, such as a year and a month; "
    if any(character.isdigit() and not character.isascii() for character in odd):
        return "Write it with the digits 0 to 9; "
    if re.search(r"\d[\xa0\u202f\u2019]\d{3}", odd):  # pandas takes only ASCII for `thousands`
        return "Save the numbers without the separator between thousands; "
    if not re.fullmatch(r"[-+]?\d+[.,' ][\d.,' ]*", odd):
        if (match := _WITH_UNIT.fullmatch(odd)) and (unit := match[1].strip() or match[2].strip()):
            return f'Remove "{unit}" from the cells; in a spreadsheet, format them as numbers; '
        return _as_empty(odd)
    marks = re.findall(r"\D", odd.lstrip("-+"))
    thousands, decimal = f'thousands = "{marks[0]}"', f'decimal = "{marks[-1]}"'
    if marks[-1] == "." or marks.count(marks[-1]) > 1:
        options = f"{{ {thousands} }}"
    elif len(marks) > 1:
        options = f"{{ {decimal}, {thousands} }}"
    else:
        options = f"{{ {decimal} }}"
        if re.search(r"\D\d{3}$", odd):
            options += f" or {{ {thousands} }}"
    return f"data.options = {options} reads such numbers; "


def _understood(
    table: NamedColumns, path: Path, columns: list[Any], of_train: np.ndarray
) -> tuple[np.ndarray, dict[str, Any]]:
    """Targets, (N,) classes or (N, outputs) values, and the facts about them.

    What they are follows from the training file: another held-out one changes no task.
    """
    words = [column.name for column in columns if column.dtype != np.float64]
    values = columns[0].to_numpy()
    kinds, classes = np.unique(values, return_inverse=True)
    there = np.unique(values[of_train])
    few = len(there) <= min(_FEW_NUMBERS, of_train.sum() // 4) and not (words or (there % 1).any())
    few |= bool(words or table.classes)
    task = table.task or ("classification" if len(columns) == 1 and few else "regression")
    if task == "regression":
        if words:
            raise ConfigError(f"{path}: {words[0]} holds text, and a regression needs numbers")
        values = np.stack([column.to_numpy() for column in columns], axis=1)
        question = "" if table.task else question_about(values)
        if len(columns) > 1 and table.standardise:
            question = "rmse is in their standard deviations"
        told = {"n_outputs": len(columns), "classes": [], "question": question, "found": {}}
        return values, told | {"task": task}
    if len(columns) > 1:
        raise ConfigError("data.targets: a classification has one column")
    if len(kinds) > MAX_CLASSES:
        raise DataError(
            f"{path}: {columns[0].name} holds {len(kinds):,} classes, and the limit is "
            f"{MAX_CLASSES:,}; check data.targets and data.task"
        )
    names = [str(kind) if words else f"{kind:.15g}" for kind in kinds]
    if table.classes:
        places = {name: place for place, name in reversed([*enumerate(table.classes)])}
        if new := [name for name in names if name not in places]:
            raise DataError(
                f"{path}: {columns[0].name} holds {new[0][:40]}, and data.classes are "
                f"{', '.join(table.classes)[:80]}"
            )
        classes = np.array([places[name] for name in names])[classes]
        names = table.classes
    elif len(kinds) == 1:
        raise DataError(f"{path}: {columns[0].name} is {names[0]} in every row: nothing to learn")
    elif len(kinds) > len(values) // 2:
        raise DataError(
            f"{path}: {columns[0].name} differs in nearly every row, so it has no classes"
        )
    question = "" if words or table.task else 'numbers to predict? then data.task = "regression"'
    told = {"n_outputs": len(names), "classes": names, "question": question}
    return classes, told | {"task": task, "found": {"classes": names}}


def _scaled(
    table: NamedColumns, of: str, values_ND: np.ndarray, train: np.ndarray
) -> tuple[np.ndarray, dict[str, list[float]]]:
    """Columns with mean 0 and deviation 1 over the training rows, and the keys that say so."""
    if not table.standardise:
        return values_ND, {}
    mean_D, std_D = (np.array(getattr(table, of + key)) for key in ("mean", "std"))
    if not len(std_D):
        seen_ND = values_ND[train]
        mean_D, std_D = seen_ND.mean(0), seen_ND.std(0)
        std_D[seen_ND.min(0) == seen_ND.max(0)] = 1.0  # which rounding may have made 1e-17
    if len(mean_D) != values_ND.shape[1]:
        raise ConfigError(
            f"data.{of}mean has {len(mean_D)} values for {values_ND.shape[1]} columns"
        )
    return (values_ND - mean_D) / std_D, {f"{of}mean": mean_D.tolist(), f"{of}std": std_D.tolist()}


def _listed(names: list[str], count: int) -> str:
    more = f" and {len(names) - count:,} more" if len(names) > count else ""
    return ", ".join(names[:count]) + more


def _described(
    inputs: list[str], texts: dict[str, str], targets: list[str], left_out: list[str]
) -> str:
    """What was understood, for people."""
    told = [f"{n} ({texts[n]})" if n in texts else n for n in inputs]
    text = f"{_listed(targets, _NAMED)} from {_listed(told, _NAMED)}"
    left = [re.sub(_NAMELESS, "a column without a name", name) for name in left_out[:_NAMED]]
    return text + (f"; left out: {', '.join(left)}" if left else "")
