"""Reads new arrays with the decoding and preprocessing of a run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import numpy as np

from hpctrain.analysis.predict.trained_model import TrainedModel
from hpctrain.data.arrays.channels import ChannelArray, Preprocessing
from hpctrain.data.arrays.formats import open_array_file
from hpctrain.data.arrays.inspection import inspect_variables
from hpctrain.data.arrays.joined_array import OpenFiles
from hpctrain.data.arrays.time_axis import Times, is_one_step
from hpctrain.data.arrays.variable import Names, as_list, check_equal_lengths
from hpctrain.data.config import ArrayFiles
from hpctrain.data.file_io import DataSearchPath
from hpctrain.data.file_patterns import base_folder, list_matches
from hpctrain.errors import DataError, UsageError, warn_user
from hpctrain.models.config import CustomModel

_ACCEPTED_KINDS = {"float32": "biuf", "int64": "biu", "complex64": "biufc"}
"""The NumPy kinds (bool, int, unsigned, float, complex) that convert to each input dtype."""
_MAX_LISTED_ROWS = 6
NO_CLASS = -1
"""Stands for a gap among predicted classes, as NaN does among numbers."""


class ArrayBatch(NamedTuple):
    """Consecutive rows of the input, in the order in which its files hold them."""

    inputs: np.ndarray
    """(B, *input_shape), as the model takes them."""
    lacks_history: np.ndarray
    """(B,), true for the rows that get no prediction."""
    last_targets: np.ndarray | None
    """(B, *target_shape), the values to which a predicted change is added."""


class ArrayInputs:
    """The arrays of `source`, fitted to the grid on which a model was trained.

    Raises:
        DataError: The arrays do not fit the run.
    """

    def __init__(self, model: TrainedModel, source: str) -> None:
        self._model = model
        self._source = source
        self.spec = model.data.spec
        config = model.run.data
        if not isinstance(config, ArrayFiles):  # a dataset function, whose preprocessing is unknown
            config = ArrayFiles(inputs=source, targets="prediction", align=False)
        self.config = config.for_model(model.run.model.kind, model.data.fields)
        self._names = _name_sides(source, self.config)
        here = self.config.model_copy(update={"root": os.curdir})
        self.inspection = inspect_variables(here, self._names, predicts=True)
        variables = self.inspection.variables["inputs"]
        check_equal_lengths(as_list(self._names["inputs"]), variables)
        if self.inspection.mismatches and self.inspection.fields.is_paired:
            raise DataError(self.inspection.mismatches[0])
        if isinstance(model.run.data, ArrayFiles):
            for text in self.inspection.warnings.values():
                warn_user(f"warning: {text}")
        self.n_rows = sum(variables[0].rows)
        timeline = self.inspection.main.timeline
        self._ranks = None
        if timeline and timeline.order is not None:
            self._ranks = np.argsort(timeline.order)
        self._times = None
        if timeline and all(self.inspection.main.list_times()):
            self._times = timeline.times
        self._bounds = np.array([0, *self._find_interruptions(), self.n_rows])

    def find_rows(self, stored_rows: np.ndarray) -> np.ndarray:
        """Return the places of stored rows in the order of time, in which a forecast reads them."""
        return stored_rows if self._ranks is None else self._ranks[stored_rows]

    def _find_interruptions(self) -> list[int]:
        rows = {row for own in self.inspection.variables["inputs"] for row in own.interruptions}
        step = self.inspection.fields.time_step
        if self._times and step and step.is_regular:
            # A few new rows do not show the usual step, so the trained one decides.
            length = step.length_in(self._times.units)
            if np.isfinite(length):
                rows.update(1 + np.flatnonzero(~is_one_step(np.diff(self._times.values), length)))
        return sorted(rows)

    def find_valid_times(self) -> Times | None:
        """Return the time for which each row's prediction holds, in the order of `find_rows`."""
        times = self._times
        step = self.inspection.fields.time_step
        if times and step:
            # Within a stretch the input has that time itself. Beyond its end, steps are added.
            rows = np.arange(self.n_rows)
            last_rows = self._bounds[np.searchsorted(self._bounds, rows, side="right")] - 1
            known_rows = np.minimum(rows + self.config.lead, last_rows)
            steps = rows + self.config.lead - known_rows
            times = times._replace(values=times.values[known_rows])
            if steps.any():
                times = times._replace(values=step.advance(times, steps))
            if step.target_shift:
                times = step.shift_to_targets(times)
        elif self.config.lead:
            return None
        return times if times and np.isfinite(times.values).all() else None

    def iter_batches(self) -> Iterator[ArrayBatch]:
        """Yield all rows, and warn of those that have too few rows before them."""
        config = self.config
        dtype = np.dtype(self.spec.input_dtype)
        if self._model.run.train.dtype == "float64" and dtype.kind != "i":
            dtype = np.promote_types(dtype, np.float64)
        names = as_list(self._names["inputs"])
        with closing(OpenFiles(os.curdir, names, decode=config.decode)) as files:
            array = self._open("inputs", files)
            array.steps.mean = config.mean
            array.steps.std = config.std
            _check_fit(self._model, self._source, array, config.history)
            if array.declares_gaps and len(config.mean) in (1, array.n_channels):
                array.steps.fill = config.mean
                array.steps.keeps_integers = dtype.kind == "i"
            targets = self._open("targets", files) if config.predict_change else None
            self._report_missing_history()
            size = self._model.batch_size
            for start in range(0, self.n_rows, size):
                rows = self.find_rows(np.arange(start, min(start + size, self.n_rows)))
                # The first rows are replaced by one that can be read. Their result is discarded.
                values = array.read_history(np.maximum(rows, config.history - 1), config.history)
                if array.declares_gaps and np.isnan(values).any():
                    raise DataError(
                        f"{self._source} has gaps, but the training data had none, so the run has "
                        "no means to fill them with. Give one for each channel: "
                        "--set 'data.mean=[...]'"
                    )
                stays_bool = values.dtype == bool and dtype.kind == "i"
                values = values if stays_bool else values.astype(dtype, copy=False)
                last_targets = targets.read(rows) if targets else None
                yield ArrayBatch(values, self._lack_history(rows), last_targets)

    def _open(self, key: str, files: OpenFiles) -> ChannelArray:
        steps = Preprocessing(key in self.spec.channels_last)
        steps.levels_are_channels = self.config.levels_are_channels
        return ChannelArray(self._names[key], self.inspection.variables[key], files, steps)

    def _lack_history(self, rows: np.ndarray) -> np.ndarray:
        first_rows = self._bounds[np.searchsorted(self._bounds, rows, side="right") - 1]
        is_short: np.ndarray = rows - first_rows + 1 < self.config.history
        return is_short

    def _report_missing_history(self) -> None:
        history = self.config.history
        if history == 1:
            return
        rows = self.find_rows(np.arange(self.n_rows))
        missing = np.flatnonzero(self._lack_history(rows))
        if len(missing) == self.n_rows:
            raise DataError(
                f"{self._source} has at most {np.diff(self._bounds).max()} consecutive row(s), but "
                f"the run needs data.history = {history}. Add the rows that come before"
            )
        listed = [
            f"{index + 1} ({self._times.format(rows[index])})" if self._times else str(index + 1)
            for index in missing[:_MAX_LISTED_ROWS]
        ]
        more = f" and {len(missing) - len(listed):,} more" if len(missing) > len(listed) else ""
        warn_user(
            f"warning: {self._source}: row(s) {', '.join(listed)}{more} get no prediction and are "
            f"gaps, because the run needs data.history = {history} consecutive rows"
        )


def _name_sides(source: str, config: ArrayFiles) -> dict[str, Names]:
    """Return the new "inputs", and those of them that are the "targets" where these are needed."""
    inputs = _name_arrays(source, config.inputs)
    if isinstance(inputs, list) and "," not in source:
        for index, trained in enumerate(config.trained_fields.get("inputs", [])):
            if trained["is_static"]:
                inputs[index] = _find_static_input(inputs[index], config, index)
    new_name = dict(zip(as_list(config.inputs), as_list(inputs), strict=True))
    # Without a stored description, the new files are the only source of the targets' axes.
    needs_targets = config.predict_change or not config.trained_fields
    if not needs_targets or not new_name.keys() >= set(as_list(config.targets)):
        return {"inputs": inputs}
    targets = [new_name[name] for name in as_list(config.targets)]
    return {
        "inputs": inputs,
        "targets": targets if isinstance(config.targets, list) else targets[0],
    }


def _find_static_input(new: str, config: ArrayFiles, index: int) -> str:
    """Return the array in the new files if they have it, or else the one used in training."""
    trained = config.inputs[index]
    described = config.trained_fields
    main = config.inputs[described["main_input"]]
    shared_files = trained.partition(":")[0] == main.partition(":")[0]
    n_axes = len(described["inputs"][index]["axes"])
    pattern, _, member = new.partition(":")
    path = DataSearchPath.resolve(os.curdir).find_file("the input", [pattern], key="inputs")
    with closing(open_array_file(base_folder(path) / list_matches(path)[0])) as file:
        # One with more axes only shares the name, as ERA5's geopotential does with orography.
        exists = member and file.has_array(member)
        if exists and (shared_files or len(file.get_array(member).shape) == n_axes):
            return new
    pattern, colon, member = trained.partition(":")
    path = DataSearchPath.resolve(config.root).find_file(
        "the static input", [pattern], key="inputs"
    )
    if len(list_matches(path)) > 1:  # each file may have had its own field
        return new
    warn_user(f"there is no static field {new}, so that input is read from {path}")
    return f"{path.absolute()}{colon}{member}"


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


def _check_fit(model: TrainedModel, source: str, array: ChannelArray, history: int) -> None:
    spec = model.data.spec
    takes_any_size = isinstance(model.run.model, CustomModel) or model.run.model.kind == "unet"
    shape = array.stack_history(np.empty((0, history, *array.shape))).shape[1:]
    fits = shape == spec.input_shape
    if takes_any_size and len(shape) == len(spec.input_shape):
        # Only the normalization must fit: no scale, one for all channels, or one for each.
        fits = len(array.steps.std) in (0, 1, array.n_channels)
    if not fits or array.dtype.kind not in _ACCEPTED_KINDS[spec.input_dtype]:
        raise DataError(
            f"{source} is {array.dtype} of shape {(array.n_rows, *array.shape)}, and the run was "
            f"trained on samples of {spec.input_dtype} {spec.input_shape}; give an array with one "
            "such sample in each row"
        )
