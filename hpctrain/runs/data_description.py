"""Writes and reads data_spec.json, from which a model is rebuilt without its training data."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.migrations.run_files import complete_data_fields
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.file_formats import FORMATS, check_file_format_version
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.size_limited_read import read_with_size_limit

DATA_FILE = "data_spec.json"


@dataclass(frozen=True)
class DataDescription:
    """The shapes, classes and columns that a run found in its data, which config.toml lacks."""

    spec: Spec
    classes: list[str]
    input_columns: list[str]
    matched_by_value: list[str] = field(default_factory=list)
    fields: dict[str, Any] = field(default_factory=dict)
    """The axes, coordinates and units of array files; see `data.arrays.fields`."""

    @classmethod
    def of(cls, data: DataSets) -> DataDescription:
        """Describe loaded datasets."""
        classes = [*map(str, data.classes)]
        return cls(data.spec, classes, [*data.input_columns], [*data.matched_by_value], data.fields)


def write_data_description(folder: Path, data: DataSets) -> None:
    """Write a run's data_spec.json. Rank 0 only.

    Raises:
        WriteError: The folder cannot be written.
    """
    content = {"format": FORMATS[DATA_FILE], **asdict(DataDescription.of(data))}
    try:
        write_atomic(folder / DATA_FILE, f"{json.dumps(content, default=int)}\n".encode())
    except OSError as error:
        raise make_write_error(folder / DATA_FILE, error) from None


def read_data_description(folder: Path) -> DataDescription | None:
    """Read a run's data_spec.json; return None if the run has none.

    Raises:
        DataError: The file is damaged, or has a newer format.
    """
    file = folder / DATA_FILE
    if not file.exists():
        return None
    check_file_format_version(file, DATA_FILE)
    try:
        found = TypeAdapter(DataDescription).validate_python(json.loads(read_with_size_limit(file)))
        return replace(found, fields=complete_data_fields(found.fields))
    except (OSError, ValueError, RecursionError):
        raise DataError(
            f"{file}: is damaged; delete it, and hpctrain will find the model's input and output "
            "shapes from the training data instead"
        ) from None
