"""Detect batch size increases that harm training although the gradient noise justified them.

The guard rolls back an increase after which training got worse (hpctrain/batch/retreat.py), and
tests half the batch size when the loss plateaus (hpctrain/batch/plateau.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hpctrain.batch.plateau import Plateau
from hpctrain.batch.policy import Seen
from hpctrain.batch.retreat import Retreat
from hpctrain.state import State


class Advice(NamedTuple):
    """A batch size that the guard imposes, regardless of the noise and the step times."""

    batch: int
    why: str
    """Human-readable explanation of the override, for the batch plan."""
    action: str
    """Action recorded in the batch plan: "keep", "retreat", "test" or "shrink"."""


@dataclass
class Guard:
    """Monitors training after batch size increases and overrides harmful ones. Local."""

    retreat: Retreat = field(default_factory=Retreat)
    plateau: Plateau = field(default_factory=Plateau)

    def advise(
        self, batch: int, seen: Seen, since: int, high: float, noise: str, sizes: Sequence[int]
    ) -> Advice | None:
        """Return a batch size override for a rollback or plateau test, or None if all is well.

        Args:
            batch: Current global batch size.
            seen: The policy's inputs.
            since: Number of steps since the last change of the batch size.
            high: Upper end of the confidence interval of B_S.
            noise: The formatted noise estimate, for the reason text.
            sizes: The candidate batch sizes.
        """
        tested = self.plateau.tested
        if tested is not None and tested in sizes:
            return self._in_a_test(tested, batch, seen, since)
        if self.retreat.mending(since):
            return Advice(batch, "recovering after a recent rollback", "keep")
        dropped, rose = self.retreat.sank(high), self.retreat.rose(seen.losses, since)
        if dropped or rose:
            reason = (
                f"{noise} is far below its value at the increase" if dropped else "the loss rose"
            )
            return Advice(self.retreat.take_back(batch, seen.samples), reason, "retreat")
        grown, half = bool(self.retreat.growths), batch // 2
        if grown and half in sizes and self.plateau.stands(seen.losses, since, seen.samples):
            self.plateau.begin(batch, seen.losses, seen.samples)
            return Advice(half, "the loss has plateaued; testing half the batch size", "test")
        return None

    def _in_a_test(self, tested: int, batch: int, seen: Seen, since: int) -> Advice:
        """Keep the halved batch size until the test ends, then keep or undo it by the result."""
        if not self.plateau.over(seen.losses, since):
            return Advice(batch, f"testing whether the loss falls below that at {tested}", "keep")
        if not self.plateau.fell(seen.losses):
            return Advice(tested, "the loss did not fall in the test", "keep")
        self.retreat.bar(tested, batch, seen.samples)
        return Advice(batch, "the loss fell in the test", "shrink")

    def state(self) -> State:
        return State.nested({"retreat": self.retreat.state(), "plateau": self.plateau.state()})

    def load_state(self, state: State) -> None:
        self.retreat.load_state(state.below("retreat"))
        self.plateau.load_state(state.below("plateau"))
