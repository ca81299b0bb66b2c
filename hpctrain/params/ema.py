"""Exponential moving average (EMA) of a model's weights, which often validates better.

    average <- d average + (1 - d) weights;   d = min(decay, (1 + t) / (10 + t)) after step t

Source of d: TensorFlow's tf.train.ExponentialMovingAverage with `num_updates`, which quickly
forgets the initial weights. Buffers, such as running statistics, are not averaged.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hpctrain.params.complex_tensors import view_complex128_as_real
from hpctrain.params.flat import FlatModel
from hpctrain.state import Placed, State


class EmaWeights:
    """Exponential moving average of a model's parameters, equal on all ranks.

    Args:
        flat: The model, with its initial weights.
        decay: The maximum decay factor. 0 disables the average.
    """

    def __init__(self, flat: FlatModel, decay: float) -> None:
        self._flat = flat
        self._decay = decay
        self._steps = 0
        self._average_P = flat.params_P.clone() if decay else flat.params_P

    def update(self) -> None:
        """Move the average towards the current weights; call it after each optimizer step."""
        if self._decay:
            self._steps += 1
            decay = min(self._decay, (1 + self._steps) / (10 + self._steps))
            self._average_P.lerp_(self._flat.params_P, 1 - decay)

    @contextmanager
    def use_averaged_weights(self) -> Iterator[None]:
        """Load the averaged weights into the model for the duration of a `with` block."""
        if not self._decay:
            yield
            return
        saved_P = self._flat.params_P.clone()
        self._flat.params_P.copy_(self._average_P)
        try:
            yield
        finally:
            self._flat.params_P.copy_(saved_P)

    def state(self) -> State:
        """Return the moving average of the weights and its step count, for a checkpoint.

        The tensors are named like the model's parameters.
        """
        named = zip(self._flat.names, self._flat.typed_views(self._average_P), strict=True)
        tensors = {f"param.{name}": Placed(view_complex128_as_real(view)) for name, view in named}
        return State(tensors, {"steps": self._steps})

    def load_state(self, state: State) -> None:
        """Restore the averaged weights and the step count from a checkpoint."""
        for name, placed in self.state().tensors.items():
            placed.tensor.copy_(state.tensors[name].tensor)
        self._steps = int(state.counters["steps"] or 0)
