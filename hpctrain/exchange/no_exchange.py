"""No gradient exchange: each rank trains alone, and `[[sync]]` methods average the parameters."""

from __future__ import annotations

from hpctrain.exchange.base import Exchange
from hpctrain.params.flat import FlatModel, all_finite


class NoCommunicationExchange(Exchange):
    """A stand-in for the gradient all-reduce that only checks this rank's gradient.

    It communicates nothing, and reports whether the gradient contains inf or NaN.
    """

    def __init__(self, flat: FlatModel) -> None:
        self._flat = flat

    def finish(self) -> bool:
        """Return True if this rank's gradient is finite."""
        return all_finite(self._flat.grads_P)
