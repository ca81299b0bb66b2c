"""Configuration classes of the `[[regularizer]]` sections: one class per `kind`.

This module does not import torch. `builders/regularize.py` creates the regularizers, and each
implementation's module describes the algorithm.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from hpctrain.config_base import KindConfig, TaggedConfigUnion


class RegularizerTable(KindConfig):
    """Base class of the `[[regularizer]]` configuration sections.

    A user's subclass defines the method `build(self, flat, replica_seed)`, which creates a
    `Regularizer`. It gets the model at its initial parameters, and a seed that is identical on the
    ranks of a replica.
    """

    adjusts_gradient: ClassVar[bool] = True
    """True if the regularizer adds to the all-reduced gradient, so the exchange must produce a
    gradient and not an update.
    """

    @property
    def draws_on_device(self) -> bool:
        """True if the regularizer draws random numbers on the model's device.

        All ranks of a model replica must then draw identical numbers.
        """
        return False


class Sam(RegularizerTable):
    """Configuration of sharpness-aware minimization (SAM): [[regularizer]] kind = "sam"."""

    kind: Literal["sam"] = "sam"
    """Compute the gradient at perturbed parameters (sharpness-aware minimization)."""
    form: Literal["ascent", "average"] = "ascent"
    """Perturb the parameters along the gradient (worst case), or in a random direction."""
    rho: float = Field(default=0.05, gt=0.0)
    """Norm of the parameter perturbation."""

    adjusts_gradient: ClassVar[bool] = False

    @property
    def draws_on_device(self) -> bool:
        """True if SAM perturbs the parameters randomly, with numbers drawn on the device.

        All ranks of a model replica must then draw the same perturbation.
        """
        return self.form == "average"


class Spectral(RegularizerTable):
    """Configuration of spectral regularization: [[regularizer]] kind = "spectral"."""

    kind: Literal["spectral"] = "spectral"
    """Pull each layer's largest singular value towards one, so that later tasks can still be
    learned.
    """
    strength: float = Field(default=1e-3, gt=0.0)
    """Weight of the spectral penalty in the loss."""
    power: int = Field(default=2, ge=1)
    """Exponent k of the singular value; a larger k makes the penalty steeper for singular values
    above 1 and flatter near 0.
    """


class Wasserstein(RegularizerTable):
    """Configuration of Wasserstein regularization: [[regularizer]] kind = "wasserstein"."""

    kind: Literal["wasserstein"] = "wasserstein"
    """Keep each parameter tensor's values close to their initial distribution."""
    strength: float = Field(default=1.0, gt=0.0)
    """Weight of the Wasserstein penalty in the loss."""


class Noise(RegularizerTable):
    """Configuration of Gaussian gradient noise: [[regularizer]] kind = "noise"."""

    kind: Literal["noise"] = "noise"
    """Add Gaussian noise to the gradient."""
    variance: float = Field(gt=0.0)
    """Expected squared norm V of the noise, comparable to the squared norm of a sample's gradient.
    """
    per: Literal["sample", "step"] = "sample"
    """Add the noise to each sample's gradient, so that a batch averages it out, or to the step's
    gradient.
    """
    decay: float = Field(default=0.0, ge=0.0)
    """Exponent with which the variance decays over the steps; 0 keeps it constant."""

    @property
    def draws_on_device(self) -> bool:
        """Always True: all ranks of a replica must generate the same noise on their devices."""
        return True


RegularizerConfig = Annotated[
    Sam | Spectral | Wasserstein | Noise | RegularizerTable, TaggedConfigUnion("regularizer")
]
"""Type of one `[[regularizer]]` configuration section: the union of all kinds."""
