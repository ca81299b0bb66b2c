"""Collects a forecast's inputs from options, a configuration or a run, and notes their origins."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any

from hpctrain.analysis.plan.forecast import Workload
from hpctrain.analysis.plan.inputs import Inputs
from hpctrain.analysis.plan.memory import ASSUMED_GPU_BYTES
from hpctrain.analysis.plan.methods import OPTIMIZERS
from hpctrain.analysis.plan.network import MALFORMED_JSON_ERRORS
from hpctrain.config.loader import load_config
from hpctrain.config.run_config import Run
from hpctrain.errors import DataError, UsageError
from hpctrain.runs.checkpoint.manifest import list_checkpoints
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.run_folder import BASE_DIR
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import read_status

_ASSUMED = {"steps": 10_000, "ranks_per_node": 1, "optimizer": "adamw", "overlap": 0.5}
_LAST_LINES = 50


def complete_workload(inputs: Inputs, source: Path | None, settings: Sequence[str]) -> Workload:
    """Fill in the inputs that no option has set, and return the workload.

    Args:
        inputs: The values from the command-line options.
        source: A configuration or a run folder. If it is None and no option describes a model,
            the built-in run is planned.
        settings: Overrides of the configuration.

    Raises:
        UsageError: The model's size or its step time is unknown, or CPU ranks got a GPU's memory.
    """
    described = inputs.values.keys() & {"parameters", "step_s"}
    if source is not None and source.is_dir():
        if settings:
            raise UsageError(f"--set changes a configuration, and {source} is a run folder")
        _read_run(inputs, source)
    elif source is not None or settings or not described:
        _read_config(inputs, source, settings)
    for name, option in (("parameters", "--parameters 1.3e9"), ("step_s", "--step-time 0.5s")):
        if name not in inputs.values:
            what = "the model's size" if name == "parameters" else "the step time on one node"
            raise UsageError(f"{what} is not known: give it, as in {option}")
    if inputs.values.get("has_gpus"):
        inputs.offer("assumed; change it with --gpu-memory", gpu_bytes=ASSUMED_GPU_BYTES)
    elif "gpu_bytes" in inputs.values:
        raise UsageError("--gpu-memory is for a job on GPUs: give --gpus-per-node too")
    inputs.offer("assumed", lr_decay=(1.0,), **_ASSUMED)
    return Workload(**inputs.values)


def _read_config(inputs: Inputs, path: Path | None, settings: Sequence[str]) -> None:
    loaded = load_config(path, settings)
    run = loaded.run
    origin = "configured"
    batch = run.batch.batch_global
    length = run.length
    steps: float | None = length.steps
    if not steps and length.samples:
        steps = length.samples / batch
    inputs.offer(origin, batch=batch, steps=steps, optimizer=_optimizer_family(run))
    inputs.offer(origin, lr_decay=_sample_lr_decay(run), is_configured=True)
    is_in_epochs = not steps and not length.budget
    needed = {"parameters", "step_s"}
    if is_in_epochs:
        needed.add("steps")
    if inputs.values.keys() >= needed:
        return
    from hpctrain.analysis.plan.model_probe import probe_model

    probe_model(inputs, loaded, counts_epochs=is_in_epochs)


def _sample_lr_decay(run: Run) -> tuple[float, ...] | None:
    """Return the schedule's factors in equal parts of the run; None if they depend on the data."""
    if run.lr.schedule not in ("constant", "cosine", "onecycle", "wsd"):
        return None
    # Ignore the warm-up, because its share of the run is unknown if the run's length is.
    lr = run.lr.model_copy(update={"warmup_samples": 0, "warmup_epochs": 0.0})
    # Sample the midpoints of 20 equal parts. In a run of 40 samples, they are the odd numbers.
    length = 40
    return tuple(round(lr.decay_at(middle, length, length), 3) for middle in range(1, length, 2))


def _optimizer_family(run: Run) -> str:
    """Return one of `OPTIMIZERS`, or "other" for a custom optimizer or a mix of several."""
    kinds = {run.optimiser.kind, *(group.kind for group in getattr(run.optimiser, "group", ()))}
    kinds.discard("same")
    return kinds.pop() if len(kinds) == 1 and kinds <= {*OPTIMIZERS} else "other"


def _read_run(inputs: Inputs, folder: Path) -> None:
    status = read_status(folder)
    if status is None:
        raise UsageError(f"{folder} is not a run folder; give one, or a configuration file")
    origin = "from the run"
    if (folder / "config.toml").is_file():
        run = load_config(folder / "config.toml").run
        inputs.offer(origin, optimizer=_optimizer_family(run), lr_decay=_sample_lr_decay(run))
        inputs.offer(origin, is_configured=True)
    try:
        setup = json.loads(read_with_size_limit(folder / "env.json"))
        nodes = int(setup["nodes"])
        has_gpus = str(setup.get("device")).startswith("cuda")
        inputs.offer(origin, ranks_per_node=int(setup["ranks"]) // nodes, has_gpus=has_gpus)
        if checkpoints := list_checkpoints(folder / "checkpoints"):
            inputs.offer(origin, parameters=_count_saved_parameters(max(checkpoints)))
        if base_bytes := sum(file.stat().st_size for file in folder.glob(f"{BASE_DIR}/*")):
            inputs.offer(origin, frozen_bytes=base_bytes)
        lines = _read_last_lines(folder, "step") or _mean_step(_read_last_lines(folder, "totals"))
        batch = lines[0].get("batch_global") if lines else None
        times = [
            line["step_s"] - (line.get("exchange_s") or 0) - (line.get("sync_s") or 0)
            for line in lines
            if line.get("batch_global") == batch
        ]
    except MALFORMED_JSON_ERRORS as error:
        raise DataError(
            f"{folder}: env.json, the metrics or the latest checkpoint cannot be read or lacks a "
            f"value ({type(error).__name__}: {error}); give another run folder, or a "
            "configuration file"
        ) from None
    if times:
        includes_waits = nodes > 1 and lines[0].get("exchange_s") is None
        waits = ", with its communication" if includes_waits else ""
        # One node would compute the whole global batch. If that is unknown, each node is taken to
        # add its own samples, so one node needs more steps instead of longer ones.
        step_s = median(times) * (nodes if batch else 1)
        inputs.offer(f"measured in the run{waits}", step_s=step_s)
        inputs.offer(origin, batch=batch)
    if status.state == "complete":
        inputs.offer(origin, steps=status.samples / batch if batch else status.step * nodes)


def _count_saved_parameters(checkpoint: Path) -> int | None:
    """Count the parameters in a checkpoint's index; None if the ranks hold shards of them."""
    parts = json.loads(read_with_size_limit(checkpoint / "state.json"))["parts"]
    entries = [
        entry
        for part, state in parts.items()
        if part.partition(".")[0] == "model"
        for name, entry in state["tensors"].items()
        if name.startswith("param.")
    ]
    if any(entry["placement"] not in ("replicated", "replica") for entry in entries):
        return None
    return sum(math.prod(entry["shape"]) for entry in entries) or None


def _mean_step(totals: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Derive a mean step from the "totals" lines, for a run that logged no timed "step" line."""
    if not totals:
        return []
    newest = totals[0]
    mean = {name: newest[name] / newest["step"] for name in ("step_s", "exchange_s", "sync_s")}
    mean["batch_global"] = round(newest["samples"] / newest["step"])
    return [mean]


def _read_last_lines(folder: Path, kind: str) -> list[dict[str, Any]]:
    """Return the last timed lines of this kind in the metrics file, newest first."""
    lines = []
    found = read_lines_reversed(folder / "metrics.jsonl", f'"kind": "{kind}"'.encode())
    for _, raw in islice(found, _LAST_LINES):
        with suppress(ValueError):  # a run that was killed leaves half a line
            lines.append(json.loads(raw))
    return [line for line in lines if line.get("step_s")]
