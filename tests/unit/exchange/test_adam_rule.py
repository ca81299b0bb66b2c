"""Top-k's rule for Adam follows its formulas, on every path, and leaves the optimizer as it was."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.cli.print_config import config as print_config
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.kernels import HeldParts
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.select import SparseEntries
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.config.loader import load_config
from hpctrain.exchange import Topk
from hpctrain.state import StridedRange
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.topk_kernels import make_kernels, send_largest, with_each_kernel

pytestmark = pytest.mark.slow

SHAPE = (20, 30)
STEPS = 8
ADAMW = partial(torch.optim.AdamW, lr=0.01)
SPARSE_AND_DENSE = pytest.mark.parametrize("density", [0.04, 0.2])
"""A CPU visits only the received elements at the first density, and all at the second."""


def gradient(rank, step):
    """Return a gradient whose rows differ much in their scale."""
    random = torch.Generator().manual_seed(100 * step + rank)
    return torch.randn(SHAPE, generator=random) * torch.logspace(-2, 0, SHAPE[0])[:, None]


def plain_step(weight, optimizer, scaler, rank, step):
    (weight * gradient(rank, step).to(weight.device)).sum().backward()
    optimizer.step()


def train(step_with=plain_step, optimizer=ADAMW, device="cpu", *, scales=False, **keys):
    """Return the weight and the first moment after training on two nodes, which must agree."""
    exchange = Topk(**{"dense_below": 0, "values": "float32"} | keys)

    def program(comm):
        model = nn.ParameterList([torch.ones(SHAPE)]).to(device)
        adam = optimizer(model.parameters())
        settings = adam.state_dict()["param_groups"]
        scaler = torch.amp.GradScaler("cpu", 64.0, growth_interval=3) if scales else None
        with attach(model, adam, exchange, comm, scaler=scaler):
            for step in range(STEPS):
                adam.zero_grad()
                step_with(model[0], adam, scaler, comm.rank, step)
        assert adam.state_dict()["param_groups"] == settings
        assert adam.state[model[0]].keys() == {"step", "exp_avg", "exp_avg_sq"}
        return torch.stack([model[0].detach(), adam.state[model[0]]["exp_avg"]]).cpu()

    first, second = run_threads(2, program, node_of=[0, 1], only_waits=True)
    assert torch.equal(first, second)
    return first


def take_largest(residual, weights, k):
    scores = residual.abs() * weights
    sent = residual * (scores >= scores.flatten().topk(k).values[-1])
    residual -= sent
    return sent


def follow_the_formulas(density, algorithm="gather", clip=1.0, passes=1):
    """Return what `train` should, computed as the manual describes it."""
    weight = nn.Parameter(torch.ones(SHAPE))
    adam = ADAMW([weight])
    k = round(density * weight.numel())
    owners = torch.arange(weight.numel()).view(SHAPE) // 16 % 2
    residuals = torch.zeros(3, *SHAPE)  # of both nodes, and of the owners
    squares = torch.zeros(SHAPE)
    for step in range(STEPS):
        residuals *= 0.97
        sums = []
        for _ in range(passes):
            rows, columns = squares.mean(1) + 1e-16, squares.mean(0) + 1e-16
            weights = torch.outer(rows / rows.mean(), columns).rsqrt()
            residuals[:2] += torch.stack([gradient(rank, step) / 2 for rank in range(2)])
            total = sum(take_largest(residual, weights, k) for residual in residuals[:2])
            if algorithm == "owner":
                residuals[2] += total
                total = sum(
                    take_largest(residuals[2], weights * (owners == m), k // 2) for m in (0, 1)
                )
            squares.lerp_(total.square(), 0.01)
            sums.append(total)
        others = (torch.stack(sums) != 0).sum(2, keepdim=True).amax(0) - 1
        rate = (others / (SHAPE[1] - 1)).clamp(min=max(density, 1 / (step + 1)))
        weight.grad = clip * sum(sums)
        overdue = weight.grad * (1 - rate / (1 - (1 - rate) * 0.9))
        moment = adam.state[weight].get("exp_avg", torch.zeros(SHAPE))
        moment += overdue
        adam.step()
        moment -= overdue
    return torch.stack([weight.detach(), adam.state[weight]["exp_avg"]])


@SPARSE_AND_DENSE
@pytest.mark.parametrize("algorithm", ["gather", "owner"])
def test_topk_with_adam_matches_the_reference_formulas(density, algorithm):
    found = train(density=density, algorithm=algorithm)
    torch.testing.assert_close(found, follow_the_formulas(density, algorithm))
    assert not torch.allclose(found, train(density=density, algorithm=algorithm, rule="plain"))


@pytest.mark.parametrize("algorithm", ["gather", "owner", "exclusive"])
def test_numba_and_the_gpu_give_the_results_of_numpy(algorithm, monkeypatch):
    keys = {"density": 0.04, "algorithm": algorithm, "xi_every": 5}
    expected = train(**keys)
    assert torch.equal(train(kernel="numba", **keys), expected)
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        found = train(device="cuda", **keys)
    torch.testing.assert_close(found, expected)


@SPARSE_AND_DENSE
def test_clipping_inside_a_closure_matches_the_reference_formulas(density):
    def clipped_step(weight, optimizer, scaler, rank, step):
        def closure():
            (weight * gradient(rank, step)).sum().backward()
            weight.grad *= 0.75

        optimizer.step(closure)

    expected = follow_the_formulas(density, clip=0.75)
    torch.testing.assert_close(train(clipped_step, density=density), expected)


@SPARSE_AND_DENSE
def test_the_hooks_of_a_script_may_clip_and_zero_the_gradient(density):
    def zeroing_optimizer(parameters):
        optimizer = ADAMW(parameters)
        optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad(set_to_none=False))
        return optimizer

    def clipped_step(weight, optimizer, scaler, rank, step):
        def clip(*_):
            weight.grad *= 0.75

        with optimizer.register_step_pre_hook(clip):
            plain_step(weight, optimizer, scaler, rank, step)

    found = train(clipped_step, zeroing_optimizer, density=density)
    torch.testing.assert_close(found, follow_the_formulas(density, clip=0.75))


def test_a_model_in_bfloat16_follows_the_rule():
    found = train(device=torch.bfloat16, density=0.04)
    errors = (found.float() - follow_the_formulas(0.04))[0].abs()
    plain_errors = (found.float() - train(density=0.04, rule="plain"))[0].abs()
    assert errors.mean() < 0.5 * plain_errors.mean()


def test_accumulated_passes_all_count_and_decay_the_residual_once():
    def two_passes(weight, optimizer, scaler, rank, step):
        (weight * gradient(rank, step)).sum().backward()
        plain_step(weight, optimizer, scaler, rank, step)

    torch.testing.assert_close(train(two_passes, density=0.04), follow_the_formulas(0.04, passes=2))


@pytest.mark.parametrize("algorithm", ["gather", "owner"])
def test_discarded_gradients_leave_no_trace(algorithm):
    def discarding_step(weight, optimizer, scaler, rank, step):
        (weight * gradient(rank, step + 50)).sum().backward()
        optimizer.zero_grad()
        plain_step(weight, optimizer, scaler, rank, step)

    keys = {"density": 0.04, "algorithm": algorithm}
    assert torch.equal(train(discarding_step, **keys), train(**keys))


@SPARSE_AND_DENSE
@pytest.mark.parametrize("fused", [False, True])
def test_a_loss_scale_and_its_skipped_steps_leave_no_trace(density, fused):
    def scaled_step(weight, optimizer, scaler, rank, step):
        for factor in [math.inf, 1.0] if step == 4 else [1.0]:
            optimizer.zero_grad()
            scaler.scale((factor * weight * gradient(rank, step)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()

    found = train(scaled_step, partial(ADAMW, fused=fused), scales=True, density=density)
    torch.testing.assert_close(found, follow_the_formulas(density))


def test_maximizing_equals_minimizing_the_negated_loss():
    def negated_step(weight, optimizer, scaler, rank, step):
        (-weight * gradient(rank, step)).sum().backward()
        optimizer.step()

    found = train(negated_step, partial(ADAMW, maximize=True), density=0.04)
    torch.testing.assert_close(found, follow_the_formulas(0.04))


def test_the_size_of_a_clipped_outlier_does_not_matter():
    def step_with_outlier(size, weight, optimizer, scaler, rank, step):
        factor = size if step == 0 else 1.0
        (factor * weight * gradient(rank, step)).sum().backward()
        weight.grad /= factor
        optimizer.step()

    found = train(partial(step_with_outlier, 1024.0), density=0.04)
    torch.testing.assert_close(found, follow_the_formulas(0.04))


@pytest.mark.parametrize("density", [0.05, 0.5, 1.0])
def test_rare_rows_that_are_sent_whole_train_as_with_adamw(density):
    def loss(weight, rank, step):
        return (weight * gradient(rank, step))[(3 * step + rank) % 7].sum()

    def step_on_one_row(weight, optimizer, scaler, rank, step):
        loss(weight, rank, step).backward()
        optimizer.step()

    weight = nn.Parameter(torch.ones(SHAPE))
    adam = ADAMW([weight])
    for step in range(STEPS):
        adam.zero_grad()
        (sum(loss(weight, rank, step) for rank in range(2)) / 2).backward()
        adam.step()
    assert torch.equal(train(step_on_one_row, density=density)[0], weight)


def test_a_channels_last_kernel_trains_as_a_contiguous_one():
    def program(memory_format, comm):
        model = nn.ParameterList([torch.ones(20, 5, 3, 2).to(memory_format=memory_format)])
        adam = ADAMW(model.parameters())
        with attach(model, adam, Topk(density=0.04, dense_below=0), comm):
            for step in range(STEPS):
                adam.zero_grad()
                plain_step(model[0].reshape(SHAPE), adam, None, comm.rank, step)
        return model[0].detach()

    contiguous, channels_last = (
        run_threads(2, partial(program, memory_format), node_of=[0, 1], only_waits=True)
        for memory_format in (torch.contiguous_format, torch.channels_last)
    )
    torch.testing.assert_close(channels_last, contiguous)


def draw_weights(rng):
    """Return the weights of a range that begins and ends inside matrices, and the same dense."""
    table, factors, products = [], [], []
    for height, width in rng.permutation([(3, 2500), (40, 1), (17, 64), (5, 131)]):
        table.append((sum(map(len, products)), sum(map(len, factors)), height, width))
        factors += [rng.lognormal(0, 2, size).astype(np.float32) for size in (height, width)]
        products.append(np.outer(*factors[-2:]).ravel())
    dense_P = np.concatenate(products)
    start, stop = int(rng.integers(3000)), len(dense_P) - int(rng.integers(3000))
    factors_F = torch.from_numpy(np.concatenate(factors))
    span = StridedRange.contiguous(start, stop)
    return SelectionWeights(factors_F, np.array(table).T.copy(), span), dense_P[start:stop]


@with_each_kernel
@pytest.mark.parametrize("seed", range(6))
def test_a_shard_and_its_parts_select_the_largest_weighted_elements(kernel, seed):
    def assert_largest(entries, x_N, dense_N):
        expected_K = np.sort(np.argsort(-np.abs(x_N * dense_N))[:40])
        np.testing.assert_array_equal(entries.indices_K, expected_K)
        np.testing.assert_array_equal(entries.values_K, x_N[expected_K])

    rng = np.random.default_rng(seed)
    weights, dense_N = draw_weights(rng)
    n = len(dense_N)
    drawn = rng.standard_normal((2 + seed % 2, n), np.float32)
    grad_N, residual_N, *peers = torch.from_numpy(drawn)
    acc_N = 0.97 * residual_N + sum(peers, grad_N)
    kernels = make_kernels(kernel, block=1000)
    feedback = ErrorFeedback(PreTopkUpdateRule(), grad_N, peers, grad_N[:0])
    feedback.residual_N[:] = residual_N
    feedback.begin_step(1.0, decay=0.97)
    assert_largest(send_largest(kernels, feedback, 40, weights=weights), acc_N.numpy(), dense_N)

    partition = BlockCyclicPartition(n, 3)
    form = MessageFormat(partition, 40, SparseEncoding("uint32", "float32"))
    sums = HeldParts(partition.to_rows(acc_N, range(3)), range(3))
    rows = form.codec.decode(kernels.move_largest_sums(sums, weights, form))
    for part in range(3):
        held = partition.part_range(part, 0).indices().numpy()
        entries = SparseEntries(rows.indices_MC[part].numpy(), rows.values_MC[part].numpy())
        assert_largest(entries, acc_N.numpy()[held], dense_N[held])


@pytest.mark.parametrize(
    ("optimizer", "keys", "gives"),
    [
        ("adamw", [], "gradient"),
        ("adamw", ["exchange.gives=update"], "update"),
        ("adamw", ["exchange.rule=plain"], "update"),
        ("sgd", [], "update"),
    ],
)
def test_topk_gives_gradients_by_default_only_with_adamw(optimizer, keys, gives):
    keys = [f'optimizer={{kind="{optimizer}"}}', "exchange.kind=topk", *keys]
    assert load_config(None, keys).run.exchange.gives == gives


@pytest.mark.parametrize(
    ("keys", "gives"), [([], "gradient"), (["exchange.gives=update"], "update")]
)
def test_a_printed_sgd_configuration_gets_the_rule_with_adamw(keys, gives, tmp_path, capsys):
    print_config(None, ["exchange.kind=topk", *keys])
    file = tmp_path / "mine.toml"
    file.write_text(capsys.readouterr().out)
    assert load_config(file, ['optimizer={kind="adamw"}']).run.exchange.gives == gives
