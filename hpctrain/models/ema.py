"""The running average of a model's weights: smoother than the weights themselves, often better.

    average <- d average + (1 - d) weights;   d = min(decay, (1 + t) / (10 + t)) after step t

Source of d: TensorFlow's tf.train.ExponentialMovingAverage with `num_updates`, which forgets the
first weights soon. Buffers, such as running statistics, are the model's.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hpctrain.models.flat import FlatModel
from hpctrain.state import Placed, State


class AveragedWeights:
    """Of one model, equal on all ranks. All methods are local.

    Args:
        flat: The model, at its first weights.
        decay: Most of the old average that a step keeps; 0: there is none, and nothing happens.
    """

    def __init__(self, flat: FlatModel, decay: float) -> None:
        self._flat, self._decay, self._steps = flat, decay, 0
        self._average_P = flat.params_P.clone() if decay else flat.params_P

    def update(self) -> None:
        """After a step."""
        if self._decay:
            self._steps += 1
            decay = min(self._decay, (1 + self._steps) / (10 + self._steps))
            self._average_P.lerp_(self._flat.params_P, 1 - decay)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """The model has the average inside the block."""
        if not self._decay:
            yield
            return
        own_P = self._flat.params_P.clone()
        self._flat.params_P.copy_(self._average_P)
        try:
            yield
        finally:
            self._flat.params_P.copy_(own_P)

    def state(self) -> State:
        """The parameters' names, as in the model's own state."""
        views = self._flat.views(self._average_P)
        named = zip(self._flat.names, views, strict=True)
        return State(
            {f"param.{name}": Placed(view) for name, view in named}, {"steps": self._steps}
        )

    def load_state(self, state: State) -> None:
        """Go on with a stored average."""
        for name, placed in self.state().tensors.items():
            placed.tensor.copy_(state.tensors[name].tensor)
        self._steps = int(state.counters["steps"] or 0)
