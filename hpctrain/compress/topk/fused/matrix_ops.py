"""`TritonMatrixKernels`: the passes of `matrix_kernels.py`, in a few launches for all matrices.

Gradients lie in DDP's buckets or in autograd's tensors, so a pass gets their addresses in a table.
That table is built and uploaded again only if an address has changed.

Shapes: N elements of a parameter, F lines of all M matrices, or F elements of all factors.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress import triton_launch
from hpctrain.compress.topk.fused import tables
from hpctrain.compress.topk.fused.tables import Panelled, PartialSum, Tables, upload_table
from hpctrain.compress.topk.low_rank_bases import Bases, BasesLayout, draw_probes
from hpctrain.compress.topk.matrices import Arrivals, Matrices, Overdue
from hpctrain.compress.topk.matrix_kernels import MatrixKernels, Moves
from hpctrain.transport.pinned_memory import upload

_PASSES = "topk.fused.passes."
_BASES = "topk.fused.bases."
_PASS_OPTIONS = {"num_warps": 8, "num_stages": 1}
"""With fewer warps, a block exceeds the registers. With more stages, it exceeds shared memory."""
_IS_HALF = {torch.float32: False, torch.bfloat16: True}
_UNIT = 4
_MIN_VECTORS = 16
"""The least dimension of a product in Triton."""
_BASES_BLOCK = 4096
"""The elements of all vectors that a kernel of `bases.py` holds at a time."""

_Tensors = tuple[int, int, int, int, bool, bool]
"""A parameter's index and length, a source's and a target's address, and if each is bfloat16."""


class _Pass(NamedTuple):
    """The tables of a pass over some matrices."""

    table: Tensor
    n_matrices: int
    n_panels: int
    sums: Tensor
    n_sums: int
    n_sum_programs: int
    n_partials: int
    unit: int
    """The value of the kernels' constant `UNIT`."""


class FusedBases(Bases):
    """Holds the bases and the factors as (F,) vectors, which only `TritonMatrixKernels` applies."""

    def __init__(self, layout: BasesLayout, device: torch.device, n_vectors: int) -> None:
        self.layout = layout
        self.numbers = {position: number for number, position in enumerate(layout.places)}
        self.constants = {"VECTORS": n_vectors, "BLOCK": max(_BASES_BLOCK // n_vectors, 16)}
        self.bases_F = torch.zeros(layout.length, dtype=torch.float32, device=device)
        self.factors_F = torch.zeros_like(self.bases_F)
        self.is_fitted_M = self.bases_F.new_zeros(len(layout.places))
        probes = [
            probe.flatten().repeat(count)
            for shape, (rank, count) in layout.groups.items()
            for probe in draw_probes(rank, shape)
        ]
        self._probes_F = torch.cat(probes).to(device)
        rows = [self.describe(position, Panelled(*(0,) * 7)) for position in layout.places]
        self._table = upload_table(device, rows)

    def describe(self, position: int, row: Panelled) -> Panelled:
        """Return a table's row with a matrix's shape, and the places of its vectors."""
        (height, width), rank, _, left, right = self.layout.places[position]
        vectors = {"rank": rank, "left": left, "right": right, "number": self.numbers[position]}
        return row._replace(height=height, width=width, **vectors)

    def orthonormalize(self, powers_F: Tensor) -> None:
        vectors = powers_F, self._probes_F, self.bases_F, self.is_fitted_M
        self.launch("orthonormalize", (len(self.numbers), 2), self._table, *vectors)

    def read_factors(self) -> Tensor:
        return self.factors_F

    def set_factors(self, sums_F: Tensor) -> None:
        self.factors_F.copy_(sums_F)

    def iterate(self, powers_F: Tensor) -> Tensor:
        moved_F = torch.empty_like(powers_F)
        self.launch("iterate", (len(self.numbers),), self._table, *self.vectors, powers_F, moved_F)
        return moved_F

    @property
    def vectors(self) -> tuple[Tensor, Tensor, Tensor]:
        """The arguments by which a kernel finds the parts."""
        return self.bases_F, self.factors_F, self.is_fitted_M

    def launch(self, name: str, grid: tuple[int, ...], *arguments: Tensor) -> None:
        """Run a kernel of `bases.py`."""
        triton_launch.launch(_BASES + name, grid, *arguments, **self.constants, **_PASS_OPTIONS)


class TritonMatrixKernels(MatrixKernels):
    """Implements `MatrixKernels` on the current stream, for parts of up to twice `max_rank`."""

    def __init__(self, device: torch.device, max_rank: int) -> None:
        self._device = device
        self._n_vectors = max(_MIN_VECTORS, 1 << (2 * max_rank - 1).bit_length())
        self._tables = Tables(device)
        self._plan_pass = lru_cache(maxsize=256)(self._plan_pass_anew)
        self._one = torch.ones(1, dtype=torch.float32, device=device)
        self._zero = torch.zeros(1, dtype=torch.float32, device=device)
        self._no_marks = torch.zeros(1, dtype=torch.int32, device=device)

    def make_bases(self, layout: BasesLayout, device: torch.device) -> Bases:
        self._plan_pass.cache_clear()  # it would keep the earlier bases alive
        return FusedBases(layout, device, self._n_vectors)

    def take_gradients(self, moves: Moves, scale: float, bases: Bases | None) -> None:
        tensors = _list_tensors(moves)
        if with_part := tuple(t for t in tensors if bases and t[0] in bases.layout.places):
            assert isinstance(bases, FusedBases)
            plan = self._plan_pass(with_part, bases, None, projects=True)
            partials = self._one.new_empty(plan.n_partials)
            arguments = plan.table, plan.n_matrices, bases.bases_F, partials
            self._launch_pass("project", plan, *arguments, VECTORS=self._n_vectors, UNIT=plan.unit)
            _add_partials(plan, partials, bases.factors_F, scale)
            bases.launch("correct_factors", (plan.n_matrices,), plan.table, *bases.vectors)
        if tensors:
            plan = self._plan_pass(tensors, bases, None)
            self._move(plan, float(scale), -1.0, bases, (self._zero, self._no_marks, 0), False)

    def deliver_sums(
        self, moves: Moves, bases: Bases | None, matrices: Matrices | None, earlier: Arrivals | None
    ) -> Arrivals | None:
        if not (tensors := _list_tensors(moves)):
            return None
        plan = self._plan_pass(tensors, bases, matrices)
        if matrices is None:
            self._move(plan, 1.0, 1.0, bases, (self._zero, self._no_marks, 0), False)
            return None
        partials = self._one.new_empty(plan.n_partials)
        marks = earlier.marks if earlier else self._no_marks.new_empty(_place_marks(matrices)[-1])
        self._move(plan, 1.0, 1.0, bases, (partials, marks, int(earlier is not None)), True)
        sums_2F = self._one.new_zeros(2, matrices.n_lines)
        _add_partials(plan, partials, sums_2F, 1.0)
        squares_F, counts_F = sums_2F
        if earlier:
            counts_F = torch.maximum(counts_F, earlier.counts_F)
        return Arrivals(squares_F, counts_F, marks)

    def weigh_lines(
        self, weights_F: Tensor, squares_F: Tensor, matrices: Matrices, tables: Mapping[int, int]
    ) -> None:
        kinds = tuple(tables.get(position, 0) for position in matrices.by_position)
        if kinds:
            arguments = self._tables.find(matrices.table_4M.tobytes()), self._tables.find(kinds)
            name = _PASSES + "weigh_lines"
            triton_launch.launch(name, (len(kinds),), *arguments, squares_F, weights_F, num_warps=8)

    @contextmanager
    def adding_overdue(
        self,
        overdue: Mapping[int, Overdue],
        matrices: Matrices,
        arrivals: Arrivals,
        grad_scale: Tensor | None,
        found_inf: Tensor | None,
    ) -> Iterator[None]:
        if not overdue:
            yield
            return
        # The rates change in the first steps, and beta with some schedules. The plan stays.
        settings = [(entry.min_rate, entry.beta, entry.maximize) for entry in overdue.values()]
        settings_M3 = upload(np.array(settings, np.float32), self._device)
        skips = self._zero if found_inf is None else found_inf.float()

        def add(sign: float, divisor: Tensor) -> None:
            # The kernel takes addresses without strides. A script may have replaced a gradient.
            pairs = {
                i: (o.gradient_RC.contiguous(), o.moment_RC.view(-1)) for i, o in overdue.items()
            }
            tensors = tuple(_describe(position, *pair) for position, pair in pairs.items())
            plan = self._plan_pass(tensors, None, matrices)
            arguments = plan.table, plan.n_matrices, arrivals.counts_F, arrivals.marks, settings_M3
            self._launch_pass("add_overdue", plan, *arguments, sign, divisor, skips)

        add(1.0, self._one if grad_scale is None else grad_scale.float())
        try:
            yield
        finally:
            add(-1.0, self._one)  # by now the optimizer has divided the gradient by `grad_scale`

    def _move(
        self,
        plan: _Pass,
        scale: float,
        sign: float,
        bases: Bases | None,
        description: tuple[Tensor, Tensor, int],
        describes: bool,
    ) -> None:
        vectors = bases.vectors if isinstance(bases, FusedBases) else (self._zero,) * 3
        arguments = plan.table, plan.n_matrices, scale, sign, *vectors, *description
        constants = {"VECTORS": self._n_vectors, "DESCRIBES": describes, "UNIT": plan.unit}
        self._launch_pass("move", plan, *arguments, **constants)

    def _launch_pass(
        self, name: str, plan: _Pass, *arguments: Tensor | float, **constants: int
    ) -> None:
        grid = (plan.n_panels,)
        triton_launch.launch(_PASSES + name, grid, *arguments, **constants, **_PASS_OPTIONS)

    def _plan_pass_anew(
        self,
        tensors: Sequence[_Tensors],
        bases: FusedBases | None,
        matrices: Matrices | None,
        *,
        projects: bool = False,
    ) -> _Pass:
        """Upload the tables of a pass that `projects`, or that describes or visits `matrices`."""
        rows = []
        sums = _PartialSums()
        n_panels = 0
        for number, (position, n, *addresses) in enumerate(tensors):
            # Without a shape of its own, a vector is a single row.
            row = Panelled(n_panels, 1, n, *addresses)._replace(number=number)
            if bases and position in bases.numbers:
                row = bases.describe(position, row)
            if matrices and (matrix := matrices.by_position.get(position)):
                lines = {"lines": matrix.rows.start, "marks": _place_marks(matrices)[position]}
                row = row._replace(height=matrix.height, width=matrix.width, **lines)
            elif not row.rank:
                row = _fold_vector(row)
            n_down = math.ceil(row.height / tables.PANEL_ROWS)
            n_across = math.ceil(row.width / tables.PANEL_COLUMNS)
            n_panels += n_down * n_across
            if projects:
                of_rows = sums.add(n_across, row.rank * row.height, row.left)
                of_columns = sums.add(n_down, row.rank * row.width, row.right)
                row = row._replace(row_partials=of_rows, column_partials=of_columns)
            elif matrices and row.lines >= 0:
                of_rows = sums.add(n_across, row.height, row.lines, divisor=row.width)
                sums.add(n_across, row.height, matrices.n_lines + row.lines)  # the counts
                of_columns = sums.add(n_down, row.width, row.lines + row.height, divisor=row.height)
                row = row._replace(row_partials=of_rows, column_partials=of_columns)
            rows.append(row)
        table = upload_table(self._device, rows)
        of_sums = upload_table(self._device, sums.rows) if sums.rows else table
        unit = _UNIT if all(map(_is_aligned, rows)) else 1
        sizes = len(sums.rows), sums.n_programs, sums.size
        return _Pass(table, len(rows), n_panels, of_sums, *sizes, unit)


class _PartialSums:
    """Builds a table of `PartialSum`, whose summands lie one after the other."""

    def __init__(self) -> None:
        self.rows: list[PartialSum] = []
        self.n_programs = 0
        self.size = 0

    def add(self, n_summands: int, length: int, target: int, divisor: int = 1) -> int:
        """Append a sum, and return the offset of its summands."""
        source = self.size
        self.rows.append(PartialSum(self.n_programs, source, n_summands, length, target, divisor))
        self.n_programs += math.ceil(length / tables.SUM_BLOCK)
        self.size += n_summands * length
        return source


def _is_aligned(row: Panelled) -> bool:
    """Return True if all rows of a matrix's source and target begin with a whole unit."""
    source = row.source // (2 if row.source_is_half else 4)
    target = row.target // (2 if row.target_is_half else 4)
    return not any(elements % _UNIT for elements in (row.width, source, target))


def _fold_vector(row: Panelled) -> Panelled:
    """Give a single row as many rows as its length allows, because panels have many."""
    width = row.width
    while width % 2 == 0 and width > 2 * tables.PANEL_COLUMNS:
        width //= 2
    return row._replace(height=row.width // width, width=width)


def _add_partials(plan: _Pass, partials: Tensor, sums: Tensor, scale: float) -> None:
    arguments = plan.sums, plan.n_sums, partials, sums, float(scale)
    triton_launch.launch(_PASSES + "add_partials", (plan.n_sum_programs,), *arguments)


@lru_cache(maxsize=8)
def _place_marks(matrices: Matrices) -> dict[int, int]:
    """Return the first word of each matrix's marks by its index, and at -1 the number of words."""
    starts = {-1: 0}
    for position, matrix in matrices.by_position.items():
        starts[position] = starts[-1]
        starts[-1] += math.ceil(matrix.height / tables.STRIP_ROWS) * matrix.width
    return starts


def _list_tensors(moves: Moves) -> tuple[_Tensors, ...]:
    return tuple(
        _describe(position, source_N, target_N)
        for position, (source_N, target_N, _) in moves.items()
        if target_N is not None and source_N.numel()
    )


def _describe(position: int, source: Tensor, target: Tensor) -> _Tensors:
    are_half = _IS_HALF[source.dtype], _IS_HALF[target.dtype]
    return position, source.numel(), source.data_ptr(), target.data_ptr(), *are_half
