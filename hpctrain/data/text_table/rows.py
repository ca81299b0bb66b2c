"""Reads the texts and conversations of a table, a few rows at a time, and checks their cells."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from hpctrain.data.sources import csv_sniffer
from hpctrain.data.sources.categorical_columns import to_unicode_nfc
from hpctrain.data.sources.csv_checks import ColumnUse, prepare_csv
from hpctrain.data.sources.csv_sniffer import BLANKS, SEPARATORS, read_first_lines, split_header
from hpctrain.data.sources.table_files import is_csv, iter_table_chunks, read_dataframe
from hpctrain.data.text_table.chat import Conversation
from hpctrain.errors import BackendError, ConfigError, DataError
from hpctrain.units import join_truncated

if TYPE_CHECKING:
    from hpctrain.data.config import TextTable

CHUNK_ROWS = 8192
ROW_OPTIONS = {"nrows", "skipfooter", "filters"}
"""The options that select rows, which only a reader of the whole file applies."""
_MAX_LISTED = 12
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "observation": "tool"}


def iter_frames(
    path: Path,
    options: dict[str, Any],
    names: Sequence[str],
    *,
    as_text: bool = True,
    remedy: str = "correct the name in [data]",
) -> Iterator[Any]:
    """Yield the columns `names` as DataFrames, whose index numbers the rows from 1. Local.

    With `as_text`, cells such as NA, null and 007 stay as they are written. `remedy` ends the
    message about a missing column.

    Raises:
        ConfigError: A column is missing.
        DataError: The file is no table.
        BackendError: pandas is not installed.
    """
    if not find_spec("pandas"):
        raise BackendError('data.kind = "text_table" needs pandas: pip install pandas pyarrow')
    columns = [to_unicode_nfc(name) for name in names]
    text_columns = columns if as_text else []
    if is_csv(path):
        options = {"keep_default_na": False} | _find_header(path, options, columns) | options
        options = prepare_csv(path, options, ColumnUse(columns))
    if options.keys() & ROW_OPTIONS:
        whole = read_dataframe(path, options, text_columns)
        whole.index += 1
        frames: Any = (whole.iloc[at : at + CHUNK_ROWS] for at in range(0, len(whole), CHUNK_ROWS))
    else:
        frames = iter_table_chunks(path, options, text_columns, CHUNK_ROWS)
    for frame in frames:
        if missing := [name for name in columns if name not in frame]:
            raise ConfigError(
                f"there is no column {missing[0]} in {path}, which has "
                f"{join_truncated(list(frame), _MAX_LISTED)}; {remedy}"
            )
        yield frame[columns].set_axis(list(names), axis=1)


def _find_header(path: Path, options: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return the options of `pandas.read_csv` under which a line has all of the columns' names.

    Counting separators, as for other tables, fails where cells are prose with line breaks.
    """
    if options.keys() & {"sep", "delimiter", "skiprows", "header", "names"}:
        return {}
    lines = read_first_lines(path, options)
    # A comment may list the names too, so the first line below the comments takes precedence.
    uncommented = [at for at, line in enumerate(lines) if line.strip() and line[0] != "#"]
    for number in [*uncommented[:1], *range(len(lines))]:
        for sep in reversed(SEPARATORS):  # A file with a single column gets the comma.
            if {*split_header(lines[number], sep)}.issuperset(names):
                return {"sep": sep, "skiprows": number, "header": 0}
    # A single column under another name has no separator, and its words are no cells.
    top = lines[: uncommented[0] + 1] if uncommented else []
    is_in_top = any({*split_header(line, BLANKS)}.issuperset(names) for line in top)
    is_prose = not is_in_top and csv_sniffer.detect_layout(path, options)["sep"] == BLANKS
    return {"sep": ","} if is_prose else {}


def refuse_unused_input(config: TextTable, path: Path) -> None:
    """Raise a `ConfigError` if the prompt of Alpaca's or Dolly's layout lacks its second column."""
    if config.prompt != "instruction":
        return
    for name in sorted({"input", "context"} - {*config.text_columns}):
        try:
            frame = next(iter_frames(path, config.options, ["instruction", name]), None)
        except ConfigError:  # There is no such column.
            continue
        if frame is not None and not find_empty_cells(config, frame)[name].all():
            raise ConfigError(
                f'data.prompt = "instruction" leaves out the column {name} of {path}, on which '
                f'the answers depend. Write prompt = ["instruction", "{name}"], or '
                '["instruction"] to train without it'
            )


def find_empty_cells(config: TextTable, frame: Any) -> Any:
    """Return a DataFrame that is True for each needed cell that is missing, blank or an empty list.

    A row needs no system prompt, and only one of the cells of its prompt.
    """

    def is_blank(cell: Any) -> bool:
        if isinstance(cell, str):
            return not cell or cell.isspace()
        return isinstance(cell, list | np.ndarray) and not len(cell)

    empty = frame.isna()
    for name in frame:
        empty[name] |= np.array([is_blank(cell) for cell in frame[name].tolist()], bool)
    empty.loc[~empty[config.prompt_columns].all(axis=1), config.prompt_columns] = False
    return empty.drop(columns=config.system or [])


def refuse_empty_cells(path: Path, empty: Any, remedy: str = "fill it in") -> None:
    """Raise a `DataError` for the first cell that `find_empty_cells` has found, if any."""
    rows = empty.any(axis=1)
    if rows.any():
        row = rows.idxmax()
        raise_for_row(path, row, f"{empty.loc[row].idxmax()} is empty; {remedy}")


def raise_for_row(path: Path, row: int, problem: str) -> NoReturn:
    """Raise a `DataError` that names a row. The header is not counted."""
    raise DataError(f"{path}, row {row:,}: {problem}") from None


def read_texts(config: TextTable, path: Path, frame: Any) -> list[list[Any]]:
    """Return the rows' inputs, prompts or conversations, and their answers if `frame` has them.

    Raises:
        DataError: A cell holds something else.
    """
    names = [name for name in config.text_columns if name in frame and name != config.system]
    columns = [_read_cells(config, path, frame[name]) for name in names]
    if (n_parts := len(config.prompt_columns)) > 1:
        rows = zip(*columns[:n_parts], strict=True)
        columns[:n_parts] = [["\n\n".join(filter(str.strip, parts)) for parts in rows]]
    return columns


def read_conversations(config: TextTable, path: Path, frame: Any) -> list[Conversation]:
    """Return what `read_texts` finds as conversations, each with its system prompt, if any."""
    chats, *answers = read_texts(config, path, frame)
    if not config.messages:
        chats = [[{"role": "user", "content": prompt}] for prompt in chats]
    cells = _read_cells(config, path, frame[config.system]) if config.system else [""] * len(chats)
    for chat, cell, *answer in zip(chats, cells, *answers, strict=True):
        chat += [{"role": "assistant", "content": text} for text in answer]
        system = cell if cell.strip() else config.system_prompt
        if system and chat[0]["role"] != "system":
            chat.insert(0, {"role": "system", "content": system})
    return chats


def _read_cells(config: TextTable, path: Path, column: Any) -> list[Any]:
    read = _read_conversation if column.name == config.messages else _read_text
    cells = []
    for row, cell in column.astype(object).where(column.notna(), "").items():
        try:
            cells.append(read(cell))
        except ValueError as error:
            raise_for_row(path, row, f"{column.name} {error}")
    return cells


def _read_text(cell: Any) -> str:
    if isinstance(cell, list | dict | bytes | np.ndarray):
        raise ValueError(
            "holds a list, an object or binary data, not a text. A column of conversations "
            "belongs in data.messages"
        )
    text = str(cell)
    try:
        text.encode()
    except UnicodeError:  # JSON can write half of an emoji, which no tokenizer takes.
        raise ValueError("holds half a character, such as \\ud83d; remove it") from None
    return text


def _read_conversation(cell: Any) -> Conversation:
    expected = 'needs a list of messages such as [{"role": "user", "content": "Hi"}, ...]'
    try:
        messages = json.loads(cell) if isinstance(cell, str) else _to_plain_data(cell)
    except json.JSONDecodeError as error:
        raise ValueError(f"is not JSON ({error.msg}); it {expected}") from None
    if not isinstance(messages, list) or not messages:
        raise ValueError(expected)
    conversation = []
    for number, message in enumerate(messages, 1):
        # Parquet gives every message the keys of all messages.
        items = message.items() if isinstance(message, dict) else ()
        message = {key: value for key, value in items if value is not None}
        if "role" not in message and "from" in message:
            speaker = str(message.pop("from"))
            message["role"] = _SHAREGPT_ROLES.get(speaker, speaker)
            message["content"] = message.pop("value", "")
            if message["role"] not in (*_SHAREGPT_ROLES.values(), "system"):
                raise ValueError(
                    f'has message {number} from "{speaker}"; use system, human, gpt or observation'
                )
        if not isinstance(message.get("role"), str):
            raise ValueError(f"has no role in message {number}; it {expected}")
        content = message.get("content", "")
        if isinstance(content, list):
            if not all(isinstance(part, dict) and part.get("text") for part in content):
                raise ValueError(f"has something other than text in message {number}")
            content = "".join(str(part["text"]) for part in content)
        message["content"] = _read_text(content)
        needs_text = message["role"] in ("user", "assistant") and not message.get("tool_calls")
        if needs_text and not message["content"].strip():
            raise ValueError(f"has no content in message {number}; fill it in, or remove the row")
        conversation.append(message)
    return conversation


def _to_plain_data(value: Any) -> Any:
    """Convert the NumPy arrays in a cell of a Parquet file to lists."""
    if isinstance(value, np.ndarray):
        return [_to_plain_data(item) for item in value.tolist()]
    if isinstance(value, dict):
        return {key: _to_plain_data(item) for key, item in value.items() if item is not None}
    return value
