"""Which files a [data] table needs, and whether they exist. Loads no torch and reads no data."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from hpctrain.data.config import (
    ArrayFiles,
    CifarBinary,
    Idx,
    ImageFolder,
    Libsvm,
    NamedColumns,
    Source,
    Text,
)
from hpctrain.data.dataset_registry import data_set_with
from hpctrain.data.file_io import COMPRESSED, Root, with_endings
from hpctrain.errors import DataError

_CIFAR_ARCHIVE = "cifar-10-binary.tar"
_CIFAR_PICKLED = ("cifar-10-batches-py", "cifar-10-python.tar.gz")
_SPLITS = {"train": "training", "test": "held-out"}


class _Needed(NamedTuple):
    """A file or folder: what messages call it, and the paths that it may have."""

    description: str
    paths: list[str]


def files_of(source: Source) -> dict[str, Path]:
    """Return the file or folder that each key names. Local.

    Raises:
        DataError: one is missing.
    """
    root = Root.of(source.root)
    try:
        return {key: root.find(*needed, key=key) for key, needed in _needed(source).items()}
    except DataError as error:
        if isinstance(source, CifarBinary) and (pickled := root.first(_CIFAR_PICKLED)):
            raise DataError(
                f"{pickled} is CIFAR-10's version for Python, whose files can run code when they "
                f"are read. Fetch the binary version, {_CIFAR_ARCHIVE}.gz: "
                f"{root.download_command('cifar10')}"
            ) from error
        raise


def missing_data(source: Source, environment: Mapping[str, str]) -> str | None:
    """Say which files are missing and how to get them, as `Source.missing`. Local."""
    root = Root.of(source.root, environment)
    missing = {key: each for key, each in _needed(source).items() if not root.first(each.paths)}
    if not missing:
        return None
    key, needed = next(iter(missing.items()))
    names = ", ".join(each.paths[0] for each in missing.values())
    relative = not os.path.isabs(os.path.expanduser(needed.paths[0]))
    folders = f" in {' or '.join(map(str, root.folders))}" if relative else ""
    return f"data not found{folders}: {names}. {root.remedy(needed.paths, key)}"


def data_set_of(source: Source) -> str | None:
    """Return the name under which `hpctrain data` knows these data, if it does. Local."""
    return data_set_with([path for needed in _needed(source).values() for path in needed.paths])


def _needed(source: Source) -> dict[str, _Needed]:
    """List the files of a source by the key that names each."""
    if isinstance(source, Idx):
        keys = [f"{split}_{part}" for split in _SPLITS for part in ("images", "labels")]
        return {
            key: _Needed(f"the {key.replace('_', ' ')}", _idx_paths(source.folder, name))
            for key, name in _given(source, *keys).items()
        }
    if isinstance(source, CifarBinary):
        paths = [source.path] if source.path else _cifar_paths()
        return {"path": _Needed("CIFAR-10 (binary version)", paths)}
    if isinstance(source, ArrayFiles):
        arrays = _given(source, "inputs", "targets", "test_inputs", "test_targets")
        return {
            key: _Needed(f"the array of data.{key}", [name.partition(":")[0]])
            for key, name in arrays.items()
        }
    if isinstance(source, ImageFolder):
        return {
            key: _Needed(f"the {_SPLITS[key]} images", [name])
            for key, name in _given(source, *_SPLITS).items()
        }
    if isinstance(source, NamedColumns):
        return {
            key: _Needed(f"the table of data.{key}", with_endings(name))
            for key, name in _given(source, *_SPLITS).items()
        }
    if isinstance(source, Text | Libsvm):
        content = "text" if isinstance(source, Text) else "examples"
        return {
            key: _Needed(f"the {_SPLITS[key]} {content}", with_endings(name))
            for key, name in _given(source, *_SPLITS).items()
        }
    return {}


def _given(source: Source, *keys: str) -> dict[str, str]:
    """Return the values of these keys, without the optional ones that are empty."""
    optional = {key for key in keys if type(source).model_fields[key].default == ""}
    return {key: name for key in keys if (name := getattr(source, key)) or key not in optional}


def _idx_paths(folder: str, name: str) -> list[str]:
    """Include where torchvision puts the files, and the name with a dot that others give them."""
    names = [name, name.replace("-idx", ".idx")]
    places = [Path(folder) / below / each for below in ("", "raw") for each in names]
    return list(dict.fromkeys(file for place in places for file in with_endings(str(place))))


def _cifar_paths() -> list[str]:
    names = ["cifar-10-batches-bin", *(_CIFAR_ARCHIVE + ending for ending in ("", *COMPRESSED))]
    return names + [f"cifar10/{name}" for name in names]
