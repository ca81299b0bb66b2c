"""Error feedback: what was not sent waits in a residual and is offered again.

Of one piece of the gradient, per step, with g the fresh gradient sum (already divided by the global
batch), M the number of parties that compress, and c <= 1 the clipping factor:

    g   <- c g + weight_decay / M * w
    u   <- momentum * u + g;   d = g + momentum * u if nesterov else u;   d = g without momentum
    d <- AdamW's, of u and g, where there is a second moment (`second_moment`)
    acc <- residual + lr * d
    sent is picked from acc, and the sum of all parties' sent is subtracted from w
    residual <- acc - sent;   with `masking`, u <- 0 where something was sent

Residual and velocity keep their values until `commit`, so that a step in which any party saw inf or
NaN leaves no trace. Without momentum acc is made in a second vector, which then becomes the
residual, and `undo` goes back to the first; with momentum there are two velocities instead, and acc
is made in the memory of g and copied. That makes 2 or 3 vectors.

The residual is in units of the update, since lr multiplies the fresh gradient before it is added:
Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1), with the sum over parties in place of the mean
(the division by the number of samples comes before). A residual is therefore never rescaled, and
the sum of all residuals is conserved whatever the number of parties. Momentum before selection and
the masking of u are those of Deep Gradient Compression (Lin et al. 2018, arXiv 1712.01887, sections
3.1 and 3.3), as is clipping each party's gradient to clip_norm / sqrt(M) (section 3.2). Three
differences: the velocity is not accumulated without lr, and masking is a choice. Without it, w less
all residuals moves exactly as under momentum SGD; with it an entry that is sent at every step has
no momentum at all, while one that is summed whole (`total`) keeps all of it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
import torch

from hpctrain.compress.adam_second_moment import SecondMoment
from hpctrain.compress.topk_select import BLOCK, Picked, Selector
from hpctrain.transport.communicator import Handle

Vector = TypeVar("Vector", np.ndarray, torch.Tensor)


@dataclass(frozen=True)
class LocalRule:
    """The part of the update rule that comes before selection."""

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    """Already divided by the number of parties."""
    feedback: bool = True
    """Keep what is not sent; without it, it is lost."""
    masking: bool = False
    """Set the velocity to zero where something is sent; needs momentum."""


class Residual(Generic[Vector]):
    """A residual that `undo` brings back without a copy of it. All methods are local.

    Without momentum each step makes the next residual in another vector. Two take turns; a third
    one comes in where `undo` is to go back by more than one step.
    """

    residual_N: Vector
    """As last committed."""
    _squares: Any
    """Its sum of squares, as the subclass keeps it."""
    _turns: list[Vector]
    """The vectors that take turns; none with momentum, or where nothing waits."""
    _remembered: tuple[Vector, Any] | None = None

    @property
    def owed_N(self) -> Vector:
        """The residual as `undo` would leave it."""
        return self.residual_N if self._remembered is None else self._remembered[0]

    def remember(self) -> None:
        """From now on `undo` restores the present residual, which has no momentum."""
        if self._remembered is None:
            self._remembered = self.residual_N, self._squares

    def undo(self) -> None:
        """Take back what was committed since `remember`."""
        if self._remembered is not None:
            self.residual_N, self._squares = self._remembered

    def forget(self) -> None:
        """What was committed since `remember` stays."""
        self._remembered = None

    def ask_pick(self, k: int, start: int = 0, stop: int | None = None) -> Sequence[Handle]:
        """Say what `pick` will be asked for. Once the answer is complete it does not wait.

        A GPU begins to select; other buckets can go on meanwhile. On the CPU nobody waits.
        """
        return ()

    def ask_values(self, indices_K: np.ndarray) -> Sequence[Handle]:
        """The same for `values`."""
        return ()

    def ask_sample(self, where: slice) -> Sequence[Handle]:
        """The same for `sample`."""
        return ()

    def ask_total(self) -> Sequence[Handle]:
        """The same for `total`."""
        return ()

    def _next(self) -> Vector:
        """The vector whose turn it is: one that holds nothing that is still needed."""
        needed = self.residual_N, self.owed_N
        free = [v for v in self._turns if all(v is not one for one in needed)]
        if not free:
            free = [self.residual_N * 0]
            self._turns += free
        return free[0]


class Feedback(Residual[np.ndarray]):
    """The residual and velocity of one piece of the gradient. All methods are local.

    Args:
        rule: The update rule.
        grad_N: float32; this rank's fresh gradient, overwritten.
        neighbours: The same piece of the gradients of the node's other ranks, to be added.
        params_N: The parameters, for weight decay.
        all_N: Where acc is to be made if all of it is sent at every step: there is no residual, but
            one that `load` brings is sent with the first step.
        second: For AdamW; `rule.momentum` is its first decay.
        residual_N: Where the residual always is to lie, zeros; by default in memory of its own.
        block: Entries per block of `prepare`.
    """

    def __init__(
        self,
        rule: LocalRule,
        grad_N: np.ndarray,
        neighbours: Sequence[np.ndarray],
        params_N: np.ndarray,
        all_N: np.ndarray | None = None,
        second: SecondMoment | None = None,
        residual_N: np.ndarray | None = None,
        *,
        block: int = BLOCK,
    ) -> None:
        self.n = len(grad_N)
        waits = all_N is None
        placed = residual_N is not None
        self.residual_N = np.zeros(self.n if waits else 0, np.float32)
        if residual_N is not None:
            self.residual_N = residual_N
        self.velocity_N = np.zeros(self.n if rule.momentum else 0, np.float32)
        """As last committed; empty without momentum."""
        self._squares = 0.0
        self._rule, self._waits, self._block, self.second = rule, waits, block, second
        self._grad_N, self._neighbours, self._params_N = grad_N, neighbours, params_N
        self._next_velocity_N = np.zeros_like(self.velocity_N)
        self._in_place = waits and (bool(rule.momentum) or placed)
        self._turns = [] if self._in_place or not waits else [self.residual_N]
        self.acc_N = grad_N if all_N is None else all_N
        self._lr, self._clip, self._watch = 0.0, 1.0, True
        self._prepared, self._finite = False, True
        self._looks = False
        """Whether `prepare` looks for inf and NaN."""
        self._grads = self._blocks_of(self._grad_N)
        self._accs = self._blocks_of(self.acc_N)
        self._residuals = self._blocks_of(self.residual_N)
        """As they were when the step began."""
        self._velocities = self._blocks_of(self.velocity_N)
        self._next_velocities = self._blocks_of(self._next_velocity_N)
        self._params = self._blocks_of(params_N)
        parts = [self._blocks_of(neighbour) for neighbour in neighbours]
        self._neighbour_blocks = [
            [part[number] for part in parts] for number in range(len(self._grads))
        ]

    def begin(self, lr: float, clip: float = 1.0, *, watch: bool = True, step: int = 0) -> None:
        """A step starts.

        Args:
            lr: Its step size.
            clip: The factor that clips the fresh gradient.
            watch: Whether `residual_sq` is wanted, which takes a pass over the residual.
            step: Its number; a GPU samples other entries at each, the same in a resumed run.
        """
        self._lr, self._clip, self._watch = lr, clip, watch
        self._prepared = False
        self._looks, self._finite = False, True
        if self._turns:
            self.acc_N = self._next()
            self._accs = self._blocks_of(self.acc_N)
        self._residuals = self._blocks_of(self.residual_N)
        if self.second:
            self.second.begin()

    @property
    def residual_sq(self) -> float:
        """Sum of squares of the residual as last committed; NaN after a step without `watch`."""
        return float(self._squares)

    def fresh_sq(self) -> float:
        """Sum of squares of the fresh gradient, before `begin`."""
        found = 0.0
        for number, grad in enumerate(self._grads):
            total = grad
            for neighbour in self._neighbour_blocks[number]:
                total = total + neighbour
            found += float(torch.dot(total, total))
        return found

    @np.errstate(all="ignore")
    def sample(self, where: slice) -> np.ndarray:
        """acc[where] as `prepare` will make it. Changes nothing."""
        if self._prepared:
            return self.acc_N[where]
        rule = self._rule
        grad: np.ndarray = self._grad_N[where].copy()
        for neighbour in self._neighbours:
            grad += neighbour[where]
        if self._clip != 1.0:
            grad *= self._clip
        if rule.weight_decay:
            grad += rule.weight_decay * self._params_N[where]
        direction = grad
        if rule.momentum:
            velocity = rule.momentum * self.velocity_N[where] + grad
            direction = grad + rule.momentum * velocity if rule.nesterov else velocity
        if self.second:
            parts = torch.from_numpy(direction), torch.from_numpy(grad)
            direction = self.second.divide(*parts, where, look=True).numpy()
        direction *= np.float32(self._lr)
        if self._keeps:
            direction += self.residual_N[where]
        return direction

    def prepare(self, start: int, stop: int) -> None:
        """Make acc[start:stop], a whole block, out of the fresh gradient there, once per step."""
        if self._prepared:
            return
        rule, number = self._rule, start // self._block
        grad, acc, params = self._grads[number], self._accs[number], self._params[number]
        for neighbour in self._neighbour_blocks[number]:
            grad.add_(neighbour)
        if self._clip != 1.0:
            grad.mul_(self._clip)
        if rule.weight_decay:
            grad.add_(params, alpha=rule.weight_decay)
        direction = grad
        if rule.momentum:
            after = self._next_velocities[number]
            torch.add(grad, self._velocities[number], alpha=rule.momentum, out=after)
            direction = grad.add_(after, alpha=rule.momentum) if rule.nesterov else after
        if self.second:
            direction = self.second.divide(direction, grad, slice(start, stop))
        if self._keeps:
            torch.add(self._residuals[number], direction, alpha=self._lr, out=acc)
        else:
            torch.mul(direction, self._lr, out=acc)
        if self._looks and not math.isfinite(float(torch.dot(acc, acc))):
            self._finite = self._finite and bool(torch.isfinite(acc).all())

    def prepare_all(self) -> bool:
        """`prepare` every block. Whether acc is finite."""
        self._looks = True
        for start in range(0, self.n, self._block):
            self.prepare(start, min(start + self._block, self.n))
        self._prepared = True
        return self._finite

    def pick(self, selector: Selector, k: int, start: int = 0, stop: int | None = None) -> Picked:
        """The k entries of acc[start:stop] of largest magnitude; all of acc unless it is prepared.

        Returns:
            Positions count from `start`.
        """
        if self._prepared:
            return selector.pick(self.acc_N[start:stop], k)
        assert (start, stop) == (0, None), "prepare_all() comes before a part is picked"
        return selector.pick(self.acc_N, k, sample=self.sample, prepare=self.prepare)

    def values(self, indices_K: np.ndarray) -> np.ndarray:
        """What acc holds at these positions."""
        found: np.ndarray = self.acc_N[indices_K]
        return found

    def total(self) -> tuple[np.ndarray, bool]:
        """Make all of acc, to be summed over parties in place. With it, whether it is finite."""
        finite = self.prepare_all()
        return self.acc_N, finite

    def take(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        """`sent_K` goes out at `indices_K` (no index twice): what is left there stays in acc."""
        self.acc_N[indices_K] -= sent_K
        if self._rule.masking:
            self._next_velocity_N[indices_K] = 0.0

    def publish(self) -> None:
        """Put acc where the node's other ranks read it: into `all_N`, or else the gradient."""
        if self._waits and not self._in_place:
            self._grad_N[:] = self.acc_N

    def commit(self, *, sent_all: bool = False, kept: Sequence[slice] = ()) -> None:
        """The step counts: acc becomes the residual, zero where all was sent.

        In the parts `kept` residual and velocity stay what they are.
        """
        vectors = (self.residual_N, self.velocity_N)
        before = [[vector[where].copy() for where in kept] for vector in vectors]
        nothing_waits = sent_all or not self._rule.feedback
        if not self._waits:
            self.residual_N = self.residual_N[:0]
        elif self._in_place:
            self.residual_N[:] = 0.0 if nothing_waits else self.acc_N
        else:
            self.residual_N = self.acc_N
            if nothing_waits:
                self.residual_N[:] = 0.0
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N
            self._velocities, self._next_velocities = self._next_velocities, self._velocities
        for vector, parts in zip((self.residual_N, self.velocity_N), before, strict=True):
            for where, values in zip(kept, parts, strict=True):
                vector[where] = values[: len(vector[where])]
        if self.second:
            self.second.commit(kept)
        nothing_waits = sent_all or not self._keeps
        self._squares = (
            0.0 if nothing_waits and not kept else self._squared() if self._watch else math.nan
        )

    def stored(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Residual (N,) as `undo` would leave it and velocity (N,), empty without momentum.

        They may alias live memory.
        """
        residual_N = self.owed_N if len(self.owed_N) else np.zeros(self.n, np.float32)
        return torch.from_numpy(residual_N), torch.from_numpy(self.velocity_N)

    def load(
        self, residual_N: torch.Tensor, velocity_N: torch.Tensor | None, *, watched: bool = True
    ) -> None:
        """Take stored values; `watched` as `begin` had it in the last step."""
        if not self._waits:
            self.residual_N = np.zeros(self.n if residual_N.any() else 0, np.float32)
        self.residual_N[:] = residual_N[: len(self.residual_N)]
        self._squares = self._squared()
        if self._squares and not watched:
            self._squares = math.nan
        if velocity_N is not None:
            self.velocity_N[:] = velocity_N

    def _squared(self) -> float:
        """The residual's sum of squares."""
        return sum(float(torch.dot(part, part)) for part in self._blocks_of(self.residual_N))

    @property
    def _keeps(self) -> bool:
        return self._rule.feedback and len(self.residual_N) > 0

    def _blocks_of(self, vector: np.ndarray) -> Sequence[torch.Tensor]:
        return torch.from_numpy(vector).split(self._block) if len(vector) else ()
