"""Lets a user's function supply the rows of a text table."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.config_base import import_user_function
from hpctrain.data.config import TextTable
from hpctrain.data.loading.per_sample_seeding import temporary_seed
from hpctrain.data.required_files import list_row_functions
from hpctrain.errors import ConfigError, DataError


@contextmanager
def call_row_functions(config: TextTable) -> Iterator[dict[str, Path]]:
    """Yield a temporary JSONL file with the rows of each function, by "train" or "test". Local.

    A table is read several times, and a second call of a function might give other rows.
    """
    if not (functions := list_row_functions(config)):
        yield {}
        return
    with TemporaryDirectory() as folder:
        try:
            yield {key: _write_rows(key, Path(folder, name)) for key, name in functions.items()}
        except (ConfigError, DataError) as error:
            error.args = (str(error).replace(f"{folder}/", ""),)  # This leaves the function's name.
            raise


def _write_rows(key: str, path: Path) -> Path:
    function = import_user_function(f"data.{key}", path.name)
    # With a fixed seed, a resume gets the same rows from a function that shuffles them.
    with temporary_seed(0), open(path, "w", encoding="ascii") as file:
        result = function()
        rows = result.to_dict("records") if hasattr(result, "iterrows") else result
        for row in rows or [result]:
            if not isinstance(row, Mapping):
                raise DataError(
                    f'data.{key} = "{path.name}" gives {row!r:.40} as a row; return or yield the '
                    'rows of one split, as dictionaries such as {"text": "a"}'
                )
            # A value that JSON lacks, such as an image, is refused only if its column is used.
            line = json.dumps(dict(row), default=lambda value: getattr(value, "tolist", dict)())
            print(line, file=file)
    return path
