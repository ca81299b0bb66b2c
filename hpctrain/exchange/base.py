"""What the loop asks of an exchange."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from hpctrain.errors import ConfigError
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.state import State


class Exchange:
    """Combines the flat gradient over ranks, while the last backward pass of a step runs.

    A step is `arm`, backward, `finish`, `apply`, and then the optimiser's step; of a configured run
    also `look_ahead` before, and `look_back` after the last backward pass. An exchange
    overrides the methods in which it has something to do. This one exchanges nothing: every
    gradient stays on its rank.
    """

    gives: Literal["gradient", "update"] = "gradient"
    """What `apply` leaves: in the flat gradient the sum over ranks, for any optimiser; or the
    update itself, already applied to the flat parameters."""
    starts_early: bool = False
    """Whether sums begin during backward; else `finish` does everything."""
    divided_by: int = 1
    """By what the sums that `finish` leaves are divided already, in a loop of one's own."""
    algorithm: str = "none"
    """What moves the entries, for people."""
    shard: ParameterShard | None = None
    """The entries of the gradient that this rank has the sum of; None: all."""
    bucket_names: Sequence[str] = ()
    """One per bucket, for messages about a stall."""
    _remembered: State | None = None

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none; the watchdog's thread reads it."""
        return -1

    def look_ahead(self) -> None:
        """Collective. Move the parameters to where a step's gradients are to be taken."""

    def look_back(self) -> None:
        """Local. Move them back, bit by bit; between the step's last backward and `finish`."""

    def arm(self, lr: float = 1.0) -> None:
        """Say that the next backward pass is the step's last. Local.

        Args:
            lr: Step size, for an exchange that gives updates; others do not use it.
        """

    def disarm(self) -> None:
        """Take `arm` back: the next backward pass only adds to the gradient. Local."""

    def finish(self) -> bool:
        """Collective. Complete the exchange.

        Returns:
            Whether every rank's gradient was finite, as far as the exchange looks; equal on all
            ranks.
        """
        return True

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Collective. Keep what `finish` brought, or restore what the step before had left.

        Afterwards every rank's flat gradient (or flat parameters) is equal.

        Args:
            keep: Whether the step counts; equal on all ranks.
            unreached: Positions of parameters that no rank's loss reached in this step; equal on
                all ranks. What waits for them goes on waiting, as if there had been no step.

        Returns:
            Positions of parameters of which the gradient that is left says nothing: all of them
            where none has arrived yet.
        """
        return unreached

    def scale_residual(self, factor: float) -> None:
        """Multiply the residual of error feedback by `factor`, between two steps. Local."""
        self.load_state(self.state().times(factor))

    def spread(self) -> None:
        """Collective. After the update: bring the parameters that others updated to this rank."""

    def tally(self) -> dict[str, float]:
        """Numbers of the last step, for metrics.jsonl, equal on all ranks. Local."""
        return {}

    def close(self) -> None:
        """Collective. Remove hooks and end the transport's threads."""

    def state(self) -> State:
        """What later steps need, for a checkpoint."""
        return State()

    def remember(self) -> None:
        """From now on `undo` can take steps back: their gradients may be thrown away. Local."""
        if self._remembered is None:
            self._remembered = self.state().times(1.0)

    def undo(self) -> None:
        """Hold back what was held back at `remember`, if that was called, and forget. Local."""
        if self._remembered is not None:
            self.load_state(self._remembered)
        self.forget()

    def forget(self) -> None:
        """The steps since `remember` stay. Local."""
        self._remembered = None

    def owed(self) -> State:
        """`state` as `undo` would leave it. Local."""
        return self._remembered or self.state()

    def load_state(self, state: State) -> None:
        """Take a state back; one that remembers something does that itself. Local.

        Raises:
            ConfigError: it is of other settings or of another exchange.
        """
        # Top-k's residuals are read from a checkpoint only where they are asked for.
        lost = sorted(state.tensors) or ["residual"] * ("gives" in state.counters)
        if lost:
            raise ConfigError(
                "the checkpoint is of another exchange, and this one would lose what it holds "
                f"({', '.join(lost[:3])}). Resume with the [exchange] table the "
                "run was started with"
            )
