"""Error feedback follows its formulas, and a skipped step has no effect."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.select import SparseEntries
from tests.support.topk_kernels import make_kernels, send_largest, with_each_kernel

pytestmark = with_each_kernel

N, BLOCK = 230, 64
RULES = [
    PreTopkUpdateRule(momentum, nesterov, weight_decay, feedback, masking)
    for momentum, nesterov, weight_decay, feedback, masking in product(
        (0.0, 0.9), (False, True), (0.0, 0.01), (True, False), (False, True)
    )
    if momentum or not (nesterov or masking)
]
NAMED = {"argvalues": RULES, "ids": lambda r: (
    f"{r.momentum}{'n' if r.nesterov else ''}-decay{r.weight_decay}"
    f"-{'kept' if r.feedback else 'lost'}"
    f"{'-masked' if r.masking else ''}"
)}  # fmt: skip


class Textbook:
    """The formulas of `compress/topk/error_feedback.py` in float64."""

    def __init__(self, rule: PreTopkUpdateRule) -> None:
        self.rule = rule
        self.residual, self.velocity = np.zeros(N), np.zeros(N)

    def accumulate(self, grad: np.ndarray, params: np.ndarray, lr: float, clip: float) -> None:
        rule = self.rule
        grad = clip * grad + rule.weight_decay * params
        if rule.momentum:
            self.after = rule.momentum * self.velocity + grad
            grad = grad + rule.momentum * self.after if rule.nesterov else self.after
        self.acc = self.residual * rule.feedback + lr * grad

    def commit(self, indices: np.ndarray, sent: np.ndarray, *, sent_all: bool) -> None:
        self.residual = self.acc.copy()
        self.residual[indices] -= sent
        if self.rule.masking:
            self.after[indices] = 0.0
        if self.rule.momentum:
            self.velocity = self.after
        if sent_all or not self.rule.feedback:
            self.residual = np.zeros(N)


class FeedbackFixture:
    """An `ErrorFeedback` together with the buffers that it works on."""

    def __init__(
        self, kernel: str, rule: PreTopkUpdateRule, neighbours: int = 0, *, waits: bool = True
    ) -> None:
        self.kernels = make_kernels(kernel, BLOCK)
        self.grads = [np.zeros(N, np.float32) for _ in range(neighbours + 1)]
        self.params = np.random.default_rng(1).standard_normal(N).astype(np.float32)
        self.sums = None if waits else torch.zeros(N)
        own, *peers = map(torch.from_numpy, self.grads)
        self.feedback = ErrorFeedback(rule, own, peers, torch.from_numpy(self.params), self.sums)
        self.sees_finite = kernel != "torch"
        """The reference does not look at an accumulator, since it would have to wait for a GPU."""

    def accumulate(self) -> bool:
        return self.feedback.compute_accumulator(self.kernels)

    def send(self, k: int, value: str = "float32") -> SparseEntries:
        return send_largest(self.kernels, self.feedback, k, value)

    def fill(self, step: int, scale: float = 1.0) -> np.ndarray:
        """Fill in new gradients, and return their sum."""
        rng = np.random.default_rng(step)
        for grad in self.grads:
            grad[:] = rng.standard_normal(N) * scale
        return np.sum(self.grads, axis=0, dtype=np.float64)

    def state_bytes(self) -> list[bytes]:
        feedback = self.feedback
        return [feedback.residual_N.numpy().tobytes(), feedback.velocity_N.numpy().tobytes()]


def close(actual: np.ndarray, expected: np.ndarray) -> None:
    np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=1e-5)


def pick(acc: np.ndarray, k: int) -> np.ndarray:
    return np.sort(np.argsort(-np.abs(acc), kind="stable")[:k]).astype(np.uint32)


@pytest.mark.slow
@pytest.mark.parametrize("rule", **NAMED)
@pytest.mark.parametrize("neighbours", [0, 2])
def test_many_steps_follow_the_formulas(kernel, rule, neighbours):
    piece, book = FeedbackFixture(kernel, rule, neighbours), Textbook(rule)
    feedback = piece.feedback
    for step in range(12):
        lr, clip = 0.1 + 0.05 * step, 0.7 if step % 3 else 1.0
        total = piece.fill(step)
        assert float(feedback.grad_norm_sq()) == pytest.approx(
            float(np.dot(total, total)), rel=1e-5
        )
        feedback.begin_step(lr, clip)
        book.accumulate(total, piece.params, lr, clip)
        everywhere = slice(None)
        sampled = feedback.sample_accumulator(everywhere)
        close(sampled, book.acc)
        close(feedback.sample_accumulator(slice(3, None, 17)), book.acc[3::17])
        if step % 2:
            assert piece.accumulate() == piece.sees_finite
            np.testing.assert_array_equal(feedback.acc_N, sampled)
        picked = piece.send(20, "float16")
        assert picked.finite
        indices, sent = picked.indices_K, picked.values_K
        np.testing.assert_array_equal(indices, pick(sampled.numpy(), 20))
        np.testing.assert_array_equal(sent, sampled[indices].half())
        sampled[indices] -= torch.from_numpy(sent)
        np.testing.assert_array_equal(feedback.acc_N, sampled)
        dense = step == 7
        feedback.commit_step(sent_all=dense)
        book.commit(indices, sent, sent_all=dense)
        close(feedback.residual_N, book.residual)
        if rule.momentum:
            close(feedback.velocity_N, book.velocity)
        expected_sq = float(np.dot(book.residual, book.residual))
        assert feedback.residual_norm_sq == pytest.approx(expected_sq, rel=1e-3, abs=1e-6)


@pytest.mark.parametrize("rule", **NAMED)
def test_without_a_residual_everything_is_sent(kernel, rule):
    piece, book = FeedbackFixture(kernel, rule, 1, waits=False), Textbook(rule)
    feedback = piece.feedback
    assert len(feedback.residual_N) == 0
    for step in range(6):
        total = piece.fill(step)
        feedback.begin_step(0.3)
        book.accumulate(total, piece.params, 0.3, 1.0)
        close(feedback.sample_accumulator(slice(0, N)), book.acc)
        assert piece.accumulate() == piece.sees_finite
        close(feedback.acc_N, book.acc)
        np.testing.assert_array_equal(piece.sums, feedback.acc_N)
        feedback.commit_step(sent_all=True)
        book.commit(np.empty(0, int), np.empty(0), sent_all=True)
        if rule.momentum:
            close(feedback.velocity_N, book.velocity)
        assert feedback.residual_norm_sq == 0.0


@pytest.mark.parametrize("rule", **NAMED)
def test_the_rounding_error_of_sent_values_stays_in_the_residual(kernel, rule):
    """acc = sent + residual exactly, entry by entry, whatever is sent."""
    piece = FeedbackFixture(kernel, rule)
    feedback = piece.feedback
    for step in range(4):
        piece.fill(step)
        feedback.begin_step(0.1)
        piece.accumulate()
        acc = feedback.acc_N.clone()
        # Half precision of a float32 leaves a difference that float32 holds exactly.
        picked = piece.send(50, "float16")
        feedback.commit_step()
        if rule.feedback:
            rebuilt = feedback.residual_N.numpy().copy()
            rebuilt[picked.indices_K] += picked.values_K
            np.testing.assert_array_equal(rebuilt, acc)
        else:
            assert not feedback.residual_N.any()


@pytest.mark.slow
@pytest.mark.parametrize("rule", **NAMED)
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 3e38])
def test_a_step_that_is_not_committed_leaves_no_trace(kernel, rule, value):
    piece, twin = FeedbackFixture(kernel, rule, 1), FeedbackFixture(kernel, rule, 1)

    def take_step(piece: FeedbackFixture, step: int) -> None:
        piece.fill(step)
        piece.feedback.begin_step(0.1, 0.5)
        piece.send(30)
        piece.feedback.commit_step()

    for step in range(3):
        take_step(piece, step)
        take_step(twin, step)
    before, norm = piece.state_bytes(), piece.feedback.residual_norm_sq
    for at in (0, BLOCK, N - 1):
        for rank in (0, 1):
            piece.fill(99)
            piece.grads[rank][at] = value
            piece.feedback.begin_step(10.0 if at or value == 3e38 else 0.0)
            piece.feedback.sample_accumulator(slice(None))
            if rank:
                assert not piece.accumulate()
            assert not piece.send(9).finite
            assert piece.state_bytes() == before
    # A finite step that another group skips, after values were already subtracted:
    piece.fill(98)
    piece.feedback.begin_step(0.1)
    assert piece.send(9).finite
    assert piece.state_bytes() == before
    assert piece.feedback.residual_norm_sq == norm
    take_step(piece, 5)
    take_step(twin, 5)
    assert piece.state_bytes() == twin.state_bytes()


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize("masking", [False, True])
def test_masking_sets_the_velocity_to_zero_where_something_was_sent(kernel, nesterov, masking):
    piece = FeedbackFixture(kernel, PreTopkUpdateRule(0.9, nesterov, masking=masking))
    feedback = piece.feedback
    for step in range(3):
        piece.fill(step)
        feedback.begin_step(0.1)
        indices = piece.send(40).indices_K
        assert len(indices) == 40
        feedback.commit_step()
        assert bool(feedback.velocity_N[indices].any()) != masking
        others = np.setdiff1d(np.arange(N), indices)
        assert feedback.velocity_N[others].all()
        assert not feedback.residual_N[indices].any()


def test_a_warm_up_step_keeps_the_velocity_and_empties_the_residual(kernel):
    piece = FeedbackFixture(kernel, PreTopkUpdateRule(0.9))
    feedback = piece.feedback
    piece.fill(0)
    feedback.begin_step(0.1)
    piece.accumulate()
    feedback.commit_step(sent_all=True)
    drawn = np.random.default_rng(0).standard_normal(N).astype(np.float32)
    np.testing.assert_array_equal(feedback.velocity_N, drawn)
    assert not feedback.residual_N.any()


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_loaded_residual_and_momentum_continue_bitwise(kernel, momentum):
    first, second = (
        FeedbackFixture(kernel, PreTopkUpdateRule(momentum)),
        FeedbackFixture(kernel, PreTopkUpdateRule(momentum)),
    )

    def take_step(piece: FeedbackFixture, step: int) -> None:
        piece.fill(step)
        piece.feedback.begin_step(0.1)
        piece.send(30)
        piece.feedback.commit_step()

    for step in range(5):
        take_step(first, step)
    velocity = first.feedback.velocity_N.clone() if momentum else None
    second.feedback.load_residual_and_momentum(first.feedback.residual_N.clone(), velocity)
    assert second.feedback.residual_norm_sq == pytest.approx(
        first.feedback.residual_norm_sq, rel=1e-4
    )
    for step in range(5, 9):
        take_step(first, step)
        take_step(second, step)
        assert first.state_bytes() == second.state_bytes()


def test_tracking_the_residual_norm_does_not_change_the_state(kernel):
    watched, unwatched = (
        FeedbackFixture(kernel, PreTopkUpdateRule()),
        FeedbackFixture(kernel, PreTopkUpdateRule()),
    )
    for step in range(3):
        for piece, watch in ((watched, True), (unwatched, False)):
            piece.fill(step)
            piece.feedback.begin_step(0.1, track_norm=watch)
            piece.send(30)
            piece.feedback.commit_step()
        assert watched.state_bytes() == unwatched.state_bytes()
        norm = float(watched.feedback.residual_N.square().sum())
        assert watched.feedback.residual_norm_sq == pytest.approx(norm, rel=1e-4)
        assert np.isnan(unwatched.feedback.residual_norm_sq)


def test_residuals_are_never_rescaled(kernel):
    """The residual is in units of the update, so another learning rate does not change it."""
    piece = FeedbackFixture(kernel, PreTopkUpdateRule())
    waiting = np.zeros(N)
    for step, lr in enumerate((1.0, 1e-3, 7.0, 0.0, 0.5)):
        waiting += lr * piece.fill(step)
        piece.feedback.begin_step(lr)
        piece.accumulate()
        piece.feedback.commit_step()
        np.testing.assert_allclose(piece.feedback.residual_N, waiting, rtol=1e-5, atol=1e-5)
