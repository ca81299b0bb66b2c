"""Builds the regularizer that a `[[regularizer]]` section describes."""

from __future__ import annotations

from typing import cast

from hpctrain.params.flat import FlatModel
from hpctrain.regularize.config import Noise, RegularizerTable, Sam, Spectral, Wasserstein
from hpctrain.regularize.regularizers import Regularizer


def build_regularizer(config: RegularizerTable, flat: FlatModel, replica_seed: int) -> Regularizer:
    """Create a regularizer for one model. Local.

    Args:
        config: The section.
        flat: The model, at its initial parameters.
        replica_seed: A seed that is identical on the ranks of a replica.
    """
    if hasattr(config, "build"):
        return cast("Regularizer", config.build(flat, replica_seed))

    match config:
        case Sam():
            from hpctrain.research.regularize.sharpness_aware import SharpnessAwarePerturbation

            return SharpnessAwarePerturbation(config, flat, replica_seed)
        case Spectral():
            from hpctrain.research.regularize.spectral_penalty import SpectralPenalty

            return SpectralPenalty(config, flat)
        case Wasserstein():
            from hpctrain.research.regularize.wasserstein_penalty import WassersteinPenalty

            return WassersteinPenalty(config, flat)
        case Noise():
            from hpctrain.research.regularize.gradient_noise import GradientNoise

            return GradientNoise(config, flat, replica_seed)
    raise config.missing_build_error()
