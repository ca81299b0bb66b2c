"""Regularizers that act on the gradient or the parameters in each step: `[[regularizer]]`.

The regularizers themselves are in `research/regularize/`. They share:

    config.py         the `[[regularizer]]` configuration sections
    regularizers.py   the `Regularizer` base class; start here to add a regularizer
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from hpctrain.regularize.config import (
    Noise,
    RegularizerConfig,
    RegularizerTable,
    Sam,
    Spectral,
    Wasserstein,
)

__all__ = [
    "Noise",
    "RegularizerConfig",
    "RegularizerTable",
    "Sam",
    "Spectral",
    "Wasserstein",
    "require_fit",
]


def require_fit(regularisers: Sequence[RegularizerConfig], gives: str) -> None:
    """Check that no regularizer appears twice, and that each suits the gradient reduction method.

    A regularizer that adds to the reduced gradient cannot be used if the reduction yields a
    finished parameter update.

    Pure.

    Args:
        regularisers: The [[regularizer]] sections.
        gives: The value of `exchange.gives`: "gradient" or "update".

    Raises:
        ValueError: the combination is not supported; the message says what is allowed.
    """
    for kind, times in Counter(config.label for config in regularisers).items():
        if times > 1:
            raise ValueError(f'[[regularizer]] kind = "{kind}" appears {times} times; keep one')
    for config in regularisers:
        if config.adjusts_gradient and gives == "update":
            raise ValueError(
                f'[[regularizer]] kind = "{config.kind}" adds to the summed gradient before the '
                'optimizer\'s step, but an exchange with gives = "update" applies the update '
                'itself: set exchange.gives = "gradient", or exchange.kind = "dense"'
            )
