"""Loads the datasets that the [data] section describes."""

from __future__ import annotations

from functools import partial
from typing import cast

from hpctrain.data.config import (
    ArrayFiles,
    CifarBinary,
    CustomData,
    Digits,
    Idx,
    ImageFolder,
    Libsvm,
    NamedColumns,
    Source,
    Synthetic,
    Text,
)
from hpctrain.data.spec import DataSets
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero


def load_datasets(config: Source, node: Communicator, seed: int) -> DataSets:
    """Load the training and validation sets. Collective over the node.

    Args:
        config: The [data] section.
        node: The ranks of one node, which share one copy of the data.
        seed: The run's seed.

    Raises:
        DataError: A file is missing, truncated, corrupt or in the wrong format.
        ConfigError: A key does not match the data.
    """
    if hasattr(config, "load"):
        return cast("DataSets", config.load(node, seed))
    config = inspect_files(config, node)

    match config:
        case Digits():
            from hpctrain.data.sources.digits import load_digits_dataset

            return load_digits_dataset(config, node, seed)
        case Idx():
            from hpctrain.data.sources.mnist_idx import load_idx_dataset

            return load_idx_dataset(config, node, seed)
        case CifarBinary():
            from hpctrain.data.sources.cifar import load_cifar10

            return load_cifar10(config, node, seed)
        case ImageFolder():
            from hpctrain.data.sources.image_folder import load_image_folder

            return load_image_folder(config, node, seed)
        case ArrayFiles():
            from hpctrain.data.arrays.source import load_arrays

            return load_arrays(config, config.inspection, seed)
        case NamedColumns():
            from hpctrain.data.sources.tabular import load_tabular_dataset

            return load_tabular_dataset(config, node, seed)
        case Text():
            from hpctrain.data.sources.text import load_text_dataset

            return load_text_dataset(config, node, seed)
        case Libsvm():
            from hpctrain.data.sources.libsvm import load_libsvm

            return load_libsvm(config, node, seed)
        case Synthetic():
            from hpctrain.data.sources.synthetic import generate_synthetic_dataset

            return generate_synthetic_dataset(config, node, seed)
        case CustomData():
            from hpctrain.data.sources.custom_dataset import load_custom_dataset

            return load_custom_dataset(config, node, seed)
    raise TypeError(f"{type(config).__name__} is not one of the classes of [data]")


def inspect_files(config: Source, comm: Communicator) -> Source:
    """Return the section with the result of rank 0's file inspection, if it needs one. Collective.

    The other ranks then need not list or open all the files. An earlier result is kept.
    """
    match config:
        case ArrayFiles() if not config.inspection:
            from hpctrain.data.arrays.source import inspect_arrays

            inspect = partial(inspect_arrays, config)
        case Text(has_token_ids=True) if not config.inspection:
            from hpctrain.data.sources.token_shards import inspect_token_shards

            inspect = partial(inspect_token_shards, config)
        case _:
            return config
    return config.with_inspection(run_on_rank_zero(comm, inspect))
