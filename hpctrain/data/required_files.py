"""Lists the files that a [data] section needs and checks that they exist, without torch."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from hpctrain.config_base import IMPORT_PATH_RE
from hpctrain.data import config
from hpctrain.data.dataset_registry import find_dataset_name_by_path
from hpctrain.data.file_io import COMPRESSED, DataSearchPath, compressed_name_variants
from hpctrain.data.file_patterns import is_pattern
from hpctrain.errors import DataError

_CIFAR_ARCHIVE = "cifar-10-binary.tar"
_CIFAR_PICKLED = ("cifar-10-batches-py", "cifar-10-python.tar.gz")
_SPLITS = {"train": "training", "test": "validation"}
_Table = config.NamedColumns | config.TextTable


class _RequiredFile(NamedTuple):
    """A required data file or folder: its name in messages and its candidate paths."""

    description: str
    paths: list[str]


def find_required_files(source: config.Source) -> dict[str, Path]:
    """Return the path of each data file or folder, by the config key that names it.

    Raises:
        DataError: one is missing.
    """
    root = DataSearchPath.resolve(source.root)
    try:
        required = _list_required_files(source)
        files = {key: root.find_file(*file, key=key) for key, file in required.items()}
    except DataError as error:
        is_cifar = isinstance(source, config.CifarBinary)
        if is_cifar and (pickled := root.first_existing_path(_CIFAR_PICKLED)):
            raise DataError(
                f"{pickled} is CIFAR-10's version for Python, whose files can run code when they "
                f"are read. Fetch the binary version, {_CIFAR_ARCHIVE}.gz: "
                f"{root.download_command('cifar10')}"
            ) from error
        raise
    joins_files = isinstance(source, config.ArrayFiles | _Table)
    for key, path in files.items():
        if is_pattern(path) and not (joins_files or getattr(source, "has_token_ids", False)):
            raise DataError(
                f"data.{key} is the pattern {path}, but only tables, arrays and token ids can come "
                "from several files. Join the files, or name one of them"
            )
    return files


def list_row_functions(source: config.Source) -> dict[str, str]:
    """Return each "module:function" that supplies a text table's rows, by "train" or "test"."""
    root = DataSearchPath.resolve(source.root)
    names = {key: getattr(source, key) for key in _SPLITS if isinstance(source, config.TextTable)}
    return {
        key: name
        for key, name in names.items()
        if isinstance(name, str) and re.match(IMPORT_PATH_RE, name)
        if not root.first_existing_path(compressed_name_variants(name))  # a file such as v2:a.csv
    }


def describe_missing_data(source: config.Source, environment: Mapping[str, str]) -> str | None:
    """Return a message on the missing data files and how to get them, or None."""
    root = DataSearchPath.resolve(source.root, environment)
    required = _list_required_files(source).items()
    missing = {key: file for key, file in required if not root.first_existing_path(file.paths)}
    if not missing:
        return None
    key, needed = next(iter(missing.items()))
    names = ", ".join(file.paths[0] for file in missing.values())
    relative = not os.path.isabs(os.path.expanduser(needed.paths[0]))
    folders = f" in {' or '.join(map(str, root.folders))}" if relative else ""
    return f"data not found{folders}: {names}. {root.format_missing_file_hint(needed.paths, key)}"


def example_dataset_name(source: config.Source) -> str | None:
    """Return the name of the example dataset that a dataset config uses, or None.

    It is the name to pass to the download command, `hpctrain data`.
    """
    files = _list_required_files(source).values()
    return find_dataset_name_by_path([path for file in files for path in file.paths])


def _list_required_files(source: config.Source) -> dict[str, _RequiredFile]:
    """Return the files that a dataset configuration needs, by the key that names each.

    Optional keys that are empty are omitted.
    """
    if isinstance(source, config.CifarBinary):
        paths = [source.path] if source.path else _cifar_candidate_paths()
        return {"path": _RequiredFile("CIFAR-10 (binary version)", paths)}
    if isinstance(source, config.Idx):
        keys = [f"{split}_{part}" for split in _SPLITS for part in ("images", "labels")]
    elif isinstance(source, config.ArrayFiles):
        return {
            key: _RequiredFile(f"the array of data.{key}", [name.partition(":")[0]])
            for key, name in source.list_arrays().items()
        }
    elif isinstance(source, config.ImageFolder | _Table | config.Text | config.Libsvm):
        keys = list(_SPLITS)
    else:
        return {}
    optional = {key for key in keys if type(source).model_fields[key].default == ""}
    names: dict[str, str] = {}
    for key in keys:
        value = getattr(source, key)
        if isinstance(value, list):
            names |= {f"{key}[{index}]": name for index, name in enumerate(value)}
        elif (value or key not in optional) and key not in list_row_functions(source):
            names[key] = value
    return {key: _describe_file(source, key, name) for key, name in names.items()}


def _describe_file(source: config.Source, key: str, name: str) -> _RequiredFile:
    """Return the description and the candidate paths of the file `name` that `key` is set to."""
    if isinstance(source, config.Idx):
        paths = _idx_candidate_paths(source.folder, name)
        return _RequiredFile(f"the {key.replace('_', ' ')}", paths)
    if isinstance(source, config.ImageFolder):
        return _RequiredFile(f"the {_SPLITS[key]} images", [name])
    if isinstance(source, _Table):
        return _RequiredFile(f"the table of data.{key}", compressed_name_variants(name))
    content = "text" if isinstance(source, config.Text) else "examples"
    return _RequiredFile(f"the {_SPLITS[key]} {content}", compressed_name_variants(name))


def _idx_candidate_paths(folder: str, name: str) -> list[str]:
    """Return the paths at which to look for an MNIST-style IDX file.

    They include compressed versions, torchvision's raw/ folder and the ".idx" spelling of the name.
    """
    names = [name, name.replace("-idx", ".idx")]
    places = [Path(folder) / below / variant for below in ("", "raw") for variant in names]
    paths = (path for place in places for path in compressed_name_variants(str(place)))
    return list(dict.fromkeys(paths))


def _cifar_candidate_paths() -> list[str]:
    names = ["cifar-10-batches-bin", *(_CIFAR_ARCHIVE + ending for ending in ("", *COMPRESSED))]
    return names + [f"cifar10/{name}" for name in names]
