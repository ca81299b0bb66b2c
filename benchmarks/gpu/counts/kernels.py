"""Counts each Triton launch with the bytes that it reads and writes, without running it.

Most kernels pass over each of their arguments once. Top-k's find their data through tables, or
touch only a few elements, so each has a formula here. An element counts with its own size, as it
does for torch's operations, although a GPU moves at least 32 bytes. The formulas assume that the
sample does not mislead, and that a search needs three rounds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor

from benchmarks.gpu.counts.counter import DeviceCounter
from hpctrain.compress import triton_launch
from hpctrain.compress.topk.fused import tables
from hpctrain.compress.topk.fused.tables import Panelled, PartialSum, Plan

_FLOAT = 4
_KEY = 8
_USUAL_ROUNDS = 3
_HISTOGRAM = 4 << tables.BIN_BITS


@contextmanager
def counting_launches(counter: DeviceCounter, density: float = 0.0) -> Iterator[None]:
    """Let the kernels pass their check in a `with` block, and count their launches.

    `density` is the share of a top-k sum's elements that are not zero.
    """
    upload = tables.upload

    def upload_and_remember(values: np.ndarray, device: torch.device) -> Tensor:
        table = upload(values, device)
        table.on_host = values.tolist()
        return table

    def launch(name: str, grid: tuple[int, ...], *arguments: Any, **constants: int) -> None:
        module, _, function = name.rpartition(".")
        if module.startswith("int4") or function in ("accumulate", "weigh_lines"):
            counter.record(function, *arguments)
            return
        counter.operations[function] += 1
        # A kernel's own table follows that of the selection's weights.
        *_, table = (argument.on_host for argument in arguments if hasattr(argument, "on_host"))
        if module.endswith(("select", "codec")):
            plan = Plan(*table[: len(Plan._fields)])
            counter.traffic_bytes += _count_shard_kernel(function, plan, grid[-1], arguments)
        elif function == "add_partials":
            sums = (PartialSum(*row) for row in table)
            counter.traffic_bytes += sum(_FLOAT * (s.n_summands + 1) * s.length for s in sums)
        else:
            describes = bool(constants.get("DESCRIBES"))
            for row in table:
                nbytes = _count_matrix_kernel(function, Panelled(*row), describes, density)
                counter.traffic_bytes += nbytes

    with (
        patch.multiple(triton_launch, launch=launch, find_kernel_failure=lambda *_: ""),
        patch.object(tables, "upload", upload_and_remember),
    ):
        yield


def _count_shard_kernel(name: str, plan: Plan, n_rows: int, arguments: tuple[Any, ...]) -> float:
    """Return the bytes of a kernel of `select.py` or `codec.py`, whose grid has `n_rows` rows."""
    elements = n_rows * plan.part_length
    candidates = elements * min(plan.sample_hits / tables.SAMPLES, 1)
    entries = n_rows * plan.capacity * (plan.n_summands if name == "add_messages" else 1)
    messages = n_rows * plan.n_bytes
    match name:
        case "estimate_bound":
            return n_rows * tables.SAMPLES * 3 * _FLOAT
        case "collect_candidates":
            is_retry = arguments[-1]
            return 0 if is_retry else _FLOAT * elements + _KEY * candidates
        case "count_in_bins":
            n_searches = 2 if plan.shared_k else 1
            is_needed = arguments[-1] < _USUAL_ROUNDS
            return is_needed * n_searches * (_KEY * candidates + 2 * n_rows * _HISTOGRAM)
        case "count_selected":
            return _KEY * candidates + (0 if plan.weighs_values else _FLOAT * entries)
        case "write_messages":
            masks = arguments[2]
            return _KEY * candidates + (2 + masks) * _FLOAT * entries + 2 * messages
        case "count_bitmap":
            return n_rows * (plan.low_start - plan.high_start)
        case "decode_positions":
            return n_rows * (plan.value_start - plan.high_start) + _FLOAT * entries
        case "add_messages":
            start_from = arguments[2]
            passes = (1, 2, 0)[start_from]
            return _FLOAT * (passes * elements + 3 * entries) + plan.n_summands * messages
    raise ValueError(f"the kernel {name} has no formula for its bytes")


def _count_matrix_kernel(name: str, row: Panelled, describes: bool, density: float) -> float:
    """Return the bytes of a kernel of `passes.py` or `bases.py` for one matrix."""
    n = row.height * row.width
    source_bytes = 2 if row.source_is_half else _FLOAT
    target_bytes = 2 if row.target_is_half else _FLOAT
    vectors = _FLOAT * row.rank * (row.height + row.width)
    row_sums = _FLOAT * row.height * math.ceil(row.width / tables.PANEL_COLUMNS)
    column_sums = _FLOAT * row.width * math.ceil(row.height / tables.PANEL_ROWS)
    marks = n / 8
    match name:
        case "project":
            return source_bytes * n + vectors + row.rank * (row_sums + column_sums)
        case "move":
            described = 2 * row_sums + column_sums + marks if describes and row.lines >= 0 else 0
            return (source_bytes + target_bytes) * n + 2 * vectors + described
        case "add_overdue":
            return marks + density * n * (source_bytes + 2 * target_bytes)
        case "correct_factors":
            return 3 * vectors
        case "iterate":
            return 7 * vectors
        case "orthonormalize":
            return (row.rank + 4) * vectors
    raise ValueError(f"the kernel {name} has no formula for its bytes")
