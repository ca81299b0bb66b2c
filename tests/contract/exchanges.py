"""The contract of every gradient exchange, as assertion functions of (communicator, case).

`tests/unit/exchange/test_exchanges.py` runs them on threads, and `tests/ranks/test_exchanges.py`
under mpirun.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from contract import topk
from contract.rig import (
    LRS,
    SHAPES,
    ExchangeCase,
    ExchangeRig,
    Shapes,
    assert_conserved,
    assert_same_bits,
    gradient,
    summed_gradient,
)
from hpctrain.custom_loop.attach import attach
from hpctrain.errors import ConfigError
from hpctrain.exchange import (
    Auto,
    Delayed,
    Dense,
    ExchangeConfig,
    NoExchange,
    PowerSgd,
    Quantize,
    Topk,
)
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

ROWS = [
    ExchangeCase("dense", Dense(dense_backend="mpi", bucket_mib=2e-4)),
    ExchangeCase("dense-int4", Dense(wire_dtype="int4", bucket_mib=1e-3)),
    *topk.ROWS,
    topk.ADAMW[-2],
    ExchangeCase("auto", Auto(**topk.TINY)),
    ExchangeCase("powersgd", PowerSgd(start_step=2, min_compression_rate=1.0)),
    ExchangeCase("quantise-sign", Quantize(chunk=32)),
    ExchangeCase("quantise-qsgd4", Quantize(scheme="qsgd", bits=4, chunk=32)),
    ExchangeCase("delayed", Delayed()),
    ExchangeCase("none", NoExchange()),
]
VARIANTS = [
    *topk.ADAMW[:3],
    ExchangeCase("powersgd-1", PowerSgd(start_step=0, matrix_rank=1)),
    ExchangeCase("powersgd-5", PowerSgd(start_step=0, matrix_rank=5, min_compression_rate=0.5)),
    ExchangeCase("quantise-qsgd2", Quantize(scheme="qsgd", bits=2, chunk=32)),
    ExchangeCase("quantise-qsgd8", Quantize(scheme="qsgd", bits=8, chunk=64)),
    ExchangeCase("quantise-no-feedback", Quantize(chunk=32, feedback=False), conserves=False),
    ExchangeCase("dense-auto", Dense(wire_dtype="auto", bucket_mib=4e-4)),
    ExchangeCase("delayed-3", Delayed(delay=3)),
]
"""Cases that issue the same collectives as those in `ROWS`; they run on threads only."""


def replica_comm(comm: Communicator, row: ExchangeCase) -> Communicator:
    """Return the ranks that the case's exchange sums over: all, or this one. Collective."""
    alone = comm.split(comm.rank) if row.config.scope == "rank" else comm
    assert alone is not None
    return alone


def output_plus_residual_equals_input(comm: Communicator, row: ExchangeCase) -> None:
    rig = ExchangeRig(comm, row)
    expected_P = np.zeros(rig.n)
    for step, lr in enumerate(LRS + LRS[:2]):
        assert rig.step([gradient(comm.rank, step, rig.n)], lr)
        expected_P += rig.gradient_scale(lr) * summed_gradient(comm, step, rig.n)
        if step in (0, 2, 5, 9):
            assert_conserved(rig, expected_P)
    metrics = rig.exchange.metrics_to_log()
    assert_same_bits(comm, repr([metrics.get("density"), metrics.get("residual_norm")]).encode())
    rig.exchange.close()


def the_residual_norm_is_that_of_the_residuals(comm: Communicator, row: ExchangeCase) -> None:
    rig = ExchangeRig(comm, row)
    for step in range(4):
        placed = rig.exchange.state().tensors.get("residual")
        squares = np.zeros(1)
        if placed is not None:
            values = placed.tensor.numpy().astype(np.float64)
            pieces = placed.pieces
            if pieces is not None and pieces.spare:
                spans = pieces.spans[: len(pieces.spans) - pieces.spare]
                values = values[: sum(len(span.indices()) for span in spans)]
            squares[0] = np.dot(values, values)
        comm.allreduce(squares)
        rig.step([gradient(comm.rank, step, rig.n)], 0.3)
        metrics = rig.exchange.metrics_to_log()
        if "residual_norm" in metrics:
            np.testing.assert_allclose(metrics["residual_norm"], squares[0] ** 0.5, rtol=1e-3)
    rig.exchange.close()


def micro_batches_unused_parameters_and_ranks_without_samples(
    comm: Communicator, row: ExchangeCase
) -> None:
    rig = ExchangeRig(comm, row)
    expected_P = np.zeros(rig.n)
    for step, lr in enumerate(LRS):
        total_P = np.zeros(rig.n)
        for rank in range(comm.size):
            parts = [gradient(rank, 10 * step + part, rig.n) for part in range(step % 3 + 1)]
            if step % 2 and rank == step // 2 % comm.size:
                parts = []
            skip = [step % len(SHAPES)] if step > 3 else []
            if rank == comm.rank:
                local_parts = parts
            for part_P in parts:
                part_P = part_P.copy()
                for position in skip:
                    part_P[rig.flat.slices[position]] = 0.0
                total_P += part_P
        assert rig.step(local_parts, lr, skip)
        expected_P += rig.gradient_scale(lr) * total_P
        if step in (1, 4, 7):
            assert_conserved(rig, expected_P)
    rig.exchange.close()


ODD: list[tuple[int, Shapes]] = [
    (0, [(1, 1)]),
    (0, [(2, 2), (3, 1)]),
    (0, [(60, 50)]),
    (0, [(30, 10), (8, 4)]),
    (0, [(), (5, 30)]),
    (20, [(40,)]),
    (20, [(4, 4), (3, 5), (2,)]),
]
"""dense_below and shapes: one parameter, one entry, no small parameter, only small ones."""


def odd_gradient(kind: str, rank: int, step: int, n: int) -> np.ndarray:
    """Heavy-tailed; zero; one entry on one rank; all equal; very small."""
    if kind == "zero":
        return np.zeros(n, np.float32)
    if kind == "single":
        one_hot = (np.arange(n) == n // 2).astype(np.float32)
        return one_hot * np.float32(-1.0 if rank == 0 else 0.0)
    if kind == "equal":
        return np.ones(n, np.float32)
    return gradient(rank, step, n) * np.float32(1e-20 if kind == "tiny" else 1.0)


def odd_models_and_gradients(comm: Communicator, row: ExchangeCase) -> None:
    for below, shapes in ODD:
        keys = {"dense_below": below} if isinstance(row.config, Topk | Auto) else {}
        rig = ExchangeRig(comm, replace(row, config=row.config.model_copy(update=keys)), shapes)
        expected_P = np.zeros(rig.n)
        kinds = ("zero", "single", "heavy", "zero", "single", "equal", "tiny", "heavy")
        for step, kind in enumerate(kinds):
            assert rig.step([odd_gradient(kind, comm.rank, step, rig.n)], 0.5)
            if step == 0:
                assert not rig.total_applied().any(), "a zero gradient must give zero"
            expected_P += rig.gradient_scale(0.5) * np.sum(
                [odd_gradient(kind, rank, step, rig.n) for rank in range(comm.size)],
                axis=0,
                dtype=np.float64,
            )
            if step in (1, 4, 7):
                assert_conserved(rig, expected_P)
        rig.exchange.close()


def loaded_residual_is_sent(comm: Communicator, row: ExchangeCase) -> None:
    """A loaded residual is sent; a single rank applies it at once, without any message."""
    rig = ExchangeRig(comm, row)
    state = rig.exchange.state()
    has_residual = row.conserves and "residual" in state.tensors
    if has_residual:
        state.tensors["residual"].tensor.fill_(2.0)
    rig.exchange.load_state(state)
    expected_P = rig.total_residual()
    assert expected_P.any() == has_residual
    sent = comm.ledger.bytes_sent_intra, comm.ledger.bytes_sent_inter
    for step in range(3):
        assert rig.step([gradient(comm.rank, step, rig.n)], 0.5)
        expected_P += rig.gradient_scale(0.5) * summed_gradient(comm, step, rig.n)
        assert_conserved(rig, expected_P)
        if comm.size == 1 and not isinstance(row.config, Delayed):
            assert not rig.total_residual().any()
    if comm.size == 1:
        assert sent == (comm.ledger.bytes_sent_intra, comm.ledger.bytes_sent_inter)
    rig.exchange.close()


def state_continues_bitwise(comm: Communicator, row: ExchangeCase) -> None:
    """A second exchange that loads the state continues bitwise like the first."""
    if depends_on_timing(row.config):
        return
    row = row.with_momentum_and_clipping()
    rig, other = ExchangeRig(comm, row), ExchangeRig(comm, row)
    for step in range(3):
        assert rig.step([gradient(comm.rank, step, rig.n)], 0.3)
    other.resume_from(rig)
    for step in range(3, 6):
        for both in (rig, other):
            assert both.step([gradient(comm.rank, step, rig.n)], 0.3)
        assert rig.state_bytes() == other.state_bytes()
        assert rig.exchange.state().counters == other.exchange.state().counters
    rig.exchange.close()
    other.exchange.close()


def gradients_set_to_none_are_adopted(comm: Communicator, row: ExchangeCase) -> None:
    """`optimizer.zero_grad()` sets gradients to None in loops that use `attach`."""
    if row.config.scope == "rank":
        return  # `attach` refuses it
    rig = ExchangeRig(comm, row)
    expected_P = np.zeros(rig.n)
    for step in range(4):
        assert rig.step([gradient(comm.rank, step, rig.n)], 0.3, set_to_none=True)
        expected_P += rig.gradient_scale(0.3) * summed_gradient(comm, step, rig.n)
        assert all(rig.flat.owns_gradient(parameter) for parameter in rig.flat.parameters)
    assert_conserved(rig, expected_P)
    rig.exchange.close()


def non_finite_step_changes_nothing(comm: Communicator, row: ExchangeCase) -> None:
    row = row.with_momentum_and_clipping()
    rig, twin = ExchangeRig(comm, row), ExchangeRig(comm, row)
    refusals = (
        (np.nan, 0, 0),
        (np.inf, comm.size - 1, -1),
        (-np.inf, comm.size // 2, 400),
        (np.nan, comm.size - 1, 361),
    )
    for step, (value, rank, at) in enumerate(refusals):
        for both in (rig, twin):
            assert both.step([gradient(comm.rank, step, rig.n)], 0.2)
        before = rig.state_bytes()
        grad_P = gradient(comm.rank, 10 + step, rig.n)
        if comm.rank == rank:
            grad_P[at] = value
        assert not rig.step([grad_P], 0.2 if step % 2 else 0.0)
        assert rig.state_bytes() == before
        # A finite step can be refused as well.
        assert rig.step([gradient(comm.rank, 20 + step, rig.n)], 0.2, keep=False)
        assert rig.state_bytes() == before
        if skipped_step_has_no_effect(row.config):
            assert before == twin.state_bytes()
    assert_same_bits(comm, rig.params().tobytes())
    rig.exchange.close()
    twin.exchange.close()


def sums_that_overflow_are_refused(comm: Communicator, row: ExchangeCase) -> None:
    """All ranks skip a step whose sum overflows, although each gradient is finite."""
    if comm.size == 1 or not row.sums:
        return
    rig = ExchangeRig(comm, row)
    for step in range(3):
        assert rig.step([gradient(comm.rank, step, rig.n)], 0.5)
    before = rig.state_bytes()
    with np.errstate(over="ignore", invalid="ignore"):
        assert not rig.step([np.full(rig.n, 3e38, np.float32)])
    assert rig.state_bytes() == before
    rig.exchange.close()


def wrong_dtype_and_foreign_state_are_refused(comm: Communicator, row: ExchangeCase) -> None:
    """A model of another dtype and the state of another exchange raise ConfigError."""
    if not isinstance(row.config, Dense | Delayed | NoExchange) and ":" not in row.config.kind:
        with pytest.raises(ConfigError, match="sends float32"):
            ExchangeRig(comm, row, dtype=torch.float64)
    if not isinstance(row.config, NoExchange):
        rig = ExchangeRig(comm, row)
        before = rig.state_bytes()
        with pytest.raises(ConfigError, match="Resume with"):
            rig.exchange.load_state(State({"foreign": Placed(torch.ones(3))}))
        assert rig.state_bytes() == before
        rig.exchange.close()


def skipped_step_has_no_effect(config: ExchangeConfig) -> bool:
    """Return True if a skipped step does not affect later ones: no rotation, no warm-up."""
    if isinstance(config, Topk):
        return config.algorithm != "exclusive" and not config.warmup_steps
    return not depends_on_timing(config)


def depends_on_timing(config: ExchangeConfig) -> bool:
    """Return True if the exchange chooses what to send from measured times."""
    return isinstance(config, Auto) or getattr(config, "wire_dtype", "") == "auto"


def works_with_torch_optimizers(comm: Communicator, row: ExchangeCase) -> None:
    """At full density `attach` equals one process on all data; below it, it still learns."""
    for make, density in (
        (lambda p: torch.optim.SGD(p, lr=0.3, momentum=0.9), 1.0),
        (lambda p: torch.optim.AdamW(p, lr=0.02), 1.0),
        (lambda p: torch.optim.AdamW(p, lr=0.02), 0.2),
    ):
        keys = {"density": density, "gives": "gradient", "warmup_steps": 0, "xi_every": 0}
        params, first, last = train_small_model(comm, make, row.config.model_copy(update=keys))
        assert_same_bits(comm, params.tobytes())
        if density == 1.0:
            alone, _, _ = train_small_model(None, make)
            np.testing.assert_allclose(params, alone, rtol=1e-4, atol=1e-5)
        assert last < 0.85 * first


def train_small_model(
    comm: Communicator | None,
    make: Callable[..., torch.optim.Optimizer],
    config: ExchangeConfig | None = None,
) -> tuple[np.ndarray, float, float]:
    """Train a small model over the ranks; return its parameters and first and last loss."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(24, 8, generator=generator)
    targets = torch.randint(0, 4, (24,), generator=generator)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        model = nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 4))
    optimizer = make(model.parameters())
    losses = []

    def full_loss() -> torch.Tensor:
        return nn.functional.cross_entropy(model(inputs), targets)

    if comm is None:
        for _ in range(15):
            optimizer.zero_grad()
            full_loss().backward()
            optimizer.step()
    else:
        with attach(model, optimizer, config, comm) as sync:
            rows = slice(comm.rank, None, comm.size)
            for _ in range(15):
                with torch.no_grad():
                    losses.append(float(full_loss()))
                loss = nn.functional.cross_entropy(model(inputs[rows]), targets[rows])
                sync.backward(loss, samples=len(inputs[rows]))
                sync.step()
    with torch.no_grad():
        losses.append(float(full_loss()))
        vector = torch.cat([parameter.flatten() for parameter in model.parameters()])
    return vector.numpy().copy(), losses[0], losses[-1]


def sleep_randomly(late: random.Random, parameter: torch.Tensor) -> None:
    time.sleep(late.random() * 0.004)


def delays_change_nothing(comm: Communicator, row: ExchangeCase) -> None:
    """Random per-rank delays in backward change neither the collectives nor the result."""
    shapes = [(30, 20)] * 6 + [(9,)]
    results = []
    for delayed in (False, True):
        rig = ExchangeRig(comm, row, shapes)
        late = random.Random(comm.rank)
        if delayed:
            for parameter in rig.flat.parameters:
                parameter.register_post_accumulate_grad_hook(partial(sleep_randomly, late))
        for step in range(10):
            assert rig.step([gradient(comm.rank, step, rig.n)], 0.3)
        results.append(rig.params().tobytes())
        rig.exchange.close()
    assert results[0] == results[1]


CHECKS: list[Callable[[Communicator, ExchangeCase], None]] = [
    output_plus_residual_equals_input,
    micro_batches_unused_parameters_and_ranks_without_samples,
    non_finite_step_changes_nothing,
    state_continues_bitwise,
    loaded_residual_is_sent,
    gradients_set_to_none_are_adopted,
    sums_that_overflow_are_refused,
    wrong_dtype_and_foreign_state_are_refused,
    odd_models_and_gradients,
    the_residual_norm_is_that_of_the_residuals,
]
"""The checks that run for every exchange."""
