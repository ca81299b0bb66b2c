"""Reads new arrays with the decoding and preprocessing of a run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

import numpy as np

from hpctrain.analysis.predict.trained_model import TrainedModel
from hpctrain.data.arrays.channels import ChannelArray, Preprocessing
from hpctrain.data.arrays.inspection import Names, as_list, check_equal_lengths, inspect_variables
from hpctrain.data.arrays.joined_array import OpenFiles
from hpctrain.data.config import ArrayFiles
from hpctrain.errors import DataError, UsageError
from hpctrain.models.config import CustomModel

_ACCEPTED_KINDS = {"float32": "biuf", "int64": "biu", "complex64": "biufc"}
"""The NumPy kinds (bool, int, unsigned, float, complex) that convert to each input dtype."""


def iter_array_batches(model: TrainedModel, source: str) -> Iterator[np.ndarray]:
    """Yield all rows of `source` in order, as batches (B, *input_shape). Local.

    Raises:
        DataError: The arrays do not fit the run.
    """
    spec = model.data.spec
    config = model.run.data
    if not isinstance(config, ArrayFiles):  # a dataset function, whose preprocessing is unknown
        config = ArrayFiles(inputs=source, targets=source)
    names = _name_arrays(source, config.inputs)
    found = inspect_variables(os.curdir, {"inputs": names}, decode=config.decode, needs_time=False)
    check_equal_lengths(as_list(names), found["inputs"])
    steps = Preprocessing("inputs" in spec.channels_last, mean=config.mean, std=config.std)
    dtype = np.dtype(spec.input_dtype)
    if model.run.train.dtype == "float64" and dtype.kind != "i":
        dtype = np.promote_types(dtype, np.float64)
    with closing(OpenFiles(os.curdir, as_list(names), decode=config.decode)) as files:
        array = ChannelArray(names, found["inputs"], files, steps)
        _check_fit(model, source, array)
        if array.declares_gaps:
            steps.fill = config.mean
            steps.keeps_integers = dtype.kind == "i"
        size = model.run.evaluate.batch_for(spec.sample_values)
        for start in range(0, array.n_rows, size):
            values = array.read(np.arange(start, min(start + size, array.n_rows)))
            if array.declares_gaps and np.isnan(values).any():
                raise DataError(
                    f"{source} has gaps, but the training data had none, so the run has no means "
                    "to fill them with. Give one for each channel: --set 'data.mean=[...]'"
                )
            stays_bool = values.dtype == bool and dtype.kind == "i"
            yield values if stays_bool else values.astype(dtype, copy=False)


def _name_arrays(source: str, trained: Names) -> Names:
    """Return FILE:NAME for each of the run's inputs. NAME defaults to the one used in training."""
    expected = as_list(trained)
    given = [source]
    if len(expected) > 1:
        given = [name.strip() for name in source.split(",")]
    members = [name.partition(":")[2] for name in expected]
    if len(given) == 1 and ":" not in source and len(set(members)) == len(members):
        # One file holds all inputs, under the names that they had in training.
        given *= len(expected)
    if len(given) != len(expected):
        raise UsageError(
            f"{source}: the run has {len(expected)} inputs. Name files that hold them all, or "
            f"separate the arrays by commas, as in {','.join(expected)}"
        )
    names = [
        name if ":" in name or not member else f"{name}:{member}"
        for name, member in zip(given, members, strict=True)
    ]
    return names if isinstance(trained, list) else names[0]


def _check_fit(model: TrainedModel, source: str, array: ChannelArray) -> None:
    spec = model.data.spec
    takes_any_size = isinstance(model.run.model, CustomModel) or model.run.model.kind == "unet"
    fits = array.shape == spec.input_shape
    if takes_any_size and len(array.shape) == len(spec.input_shape):
        # Only the normalization must fit: no mean, one for all channels, or one for each.
        fits = len(array.steps.mean) in (0, 1, array.n_channels)
    if not fits or array.dtype.kind not in _ACCEPTED_KINDS[spec.input_dtype]:
        raise DataError(
            f"{source} is {array.dtype} of shape {(array.n_rows, *array.shape)}, and the run was "
            f"trained on samples of {spec.input_dtype} {spec.input_shape}; give an array with one "
            "such sample in each row"
        )
