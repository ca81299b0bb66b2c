"""The `Exchange` base class: the interface between the training loop and a gradient exchange.

A new exchange subclasses it, and has its configuration class in `config.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Literal, cast

from hpctrain.errors import ConfigError
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.state import State

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.exchange.topk.adam_rule import AdamRule


class Exchange:
    """Base class of the methods that sum gradients across ranks, such as all-reduce or top-k.

    A step calls `arm`, the last backward pass, `finish`, `apply`, and then the optimizer's step.
    The built-in trainer also calls `shift_parameters` before the step's backward passes and
    `restore_shifted_parameters` after them. A subclass overrides only the methods that it needs.
    The base class communicates nothing: every gradient stays on its rank.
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
    always_has_residual: bool = False
    """If True, `has_residual` need not call `state`, which may copy the residual."""
    adam_rule: AdamRule | None = None
    """The adjustments that top-k makes for Adam (`topk/adam_rule.py`), if they are enabled.

    The optimizer must then step inside the context manager `adam_rule.paying_overdue_momentum`.
    """
    parameter_without_adam: str = ""
    """The name of a compressed parameter that Adam does not update; it disables `adam_rule`."""
    _snapshot: State | None = None

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the gradient bucket whose communication this rank is waiting for, or -1.

        The watchdog thread reads it to report where a job hangs.
        """
        return -1

    def enable_adam_rule(self, positions: Collection[int]) -> None:
        """Set `adam_rule` if this exchange supports it. Local.

        Call this before the first step, and before a checkpoint is loaded.

        Args:
            positions: The indices of the parameters whose first moment in Adam can be reached.
        """

    def note_progress(self, done: int, total: int) -> None:
        """Tell the exchange between two optimizer steps how far the run has come. Local.

        Both numbers have one unit, such as samples or batches, and are equal on all its ranks.
        """

    def shift_parameters(self) -> None:
        """Hook that may temporarily shift the weights before a step's forward passes. Collective.

        The gradient is then computed at the shifted weights, and `restore_shifted_parameters`
        restores them. Top-k with AdamW shifts them by updates that it has not sent yet.
        """

    def restore_shifted_parameters(self) -> None:
        """Restore the weights, bit for bit, after `shift_parameters`. Local.

        It is called between the step's last backward pass and `finish`.
        """

    def arm(self, lr: float = 1.0) -> None:
        """Make the next backward pass start the gradient communication between ranks. Local.

        Call it before the step's last backward pass; earlier ones only accumulate gradients.

        Args:
            lr: The learning rate; only used by an exchange that applies the update itself.
        """

    def disarm(self) -> None:
        """Make the next backward pass only accumulate gradients, like DDP's `no_sync`. Local.

        This cancels an earlier call of `arm`.
        """

    def borrow_gradient(self, position: int, gradient_N: Tensor, scale: float) -> bool:
        """Use a parameter's gradient in place, without copying it to the flat vector. Local.

        Call this after `arm`. The exchange reads `gradient_N` times `scale`, and `apply` overwrites
        `gradient_N` with the sum over ranks. If the result is False, the exchange has declined, and
        the caller must copy the gradient to the flat vector.
        """
        return False

    def finish(self) -> bool:
        """Complete this step's gradient communication and wait for it. Collective.

        Returns:
            False if the exchange found inf or NaN in any rank's gradient; identical on all ranks.
        """
        return True

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Use the gradient sum that `finish` communicated, or discard a skipped step. Collective.

        Discarding restores the state from before the step.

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
        """Multiply the error-feedback residual (gradient not yet sent) by `factor`. Local.

        It is called between two steps, after an outlier gradient was clipped.
        """
        self.load_state(self.state().times(factor))

    def replace_residual(self, state: State) -> None:
        """Load a `state()` in which the residuals of some parameters were rolled back. Local."""
        self.load_state(state)

    def inherit_sums(self, previous: Exchange) -> None:
        """Take the unapplied sums of a closed exchange, which had other parameters. Local."""

    def parameter_state(self, position: int) -> dict[str, slice]:
        """Return a parameter's slice of each 1-D tensor in `state()`, except residuals. Local.

        If a training loop discards the parameter's gradient, these slices are rolled back together
        with the parameter's residual.
        """
        return {}

    def all_gather_parameters(self) -> None:
        """All-gather the parameter shards after a sharded optimizer's step. Collective."""

    def metrics_to_log(self) -> dict[str, float]:
        """Return the last step's gradient communication metrics, to log in metrics.jsonl. Local.

        They are identical on all ranks.
        """
        return {}

    def remove_hooks(self) -> None:
        """Remove the gradient hooks after an error, when `close` cannot be called. Local."""

    def close(self) -> None:
        """Remove the gradient hooks and stop the communication threads. Collective."""

    def state(self) -> State:
        """Return the state to checkpoint, such as error-feedback residuals."""
        return State()

    def take_residual_snapshot(self) -> None:
        """Snapshot the gradient compressor's error-feedback state, for a later rollback. Local.

        If the gradients of the following steps are discarded, `roll_back_residual` returns to the
        snapshot. An existing snapshot is kept.
        """
        if self._snapshot is None:
            self._snapshot = self.state().times(1.0)  # multiplying by 1 copies the tensors

    def roll_back_residual(self) -> None:
        """Roll the error-feedback state back to its snapshot, after gradients were discarded.

        This also drops the snapshot, and does nothing without one. Local.
        """
        if self._snapshot is not None:
            self.load_state(self._snapshot)
        self.drop_residual_snapshot()

    def drop_residual_snapshot(self) -> None:
        """Drop the snapshot of the error-feedback state.

        The steps since then can no longer be undone. Local.
        """
        self._snapshot = None

    def committed_state(self) -> State:
        """Return the error-feedback state to checkpoint, without steps that may still be undone.

        That is the snapshot if there is one, or else `state()`. Local.
        """
        return self._snapshot or self.state()

    def load_state(self, state: State) -> None:
        """Restore state such as error-feedback residuals from a checkpoint. Local.

        A subclass that has state overrides this; the default only checks that none would be lost.

        Raises:
            ConfigError: the state was saved by another exchange or with other settings.
        """
        lost = sorted(state.tensors)
        if not lost and "gives" in state.counters:
            # Top-k residuals are only loaded on request, so detect them by their counter.
            lost = ["residual"]
        if lost:
            raise ConfigError(
                "the checkpoint was written with another exchange, whose state "
                f"({', '.join(lost[:3])}) this exchange would lose. Resume with the [exchange] "
                "table the run was started with"
            )


def adopt_exchange(built: object) -> Exchange:
    """Return what a configuration has built, with the members that callers expect. Local.

    A user's exchange need not derive from `Exchange`. It then declines top-k's optional features.
    """
    if not isinstance(built, Exchange):
        defaults = Exchange()
        optional = ("always_has_residual", "adam_rule", "parameter_without_adam", "inherit_sums")
        missing = [name for name in optional if not hasattr(built, name)]
        for name in (*missing, "enable_adam_rule", "note_progress", "borrow_gradient"):
            if hasattr(built, "__dict__"):
                vars(built)[name] = getattr(defaults, name)
            else:  # the class has slots
                setattr(type(built), name, getattr(defaults, name))
    return cast("Exchange", built)


def has_residual(exchange: Exchange) -> bool:
    """Return True if the exchange carries an error-feedback residual between steps. Local."""
    if exchange.always_has_residual:
        return True
    # A residual is the state that is saved as pieces of the flat vector.
    return any(placed.pieces for placed in exchange.state().tensors.values())
