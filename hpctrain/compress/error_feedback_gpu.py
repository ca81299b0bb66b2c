"""Error feedback of a gradient on a GPU: `feedback`'s rule, with only picked entries on the host.

Everything runs on the device's current stream, behind the backward pass that made the gradient.
Each rank compresses for itself: there are no neighbours to add. `select_device` picks, so the count
of a step is an upper bound. Checked on the host only, where tensors take the same way.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.adam_second_moment import SecondMoment
from hpctrain.compress.error_feedback import Feedback, LocalRule, Residual
from hpctrain.compress.topk_select import Picked, Selector
from hpctrain.compress.topk_select_gpu import pick_on_device
from hpctrain.transport.communicator import Handle
from hpctrain.transport.pinned_memory import HostCopy, host_copy


class DeviceFeedback(Residual[Tensor]):
    """As `feedback.Feedback`, of tensors. All methods are local.

    Args:
        rule: The update rule.
        grad_N: This rank's fresh gradient, overwritten.
        params_N: The parameters, for weight decay.
        sum_N: Host memory (N,) float32 for the sum of acc over parties.
        second: As of `Feedback`.
        waits: Whether entries may have to wait; False: all are sent at every step.
    """

    def __init__(
        self,
        rule: LocalRule,
        grad_N: Tensor,
        params_N: Tensor,
        sum_N: np.ndarray,
        second: SecondMoment | None = None,
        *,
        waits: bool,
    ) -> None:
        self.n = len(grad_N)
        self.residual_N = torch.zeros_like(grad_N if waits else grad_N[:0])
        self.velocity_N = torch.zeros_like(grad_N if rule.momentum else grad_N[:0])
        nothing = HostCopy(torch.zeros((), device="cpu"))
        self._squares = nothing
        self._turns = [self.residual_N] if waits else []
        self._rule, self._grad_N, self._params_N = rule, grad_N, params_N
        self._sum_N, self._waits, self.second = sum_N, waits, second
        self._next_velocity_N = torch.zeros_like(self.velocity_N)
        self._acc_N = self.residual_N if waits else torch.zeros_like(grad_N)
        self._lr, self._clip, self._watch, self._step = 0.0, 1.0, True, 0
        self._prepared = False
        self._asked: HostCopy | None = None
        """What is on its way: the answer to the last `ask_...`."""
        self._finite: HostCopy | None = None
        """Whether acc is, where it is known or on its way."""

    @property
    def residual_sq(self) -> float:
        """As `Feedback.residual_sq`; waits only right after it was made."""
        return float(self._squares.read())

    def begin(self, lr: float, clip: float = 1.0, *, watch: bool = True, step: int = 0) -> None:
        """As `Feedback.begin`."""
        self._lr, self._clip, self._watch, self._step = lr, clip, watch, step
        self._prepared, self._asked, self._finite = False, None, None
        if self._turns:
            self._acc_N = self._next()
        if self.second:
            self.second.begin()

    def prepare_all(self) -> bool:
        """Make acc. Whether it is finite; waits unless a part of it or all was asked for."""
        self._prepare()
        if self._finite is None:
            self._finite = HostCopy(torch.isfinite(self._acc_N.sum()))
        return bool(self._finite.read())

    def ask_sample(self, where: slice) -> Sequence[Handle]:
        """As `Residual.ask_sample`."""
        self._prepare()
        return self._send(self._acc_N[where])

    def sample(self, where: slice) -> np.ndarray:
        """acc[where] on the host."""
        if self._asked is None:
            self.ask_sample(where)
        return self._answer()

    def ask_pick(self, k: int, start: int = 0, stop: int | None = None) -> Sequence[Handle]:
        """As `Residual.ask_pick`."""
        self._prepare()
        if (start, stop) != (0, None):
            self._finite = HostCopy(torch.isfinite(self._acc_N.sum()))
        found = pick_on_device(self._acc_N[start:stop], k, self._step)
        # In one message: the host waits for the device once.
        parts = [found.indices_K.to(torch.int32), found.values_K, found.finite.to(torch.uint8)]
        return self._send(torch.cat([part.reshape(-1).view(torch.uint8) for part in parts]))

    def pick(self, selector: Selector, k: int, start: int = 0, stop: int | None = None) -> Picked:
        """As `Feedback.pick`, of about k entries, on the host."""
        if self._asked is None:
            self.ask_pick(k, start, stop)
        message = self._answer()
        indices, values = np.split(message[:-1], 2)
        values = values.view(np.float32)
        real = values != 0.0
        return Picked(indices.view(np.uint32)[real], values[real], bool(message[-1]))

    def ask_values(self, indices_K: np.ndarray) -> Sequence[Handle]:
        """As `Residual.ask_values`."""
        return self._send(self._acc_N[self._there(indices_K)])

    def values(self, indices_K: np.ndarray) -> np.ndarray:
        """What acc holds at these positions, on the host."""
        if self._asked is None:
            self.ask_values(indices_K)
        return self._answer()

    def take(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        """As `Feedback.take`."""
        where = self._there(indices_K)
        self._acc_N.index_add_(0, where, to_device(-sent_K, self._acc_N.device))
        if self._rule.masking:
            self._next_velocity_N[where] = 0.0

    def ask_total(self) -> Sequence[Handle]:
        """As `Residual.ask_total`."""
        self._prepare()
        self._finite = HostCopy(torch.isfinite(self._acc_N.sum()))
        return self._send(self._acc_N)

    def total(self) -> tuple[np.ndarray, bool]:
        """As `Feedback.total`, on the host."""
        if self._asked is None:
            self.ask_total()
        self._sum_N[:] = self._answer()
        return self._sum_N, self.prepare_all()

    def publish(self) -> None:
        """Nothing: `total` lies where the sum is read."""

    def commit(self, *, sent_all: bool = False, kept: Sequence[slice] = ()) -> None:
        """As `Feedback.commit`."""
        vectors = (self.residual_N, self.velocity_N)
        before = [[vector[where].clone() for where in kept] for vector in vectors]
        self._commit(sent_all=sent_all)
        if self.second:
            self.second.commit(kept)
        for vector, parts in zip((self.residual_N, self.velocity_N), before, strict=True):
            for where, values in zip(kept, parts, strict=True):
                vector[where] = values[: len(vector[where])]
        if kept:
            self._squares = HostCopy(
                _squared(self.residual_N) if self._watch else torch.tensor(math.nan, device="cpu")
            )

    def _commit(self, *, sent_all: bool) -> None:
        if not self._waits:
            self.residual_N = self.residual_N[:0]
        elif sent_all or not self._rule.feedback:
            self.residual_N = self._acc_N.zero_()
            self._squares = HostCopy(torch.zeros((), device="cpu"))
        else:
            self.residual_N = self._acc_N
            self._squares = HostCopy(
                _squared(self.residual_N) if self._watch else torch.tensor(math.nan, device="cpu")
            )
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N

    def stored(self) -> tuple[Tensor, Tensor]:
        """As `Feedback.stored`."""
        residual_N = self.owed_N if len(self.owed_N) else torch.zeros_like(self._grad_N)
        return residual_N, self.velocity_N

    def load(self, residual_N: Tensor, velocity_N: Tensor | None, *, watched: bool = True) -> None:
        """As `Feedback.load`."""
        if not self._waits and residual_N.any():
            self.residual_N = torch.zeros_like(self._grad_N)
        self.residual_N.copy_(residual_N[: len(self.residual_N)])
        unknown = not watched and bool(self.residual_N.any())
        self._squares = HostCopy(torch.tensor(math.nan) if unknown else _squared(self.residual_N))
        if velocity_N is not None:
            self.velocity_N.copy_(velocity_N)

    def _send(self, values: Tensor) -> Sequence[Handle]:
        self._asked = HostCopy(values)
        return (self._asked,)

    def _answer(self) -> np.ndarray:
        """What was asked for last."""
        assert self._asked is not None
        found: np.ndarray = self._asked.read().numpy()
        self._asked = None
        return found

    def _prepare(self) -> None:
        if self._prepared:
            return
        self._prepared = True
        rule, grad = self._rule, self._grad_N
        if self._clip != 1.0:
            grad.mul_(self._clip)
        if rule.weight_decay:
            grad.add_(self._params_N, alpha=rule.weight_decay)
        direction = grad
        if rule.momentum:
            after = self._next_velocity_N
            torch.add(grad, self.velocity_N, alpha=rule.momentum, out=after)
            direction = grad.add_(after, alpha=rule.momentum) if rule.nesterov else after
        if self.second:
            direction = self.second.divide(direction, grad, slice(None))
        if rule.feedback and len(self.residual_N):
            torch.add(self.residual_N, direction, alpha=self._lr, out=self._acc_N)
        else:
            torch.mul(direction, self._lr, out=self._acc_N)

    def _there(self, indices_K: np.ndarray) -> Tensor:
        return to_device(indices_K.astype(np.int64), self._acc_N.device)


def to_device(values: np.ndarray, device: torch.device) -> Tensor:
    """A copy there, behind what the device is computing; the host does not wait. Local."""
    return host_copy(torch.from_numpy(values), device).to(device, non_blocking=True)


def _squared(vector: Tensor) -> Tensor:
    """() the squared length, on the vector's device."""
    length: Tensor = torch.linalg.vector_norm(vector)
    return length.square()


AnyFeedback = Feedback | DeviceFeedback
"""Error feedback, wherever the gradient lies."""
