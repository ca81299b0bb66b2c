"""Applies a trained model to batches of inputs, and writes its predictions as CSV or .npy."""

from __future__ import annotations

import csv
import io
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.analysis.predict.inputs import InputBatch, read_inputs
from hpctrain.analysis.predict.trained_model import TrainedModel
from hpctrain.data.config import ArrayFiles, ImageFolder, NamedColumns
from hpctrain.errors import DataError, UsageError
from hpctrain.models.loss import call_no_grad_if_possible, cast_inputs
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.text_escaping import escape_csv_cell

_Result = tuple[InputBatch, np.ndarray, np.ndarray | None]
"""A batch, its predictions (B, ...), and their probabilities (B,) if each is one class."""


def write_predictions(
    model: TrainedModel, source: str, out: Path, on_progress: Callable[[int], None]
) -> int:
    """Predict every sample of the input, write the file atomically, and return their number. Local.

    Args:
        model: The model, which is moved to a GPU if the run may use one and there is one.
        source: A table, an array or a folder of images.
        out: A .csv file, or for an array also a .npy file.
        on_progress: Called after each batch with the number of samples so far.

    Raises:
        UsageError: The run or its predictions do not suit the input or the output.
        DataError: The input does not fit the run.
        WriteError: The file cannot be written.
    """
    batches = read_inputs(model, source)
    suffixes = [".csv", *[".npy"] * isinstance(model.run.data, ArrayFiles)]
    if out.suffix.lower() not in suffixes:
        raise UsageError(f"--out {out}: name a {' or '.join(suffixes)} file")
    if out.resolve() == Path(source).expanduser().resolve():
        raise UsageError(f"--out {out}: this is the input; name another file")
    device = "cuda" if model.run.train.device != "cpu" and torch.cuda.is_available() else "cpu"
    model.module.to(device)
    count = 0

    def predict_all() -> Iterator[_Result]:
        nonlocal count
        for batch in batches:
            if batch.keys:
                yield batch, *_predict(model, batch, device)
                on_progress(count := count + len(batch.keys))
        if not count:
            raise DataError(f"{source}: holds no samples of the kind that the run was trained on")

    temporary = out.with_name(f"{out.name}.tmp-{os.getpid()}")
    try:
        with open(temporary, "wb") as file:
            (_write_csv if out.suffix.lower() == ".csv" else _write_npy)(file, model, predict_all())
        os.replace(temporary, out)
    except OSError as error:
        raise make_write_error(out, error) from None
    finally:
        temporary.unlink(missing_ok=True)
    return count


def _predict(
    model: TrainedModel, batch: InputBatch, device: str
) -> tuple[np.ndarray, np.ndarray | None]:
    """Return values in the targets' units, or class indices with their probabilities."""
    spec = model.data.spec
    parts = batch.inputs.split(model.run.evaluate.batch)
    outputs = torch.cat([_forward(model, part.to(device)) for part in parts])
    if spec.task in ("regression", "own"):
        values = outputs.numpy()
        if spec.target_std:
            values = values.reshape(len(values), -1) * spec.target_std + spec.target_mean
        return values, None
    is_finite_B = outputs.reshape(len(outputs), -1).isfinite().all(1).tolist()
    for position, key in enumerate(batch.keys):
        if not is_finite_B[position] and position not in batch.unusable:
            raise DataError(f"sample {key}: the model returns inf or NaN; check its values")
    if spec.task == "language" or spec.many_labels:
        return outputs.argmax(1 if spec.many_labels else -1).numpy(), None
    if outputs.shape[1] == 1:  # the log-odds of the second of two classes
        outputs = torch.cat([torch.zeros_like(outputs), outputs], 1)
    probabilities, classes = outputs.softmax(1).max(1)
    return classes.numpy(), probabilities.numpy()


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
    return outputs.detach().cpu().resolve_conj()


def _write_csv(file: IO[bytes], model: TrainedModel, results: Iterator[_Result]) -> None:
    classes = [
        escape_csv_cell(name) if not _is_number(name) else name for name in model.data.classes
    ]
    with io.TextIOWrapper(file, "utf-8", "backslashreplace", newline="") as text:
        writer = csv.writer(text, lineterminator="\n")
        for number, (batch, values, probabilities) in enumerate(results):
            if values.ndim > 2 or values.dtype.kind == "c":
                raise UsageError(
                    f"a prediction is {values.dtype} {values.shape[1:]}; write a .npy file"
                )
            rows: list[list[Any]] = values.reshape(len(values), -1).tolist()
            if not number:
                names = _name_columns(model, len(rows[0])) + ["probability"] * (
                    probabilities is not None
                )
                writer.writerow(map(escape_csv_cell, names))
            for position, (key, row) in enumerate(zip(batch.keys, rows, strict=True)):
                if probabilities is not None:
                    row = [classes[row[0]] if classes else row[0], probabilities[position].item()]  # noqa: PLW2901
                cells = [f"{cell:.9g}" if isinstance(cell, float) else cell for cell in row]
                cells = [""] * len(cells) if position in batch.unusable else cells
                writer.writerow([escape_csv_cell(str(key)), *cells])


def _is_number(text: str) -> bool:
    """Return True for a class such as -1, which a spreadsheet does not take for a formula."""
    return text.removeprefix("-").replace(".", "", 1).isdecimal()


def _name_columns(model: TrainedModel, width: int) -> list[str]:
    """Return the names of the key and of the predicted values."""
    config = model.run.data
    if isinstance(config, ImageFolder):
        return ["file", "class"]
    if isinstance(config, NamedColumns):
        return ["row", *([config.targets] if isinstance(config.targets, str) else config.targets)]
    return ["row", *(["prediction"] if width == 1 else (f"prediction_{n}" for n in range(width)))]


def _write_npy(file: IO[bytes], model: TrainedModel, results: Iterator[_Result]) -> None:
    """Write the rows after NumPy's header, which leaves room for their number to grow."""
    count = 0
    for _, values, _ in results:
        header = np.lib.format.header_data_from_array_1_0(np.ascontiguousarray(values))
        count += len(values)
        file.seek(0)
        np.lib.format.write_array_header_1_0(file, header | {"shape": (count, *values.shape[1:])})
        file.seek(0, os.SEEK_END)
        file.write(values.tobytes())
