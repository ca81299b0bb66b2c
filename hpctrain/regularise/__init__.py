"""What is added to loss, gradient or update: the tables `[[regulariser]]`, one file per `kind`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from hpctrain.regularise.config import (
    Noise,
    RegulariserConfig,
    RegulariserTable,
    Sam,
    Spectral,
    Wasserstein,
)

__all__ = [
    "Noise",
    "RegulariserConfig",
    "RegulariserTable",
    "Sam",
    "Spectral",
    "Wasserstein",
    "require_fit",
]


def require_fit(regularisers: Sequence[RegulariserConfig], gives: str) -> None:
    """Check the tables against each other and the exchange's `gives`. Local, pure.

    Raises:
        ValueError: with what is allowed.
    """
    for kind, times in Counter(table.label for table in regularisers).items():
        if times > 1:
            raise ValueError(f'[[regulariser]] kind = "{kind}" stands {times} times; give it once')
    for table in regularisers:
        if table.adjusts_gradient and gives == "update":
            raise ValueError(
                f'[[regulariser]] kind = "{table.kind}" adds to the summed gradient before the '
                'optimiser\'s step, and an exchange with gives = "update" has made its update by '
                'then: set exchange.gives = "gradient", or exchange.kind = "dense"'
            )
