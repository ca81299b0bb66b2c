"""Dataset loading, sampling and batching for the built-in trainer.

Each `data.kind` has a configuration class in `config.py`, whose `load(node, seed)` calls a reader
in `sources/` or `arrays/`. A node holds one copy of a dataset. In `loading/`, `GlobalBatchSampler`
decides which samples each step uses, and `PrefetchingLoader` reads them as batches.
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
    TextTable,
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
    "TextTable",
]
