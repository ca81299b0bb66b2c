"""Recognizes the files that each command writes, so that it may write them again."""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from pathlib import Path

from hpctrain.cli.output_files import is_run_folder
from hpctrain.runs.model_export import BEST_MODEL_FILE, MODEL_FILE
from hpctrain.runs.status_text import is_custom_loop_run
from hpctrain.runs.text_escaping import escape_csv_cell

_HEAD_BYTES = 2**16
_REPORT_ROWS = re.compile(
    rb'run,(.*,)?step,(.*,)?seconds\b|run,attempts,node_hours,|\[\n\{"run": |(\[\n\n\])?\n\Z'
)
"""Matches the beginning of a CSV or JSON file of `report`, which may have no rows."""


def is_report(file: Path) -> bool:
    """Return True for a page or for rows that `report` has written."""
    head = _read_head(file)
    return bool(_REPORT_ROWS.match(head)) or b"<p>Written by hpctrain report" in head


def is_predictions(file: Path, targets: Sequence[str]) -> bool | None:
    """Return True for a file that `predict` has written; None for .npy, which bears no mark.

    Args:
        file: The file.
        targets: The names of the columns that the run predicts, if it has any.
    """
    suffix = file.suffix.lower()
    if suffix == ".npy":
        return None
    if suffix == ".nc":
        return _read_netcdf_source(file).startswith("hpctrain ")
    line = _read_head(file).partition(b"\n")[0].decode(errors="replace")
    if not line.startswith(("row,", "file,class,probability")) or "\r" in line:
        return False
    # The first header may be too long to be read. The second may be of a run with another target.
    if line.startswith("row,prediction_0,") or line.count(",") == 1:
        return True
    last_columns = "|".join(
        ["probability", "prediction", *map(re.escape, map(escape_csv_cell, targets))]
    )
    return bool(re.fullmatch(rf"({last_columns})(_\d+)?", next(csv.reader([line]))[-1]))


def is_diversity_result(file: Path) -> bool:
    """Return True for the JSON file of `diversity`."""
    return b'"grad_erank_samples"' in _read_head(file)


def is_calibration(file: Path) -> bool:
    """Return True for the JSON file of `calibrate`."""
    return b'"branches"' in _read_head(file)


def is_export(file: Path, run: Path, *, is_newest: bool) -> bool:
    """Return True for a model file that an export of `run` may write again.

    Args:
        file: The file, without links in its path.
        run: The run whose model is exported.
        is_newest: False if the user has chosen a checkpoint, which may be older than the model.
    """
    from safetensors import SafetensorError, safe_open

    from hpctrain.runs.adapter_files import ADAPTER_MODEL_FILE
    from hpctrain.runs.saved_model import METADATA_KEY

    try:
        with safe_open(file, "pt") as opened:
            metadata = opened.metadata() or {}
    except (OSError, SafetensorError):
        metadata = {}
    if not any(map(is_run_folder, file.parents)) and file.name != ADAPTER_MODEL_FILE:
        return metadata.get("format") == "pt"
    if not is_run_folder(file.parent) or file.name not in (MODEL_FILE, BEST_MODEL_FILE):
        return METADATA_KEY in metadata  # a script may keep checkpoints of its own there
    if file != run.resolve() / MODEL_FILE:
        return False
    if is_custom_loop_run(run):  # the script may have saved a model of its own under this name
        return METADATA_KEY in metadata
    return is_newest


def _read_head(file: Path) -> bytes:
    try:
        with open(file, "rb") as opened:
            return opened.read(_HEAD_BYTES)
    except OSError:
        return b""


def _read_netcdf_source(file: Path) -> str:
    try:
        import netCDF4

        with netCDF4.Dataset(file) as dataset:
            return str(getattr(dataset, "source", ""))
    except (ImportError, OSError):
        return ""
