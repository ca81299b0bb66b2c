"""The `Regularizer` base class with its three hooks, and the chain of a run's regularizers.

    perturb           moves the parameters before this rank's gradient is computed
    restore           moves them back afterwards
    adjust_gradient   adds a term to the data gradient after the gradient exchange

The exchange leaves the same gradient on every rank of a replica. Each rank computes the added term
itself from the parameters, the seed and the step, which are identical on all of them. The term
therefore needs no communication, counts once for any number of ranks and micro-batches, and keeps
the ranks bitwise identical. Gradient noise and diversity are measured before the exchange, so they
reflect the data alone. The optimizer applies weight decay and clipping afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hpctrain.state import State


class Regularizer:
    """Base class of regularizers: no-op hooks that a subclass overrides as needed."""

    def perturb(self, step: int, gradient: Callable[[], None]) -> None:
        """Hook to perturb the parameters before the step's gradient is computed, as SAM does.

        Args:
            step: This rank's step, counted from 0.
            gradient: Runs forward and backward, adding this rank's gradient to the flat gradient.
        """

    def restore(self) -> None:
        """Undo the parameter perturbation after the step's gradient has been computed."""

    def adjust_gradient(self, step: int, samples: int) -> None:
        """Add the regularization term to the all-reduced flat gradient, in place.

        Args:
            step: This rank's step, counted from 0; identical on the ranks of a replica.
            samples: Number of samples that the flat gradient averages over.
        """

    def metrics_to_log(self) -> dict[str, float]:
        """Return the regularizer's metrics of the last step, to log in metrics.jsonl.

        They are identical on all ranks of a model replica.
        """
        return {}

    def state(self) -> State:
        """Return the regularizer's state to save in a checkpoint; its tensors are not copies."""
        return State()

    def load_state(self, state: State) -> None:
        """Restore the regularizer's state from a checkpoint."""


class RegularizerChain:
    """Applies a run's regularizers in configuration order; the list may be empty.

    Args:
        regularizers: Pairs of (kind, regularizer); each kind at most once.
    """

    def __init__(self, regularizers: Sequence[tuple[str, Regularizer]]) -> None:
        self._by_kind = dict(regularizers)

    def perturb_parameters(self, step: int, gradient: Callable[[], None]) -> None:
        """Let each regularizer perturb the parameters before the gradient is computed (SAM)."""
        for regularizer in self._by_kind.values():
            regularizer.perturb(step, gradient)

    def restore_parameters(self) -> None:
        """Undo the regularizers' parameter perturbations, in reverse order."""
        for regularizer in reversed(self._by_kind.values()):
            regularizer.restore()

    def add_regularizer_gradients(self, step: int, samples: int) -> None:
        """Add each regularizer's term to the all-reduced flat gradient."""
        for regularizer in self._by_kind.values():
            regularizer.adjust_gradient(step, samples)

    def collect_metrics(self) -> dict[str, float]:
        """Return all regularizers' metrics, with keys of the form KIND.NAME."""
        return {
            f"{kind}.{name}": value
            for kind, regularizer in self._by_kind.items()
            for name, value in regularizer.metrics_to_log().items()
        }

    def state(self) -> State:
        """Return all regularizers' checkpoint state, with keys of the form KIND.NAME."""
        return State.nested({kind: part.state() for kind, part in self._by_kind.items()})

    def load_state(self, state: State) -> None:
        """Restore all regularizers from a checkpoint.

        Raises:
            ConfigError: the checkpoint was written with other regularizers or another model.
        """
        for kind, regularizer in self._by_kind.items():
            regularizer.load_state(state.below(kind))
