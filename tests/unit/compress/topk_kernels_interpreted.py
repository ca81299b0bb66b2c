"""Top-k's Triton kernels against the reference.

`test_topk_fused.py` runs this file in Triton's interpreter. On a GPU, run it directly with
`pytest --noconftest`, because `conftest.py` hides the GPUs.
"""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms, BorrowedGradient
from hpctrain.compress.topk.fused import check, tables
from hpctrain.compress.topk.fused.shard_ops import TritonKernels
from hpctrain.compress.topk.kernels import Accumulator, HeldParts, TopkKernels
from hpctrain.compress.topk.low_rank_bases import BasesLayout
from hpctrain.compress.topk.matrices import GradientMove, Matrices, Overdue
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import COUNT_WORD, FINITE_WORD, SparseEncoding
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.state import StridedRange

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, of inf and NaN
DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
ON_GPU = pytest.mark.skipif(DEVICE.type == "cpu", reason="too large for the interpreter")
COMPACT = SparseEncoding("elias_fano", "log4")
PLAIN = SparseEncoding("block16", "float16")


def on_both(program):
    """Return the results of a program with the fused kernels and with the reference."""
    return [program(kernels) for kernels in (TritonKernels(DEVICE, 8), TopkKernels())]


def assert_close(actual, expected, tolerance=0.0):
    for values, wanted in zip(actual, expected, strict=True):
        allowed = tolerance * float(wanted.abs().max())
        torch.testing.assert_close(values, wanted, rtol=0, atol=allowed, check_dtype=False)


def draw(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(DEVICE)


def draw_weights(n):
    """Return the weights of n elements that begin in one matrix and end in another."""
    first = (0, n // 2 // 7 + 2, 7)
    second = (first[1] * 7, 3, 11)
    third = (second[0] + 33, n // 300 + 1, 300)
    matrices = Matrices(dict(enumerate([first, second, third])))
    factors_F = draw(matrices.n_lines, seed=1).exp()
    return SelectionWeights(factors_F, matrices.table_4M, StridedRange.contiguous(5, 5 + n))


def draw_vector(kind, n):
    x_N = draw(n)
    places_N = torch.arange(n, device=DEVICE)
    return {
        "normal": x_N,
        "ties": x_N.round(),
        "equal": torch.ones_like(x_N),
        "zeros": torch.zeros_like(x_N),
        "few": x_N * (places_N % 200 == 3),
        "clustered": x_N * torch.where(places_N < n // 10, 1e3, 1.0),
        "wide": x_N * torch.logspace(-42, 30, n, device=DEVICE),
    }[kind]


def run_hops(kernels, x_N, density, parts, coding, weights):
    """Select, add at an owner, select there, and write a sum. Return exact and rounded results."""
    n, k = len(x_N), math.ceil(density * len(x_N))
    value_weights = weights if coding.value == "log4" else None
    collective = SparseCollective(max(parts, 2), max(parts, 2), gathers=parts == 1)
    first, later = collective.make_formats(n, k, coding, value_weights)
    acc_N, masked_N = x_N.clone(), torch.ones_like(x_N)
    messages_LB = kernels.move_largest(Accumulator(acc_N, None, masked_N), k, weights, first)
    on_host_LB = messages_LB.cpu().numpy()
    total_N = torch.ones_like(x_N)
    kernels.write_sum(total_N, [(on_host_LB, first)], subtracts=False)

    led = sorted({0, parts - 1})
    earlier_LN = first.partition.to_rows(x_N, led)
    held = HeldParts(torch.full_like(earlier_LN, math.nan), led)
    kernels.add_messages(held, earlier_LN, 0.5, (on_host_LB[np.repeat(led, 3)], first))
    sums_LB = kernels.move_largest_sums(HeldParts(earlier_LN, led), weights, later)
    return [messages_LB, acc_N, masked_N, total_N, sums_LB, earlier_LN], [held.sums_LN]


def assert_same_hops(*arguments):
    (exact, rounded), (wanted, nearly) = on_both(lambda kernels: run_hops(kernels, *arguments))
    assert_close(exact, wanted)
    assert_close(rounded, nearly, 1e-6)


def test_the_check_at_startup_passes():
    assert check.compare_with_reference(TritonKernels(DEVICE, 8), DEVICE) == ""


@pytest.mark.ci_cases(
    "compact-ties", "compact-few", "compact-wide", "plain-zeros", "plain-clustered"
)
@pytest.mark.parametrize("kind", ["ties", "equal", "zeros", "few", "clustered", "wide"])
@pytest.mark.parametrize("coding", [COMPACT, PLAIN], ids=["compact", "plain"])
def test_special_vectors_give_the_messages_of_the_reference(kind, coding):
    weights = draw_weights(5000) if kind in ("few", "clustered") else None
    assert_same_hops(draw_vector(kind, 5000), 0.05, 3, coding, weights)


@pytest.mark.parametrize(
    ("n", "density", "parts", "coding"),
    [
        (1, 1.0, 1, PLAIN),
        (3, 0.5, 5, COMPACT),
        pytest.param(3000, 0.9, 2, COMPACT, marks=pytest.mark.release),
        (3000, 0.05, 1, COMPACT),
        (3000, 0.001, 2, COMPACT),
        (3000, 0.05, 1, SparseEncoding("elias_fano", "float16")),
        (3000, 0.05, 2, SparseEncoding("block16", "log4")),
        (70_001, 0.01, 1, PLAIN),
        pytest.param(70_001, 0.05, 2, COMPACT, marks=pytest.mark.release),
        pytest.param(30_000_001, 0.02, 4, COMPACT, marks=ON_GPU),
        pytest.param(30_000_001, 0.01, 1, PLAIN, marks=ON_GPU),
        pytest.param(3_000_000, 0.05, 256, COMPACT, marks=ON_GPU),
    ],
)
def test_any_size_gives_the_messages_of_the_reference(n, density, parts, coding):
    assert_same_hops(draw_vector("normal", n), density, parts, coding, draw_weights(n))


def test_a_sample_that_misleads_changes_nothing():
    """Exactly the sampled elements are large, so that too few pass the bound."""
    n = 4 * tables.SAMPLES
    strata = torch.arange(tables.SAMPLES)
    offsets = (((strata * strata * 40503 + strata * 25173) & 0xFFFF) * n) >> 16
    x_N = draw(n)
    x_N[(strata * n + offsets) // tables.SAMPLES] *= 1e6
    assert_same_hops(x_N, 0.05, 2, COMPACT, None)


@pytest.mark.ci_cases("compact-nan", "plain--inf")
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
@pytest.mark.parametrize("coding", [COMPACT, PLAIN], ids=["compact", "plain"])
def test_a_message_reports_inf_and_nan(value, coding):
    x_N = draw(3000)
    x_N[1234] = value
    (messages_LB, *_), _ = run_hops(TritonKernels(DEVICE, 8), x_N, 0.01, 3, coding, None)
    words = messages_LB.view(torch.int32)
    assert sorted(words[:, FINITE_WORD].tolist()) == [0, 1, 1]
    assert words[:, COUNT_WORD].sum() == 30


def test_many_messages_and_unequal_shards_are_added():
    weights = draw_weights(4001)
    collective = SparseCollective(20, 20, gathers=True)
    shards = []
    for start, stop in ((0, 1001), (1001, 2001), (2001, 3001), (3001, 4001)):
        own = weights.narrow(start, stop)
        _, form = collective.make_formats(stop - start, 100, COMPACT, own)
        sources = (Accumulator(draw(stop - start, seed=start + sender)) for sender in range(20))
        messages = [TopkKernels().move_largest(source, 100, own, form) for source in sources]
        shards.append((torch.cat(messages).cpu().numpy(), form))

    def subtract(kernels):
        vector_N = draw(4001)
        kernels.write_sum(vector_N, shards, subtracts=True)
        return [vector_N]

    assert_close(*on_both(subtract), 1e-6)


@pytest.mark.parametrize("terms", range(16))
def test_the_accumulator_has_the_bits_of_the_reference(terms):
    def accumulate(kernels):
        acc_N, gradient_N, params_N, velocity_N, next_N, residual_N = draw(6, 1500)
        lengths = [1500 * (terms >> bit & 1) for bit in range(3)]
        vectors = params_N[: lengths[0]], velocity_N[: lengths[1]], next_N[: lengths[1]]
        numbers = 0.3, 0.01, 0.9, terms > 7, 0.07, 0.97
        gradient = BorrowedGradient({0: gradient_N})
        all_terms = AccumulatorTerms(
            gradient, (), *vectors, residual_N[: lengths[2]], *numbers, second_moment=None
        )
        kernels.accumulate(acc_N, all_terms)
        return acc_N, next_N

    assert_close(*on_both(accumulate))


SHAPES = [(40, 300), (3, 1000), (270, 60), (40, 300), (33, 5), (1, 1030), (1, 0)]
RANKS = {0: 8, 1: 3, 2: 16, 3: 8}
"""The fifth matrix has no part, and the last two are small parameters."""


def run_steps(kernels, shapes, dtype, found_inf=0.0, offset=0):
    """Run the passes of two steps, the second of which accumulates. Return all results."""
    passes = kernels.matrices
    sizes = [height * width for height, width in shapes]
    starts = np.cumsum([0, *sizes])
    matrices = Matrices({i: (starts[i], *shapes[i]) for i in range(5)})
    layout = BasesLayout({i: (shapes[i], rank) for i, rank in RANKS.items()})
    bases = passes.make_bases(layout, DEVICE)
    powers_F = torch.zeros(layout.length, device=DEVICE)
    bases.orthonormalize(powers_F)
    flat_P = torch.zeros(sum(sizes), device=DEVICE)
    results, arrivals = [], None
    for step in range(2):
        lent_P = draw(offset + len(flat_P), seed=step).to(dtype)[offset:]
        lent_P[starts[3] : starts[4]] *= step  # this matrix has its first gradient later
        pairs = dict(enumerate(zip(lent_P.split(sizes), flat_P.split(sizes), strict=True)))
        passes.take_gradients({i: GradientMove(*pair) for i, pair in pairs.items()}, 0.25, bases)
        results += [flat_P.clone(), bases.read_factors().clone()]
        flat_P.copy_(draw(len(flat_P), seed=5 + step))
        flat_P *= flat_P.abs() > 2
        moves = {i: GradientMove(*reversed(pair)) for i, pair in pairs.items()}
        arrivals = passes.deliver_sums(moves, bases, matrices, arrivals)
        powers_F = bases.iterate(powers_F)
        bases.orthonormalize(powers_F)
        results += [lent_P.clone(), arrivals.mean_squares_F, arrivals.counts_F, powers_F]

    moments_P = torch.zeros_like(lent_P)
    overdue = {}
    for i, shape in enumerate(shapes[:5]):
        moment_RC = moments_P[starts[i] : starts[i + 1]].view(shape)
        overdue[i] = Overdue(moment_RC, pairs[i][0].view(shape), 0.02, 0.9, maximize=i == 1)
    flags = torch.tensor([4.0, found_inf], device=DEVICE)
    with passes.adding_overdue(overdue, matrices, arrivals, *flags):
        results.append(moments_P.clone())
        lent_P /= 4.0  # as a fused optimizer does
    assert moments_P.abs().max() <= 0.01 * results[-1].abs().max()
    return results


@pytest.mark.parametrize(
    ("dtype", "found_inf", "offset"),
    [(torch.float32, 0.0, 1), (torch.bfloat16, 0.0, 0), (torch.float32, 1.0, 0)],
)
def test_the_passes_over_matrices_follow_the_reference(dtype, found_inf, offset):
    results = on_both(lambda kernels: run_steps(kernels, SHAPES, dtype, found_inf, offset))
    is_exact = DEVICE.type == "cpu" and dtype == torch.float32  # the interpreter has no TF32
    assert_close(*results, 1e-3 if is_exact else 2e-2)
    assert bool(results[0][-1].any()) == (not found_inf)


@ON_GPU
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_large_matrices_give_the_same_bits_every_time(dtype):
    shapes = [(768, 3072), (16, 50304), (50304, 768), (768, 3072), (64, 64), (1, 768)]
    first, reference = on_both(lambda kernels: run_steps(kernels, shapes, dtype))
    assert_close(first, reference, 2e-2)
    assert_close(run_steps(TritonKernels(DEVICE, 8), shapes, dtype), first)


@ON_GPU
def test_more_than_2_to_the_31_elements():
    if torch.cuda.mem_get_info()[0] < 60 << 30:
        pytest.skip("this needs 60 GiB on the GPU")
    height, width = (1 << 21) + 3, 1028
    n, k = height * width, 1000
    kernels = TritonKernels(DEVICE, 8)
    lent_N = torch.rand(n, device=DEVICE)
    largest_K = torch.arange(n - 1, 0, -(n // k), device=DEVICE)[:k]
    lent_N[largest_K] = 16.0
    acc_N = torch.empty_like(lent_N)
    kernels.matrices.take_gradients({0: GradientMove(lent_N, acc_N)}, 0.5, None)
    matrices = Matrices({0: (0, height, width)})
    lines_F = torch.ones(matrices.n_lines, device=DEVICE)
    weights = SelectionWeights(lines_F, matrices.table_4M, StridedRange.contiguous(0, n))
    _, form = SparseCollective(2, 2, gathers=True).make_formats(n, k, PLAIN)
    messages_1B = kernels.move_largest(Accumulator(acc_N), k, weights, form)
    assert not acc_N[largest_K].any()
    kernels.write_sum(acc_N, [(messages_1B.cpu().numpy(), form)], subtracts=False)
    arrivals = kernels.matrices.deliver_sums({0: GradientMove(acc_N, lent_N)}, None, matrices, None)
    assert (lent_N[largest_K] == 8.0).all()
    assert arrivals.counts_F.sum() == k == lent_N.sum() / 8
