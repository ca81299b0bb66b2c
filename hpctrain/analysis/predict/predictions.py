"""Applies a trained model to batches of inputs, and returns or writes its predictions."""

from __future__ import annotations

import csv
import io
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import IO, Any, Literal

import numpy as np
import torch
from torch import Tensor

from hpctrain.analysis.predict.array_inputs import NO_CLASS
from hpctrain.analysis.predict.array_outputs import ArrayOutputs
from hpctrain.analysis.predict.inputs import InputBatch, read_inputs
from hpctrain.analysis.predict.netcdf_output import write_netcdf
from hpctrain.analysis.predict.texts import TextPredictor
from hpctrain.analysis.predict.trained_model import (
    TrainedModel,
    check_configured_run,
    load_trained_model,
)
from hpctrain.atomic_file import replace_atomically
from hpctrain.config.loader import load_config
from hpctrain.control.device_setup import apply_tf32, autocast_to_bfloat16
from hpctrain.data.config import ImageFolder, ItemSource, NamedColumns, TextTable
from hpctrain.errors import DataError, UsageError
from hpctrain.models.loss import call_no_grad_if_possible, cast_inputs, to_original_units
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.text_escaping import escape_csv_cell

_Result = tuple[InputBatch, np.ndarray, np.ndarray | None]
"""A batch, its predictions (B, ...), and their probabilities (B,) if each is one class."""


def predict(
    run: str | os.PathLike[str],
    source: str | os.PathLike[str],
    *,
    weights: Literal["last", "best"] = "last",
    keep: Sequence[str] = (),
    check: bool = True,
    set: Sequence[str] = (),  # noqa: A002 - named like --set
    max_new_tokens: int | None = None,
) -> list[dict[str, Any]] | np.ndarray:
    """Return the predictions of a configured run for new data, like `hpctrain predict`.

    Args:
        run: The run folder. Its configuration may name code to run, so use only runs that you
            trust.
        source: A table, a folder of images, or arrays (FILE, FILE:NAME or a pattern), like the
            run's training data. A run on a text table also takes a .txt file with a text on each
            line.
        weights: "last" or "best", as for `load`.
        keep: Columns of a table to copy to the result as text, such as an id.
        check: Compare the model with the trained one, as `load` does.
        set: Strings of the form `section.key=value` that override configuration values.
        max_new_tokens: The most tokens of a generated answer; by default 256.

    Returns:
        For a table or images, a dictionary for each row of the command's CSV file, with None for a
        sample that gets no prediction; `pandas.DataFrame` accepts the list. For an array, the array
        of the command's .npy file.

    Raises:
        UsageError: The folder holds no run that can predict, or not these weights.
        DataError: The input does not fit the run, or the model is not the trained one.
    """
    for name, texts in (("keep", keep), ("set", set)):
        if isinstance(texts, str):
            raise UsageError(f"predict({name}={texts!r}): give a list, as in [{texts!r}]")
    folder = check_configured_run(Path(run).expanduser())
    config = load_config(folder / "config.toml", set, needs_secrets=False).run
    model = load_trained_model(folder, config, weights, check=check)
    source = os.fspath(source)
    results = _predict_input(folder, model, source, keep, max_new_tokens)
    if isinstance(config.data, ItemSource):
        return np.concatenate([values for _, values, _ in _in_input_layout(results)])
    rows: list[dict[str, Any]] = []
    for result in results:
        columns = _make_columns(model, result)
        rows += [
            dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)
        ]
    return rows


def write_predictions(
    folder: Path,
    model: TrainedModel,
    source: str,
    out: Path,
    on_progress: Callable[[int], None],
    keep: Sequence[str] = (),
    max_new_tokens: int | None = None,
) -> int:
    """Predict every sample of the input, write the file atomically, and return their number.

    Args:
        folder: The run folder.
        model: The model, which is moved to a GPU if the run may use one and there is one.
        source: A table, a text file, an array or a folder of images.
        out: A .csv file, or for an array also a .npy or .nc file.
        on_progress: Called after each batch with the number of samples so far.
        keep: The columns of a table that are copied to the output.
        max_new_tokens: The most tokens of a generated answer.

    Raises:
        UsageError: The run or its predictions do not suit the input or the output.
        DataError: The input does not fit the run.
        WriteError: The file cannot be written.
    """
    results = _predict_input(folder, model, source, keep, max_new_tokens)
    suffixes = [".csv", ".npy", ".nc"] if isinstance(model.run.data, ItemSource) else [".csv"]
    if out.suffix.lower() not in suffixes:
        raise UsageError(f"--out {out}: name a {' or '.join(suffixes)} file")
    count = 0

    def predict_all() -> Iterator[_Result]:
        nonlocal count
        for batch, values, probabilities in results:
            yield batch, values, probabilities
            count += len(batch.keys)
            on_progress(count)

    write = _write_csv if out.suffix.lower() == ".csv" else _write_npy
    try:
        with replace_atomically(out) as temporary:
            if out.suffix.lower() == ".nc":
                temporary.touch()  # netCDF4 would report a missing folder as a denied permission
                _write_nc(temporary, predict_all())
            else:
                with open(temporary, "wb") as file:
                    write(file, model, _in_input_layout(predict_all()))
    except OSError as error:
        raise make_write_error(out, error) from None
    return count


def _in_input_layout(results: Iterator[_Result]) -> Iterator[_Result]:
    """Give the predictions for array files the order of those files' axes and coordinates."""
    outputs = None
    for batch, values, probabilities in results:
        if batch.arrays:
            outputs = outputs or ArrayOutputs(batch.arrays, values.shape[1:])
            values = outputs.to_input_layout(values)
        yield batch, values, probabilities


def _predict_input(
    folder: Path, model: TrainedModel, source: str, keep: Sequence[str], max_new_tokens: int | None
) -> Iterator[_Result]:
    """Check the arguments at once, and return the predictions, which are computed on demand."""
    is_text = isinstance(model.run.data, TextTable)
    texts = TextPredictor(folder, model, max_new_tokens) if is_text else None
    if max_new_tokens is not None and not (texts and texts.generates and max_new_tokens > 0):
        raise UsageError(
            f"--max-new-tokens {max_new_tokens}: it takes a positive number, and a run that "
            "writes answers"
        )
    if texts:
        return _predict_batches(model, source, texts.read(Path(source).expanduser(), keep), texts)
    return _predict_batches(model, source, read_inputs(model, source, keep), None)


def _predict_batches(
    model: TrainedModel, source: str, batches: Iterator[InputBatch], texts: TextPredictor | None
) -> Iterator[_Result]:
    """Yield each batch with its predictions, which a GPU computes if the run may use one."""
    device = "cuda" if model.run.train.device != "cpu" and torch.cuda.is_available() else "cpu"
    precision = model.run.train.precision_on(device) if device == "cuda" else "pytorch"
    is_mixed = precision == "bfloat16"
    # With a bfloat16 base, a prediction depends slightly on the rest of its batch.
    if model.run.lora and not is_mixed:
        model.module.to(getattr(torch, model.run.train.dtype))
    model.module.to(device)
    is_empty = True
    for batch in batches:
        if batch.keys:
            is_empty = False
            autocast = autocast_to_bfloat16(device) if is_mixed else nullcontext()
            with apply_tf32(precision), autocast:
                values, probabilities = _predict(model, batch, device, texts)
            if batch.arrays and batch.unusable:
                values[list(batch.unusable)] = NO_CLASS if values.dtype.kind == "i" else np.nan
            yield batch, values, probabilities
    if is_empty:
        raise DataError(f"{source}: holds no samples of the kind that the run was trained on")


def _predict(
    model: TrainedModel, batch: InputBatch, device: str, texts: TextPredictor | None
) -> tuple[np.ndarray, np.ndarray | None]:
    """Return values in the targets' units, answers, or class indices with their probabilities."""
    spec = model.data.spec
    if texts and texts.generates:
        return texts.generate(batch, device), None
    if texts:
        outputs = texts.compute_logits(batch, spec.n_outputs, device)
    else:
        parts = batch.inputs.split(model.batch_size)
        outputs = torch.cat([_forward(model, part.to(device)) for part in parts])
    if spec.task in ("regression", "own"):
        return _restore_targets(model, outputs, batch.last_targets).numpy(), None
    is_finite_B = outputs.reshape(len(outputs), -1).isfinite().all(1).numpy()
    if positions := set(np.flatnonzero(~is_finite_B).tolist()) - batch.unusable:
        key = batch.keys[min(positions)]
        raise DataError(f"sample {key}: the model returns inf or NaN; check its values")
    if spec.task == "language" or spec.many_labels:
        class_dim = 1 if spec.many_labels else -1
        return outputs.argmax(class_dim).numpy(), None
    if outputs.shape[1] == 1:  # the log-odds of the second of two classes
        outputs = torch.cat([torch.zeros_like(outputs), outputs], 1)
    probabilities, classes = outputs.softmax(1).max(1)
    return classes.numpy(), probabilities.numpy()


def _restore_targets(
    model: TrainedModel, outputs: Tensor, last_targets: np.ndarray | None
) -> Tensor:
    """Return a regression's outputs in the units of the stored targets, and their order of axes."""
    spec = model.data.spec
    if spec.target_std:
        if isinstance(model.run.data, NamedColumns):
            outputs = outputs.double().reshape(len(outputs), -1)
        outputs = to_original_units(outputs, spec)
    if last_targets is not None:
        outputs = outputs + torch.from_numpy(last_targets).reshape(outputs.shape)
    if "targets" in spec.channels_last:
        if outputs.ndim <= len(spec.target_shape):  # the model has merged axes, as an MLP does
            outputs = outputs.reshape(len(outputs), *spec.target_shape)
        outputs = outputs.movedim(1, -1)
    return outputs


def _forward(model: TrainedModel, inputs: Tensor) -> Tensor:
    module = model.module
    try:
        outputs = call_no_grad_if_possible(lambda: module(cast_inputs(inputs, module)))
    except (RuntimeError, TypeError, IndexError) as error:
        raise DataError(f"the model fails on inputs of {tuple(inputs.shape)}: {error}") from error
    outputs = getattr(outputs, "logits", outputs)
    if not isinstance(outputs, Tensor) or outputs.shape[:1] != inputs.shape[:1]:
        raise UsageError(
            "the model does not return one tensor with a row for each sample; in Python, "
            "hpctrain.load(RUN) returns the model"
        )
    outputs = outputs.detach().cpu().resolve_conj()
    return outputs.float() if outputs.dtype == torch.bfloat16 else outputs


def _make_columns(model: TrainedModel, result: _Result) -> dict[str, list[Any]]:
    """Return a batch's output columns by name: the key, the copied ones, and the predictions."""
    batch, values, probabilities = result
    if values.ndim > 2 or values.dtype.kind == "c":
        raise UsageError(
            f"each prediction is {values.dtype} of shape {values.shape[1:]}, which does not fit a "
            "row of a table; write a .npy file or a .nc file"
        )
    columns: list[list[Any]] = values.reshape(len(values), -1).T.tolist()
    key, *names = _name_columns(model, len(columns))
    if probabilities is not None:
        classes = model.data.classes
        columns = [[classes[n] if classes else n for n in columns[0]], probabilities.tolist()]
        names.append("probability")
    if len(names) != len(columns):
        raise UsageError(
            f"the model returns {len(columns)} values per sample, which do not match the output "
            f"columns {', '.join(names)}; in Python, hpctrain.load(RUN) returns the model"
        )
    for column in columns:
        for position in batch.unusable:
            column[position] = None
    # A copied column may hold the true target, and then needs a name other than the prediction's.
    kept = [f"{name}_input" if name in (key, *names) else name for name in batch.kept]
    header: list[str] = []
    for name in (key, *kept, *names):
        # A repeated name gets its column's number.
        header.append(f"{name}_{len(header)}" if name in header else name)
    return dict(zip(header, [batch.keys, *batch.kept.values(), *columns], strict=True))


def _write_csv(file: IO[bytes], model: TrainedModel, results: Iterator[_Result]) -> None:
    escape = _escape_lines if isinstance(model.run.data, TextTable) else escape_csv_cell
    with io.TextIOWrapper(file, "utf-8", "backslashreplace", newline="") as text:
        writer = csv.writer(text, lineterminator="\n")
        for number, result in enumerate(results):
            columns = _make_columns(model, result)
            if number == 0:
                writer.writerow(map(escape_csv_cell, columns))
            cells = [_format_column(column, escape) for column in columns.values()]
            writer.writerows(zip(*cells, strict=True))


def _escape_lines(text: str) -> str:
    """Escape a cell like `escape_csv_cell`, but keep the line breaks and tabs of an answer."""
    return re.sub(r"[^\n\t]+", lambda line: escape_csv_cell(line[0]), text.replace("\r\n", "\n"))


def _format_column(cells: list[Any], escape: Callable[[str], str]) -> list[Any]:
    """Round a column's floats, or escape its texts. Its cells are of one type, or None."""
    example = next((cell for cell in cells if cell is not None), None)
    if isinstance(example, float):
        return [cell if cell is None else f"{cell:.9g}" for cell in cells]
    if not isinstance(example, str):
        return cells
    # A semicolon counts as the start of a cell, so one call checks all of them.
    joined = ";".join(filter(None, cells))
    if escape_csv_cell(joined) == joined:
        return cells
    return [cell if not cell or _is_number(cell) else escape(cell) for cell in cells]


def _is_number(text: str) -> bool:
    """Return True for a text such as -1, which a spreadsheet does not take for a formula."""
    return text.removeprefix("-").replace(".", "", 1).isdecimal()


def _name_columns(model: TrainedModel, width: int) -> list[str]:
    """Return the names of the key and of the predicted values."""
    config = model.run.data
    if isinstance(config, ImageFolder):
        return ["file", "class"]
    if isinstance(config, NamedColumns):
        targets = [config.targets] if isinstance(config.targets, str) else config.targets
        return ["row", *targets]
    if isinstance(config, TextTable):
        return ["row", *(config.target_columns or [config.answer or "answer"])]
    if width == 1:
        return ["row", "prediction"]
    return ["row"] + [f"prediction_{n}" for n in range(width)]


def _write_nc(path: Path, results: Iterator[_Result]) -> None:
    batch, first, _ = next(results)
    assert batch.arrays
    write_netcdf(path, batch.arrays, chain([first], (values for _, values, _ in results)))


def _write_npy(file: IO[bytes], model: TrainedModel, results: Iterator[_Result]) -> None:
    """Append each batch to a .npy file, and update the row count in its padded header in place."""
    count = 0
    for _, values, _ in results:
        header = np.lib.format.header_data_from_array_1_0(np.ascontiguousarray(values))
        count += len(values)
        file.seek(0)
        np.lib.format.write_array_header_1_0(file, header | {"shape": (count, *values.shape[1:])})
        file.seek(0, os.SEEK_END)
        file.write(values.tobytes())
