"""Inspects all files on one rank, and decides how each becomes rows of a variable.

`check`, training and `predict` all come here, so the same physical data give the same samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.arrays import common_rows
from hpctrain.data.arrays.common_grid import CommonGrid, VariableFiles
from hpctrain.data.arrays.common_rows import Series
from hpctrain.data.arrays.fields import Fields
from hpctrain.data.arrays.headers import Header, read_headers
from hpctrain.data.arrays.implied_gaps import settle_implied_gaps
from hpctrain.data.arrays.layout import Layout
from hpctrain.data.arrays.point_pairing import find_grid_mismatch, find_mismatch_in_samples
from hpctrain.data.arrays.row_axis import RowAxis, find_main_input
from hpctrain.data.arrays.time_axis import TimeStep, is_one_step
from hpctrain.data.arrays.variable import Names, Variable, as_list, check_equal_lengths
from hpctrain.errors import BackendError, DataError

if TYPE_CHECKING:
    from hpctrain.data.config import ArrayFiles

NOT_ALIGNED = "This run has data.align = false, so it uses the data as they are stored"


@dataclass
class Inspection:
    """The arrays of each key of [data], and what they mean."""

    series: dict[str, list[Series]]
    main: Series
    """The input that defines the rows."""
    fields: Fields
    warnings: dict[str, str]
    """Messages by their subject."""
    mismatches: list[str] = field(default_factory=list)
    """Why the coordinates leave doubt about which values belong together, with a remedy."""

    @property
    def variables(self) -> dict[str, list[Variable]]:
        """What a rank needs to read each key's arrays."""
        return {key: [one.variable for one in side] for key, side in self.series.items()}


def inspect_variables(
    config: ArrayFiles, names: Mapping[str, Names], *, predicts: bool = False
) -> Inspection:
    """Describe the arrays that `names` gives for keys such as "inputs".

    Raises:
        DataError: A file or array is missing, holds no numbers, or does not fit the others.
        BackendError: A library is not installed.
    """
    keys: dict[str, str] = {}  # the first key of [data] that names each array
    for key, given in names.items():
        for name in as_list(given):
            keys.setdefault(name, key)
    # Arrays of the same files have the same times, so only separate files must be compared.
    files = {(key.startswith("test_"), name.partition(":")[0]) for name, key in keys.items()}
    has_separate_files = len(files) > len({is_test for is_test, _ in files})
    needs_time = config.lead > 0 or predicts or has_separate_files
    headers = read_headers(config.root, keys, decode=config.decode, needs_time=needs_time)
    if config.align:
        aligned = _Aligner(config, names, headers, predicts=predicts).align()
        aligned.warnings |= settle_implied_gaps(config, aligned.series, predicts=predicts)
        return aligned
    stored = _take_as_stored(config, names, headers, predicts=predicts)
    try:
        aligned = _Aligner(config, names, headers, predicts=predicts).align()
    except (DataError, BackendError) as error:
        stored.warnings["refusal"] = f"{error}. {NOT_ALIGNED}"
    else:
        _warn_of_differences(stored, aligned)
        if not config.trained_fields:
            _keep_target_shift(stored, aligned)
    return stored


class _Aligner:
    """Fits the training files to each other, and all other files to the training files."""

    def __init__(
        self,
        config: ArrayFiles,
        names: Mapping[str, Names],
        headers: Mapping[str, list[Header]],
        *,
        predicts: bool,
    ) -> None:
        self._names = names
        self._headers = headers
        self._predicts = predicts
        self._series: dict[str, list[Series]] = {}
        self._warnings: dict[str, str] = {}
        self._mismatches: list[str] = []
        self._grid = CommonGrid(
            bool(config.channels_last), config.levels_are_channels, self._warnings
        )
        self._fields = _read_trained_fields(config)
        inputs = [headers[name] for name in as_list(names["inputs"])]
        if self._fields:
            self._main = self._fields.main_input
            grid = self._fields.inputs[self._main].axes
            self._row_axis = RowAxis(self._fields.row_role, grid, config.lead > 0)
        else:
            self._main = find_main_input(inputs)
            self._row_axis = RowAxis.of(inputs[self._main][0], is_forecast=config.lead > 0)
            if doubt := self._row_axis.describe_doubt(inputs[self._main][0]):
                self._warnings["samples"] = doubt

    def align(self) -> Inspection:
        is_described = self._fields is not None
        self._fields = self._align_split("")
        if not is_described:
            self._fields.is_paired = not self._mismatches and not self._predicts
        if "test_inputs" in self._names:
            self._align_split("test_")
        main = self._series["inputs"][self._main]
        return Inspection(self._series, main, self._fields, self._warnings, self._mismatches)

    def _align_split(self, prefix: str) -> Fields:
        """Align the inputs and targets of the training set, or with "test_" the validation set."""
        trained = self._fields
        fields = trained or Fields([], [], self._row_axis.role, main_input=self._main)
        for side, described in (("inputs", fields.inputs), ("targets", fields.targets)):
            key = prefix + side
            names = self._names.get(key, [])
            files = [self._find_row_axes(key, index) for index in range(len(as_list(names)))]
            if not trained:
                described += self._grid.choose_fields(files, is_list=isinstance(names, list))
            self._series[key] = []
            for name, own, wanted in zip(as_list(names), files, described, strict=False):
                source = "the training set" if trained else own.headers[0].name
                self._series[key].append(Series(name, own, self._grid.fit(own, wanted, source)))
        inputs = self._series[prefix + "inputs"]
        targets = self._series[prefix + "targets"]
        main = inputs[self._main]
        for index, series in enumerate(inputs):
            if series is not main:
                described_input = fields.inputs[index]
                was_static = described_input.is_static if trained else None
                common_rows.repeat_static_input(series, main, was_static=was_static)
                fields.inputs[index] = replace(described_input, is_static=series.variable.is_static)
        self._warn_of_bare_targets(main, targets)
        self._order_rows([main, *(series for series in inputs + targets if series is not main)])
        self._compare_grids(inputs + targets, fields, is_training=not prefix)
        if not trained:
            fields.time_step = _measure_time_step(main, targets)
        elif self._row_axis.is_forecast:
            self._compare_time_steps(main, trained.time_step)
        return fields

    def _find_row_axes(self, key: str, index: int) -> VariableFiles:
        names = as_list(self._names[key])
        headers = self._headers[names[index]]
        may_be_static = key.endswith("inputs") and index != self._main
        if may_be_static:
            if self._fields:
                trained = self._fields.inputs[index]
                lacks_rows = trained.is_static and len(headers[0].axes) == len(trained.axes)
            else:
                lacks_rows = _is_plain_static_field(headers, self._headers[names[self._main]])
            if lacks_rows:
                return VariableFiles(headers, [None] * len(headers))
        found = [self._row_axis.find(header, may_be_static=may_be_static) for header in headers]
        main = as_list(self._names[key.replace("targets", "inputs")])[self._main]
        if self._row_axis.prefers_first_axis(headers, self._headers[main]):
            found = [0] * len(headers)
        files = VariableFiles(headers, found)
        if may_be_static and (None in found or (len(headers), headers[0].axes[0].length) == (1, 1)):
            return files  # a static field may come from the training set, whatever the input is
        return files.borrow_grid(self._headers[main])

    def _warn_of_bare_targets(self, main: Series, targets: list[Series]) -> None:
        is_reordered = any(own.axis_order or own.point_orders for own in main.variable.layouts)
        first_layouts = self._series["inputs"][self._main].variable.layouts
        for series in targets:
            axes = series.files.first_axes
            if is_reordered and len(axes) > 1 and not any(axis.role for axis in axes):
                self._warnings["bare"] = (
                    f"files of {main.name} are put in order by their coordinates, but "
                    f"{series.name} has none, and stays as it is. If each target has the order of "
                    "its own input, set data.align = false"
                )
                # If all inputs are reordered alike, the targets fit them all equally well.
                if len({*main.variable.layouts, *first_layouts}) > 1 and not self._predicts:
                    self._mismatches.append(f"{self._warnings['bare']}; else give it coordinates")

    def _compare_grids(self, split: list[Series], fields: Fields, *, is_training: bool) -> None:
        is_forecast = self._row_axis.is_forecast
        if self._predicts:  # A model may be applied to any other grid.
            text = find_mismatch_in_samples(split, is_forecast=is_forecast)
        else:
            described = fields.inputs + fields.targets
            text = find_grid_mismatch(
                split, described, is_forecast=is_forecast, is_training=is_training
            )
        if text:
            self._add_mismatch(
                f"{text}. Put both on one grid",
                ", or set data.align = false to pair their points by position",
            )

    def _add_mismatch(self, text: str, training_advice: str) -> None:
        self._mismatches.append(text if self._predicts else text + training_advice)

    def _order_rows(self, split: list[Series]) -> None:
        """Give all variables the rows of the first."""
        check_equal_lengths([series.name for series in split], [s.variable for s in split])
        if self._row_axis.is_forecast:
            common_rows.order_forecast(split, predicts=self._predicts)
        try:
            if not self._row_axis.is_forecast:
                common_rows.follow_main_input(split)
            for series in split[1:]:
                self._compare_times(series, split[0])
        except BackendError as error:  # h5py alone is enough to train on these files
            self._warnings["times"] = f"the times of the arrays were not compared: {error}"
        if not self._predicts:
            _add_timeline_warnings(self._warnings, split)

    def _compare_times(self, series: Series, main: Series) -> None:
        if text := common_rows.describe_other_times(series, main):
            self._warnings.setdefault(
                "times",
                f"{text}. Their rows are paired by position; if that is not intended, select the "
                "same times in both",
            )
        trained_step = self._fields.time_step if self._fields else None
        if text := common_rows.describe_unpaired_times(series, main, trained_step):
            self._add_mismatch(
                f"{text}. Select the same times in both",
                "; for a forecast, data.lead then shifts the targets. To pair the rows by position "
                "as they are, set data.align = false",
            )

    def _compare_time_steps(self, main: Series, trained: TimeStep | None) -> None:
        own = _measure_time_step(main, [])
        if not own or not trained or not trained.is_regular or not main.timeline:
            return
        expected = trained.length_in(own.units)
        if np.isfinite(expected) and not is_one_step(own.length, expected):
            times = main.timeline.times
            self._warnings["step"] = (
                f"{main.name} has time steps of {times.format_duration(own.length)}, but the "
                f"training set has {times.format_duration(expected)}, which the model forecasts"
            )
            if not self._predicts:
                self._mismatches.append(
                    f"{self._warnings['step']}. Resample one of them, or set data.align = false to "
                    "let data.lead count rows in both"
                )


def _read_trained_fields(config: ArrayFiles) -> Fields | None:
    """Return the description that the run has stored, unless it is of other variables."""
    if not config.trained_fields:
        return None
    fields = Fields.from_json(config.trained_fields)
    counts = (len(as_list(config.inputs)), len(as_list(config.targets)))
    return fields if counts == (len(fields.inputs), len(fields.targets)) else None


def _is_plain_static_field(headers: list[Header], main: list[Header]) -> bool:
    """Return True if an array has the shape of the main input's grid, and axes have no names."""
    if any(headers[0].roles) and any(main[0].roles):
        return False
    shape = [axis.length for axis in headers[0].axes]
    grid = [axis.length for axis in main[0].axes[1:]]
    n_rows, n_main_rows = (sum(h.axes[0].length for h in files) for files in (headers, main))
    return shape == grid[-len(shape) :] and n_rows != n_main_rows


def _measure_time_step(main: Series, targets: list[Series]) -> TimeStep | None:
    if not main.timeline or not all(main.list_times()):
        return None
    step = main.timeline.measure_step()
    if step and targets and targets[0].timeline:
        with suppress(BackendError):  # `_order_rows` has warned
            times = main.timeline.times
            shift = float(np.median(targets[0].timeline.times.convert_like(times) - times.values))
            shift = shift if abs(shift) > 1e-6 * step.length else 0  # rounding, or NaN
            return replace(step, target_shift=shift)
    return step


def _add_timeline_warnings(warnings: dict[str, str], split: list[Series]) -> None:
    for series in split:
        found = series.timeline.warnings if series.timeline else {}
        for subject, text in found.items():
            warnings.setdefault(subject, f"{series.name}: {text}")


def _take_as_stored(
    config: ArrayFiles,
    names: Mapping[str, Names],
    headers: Mapping[str, list[Header]],
    *,
    predicts: bool,
) -> Inspection:
    """Join the files along their first axes, and match everything by position."""

    def join(name: str) -> Series:
        series = Series(name, VariableFiles(headers[name], [0] * len(headers[name])), Variable())
        for header in headers[name]:
            series.variable.add_file(header, Layout())
        if config.lead or predicts:
            series.timeline = series.keep_order()
            series.variable.interruptions = series.timeline.interruptions
        return series

    found = {key: [join(name) for name in as_list(given)] for key, given in names.items()}
    main = found["inputs"][0]
    inputs, targets = (
        [series.files.describe(series.files.first_axes) for series in found.get(key, [])]
        for key in ("inputs", "targets")
    )
    fields = Fields(inputs, targets, main.files.headers[0].roles[0], _measure_time_step(main, []))
    inspection = Inspection(found, main, _read_trained_fields(config) or fields, {})
    if not predicts:
        _add_timeline_warnings(inspection.warnings, [s for side in found.values() for s in side])
    return inspection


def _keep_target_shift(stored: Inspection, aligned: Inspection) -> None:
    """Record how far the targets lie ahead, so that `predict` gives them their own times."""
    step = aligned.fields.time_step
    is_reordered = any(one.segments for side in aligned.variables.values() for one in side)
    if step and step.target_shift and not is_reordered:
        own = stored.fields.time_step or step
        stored.fields.time_step = replace(own, target_shift=step.target_shift)


def _warn_of_differences(stored: Inspection, aligned: Inspection) -> None:
    """Warn of what `data.align = true` would have put right, or would have warned of."""
    for subject, text in aligned.warnings.items():
        if subject not in ("interruptions", "members"):
            stored.warnings.setdefault(subject, text)
    for key, side in stored.series.items():
        for series, other in zip(side, aligned.variables[key], strict=True):
            fault = ""
            if other.segments or other.layouts != [Layout()]:
                fault = "has axes, coordinates or times that are out of order"
            elif set(other.interruptions) - set(series.variable.interruptions):
                fault = "has holes in time inside a file"
            if fault:
                stored.warnings.setdefault("order", f"{series.name} {fault}. {NOT_ALIGNED}")
