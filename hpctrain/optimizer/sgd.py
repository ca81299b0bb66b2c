"""Stochastic gradient descent with momentum on the flat parameter vector."""

from __future__ import annotations

from torch.optim.sgd import sgd

from hpctrain.optimizer.base import Optimizer
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel


class SgdOptimizer(Optimizer):
    """Fused SGD on the flat parameter vector; the keyword arguments are keys of [optimizer]."""

    def __init__(
        self,
        flat: FlatModel,
        shard: ParameterShard | None,
        *,
        momentum: float,
        nesterov: bool,
        weight_decay: float,
        clip_norm: float | None,
        half_life_batch: int | None,
    ) -> None:
        state_names = ["momentum_buffer"] if momentum else []
        super().__init__(flat, state_names, clip_norm, half_life_batch, shard)
        owned = self._local_shard_slices(slice(0, flat.n_params))
        self._params = [flat.params_P[in_flat] for in_flat, _ in owned]
        self._grads = [flat.grads_P[in_flat] for in_flat, _ in owned]
        velocity = self.vectors.get("momentum_buffer")
        self._velocities = [None if velocity is None else velocity[part] for _, part in owned]
        self._momentum = momentum
        self._nesterov = nesterov
        self._weight_decay = weight_decay

    def _apply_update(self, lr: float, batch: int | None) -> None:
        sgd(
            self._params,
            self._grads,
            self._velocities,
            fused=True,
            weight_decay=self._weight_decay,
            momentum=self._momentum ** self._momentum_decay_exponent(batch),
            lr=lr,
            dampening=0.0,
            nesterov=self._nesterov,
            maximize=False,
            found_inf=self._found_inf,
        )
