"""Data sources by name: one file per `kind`, each a config table with a `load(node, seed)`.

One copy of a set per node. Which samples a step takes is decided by `order.SampleOrder`, and
`loader.Loader` makes batches of them ahead of time.
"""

from __future__ import annotations

from hpctrain.data.config import (
    ArrayFiles,
    CifarBinary,
    CustomData,
    DataConfig,
    Digits,
    Idx,
    ImageFolder,
    Libsvm,
    NamedColumns,
    Synthetic,
    Text,
)

__all__ = [
    "ArrayFiles",
    "CifarBinary",
    "CustomData",
    "DataConfig",
    "Digits",
    "Idx",
    "ImageFolder",
    "Libsvm",
    "NamedColumns",
    "Synthetic",
    "Text",
]
