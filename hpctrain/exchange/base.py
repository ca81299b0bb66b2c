"""The `Exchange` base class: the interface between the training loop and a gradient exchange.

A new exchange subclasses it, and has its configuration class in `config.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from hpctrain.errors import ConfigError
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.state import State


class Exchange:
    """Base class of gradient exchanges, which combine the flat gradient across ranks.

    A step calls `arm`, the last backward pass, `finish`, `apply`, and then the optimizer's step.
    The built-in trainer also calls `look_ahead` before the step's backward passes and `look_back`
    after them. A subclass overrides only the methods that it needs. The base class communicates
    nothing: every gradient stays on its rank.
    """

    gives: Literal["gradient", "update"] = "gradient"
    """The result of `apply`: "gradient" leaves the sum over ranks in the flat gradient, for any
    optimizer; "update" has already updated the flat parameters.
    """
    starts_early: bool = False
    """True if communication overlaps the backward pass; otherwise `finish` does everything."""
    divided_by: int = 1
    """The factor by which `finish` has already divided the sums, in a custom training loop."""
    algorithm: str = "none"
    """Human-readable description of the communication algorithm, shown at start-up."""
    shard: ParameterShard | None = None
    """The part of the gradient whose sum this rank holds; None if it holds all of it."""
    bucket_names: Sequence[str] = ()
    """The name of each gradient bucket, for the watchdog's messages about a hang."""
    _snapshot: State | None = None

    @property
    def current(self) -> int:
        """Index of the bucket being waited for, or -1; read by the watchdog thread."""
        return -1

    def look_ahead(self) -> None:
        """Temporarily shift the parameters to where the gradient is evaluated. Collective."""

    def look_back(self) -> None:
        """Restore the parameters that `look_ahead` shifted, bit for bit. Local.

        It is called between the step's last backward pass and `finish`.
        """

    def arm(self, lr: float = 1.0) -> None:
        """Mark the next backward pass as the step's last, so that it starts the exchange. Local.

        Args:
            lr: The learning rate; only used by an exchange that applies the update itself.
        """

    def disarm(self) -> None:
        """Cancel `arm`, so that the next backward pass only accumulates gradients. Local."""

    def finish(self) -> bool:
        """Complete this step's gradient communication and wait for it. Collective.

        Returns:
            False if the exchange found inf or NaN in any rank's gradient; identical on all ranks.
        """
        return True

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Commit the result of `finish`, or discard it and restore the old state. Collective.

        Afterwards the flat gradient (or the flat parameters) is identical on all ranks.

        Args:
            keep: False to skip the step; identical on all ranks.
            unreached: Indices of the parameters that received no gradient on any rank in this
                step; identical on all ranks. Their residuals stay unchanged.

        Returns:
            Indices of the parameters without a valid gradient, which the optimizer must skip; all
            of them if no gradient has arrived yet.
        """
        return unreached

    def scale_residual(self, factor: float) -> None:
        """Multiply the residual of error feedback by `factor`, between two steps. Local."""
        self.load_state(self.state().times(factor))

    def spread(self) -> None:
        """All-gather the parameter shards after a sharded optimizer's step. Collective."""

    def tally(self) -> dict[str, float]:
        """Return the last step's metrics for metrics.jsonl, identical on all ranks. Local."""
        return {}

    def close(self) -> None:
        """Remove the gradient hooks and stop the communication threads. Collective."""

    def state(self) -> State:
        """Return the state to checkpoint, such as error-feedback residuals."""
        return State()

    def remember(self) -> None:
        """Snapshot the error-feedback state, unless a snapshot exists. Local.

        If the gradients of the following steps are discarded, `undo` rolls back to it.
        """
        if self._snapshot is None:
            self._snapshot = self.state().times(1.0)

    def undo(self) -> None:
        """Roll the error-feedback state back to the last `remember()`. Local.

        This also drops the snapshot, and does nothing without one.
        """
        if self._snapshot is not None:
            self.load_state(self._snapshot)
        self.forget()

    def forget(self) -> None:
        """Drop the snapshot taken by `remember`, which makes the steps since then final. Local."""
        self._snapshot = None

    def owed(self) -> State:
        """Return the state that `undo` would restore: the snapshot, or else `state()`. Local."""
        return self._snapshot or self.state()

    def load_state(self, state: State) -> None:
        """Restore the state from a checkpoint; an exchange with state overrides this. Local.

        Raises:
            ConfigError: the state was saved by another exchange or with other settings.
        """
        # Top-k residuals are only loaded on request, so detect them by their counter.
        lost = sorted(state.tensors) or ["residual"] * ("gives" in state.counters)
        if lost:
            raise ConfigError(
                "the checkpoint is of another exchange, and this one would lose what it holds "
                f"({', '.join(lost[:3])}). Resume with the [exchange] table the "
                "run was started with"
            )
