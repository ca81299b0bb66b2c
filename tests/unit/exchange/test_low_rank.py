"""Top-k's low-rank part delivers a gradient's leading directions at once, and loses nothing."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig, ShapedParameters, assert_same_bits

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress import kernel_threads
from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.compress.topk.matrices import ROWS
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.errors import MixedGpusError
from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import topk_exchange
from hpctrain.exchange.topk.adam_rule import AdamRule
from hpctrain.exchange.topk.low_rank import LowRankPart, plan_bases
from hpctrain.exchange.topk.node_defaults import NodeDefaults, choose_ranks
from hpctrain.optimizer import AdamW
from hpctrain.optimizer.sparse_adamw import _sum_added_squares
from hpctrain.params.flat import FlatModel
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import RankError, ThreadCommunicator, run_threads
from tests.support.exchange_checkpoints import resume, save
from tests.support.fake_gpu import describe_gpu, one_gpu
from tests.support.fake_gpu_nccl import with_nccl

pytestmark = pytest.mark.slow

RANK = 2
MATRIX = (161, 139)
SHAPES = (MATRIX, (150, 9, 4, 4), MATRIX, (3, 50), (6,))
"""Three matrices with a part, of which two share a shape, a narrow one, and a small parameter."""
KEYS = {"gives": "gradient", "low_rank": RANK, "density": 0.02, "dense_below": 20}
KEYS |= {"bucket_mib": 0.09}  # a bucket for each large matrix
COMPACT = {"index": "elias_fano", "values": "log4"}
ROUNDING = 0.015
"""The relative error that the rounding of the factors may cause."""
THREE = [0, 1, 2]
BASES = "low_rank_powers"


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    """Ranks as threads take turns, so one that sleeps between two polls holds up all others."""
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)


def on_nodes(node_of, program, *arguments):
    return run_threads(len(node_of), lambda comm: program(comm, *arguments), node_of=node_of)


def make_rig(comm, shapes=SHAPES, groups=None, kind=Topk, **keys):
    return ExchangeRig(comm, ExchangeCase("low rank", kind(**KEYS | keys), groups=groups), shapes)


def draw_matrix(rank, step, shape=MATRIX, directions=0):
    """Return a matrix of rank 2, whose spaces depend only on the seed `directions`."""
    fixed = np.random.default_rng(directions)
    left = fixed.standard_normal((shape[0], RANK))
    right = fixed.standard_normal((RANK, int(np.prod(shape[1:]))))
    weights = 1 + np.random.default_rng([rank, step]).random(RANK)
    return (left * weights @ right).astype(np.float32)


def draw_gradient(rank, step, noise=0.1):
    """Return a flat gradient of `SHAPES`: matrices of rank 2, plus noise."""
    parts = [draw_matrix(rank, step, shape, seed).ravel() for seed, shape in enumerate(SHAPES)]
    signal_P = np.concatenate(parts)
    return signal_P + noise * np.random.default_rng([rank, step]).standard_normal(
        len(signal_P), np.float32
    )


def sum_over_ranks(comm, values):
    total = values.astype(np.float64).ravel()
    comm.allreduce(total)
    return total


def relative_error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


def deliver(rig, gradient):
    """Make a step without an earlier residual, and return its error, which later steps mend."""
    rig.exchange.scale_residual(0.0)
    assert rig.step([gradient.ravel()])
    return relative_error(rig.flat.grads_P.numpy(), sum_over_ranks(rig.comm, gradient))


def bases_of(rig):
    return rig.exchange.state().tensors[BASES].tensor.clone()


def test_the_rank_follows_the_shape_up_to_the_key():
    assert choose_ranks([MATRIX, (150, 144)], RANK) == [RANK, RANK]
    assert [choose_ranks([(4096, 4096)], limit) for limit in (1, 4)] == [[1], [4]]
    assert choose_ranks([(3, 50), (1, 10**6)], 4)[1] == choose_ranks([(3, 50)], 4)[0] == 0


@pytest.mark.parametrize("low_rank", [None, 0, 1])
def test_many_nodes_get_the_part_unless_the_key_turns_it_off(low_rank):
    config = Topk(**{} if low_rank is None else {"low_rank": low_rank}).for_loop("")
    defaults = NodeDefaults(shapes=SHAPES)
    defaults.choose(config, 12)
    chosen = defaults.apply_to(config)
    assert chosen.values == "log4"
    assert chosen.low_rank if low_rank is None else chosen.low_rank == low_rank


def test_a_model_of_narrow_matrices_keeps_the_density_that_it_has_without_the_part():
    def choose(shapes, **keys):
        config, defaults = Topk(**keys).for_loop(""), NodeDefaults(shapes=shapes)
        defaults.choose(config, 12)
        chosen = defaults.apply_to(config)
        return chosen.density, chosen.low_rank

    assert choose([(4096, 8), (8, 4096)]) == choose([(4096, 4096)], low_rank=0)


@pytest.mark.parametrize("kernel", ["numpy", "numba"])
@pytest.mark.parametrize("shape", [(367, 109), (3, 40_001), (5000, 1)])
@pytest.mark.parametrize("n_terms", [2, 4, 10])
def test_a_factored_matrix_adds_its_terms_in_order(n_terms, shape, kernel, monkeypatch):
    monkeypatch.setattr(kernel_threads, "MIN_ELEMENTS_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    generator = torch.Generator().manual_seed(0)
    left_JR, right_JC = (torch.randn(n_terms, n, generator=generator) for n in shape)
    source_N = torch.randn(shape, generator=generator).flatten()
    terms = [torch.outer(*pair).flatten() for pair in zip(left_JR, right_JC, strict=True)]
    matrix = FactoredMatrix(left_JR, right_JC, kernel)

    out_N = torch.empty_like(source_N)
    matrix.add_to(source_N, out_N)
    assert torch.equal(out_N, sum(terms, source_N))
    matrix.add_to(source_N, source_N)
    assert torch.equal(source_N, out_N)
    indices_K = np.arange(2, len(source_N), 211)
    assert np.array_equal(matrix.take(indices_K), sum(terms)[indices_K])


LAYOUTS = {
    "two nodes": ([0, 1], None, {}),
    "owners": (THREE, None, COMPACT),
    "uneven nodes": ([0, 0, 0, 1, 1, 2, 2], None, COMPACT | {"kernel": "numba"}),
    "horovod": ([0, 0, 1, 2], None, {"dense_backend": "horovod"}),
    "by rank": ([0, 0, 0], None, {"hierarchy": False}),
    "two groups": ([0, 0, 1, 2], "nodes:2", {}),
    "three groups": ([0, 1, 2, 3, 4], "nodes:2", COMPACT),
    "gather": (THREE, None, {"algorithm": "gather"}),
    "exclusive": (THREE, None, {"algorithm": "exclusive"}),
}
"""The node of each rank, the groups, and further keys."""


@pytest.mark.cross_product("owners-True", "uneven nodes-True", "three groups-False")
@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_sum_plus_the_residuals_is_the_gradient(layout, overlaps, monkeypatch):
    node_of, groups, keys = LAYOUTS[layout]
    if overlaps:
        monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)

    def program(comm):
        rig = make_rig(comm, groups=groups, **keys)
        for step in range(3):
            held_P = rig.total_residual()
            has_samples = (comm.rank, step) != (1, 2)
            grad_P = draw_gradient(comm.rank, step) * has_samples
            assert rig.step([grad_P / 2] * 2 * has_samples)
            expected_P = sum_over_ranks(comm, grad_P)
            waiting_P = rig.total_residual() - held_P
            assert relative_error(rig.flat.grads_P.numpy() + waiting_P, expected_P) < ROUNDING
            assert_same_bits(comm, rig.flat.grads_P.numpy().tobytes())
            assert_same_bits(comm, bases_of(rig).numpy().tobytes())
        assert deliver(rig, draw_gradient(comm.rank, 3)) < 0.2
        rig.exchange.close()

    on_nodes(node_of, program)


def test_a_bucket_that_auto_sums_densely_gets_its_part_once():
    """The ranks of a node read such a sum from each other's gradients."""

    def program(comm):
        rig = make_rig(comm, kind=Auto)
        state = rig.exchange.state()
        state.counters["whole"] = "1" + state.counters["whole"][1:]
        rig.exchange.load_state(state)
        deliver(rig, draw_gradient(comm.rank, 0, noise=0))
        assert deliver(rig, draw_gradient(comm.rank, 1, noise=0)) < 0.1
        assert_same_bits(comm, rig.flat.grads_P.numpy().tobytes())
        rig.exchange.close()

    run_threads(4, program, node_of=[0, 0, 1, 1], only_waits=True)


@pytest.mark.parametrize("scale", [1.0, 1e-25, 1e25])
def test_a_gradient_with_the_rows_or_columns_of_the_bases_arrives_whole(scale):
    def program(comm):
        rig = make_rig(comm, [MATRIX], values="float32")
        errors = [deliver(rig, scale * draw_matrix(comm.rank, step)) for step in range(8)]
        assert errors[0] > 0.5
        assert errors[-1] < ROUNDING
        rng = np.random.default_rng(comm.rank)
        left, right = (rng.standard_normal((length, length), np.float32) for length in MATRIX)
        matrix = scale * draw_matrix(0, 0)
        assert deliver(rig, left @ matrix + matrix @ right) < ROUNDING
        rig.exchange.close()

    on_nodes([0, 1], program)


def test_the_bases_follow_directions_that_change():
    def program(comm):
        rig = make_rig(comm, [MATRIX])
        seeds = [0] * 3 + [1] * 70
        errors = [deliver(rig, draw_matrix(comm.rank, 0, directions=seed)) for seed in seeds]
        assert errors[3] > 0.5
        assert errors[-1] < 0.1
        rig.exchange.close()

    on_nodes([0, 1], program)


def test_a_zero_gradient_and_one_of_a_lower_rank_arrive_as_they_are():
    def program(comm):
        rig = make_rig(comm, [MATRIX])
        zeros_P = np.zeros(rig.n, np.float32)
        for steps in (0, 3):
            for _ in range(steps):
                error = deliver(rig, zeros_P + 1)
            before_F = bases_of(rig)
            rig.exchange.scale_residual(0.0)
            assert rig.step([zeros_P])
            assert not rig.flat.grads_P.any()
            assert torch.equal(bases_of(rig), before_F)
        assert error < ROUNDING
        assert before_F.isfinite().all()
        rig.exchange.close()

    on_nodes([0, 1], program)


@pytest.mark.parametrize("axis", [0, 1], ids=["rows", "columns"])
def test_the_unused_entries_of_a_table_get_exactly_zero(axis):
    """Adam would turn the smallest error into a full step."""

    def program(comm):
        rig = make_rig(comm, [MATRIX], **COMPACT)
        rig.exchange.enable_adam_rule([0])
        for step in range(5):
            gradient = draw_matrix(comm.rank, step)
            gradient.swapaxes(0, axis)[100:] = 0
            assert rig.step([gradient.ravel()])
            delivered = rig.flat.grads_P.numpy().reshape(MATRIX).swapaxes(0, axis)
            assert not delivered[100:].any()
        assert (delivered[:100] != 0).mean() > 0.9
        rig.exchange.close()

    on_nodes(THREE, program)


def test_a_rare_row_leaves_the_bases():
    def program(comm):
        rig = make_rig(comm, [MATRIX])
        for step in range(60):
            gradient = draw_matrix(comm.rank, step)
            gradient[0] *= step == 0
            deliver(rig, gradient)
        delivered = rig.flat.grads_P.view(MATRIX)
        assert delivered[0].norm() < 1e-3 * delivered[1].norm()
        rig.exchange.close()

    on_nodes([0, 1], program)


@pytest.mark.parametrize("fault", ["nan", "inf", "huge", "skipped", "rolled back"])
def test_a_step_that_is_not_applied_leaves_no_trace(fault):
    def program(comm, is_disturbed):
        rig = make_rig(comm)
        for step in range(3):
            spoiled_P = draw_gradient(comm.rank, 9)[::-1].copy()
            if is_disturbed and fault == "rolled back":
                rig.exchange.take_residual_snapshot()
                before_F = bases_of(rig)
                assert rig.step([spoiled_P])
                assert torch.equal(bases_of(rig), before_F)  # what a checkpoint would hold
                rig.exchange.roll_back_residual()
            elif is_disturbed and fault == "skipped":
                assert rig.step([spoiled_P], keep=False)
            elif is_disturbed:
                if comm.rank == step:  # "huge" overflows only in the factors
                    row = np.sign(draw_matrix(0, 0)[0]) if step else np.nan
                    spoiled_P[: MATRIX[1]] = row * {"nan": np.nan, "inf": np.inf}.get(fault, 3e38)
                assert not rig.step([spoiled_P])
            assert rig.step([draw_gradient(comm.rank, step)])
        result = bases_of(rig), rig.flat.grads_P.clone()
        rig.exchange.close()
        return result

    expected = on_nodes([0, 0, 1], program, False)
    torch.testing.assert_close(on_nodes([0, 0, 1], program, True), expected, rtol=0, atol=0)


@pytest.mark.parametrize(("nodes", "low_rank"), [(2, RANK), (4, RANK), (3, 1), (3, 0)])
def test_a_resume_on_other_nodes_or_with_another_rank_loses_nothing(nodes, low_rank, tmp_path):
    def first_job(comm):
        rig = make_rig(comm)
        for step in range(2):
            assert rig.step([draw_gradient(comm.rank, step)])
        save(rig, tmp_path, 2)
        saved = bases_of(rig), rig.total_residual()
        rig.exchange.close()
        return saved

    def second_job(comm, bases_F, held_P):
        rig = make_rig(comm, low_rank=low_rank)
        resume(rig, tmp_path)
        if low_rank == RANK:
            assert torch.equal(bases_of(rig), bases_F)
        assert (BASES in rig.exchange.state().tensors) == (low_rank > 0)
        grad_P = draw_gradient(comm.rank, 2)
        assert rig.step([grad_P])
        found_P = rig.total_applied() + rig.total_residual() - held_P
        assert relative_error(found_P, sum_over_ranks(comm, grad_P)) < ROUNDING
        rig.exchange.close()

    saved, *_ = on_nodes(THREE, first_job)
    on_nodes(list(range(nodes)), second_job, *saved)


@pytest.mark.cross_product("uneven nodes-True")
@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("layout", ["two nodes", "uneven nodes", "two groups", "three groups"])
def test_the_factors_add_the_reported_bytes_and_no_round_between_nodes(
    layout, overlaps, monkeypatch
):
    node_of, groups, keys = LAYOUTS[layout]
    if overlaps:
        monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)
    hops = []

    def count(comm, *arguments, start):
        hops.append(comm.topology.n_nodes > 1)
        return start(comm, *arguments)

    for name in ("isend_irecv", "iallgather", "ialltoall", "allreduce"):
        counted = partial(count, start=getattr(ThreadCommunicator, name))
        monkeypatch.setattr(ThreadCommunicator, name, lambda *args, call=counted: call(*args))

    def program(comm, low_rank):
        rig = make_rig(comm, groups=groups, **keys, low_rank=low_rank)
        before = comm.ledger.bytes_sent_inter
        assert rig.step([draw_gradient(comm.rank, 0)])
        sent = comm.ledger.bytes_sent_inter - before
        reported = rig.exchange.metrics_to_log()["bytes_formula"]
        rig.exchange.close()
        return sent, reported

    def measure(low_rank):
        hops.clear()
        sent, reported = zip(*on_nodes(node_of, program, low_rank), strict=True)
        return np.array([sum(hops), sum(sent) / len(set(node_of)), reported[0]])

    more_hops, more_sent, more_reported = measure(RANK) - measure(0)
    assert more_hops == 0
    assert more_sent == pytest.approx(more_reported, rel=0.05)
    assert more_sent > 0


def run_on_device(comm, device, config, groups, count_waits):
    """Return the third step's summed gradient and all ranks' waits. The second overflows."""
    flat = FlatModel(ShapedParameters(SHAPES).to(device), config.comes_last)
    reducers = partial(make_dense_reducer, comm=comm, device=flat.grads_P.device, stall_check_s=60)
    scopes = RankGroupResolver(comm, groups or "node")
    exchange = build_exchange(config, ExchangeContext(flat, comm, reducers, AdamW(), scopes=scopes))
    exchange.enable_adam_rule(range(len(SHAPES)))
    for step, scale in enumerate([1e-4, np.inf if comm.rank == 1 else 1.0, 1.0]):
        comm.barrier()
        before = count_waits()
        comm.barrier()
        flat.zero_grad()
        exchange.arm()
        grad_P = torch.from_numpy(scale * draw_gradient(comm.rank, step)).to(device)
        pairs = zip(flat.parameters, flat.views(grad_P), strict=True)
        sum((parameter * part).sum() for parameter, part in pairs).backward()
        assert exchange.finish() == (step != 1)
        exchange.apply(keep=step != 1)
    comm.barrier()
    waits = count_waits() - before
    comm.barrier()
    summed_P = flat.grads_P.cpu().clone()
    assert_same_bits(comm, summed_P.numpy().tobytes())
    exchange.close()
    return summed_P, waits


@pytest.mark.ci_cases("nccl")
@pytest.mark.parametrize(
    ("node_of", "groups"), [([0, 0, 1, 1], None), (THREE, "nodes:2")], ids=["nccl", "groups"]
)
def test_numba_numpy_and_a_gpu_agree_without_more_waits(node_of, groups, monkeypatch):
    def run(device, count_waits=int, **keys):
        config = Topk(**KEYS | COMPACT | keys, algorithm="owner")
        return on_nodes(node_of, run_on_device, device, config, groups, count_waits)[0]

    expected_P, _ = run("cpu", kernel="numba")
    assert torch.equal(run("cpu", kernel="numpy")[0], expected_P)
    with one_gpu(monkeypatch) as gpu:
        with_nccl(monkeypatch)
        found_P, waits = run("cuda", lambda: gpu.waits)
        assert 0 < waits <= run("cuda", lambda: gpu.waits, low_rank=0)[1]
    assert relative_error(found_P, expected_P) < ROUNDING


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [({}, True), (COMPACT | {"low_rank": 0}, True), ({"low_rank": 0}, False)],
    ids=["part", "log4", "neither"],
)
def test_gpus_of_two_models_are_refused_where_replicas_would_drift(keys, is_refused, monkeypatch):
    names = iter(["H200", "A100", "H200"])
    arguments = run_on_device, "cuda", Topk(**KEYS | keys, algorithm="owner"), None, int
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(
            torch.cuda, "get_device_properties", lambda _: describe_gpu(next(names))
        )
        if not is_refused:
            assert on_nodes(THREE, *arguments)[0][0].any()
            return
        with pytest.raises(RankError) as refused:
            on_nodes(THREE, *arguments)
    assert "this job has A100 (capability 8.0, 108 multiprocessors), H200 (" in str(refused.value)
    assert isinstance(refused.value.__cause__, MixedGpusError)


@pytest.mark.parametrize("stored", [{}, {"density": 0.02, "low_rank": 8, **COMPACT}], ids=str)
def test_two_nodes_with_unlike_gpus_train_without_the_chosen_part(stored, monkeypatch):
    def run(names, **keys):
        remaining = iter(names)
        monkeypatch.setattr(
            torch.cuda, "get_device_properties", lambda _: describe_gpu(next(remaining))
        )
        config = Topk(gives="gradient", dense_below=20, dense_steps=0, **keys)
        return on_nodes([0, 1], run_on_device, "cuda", config, None, int)[0][0]

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        plain_P = run(["H200", "H200"], density=0.01)
        assert not torch.equal(run(["H200", "H100"]), plain_P)
        if stored:  # a resumed run, whose configuration file names its choice
            chosen = partial(NodeDefaults, stored)
            monkeypatch.setattr("hpctrain.exchange.topk.topk_exchange.NodeDefaults", chosen)
        assert torch.equal(run(["H200", "A100"], **stored), plain_P)


def digest_of_replicated_work(kernel):
    """Hash all that each rank computes itself from the summed factors."""
    layout = plan_bases(dict(enumerate([(1031, 523)] * 2)), 4)
    part = LowRankPart(layout, torch.device("cpu"), MatrixKernels(kernel))
    rng = np.random.default_rng(0)
    indices_K = np.arange(0, 1031 * 523, 37)
    entries = SparseVector(1031 * 523, indices_K, rng.random(len(indices_K), np.float32), kernel)
    digest = hashlib.sha256()
    for _ in range(4):
        part.bases.set_factors(torch.from_numpy(rng.random(layout.length, np.float32) - 0.5))
        matrix = part.bases.part(1)
        part.move_bases()
        sum_N = torch.ones(entries.n)
        matrix.add_to(sum_N, sum_N)
        digest.update(sum_N.numpy().tobytes() + part.powers_F.numpy().tobytes())
        digest.update(_sum_added_squares(matrix, entries).hex().encode())
    return digest.hexdigest()


def test_a_processor_without_vector_instructions_computes_the_same_bits():
    found = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    plain = {
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
        "NPY_DISABLE_CPU_FEATURES": " ".join(found),
        "NUMBA_CPU_NAME": "generic",
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    program = (
        f"import runpy; module = runpy.run_path({str(Path(__file__))!r}); "
        f"print(*map(module[{digest_of_replicated_work.__name__!r}], ['numpy', 'numba']))"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | plain)
    assert printed.decode().split() == [digest_of_replicated_work("numpy")] * 2


@pytest.mark.parametrize(
    ("rows", "is_lookup", "has_part", "needs_decay"),
    [
        (64, False, False, True),
        (64, False, True, False),
        (999, False, True, True),
        (999, True, True, False),
    ],
)
def test_the_part_replaces_the_decay_except_for_a_vocabularys_output_layer(
    rows, is_lookup, has_part, needs_decay
):
    rule = AdamRule(FlatModel(torch.nn.Linear(32, rows, bias=False)), [0], MatrixKernels("numpy"))
    rule.has_low_rank_part = has_part
    rule.tables = {0: ROWS} if is_lookup else {}
    assert rule.needs_decay == needs_decay
