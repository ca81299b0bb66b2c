"""What a table [[regulariser]] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it; what that does is told there.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field

from hpctrain.config_base import Kinds, Method

if TYPE_CHECKING:
    from hpctrain.models.flat import FlatModel
    from hpctrain.regularise.regularisers import Regulariser


class RegulariserTable(Method):
    """Keys of every [[regulariser]] table."""

    adjusts_gradient: ClassVar[bool] = True
    """Whether it adds to the summed gradient, and so needs an exchange that leaves one."""

    @property
    def draws_on_device(self) -> bool:
        """Whether the ranks of a replica must draw the same normal numbers on their devices."""
        return False

    @abstractmethod
    def build(self, flat: FlatModel, replica_seed: int) -> Regulariser:
        """Local. At work on one model.

        Args:
            flat: The model, at its initial parameters.
            replica_seed: Equal on the ranks of a replica.
        """


class Sam(RegulariserTable):
    """[[regulariser]] kind = "sam"."""

    kind: Literal["sam"] = "sam"
    """Sharpness-aware minimisation."""
    form: Literal["ascent", "average"] = "ascent"
    """Step towards the worst neighbour, or a random one."""
    rho: float = Field(default=0.05, gt=0.0)
    """Length of that step."""

    adjusts_gradient: ClassVar[bool] = False

    @property
    def draws_on_device(self) -> bool:
        """For a random neighbour."""
        return self.form == "average"

    def build(self, flat: FlatModel, replica_seed: int) -> Regulariser:
        """Local. At work on one model."""
        from hpctrain.regularise.sam import Perturbation

        return Perturbation(self, flat, replica_seed)


class Spectral(RegulariserTable):
    """[[regulariser]] kind = "spectral"."""

    kind: Literal["spectral"] = "spectral"
    """Draw each layer's largest singular value to one, so that later tasks can still be learned."""
    strength: float = Field(default=1e-3, gt=0.0)
    """What R is multiplied by in the loss."""
    power: int = Field(default=2, ge=1)
    """k: the larger, the steeper beyond one and the flatter near zero."""

    adjusts_gradient: ClassVar[bool] = True

    def build(self, flat: FlatModel, replica_seed: int) -> Regulariser:
        """Local. At work on one model; `replica_seed` is not used."""
        from hpctrain.regularise.spectral import SpectralPenalty

        return SpectralPenalty(self, flat)


class Wasserstein(RegulariserTable):
    """[[regulariser]] kind = "wasserstein"."""

    kind: Literal["wasserstein"] = "wasserstein"
    """Hold each parameter's values to their initial distribution."""
    strength: float = Field(default=1.0, gt=0.0)
    """What R is multiplied by in the loss."""

    adjusts_gradient: ClassVar[bool] = True

    def build(self, flat: FlatModel, replica_seed: int) -> Regulariser:
        """Local. At work on one model, now at its initial values; `replica_seed` is not used."""
        from hpctrain.regularise.wasserstein import WassersteinPenalty

        return WassersteinPenalty(self, flat)


class Noise(RegulariserTable):
    """[[regulariser]] kind = "noise"."""

    kind: Literal["noise"] = "noise"
    """Add normal noise to the gradient."""
    variance: float = Field(gt=0.0)
    """V, the mean squared length of the noise: in the units of a squared gradient, to be compared
    with the squared length of a sample's gradient."""
    per: Literal["sample", "step"] = "sample"
    """Noise of every sample's gradient, which a batch averages out, or of the step's."""
    decay: float = Field(default=0.0, ge=0.0)
    """The variance falls with the steps to this power; 0 keeps it."""

    adjusts_gradient: ClassVar[bool] = True

    @property
    def draws_on_device(self) -> bool:
        """Always."""
        return True

    def build(self, flat: FlatModel, replica_seed: int) -> Regulariser:
        """Local. At work on one model."""
        from hpctrain.regularise.noise import GradientNoise

        return GradientNoise(self, flat, replica_seed)


RegulariserConfig = Annotated[
    Sam | Spectral | Wasserstein | Noise | RegulariserTable,
    Kinds("regulariser"),
]
"""A table [[regulariser]]."""
