"""Tables with a name for each column, CSV and Parquet: what is learnt from which columns."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays import ArraySamples
from hpctrain.data.csv_text import read_csv
from hpctrain.data.files import Root, with_endings
from hpctrain.data.labels import question_about
from hpctrain.data.node_copy import Survey, load_once
from hpctrain.data.partition import hold_out
from hpctrain.data.source import at_most
from hpctrain.data.spec import DataSets, Spec
from hpctrain.data.table import NamedColumns
from hpctrain.errors import BackendError, ConfigError, DataError
from hpctrain.transport.communicator import Communicator

_MOST_KINDS = 20
"""So many different words are inputs, and so many whole numbers classes."""
_NAMED = 12
_SHARE = 0.2
"""Held out when neither `test` nor `test_fraction` is given."""
_NAMELESS = r"Unnamed: \d.*"
"""What pandas calls a column without a name, such as the numbers of rows."""
_DATE = re.compile(r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}")


def load(table: NamedColumns, node: Communicator, seed: int) -> DataSets:
    """Collective over the node. `seed` plays no part.

    Raises:
        DataError: a file is missing or no table, or cells are empty or hold no numbers.
        ConfigError: a key does not fit the columns.
        BackendError: pandas is not installed.
    """
    shared = load_once(node, lambda: _survey(table))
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


def files_of(table: NamedColumns) -> dict[str, Path]:
    """As `Source.files`. Local."""
    root, found = Root.of(table.root), {}
    for key in ("train", "test"):
        if name := getattr(table, key):
            found[key] = root.find(f"the table of data.{key}", with_endings(name), key=key)
    return found


def _survey(table: NamedColumns) -> Survey:
    try:
        import pandas
    except ImportError:
        need = 'data.kind = "table" needs pandas: pip install pandas pyarrow'
        raise BackendError(need) from None
    files = files_of(table)
    path, frames = files["train"], {key: _read(file, table) for key, file in files.items()}
    inputs, targets, left_out = _chosen(table, files, frames)
    whole = pandas.concat([frame[inputs + targets] for frame in frames.values()], keys=frames)
    whole = _filled(table, path, whole.replace([np.inf, -np.inf], np.nan))
    held_out = whole.index.get_level_values(0) == "test"
    if held_out.all() or (table.test and not held_out.any()):
        empty = files["train" if held_out.all() else "test"]
        raise DataError(f"{empty}: has no rows{' without empty cells' * table.drop_empty}")
    columns = [_parsed(files, whole[name]) for name in targets]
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

    parts, words, texts = [], dict[str, list[str]](), dict[str, str]()
    for name in inputs:
        column = _parsed(files, whole[name], words=name in table.words)
        if column.dtype != np.float64:
            words[name] = table.words.get(name) or _few(path, column.iloc[train])
            texts[name] = f"{', '.join(words[name])}: 0 or 1 each"
            if new := sorted({*column.iloc[test].unique()} - {*words[name]}):
                texts[name] += f"; held out also {', '.join(new)[:80]}: 0 everywhere"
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

    told["columns"] = _described(inputs, texts, targets, left_out)
    return Survey({name: (each.shape, each.dtype) for name, each in arrays.items()}, fill, told)


def _read(path: Path, table: NamedColumns) -> Any:
    """A DataFrame whose columns have names without blanks around them."""
    import pandas

    with open(path, "rb") as file:
        parquet = file.read(4) == b"PAR1"
    if not parquet:
        frame = read_csv(path, table.options)
    else:
        try:
            frame = pandas.read_parquet(path, **table.options)
        except ImportError:
            need = f"{path}: needs pyarrow: pip install pyarrow"
            raise BackendError(need) from None
        except TypeError as error:
            raise ConfigError(f"data.options are those of pandas.read_parquet: {error}") from None
        except (ValueError, OSError) as error:
            raise DataError(f"{path}: cannot be read as Parquet: {error}") from None
        if all(frame.index.names):  # such a column is one of the table for other programs
            frame = frame.reset_index()
    frame.columns = [str(name).strip() for name in frame.columns]
    if len(twice := frame.columns[frame.columns.duplicated()]):
        raise DataError(f"{path}: has two columns with the name {twice[0]}; rename one")
    return frame


def _chosen(
    table: NamedColumns, files: Mapping[str, Path], frames: Mapping[str, Any]
) -> tuple[list[str], list[str], list[str]]:
    """Names of inputs and targets, and of what is left out."""
    there = list(frames["train"])
    targets = [table.targets] if isinstance(table.targets, str) else table.targets
    nameless = [name for name in there if re.match(_NAMELESS, name)]
    without = [*table.leave_out, *targets, *nameless]
    inputs = table.inputs or [name for name in there if name not in without]
    for key, names in {"targets": targets, "inputs": inputs, "leave_out": table.leave_out}.items():
        for part, frame in frames.items():
            if missing := [name for name in names if name not in frame]:
                raise ConfigError(
                    f"data.{key}: there is no column {missing[0]} in {files[part]}, which has "
                    f"{', '.join(list(frame)[:_NAMED])}. Names are in its first line, unless "
                    'data.options say otherwise: { skiprows = 1 }, { names = ["a", "b"] }'
                )
    if not inputs or set(inputs) & set(targets):
        raise ConfigError("data.inputs: needs columns that are no targets")
    return inputs, targets, [name for name in there if name not in inputs + targets]


def _filled(table: NamedColumns, path: Path, whole: Any) -> Any:
    """Rows without empty cells, if that is wanted."""
    import pandas

    if table.drop_empty:
        return whole.dropna()
    counts = whole.isna().sum()
    if len(empty := counts[counts > 0]):
        told = ", ".join(f"{name} ({count:,})" for name, count in empty.items())
        words = not all(map(pandas.api.types.is_numeric_dtype, whole[empty.index].dtypes))
        raise DataError(
            f"{path}: empty cells in {told}, of {len(whole):,} rows. data.drop_empty = true leaves "
            f'out such rows, data.leave_out = ["{empty.index[0]}"] a column'
            + "; where NA or None is a word: data.options = { keep_default_na = false }"
            * words
        )
    return whole


def _parsed(files: Mapping[str, Path], column: Any, *, words: bool = False) -> Any:
    """Numbers as float64, or words; these in any case where they are known to be some.

    Raises:
        DataError: something else, such as dates, or numbers in another spelling.
    """
    import pandas

    if pandas.api.types.is_numeric_dtype(column) and not words:
        return column.astype(np.float64)
    texts = column.astype(str).str.strip()
    numbers = pandas.to_numeric(texts, errors="coerce")
    if words or (numbers.isna().all() and texts.str.contains(r"[^\W\d_]").all()):
        return texts
    if numbers.notna().all():
        return numbers.astype(np.float64)
    odd = max(texts[numbers.isna()].unique(), key=len)
    raise DataError(
        f'{files[(texts == odd).idxmax()[0]]}: {column.name} holds "{odd[:40]}", which is no '
        f'number. {_remedy(odd)}data.leave_out = ["{column.name}"] takes the other columns'
    )


def _remedy(odd: str) -> str:
    """The option with which pandas reads a number that is spelled otherwise."""
    if _DATE.match(odd):
        return ""
    if not re.fullmatch(r"[-+]?\d+[.,' \xa0][\d.,' \xa0]*", odd):
        return f'data.options = {{ na_values = ["{odd[:40]}"] }} if that stands for an empty cell; '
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


def _few(path: Path, column: Any) -> list[str]:
    """The different words of a column's training rows, by the alphabet."""
    kinds = sorted(column.unique())
    if len(kinds) > _MOST_KINDS:
        raise DataError(
            f"{path}: {column.name} holds {len(kinds):,} different texts in training rows, as "
            f'"{kinds[0][:40]}"; data.leave_out = ["{column.name}"] takes the other columns'
        )
    return kinds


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
    few = len(there) <= min(_MOST_KINDS, of_train.sum() // 4) and not (words or (there % 1).any())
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
    names = [str(kind) if words else f"{kind:.15g}" for kind in kinds]
    if table.classes:
        if new := [name for name in names if name not in table.classes]:
            raise DataError(
                f"{path}: {columns[0].name} holds {new[0][:40]}, and data.classes are "
                f"{', '.join(table.classes)[:80]}"
            )
        classes = np.array([table.classes.index(name) for name in names])[classes]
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


def _described(
    inputs: list[str], texts: dict[str, str], targets: list[str], left_out: list[str]
) -> str:
    """What was understood, for people."""
    told = [f"{n} ({texts[n]})" if n in texts else n for n in inputs]
    more = f" and {len(told) - _NAMED:,} more" if len(told) > _NAMED else ""
    text = f"{', '.join(targets)} from {', '.join(told[:_NAMED])}{more}"
    left = [re.sub(_NAMELESS, "a column without a name", name) for name in left_out[:_NAMED]]
    return text + (f"; left out: {', '.join(left)}" if left else "")
