"""Compares top-k's fused kernels with the reference on fixed inputs, at the start of each job.

Selections and messages must be equal. Sums of floats may differ by their rounding.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms, BorrowedGradient
from hpctrain.compress.topk.kernels import Accumulator, HeldParts, TopkKernels
from hpctrain.compress.topk.low_rank_bases import BasesLayout
from hpctrain.compress.topk.matrices import COLUMNS, ROWS, GradientMove, Matrices, Overdue
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import FINITE_WORD, SparseEncoding
from hpctrain.state import StridedRange

_Shapes = dict[int, tuple[int, int, int]]
_SHAPES = {0: (0, 261, 37), 1: (261 * 37, 19, 133)}
_ALIGNED_SHAPES = {0: (0, 261, 36), 1: (261 * 36, 19, 132)}
"""The starts and shapes of two matrices, each of which ends inside a second panel."""
_N = 261 * 37 + 19 * 133
_LARGE_SHAPES = {0: (0, 1001, 131), 1: (1001 * 131, 19, 133)}
_LARGE_N = 1001 * 131 + 19 * 133
"""Half of it exceeds a block of "block16", the longest run that one program of a kernel visits."""
_EXACT = 0.0
_FLOAT32 = 1e-5
_TF32 = 1e-2
"""The allowed differences, relative to a result's largest magnitude."""

_Results = Iterator[tuple[str, Tensor, float]]
"""The name of each operation, one of its results, and the allowed difference."""


def compare_with_reference(fused: TopkKernels, device: torch.device) -> str:
    """Describe the first result of `fused` that differs, or return "". Local.

    This compiles the kernels and waits for `device`, which must be the current GPU.
    """
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        actual = _run_on_sample(fused, device)
        expected = _run_on_sample(TopkKernels(), device)
        for (name, values, tolerance), (_, wanted, _) in zip(actual, expected, strict=True):
            wanted = wanted.double()
            is_close = (values - wanted).abs() <= tolerance * wanted.abs().max()
            if not is_close.all():
                places = f"{int((~is_close).sum()):,} of {wanted.numel():,} places"
                return f"the result of {name} differs from that of the torch code in {places}"
    return ""


def _run_on_sample(kernels: TopkKernels, device: torch.device) -> _Results:
    random = np.random.default_rng(0)
    vectors = torch.from_numpy(random.standard_normal((5, _N), np.float32)).to(device)
    for shapes in (_SHAPES, _ALIGNED_SHAPES):
        yield from _run_matrix_passes(kernels.matrices, vectors.clone(), shapes)
    vectors = torch.from_numpy(random.standard_normal((5, _LARGE_N), np.float32)).to(device)
    matrices = Matrices(_LARGE_SHAPES)
    lines_F = torch.from_numpy(np.float32(2.0 ** random.integers(-2, 3, matrices.n_lines)))
    span = StridedRange.contiguous(0, _LARGE_N)
    weights = SelectionWeights(lines_F.to(device), matrices.table_4M, span)
    # So many elements fill several segments of a bitmap.
    thirds = BlockCyclicPartition(_LARGE_N, 3)
    compact = MessageFormat(thirds, 1010, SparseEncoding("elias_fano", "log4"), weights)
    yield from _run_hops(kernels, vectors, weights, compact)
    halves = BlockCyclicPartition(_LARGE_N, 2)
    plain = MessageFormat(halves, 1510, SparseEncoding("block16", "float16"))
    yield from _run_hops(kernels, vectors, None, plain)

    broken_N = vectors.new_ones(8)
    broken_N[5:6].fill_(torch.nan)
    whole = MessageFormat(BlockCyclicPartition(8, 1), 2, plain.coding)
    messages_LB = kernels.move_largest(Accumulator(broken_N), 2, None, whole)
    yield "move_largest with NaN", messages_LB.view(torch.int32)[:, FINITE_WORD], _EXACT


def _run_hops(
    kernels: TopkKernels, vectors: Tensor, weights: SelectionWeights | None, form: MessageFormat
) -> _Results:
    # Coarse values have ties and zeros, and their sums are exact in any order.
    # Each vector is allocated alone, as in a step, because Triton compiles for its alignment.
    gradient_N, params_N, velocity_N, residual_N, acc_N = [(8 * row).round() for row in vectors]
    next_velocity_N = torch.empty_like(velocity_N)
    gradient = BorrowedGradient({0: gradient_N})
    terms = AccumulatorTerms(
        gradient,
        (),
        params_N,
        velocity_N,
        next_velocity_N,
        residual_N,
        clip=0.5,
        weight_decay=0.25,
        momentum=0.5,
        nesterov=True,
        lr=2.0,
        decay=0.5,
        second_moment=None,
    )
    messages_LB = kernels.move_largest(
        Accumulator(acc_N, terms, next_velocity_N), 2990, weights, form
    )
    for result in (messages_LB, acc_N, next_velocity_N):
        yield "move_largest", result, _EXACT

    on_host_LB = messages_LB.cpu().numpy()
    parts = [0, form.partition.parts - 1]
    earlier_LN = form.partition.to_rows(residual_N, parts)
    held = HeldParts(torch.empty_like(earlier_LN), parts)
    kernels.add_messages(held, earlier_LN, 0.5, (on_host_LB[np.repeat(parts, 2)], form))
    yield "add_messages", held.sums_LN, _FLOAT32
    held = HeldParts(earlier_LN, parts)
    yield "move_largest_sums", kernels.move_largest_sums(held, weights, form), _EXACT
    yield "move_largest_sums", earlier_LN, _EXACT
    for subtracts in (True, False):
        kernels.write_sum(params_N, [(on_host_LB, form)], subtracts=subtracts)
        yield "write_sum", params_N, _EXACT


def _run_matrix_passes(kernels: MatrixKernels, vectors: Tensor, shapes: _Shapes) -> _Results:
    gradient_N, rest_N, sum_N, moment_N, noise_N = vectors
    regions = {i: slice(start, start + h * w) for i, (start, h, w) in shapes.items()}
    matrices = Matrices(shapes)
    layout = BasesLayout({0: (shapes[0][1:], 2), 1: (shapes[1][1:], 1)})
    bases = kernels.make_bases(layout, vectors.device)
    powers_F = noise_N[: layout.length] * 1e-3  # about as large as one step's change
    bases.orthonormalize(powers_F)
    halves_N = gradient_N.bfloat16()
    moves = {0: GradientMove(gradient_N[regions[0]], rest_N[regions[0]])}
    moves[1] = GradientMove(halves_N[regions[1]], rest_N[regions[1]])
    kernels.take_gradients(moves, 0.5, bases)
    yield "take_gradients", rest_N, _TF32
    yield "take_gradients", bases.read_factors(), _TF32
    yield "iterate", bases.iterate(powers_F) - 0.9 * powers_F, _TF32

    sum_N *= sum_N.abs() > 1.5
    moves = {i: GradientMove(sum_N[regions[i]], move.source_N) for i, move in moves.items()}
    arrivals = kernels.deliver_sums(moves, bases, matrices, None)
    assert arrivals is not None
    yield "deliver_sums", arrivals.mean_squares_F, _FLOAT32
    yield "deliver_sums", arrivals.counts_F, _EXACT
    yield "deliver_sums", gradient_N, _TF32
    yield "deliver_sums", halves_N, _TF32
    weights_F = torch.empty_like(arrivals.mean_squares_F)
    kernels.weigh_lines(weights_F, arrivals.mean_squares_F, matrices, {0: ROWS, 1: COLUMNS})
    yield "weigh_lines", weights_F, _FLOAT32

    overdue = {
        i: Overdue(moment_N[regions[i]].view(h, w), noise_N[regions[i]].view(h, w), 0.1, 0.9, False)
        for i, (_, h, w) in shapes.items()
    }
    with kernels.adding_overdue(overdue, matrices, arrivals, None, None):
        yield "adding_overdue", moment_N, _FLOAT32
    yield "adding_overdue", moment_N, _FLOAT32
