"""No exchange: every rank trains on its own; `[[sync]]` rules reconcile the parameters."""

from __future__ import annotations

from hpctrain.exchange.base import Exchange
from hpctrain.models.flat import FlatModel, all_finite


class OwnGradient(Exchange):
    """Leaves every gradient on its rank, and refuses one that is not finite. Local.

    Args:
        flat: The model.
    """

    def __init__(self, flat: FlatModel) -> None:
        self._flat = flat

    def finish(self) -> bool:
        """Whether this rank's gradient is finite."""
        return all_finite(self._flat.grads_P)
