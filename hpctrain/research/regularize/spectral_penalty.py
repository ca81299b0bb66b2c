"""Spectral regularization: pull each layer's largest singular value to one, and biases to zero.

    R = sum over matrices W of (sigma(W)^k - 1)^2 + sum over biases b of |b|^(2k)
        + sum over the scales s of norm layers of (|s|^k - 1)^2
    the loss is increased by strength * R

The largest singular value sigma is estimated by one step of power iteration per update, with the
left vector u carried over between updates:

    v <- W'u / |W'u|,   u <- Wv / |Wv|,   sigma = u'Wv
    gradient of (sigma^k - 1)^2:  2 k (sigma^k - 1) sigma^(k-1) u v'     (u, v treated as constants)

A parameter with two or more dimensions, including kernels and embeddings, is a matrix whose rows
are its first dimension. Each element of a norm layer's scale is a 1 x 1 matrix. Any other
one-dimensional parameter, including a norm layer's shift, is a bias. While a matrix is zero u is
left unchanged, so that the iteration can continue later.

The gradient of R is added once after the gradient exchange (`regularizers.py`), so it affects
neither the logged loss nor the measured noise. Each update costs three passes over the parameters,
for any batch size; the state is one vector u per matrix.

Source: Lewandowski, Bortkiewicz, Kumar, Gyorgy, Schuurmans, Ostaszewski, Machado 2024, "Learning
continually by spectral regularization", arXiv 2406.06811, section 4, where k = 2. Treating each
element of a scale as its own layer is our reading of "multiplicative parameters to one". u starts
at a fixed random direction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.params.flat import FlatModel
from hpctrain.params.memory_format import view_weight_as_matrix
from hpctrain.regularize.regularizers import Regularizer
from hpctrain.state import Placed, State

if TYPE_CHECKING:
    from hpctrain.regularize.config import Spectral


class SpectralPenalty(Regularizer):
    """Regularizer that pulls each weight matrix's largest singular value towards one.

    Args:
        config: The [[regularizer]] section.
        flat: The model; its module types identify the scales of norm layers.
    """

    def __init__(self, config: Spectral, flat: FlatModel) -> None:
        flat.refuse_complex("the spectral regularizer", "Remove this [[regularizer]] section")
        self._config = config
        self._flat = flat
        self._u = {
            name: _seeded_unit_vector(index, len(view)).to(flat.params_P)
            for index, (name, view) in enumerate(self._named_parameter_views(flat.params_P))
            if view.ndim >= 2
        }
        self._scales = {name for name in flat.names if _is_norm_layer_weight(flat.module, name)}
        self._last_metrics: tuple[Tensor, Tensor] | None = None

    @torch.no_grad()
    def adjust_gradient(self, step: int, samples: int) -> None:
        """Run one power iteration step per matrix, and add the spectral penalty's gradient."""
        k = self._config.power
        strength = self._config.strength
        total = largest = self._flat.params_P.new_zeros(())
        gradients = self._flat.views(self._flat.grads_P)
        for (name, w), g in zip(
            self._named_parameter_views(self._flat.params_P), gradients, strict=True
        ):
            if name in self._u:
                sigma, v = power_iteration_step(view_weight_as_matrix(w), self._u[name])
                value, slope = spectral_penalty_and_grad(sigma, k)
                view_weight_as_matrix(g).addr_(self._u[name] * (strength * slope), v)
                largest = torch.maximum(largest, sigma)
            elif name in self._scales:
                values, slopes = spectral_penalty_and_grad(w.abs(), k)
                value = values.sum()
                g.add_(slopes * w.sign(), alpha=strength)
            else:
                square = w.square().sum()
                value = square**k
                g.add_(w * (2 * k * square ** (k - 1)), alpha=strength)
            total = total + value
        self._last_metrics = (strength * total, largest)

    def metrics_to_log(self) -> dict[str, float]:
        """Return the last step's spectral penalty and largest singular value, for logging.

        The penalty includes its weight in the loss, and the singular value is the maximum over all
        weight matrices.
        """
        if self._last_metrics is None:
            return {}
        penalty, largest = self._last_metrics
        return {"penalty": float(penalty), "sigma_max": float(largest)}

    def state(self) -> State:
        """Return each matrix's power iteration vector u, identical on a replica's ranks."""
        return State({f"u.{name}": Placed(u) for name, u in self._u.items()})

    def load_state(self, state: State) -> None:
        """Restore the power iteration vectors from a checkpoint.

        Raises:
            ConfigError: the checkpoint's vectors belong to other matrices.
        """
        if {f"u.{name}" for name in self._u} != state.tensors.keys():
            raise ConfigError(
                "the checkpoint has no state of the spectral regularizer for this model's "
                f"{len(self._u)} matrices (it has {len(state.tensors)}). Resume with the "
                "[[regularizer]] and [model] tables the run was started with"
            )
        for name, u in self._u.items():
            u.copy_(state.tensors[f"u.{name}"].tensor)

    def _named_parameter_views(self, vector_P: Tensor) -> list[tuple[str, Tensor]]:
        return list(zip(self._flat.names, self._flat.views(vector_P), strict=True))


def power_iteration_step(w_RC: Tensor, u_R: Tensor) -> tuple[Tensor, Tensor]:
    """Run one step of power iteration, updating `u_R` in place unless sigma is 0.

    Returns:
        sigma, a lower bound on the largest singular value, and the (C,) right vector v.
    """
    tiny = torch.finfo(w_RC.dtype).tiny
    v_C = w_RC.T @ u_R
    v_C = v_C / torch.linalg.vector_norm(v_C).clamp_min(tiny)
    image_R = w_RC @ v_C
    sigma = torch.linalg.vector_norm(image_R)
    u_R.copy_(torch.where(sigma > 0.0, image_R / sigma.clamp_min(tiny), u_R))
    return sigma, v_C


def spectral_penalty_and_grad(size: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the penalty (size^k - 1)^2 that pulls a singular value to 1, and its derivative.

    It is computed elementwise, for size >= 0. Pure.
    """
    deviation = size.pow(k) - 1.0
    return deviation.square(), deviation * size.pow(k - 1) * (2 * k)


_NORM_LAYERS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.SyncBatchNorm,
    nn.InstanceNorm1d,
    nn.InstanceNorm2d,
    nn.InstanceNorm3d,
    nn.GroupNorm,
    nn.LayerNorm,
    nn.RMSNorm,
)


def _is_norm_layer_weight(module: nn.Module, name: str) -> bool:
    """Return True if the named parameter is the elementwise scale of a normalization layer."""
    owner, _, attribute = name.rpartition(".")
    return attribute == "weight" and isinstance(module.get_submodule(owner), _NORM_LAYERS)


def _seeded_unit_vector(seed: int, n: int) -> Tensor:
    """Return a random (n,) float64 unit vector that depends only on `seed`."""
    generator = torch.Generator().manual_seed(seed)
    return F.normalize(torch.randn(n, generator=generator, dtype=torch.float64), dim=0)
