"""Base class of the optimizers that update the flat parameter vector.

Updates call torch's fused kernels, on as few tensors as possible: one for the entire vector or, if
AdamW's weight decay excludes some parameters, one per run of adjacent parameters with equal
settings. On one CPU core this takes 0.07 ms for 0.4 M parameters with SGD and 0.8 ms for 1.8 M with
AdamW, compared with 0.2 and 2.9 ms for `foreach=True` on separate parameters. No
`torch.optim.Optimizer` is created, because the first one in a process imports torch's compiler: 800
of 2,350 modules, and a quarter of the time from mpirun to the first step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.migrations.components import read_update_counts
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel
from hpctrain.params.vector_ops import empty_vector
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.noise.optimizer_metric import SecondMoment


class Optimizer(ABC):
    """Base class of optimizers that update all model parameters as one flat vector.

    Each is built from the [optimizer] section of the configuration.

    Attributes:
        vectors: The optimizer state, as flat vectors in parameter order: "momentum_buffer" (SGD
            with momentum), "exp_avg" and "exp_avg_sq" (AdamW).
        norm: The last gradient's norm before clipping; None before the first step and without
            `clip_norm`. On a GPU it is a device tensor, which avoids a host sync.
        around_update: Returns the context in which the clipped gradient is applied, given `step`'s
            `unreached`.
    """

    skips_non_finite: ClassVar[bool] = True
    """True if `step` can skip a non-finite update on the device, given `mean_sq`."""

    def __init__(
        self,
        flat: FlatModel,
        vectors: Sequence[str],
        clip_norm: float | None,
        half_life_batch: int | None,
        shard: ParameterShard | None,
    ) -> None:
        size = flat.n_params if shard is None else shard.size
        like = flat.params_P
        self.vectors = {
            name: empty_vector(size, like.dtype, like.device).zero_() for name in vectors
        }
        self.norm: float | Tensor | None = None
        self.around_update: Callable[[Sequence[int]], AbstractContextManager[object]] = nullcontext
        self._flat = flat
        self._shard = shard
        self._clip_norm = clip_norm
        self._half_life_batch = half_life_batch
        self._updates = 0
        self._samples = 0
        self._missed = np.zeros((2, len(flat.parameters)))
        """(2, parameters): the updates, and their samples, in which a parameter had no gradient."""
        self._found_inf: Tensor | None = None
        """The fused kernels' `found_inf`: a float32 device scalar that is 1 to skip the update."""

    def step(
        self,
        lr: float,
        batch: int | None = None,
        mean_sq: Tensor | None = None,
        unreached: Sequence[int] = (),
    ) -> float | Tensor | None:
        """Clip the gradient and update `flat.params_P` from `flat.grads_P` in place.

        It also overwrites the optimizer state and, when clipping, the gradient. Collective if the
        optimizer is sharded or its work is distributed, otherwise local.

        Args:
            lr: The learning rate.
            batch: Number of samples in the gradient's mean; required with `half_life_batch`.
            mean_sq: (1,) on the gradient's device. If it is inf or NaN, the update is skipped
                without a host sync; the update count still advances.
            unreached: Indices of the parameters that received no gradient. They and their
                optimizer state stay unchanged, as in torch when `.grad` is None.

        Returns:
            The gradient norm before clipping, `norm`.

        Raises:
            ValueError: `batch` is required but missing.
        """
        if self._clip_norm is not None:
            self.norm = self._clip_grad_norm(self._clip_norm)
        if self._half_life_batch is None:
            batch = None
        elif batch is None:
            raise ValueError(
                "half_life_batch needs the batch size of every update: pass step(batch=N)"
            )
        self._found_inf = None if mean_sq is None else (~mean_sq.isfinite()).float().squeeze()
        self._updates += 1
        self._samples += batch or 0
        self._flat.adopt_parameters()
        with torch.no_grad(), self.around_update(unreached):
            self._update_used_params(unreached, lr, batch)
        return self.norm

    def distribute_work(self, comm: Communicator) -> None:  # noqa: B027 - optional
        """Let ranks that would all compute the same optimizer update share that work. Collective.

        The default does nothing; Muon splits its matrices among the ranks of a node.
        """

    def first_moments(self) -> dict[int, FirstMoment]:
        """Return the first moment of each parameter that Adam updates, by its index. Local."""
        return {}

    def second_moment(self, position: int) -> SecondMoment | None:
        """Return the running mean of the squared gradient of parameter number `position`. Local.

        It is None if this optimizer keeps none, or has not updated that parameter.
        """
        return None

    def list_torch_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the `torch.optim.Optimizer` objects that make the update, if any. Local."""
        return []

    def reset(self) -> None:
        """Zero the optimizer state and the update counts. Local."""
        for vector in self.vectors.values():
            vector.zero_()
        self._updates = self._samples = 0
        self._missed[:] = 0

    def _clip_grad_norm(self, max_norm: float) -> float | Tensor:
        """Clip the gradient to `max_norm` in place, and return its norm before clipping."""
        shard = self._shard
        grads_P = self._flat.grads_P
        if shard is None and grads_P.is_cuda:
            on_device: Tensor = torch.linalg.vector_norm(grads_P)
            grads_P.mul_((max_norm / on_device).clamp(max=1.0))
            return on_device
        norm = self._flat.grad_norm() if shard is None else shard.global_norm(grads_P)
        if norm > max_norm:
            grads_P.mul_(max_norm / norm)
        return norm

    def _update_used_params(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        """Run the optimizer update, but leave parameters without a gradient unchanged.

        All are updated first. The unused ones, which weight decay and momentum moved, are then
        restored together with their optimizer state.
        """
        if not unreached:
            self._apply_update(lr, batch)
            return
        regions = [self._flat.slices[position] for position in unreached]
        owned = [pair for region in regions for pair in self._local_shard_slices(region)]
        parts = [self._flat.params_P[in_flat] for in_flat, _ in owned]
        parts += [vector[in_state] for vector in self.vectors.values() for _, in_state in owned]
        before = [part.clone() for part in parts]
        self._apply_update(lr, batch)
        for part, values in zip(parts, before, strict=True):
            part.copy_(values)
        self._count_missed_update(unreached, batch)

    def _count_missed_update(self, unreached: Sequence[int], batch: int | None) -> None:
        if unreached:
            updates_and_samples = np.array([[1], [batch or 0]])
            self._missed[:, list(unreached)] += updates_and_samples

    @abstractmethod
    def _apply_update(self, lr: float, batch: int | None) -> None:
        """Update the parameters from their gradients with the subclass's formula, such as SGD.

        `batch`, the batch size, is None unless `half_life_batch` is set.
        """

    def _local_shard_slices(self, region: slice) -> list[tuple[slice, slice]]:
        """Return the parts of a range of the flat parameter vector that this rank updates.

        Each part is a pair: its slice of the parameter vector and of the optimizer state.
        """
        shard = self._shard
        return [(region, region)] if shard is None else list(shard.overlapping_slices(region))

    def _momentum_decay_exponent(self, batch: int | None) -> float:
        """Return the power to which momentum or beta2 is raised to adapt it to the batch size.

        It is batch / `half_life_batch`, which keeps the average's half-life constant in samples.
        """
        return batch / self._half_life_batch if batch and self._half_life_batch else 1.0

    def state(self) -> State:
        """Return the optimizer state for a checkpoint; it aliases live memory. Local.

        The keys are "<vector>.<parameter>", with identical values on all ranks. A sharded optimizer
        instead has one key "<vector>" with this rank's pieces.
        """
        pieces = self._shard.checkpoint_layout() if self._shard else None
        if pieces is not None:
            return State({n: Placed(v, "pieces", "sum", pieces) for n, v in self.vectors.items()})
        flat = self._flat
        tensors = {
            f"{vector_name}.{name}": Placed(flat.view(position, vector[in_state]))
            for vector_name, vector in self.vectors.items()
            for position, name in enumerate(flat.names)
            for _, in_state in self._local_shard_slices(flat.slices[position])
        }
        return State(tensors)

    def load_state(self, state: State) -> None:
        """Copy a checkpointed optimizer state into the live buffers. Local.

        Raises:
            ConfigError: the state belongs to another optimizer or model.
        """
        live = self.state().tensors
        stored = dict(state.tensors)
        # AdamW's update counts (see its `state`) may be absent, so they are not compared.
        for name in ("counts", "missed"):
            live.pop(name, None)
        stored.pop("counts", None)
        missed = stored.pop("missed", None)
        if live.keys() != stored.keys():
            raise ConfigError(
                "the stored optimizer state does not belong to this optimizer and model (it has "
                f"{len(stored)} tensors, expected {len(live)}). Resume with the "
                "[optimizer] and [model] tables the run was started with, or start afresh."
            )
        for name, placed in live.items():
            placed.tensor.copy_(stored[name].tensor)
        updates, samples = read_update_counts(state)
        self._missed[:] = 0 if missed is None else missed.tensor.numpy()
        self._updates = round(updates)
        if not samples and self._half_life_batch:  # the state was saved without half_life_batch
            samples = updates * self._half_life_batch
        self._samples = round(samples)


class NoOpOptimizer:
    """An optimizer that does nothing, for when gradient communication also updates the weights.

    Top-k sparsification, for example, applies SGD or AdamW before it selects the elements to send.
    """

    vectors: ClassVar[dict[str, Tensor]] = {}
    norm: ClassVar[None] = None
    skips_non_finite: ClassVar[bool] = False

    def step(self, *_: object) -> None:
        """Do nothing: the gradient communication has already updated the parameters. Local."""

    def second_moment(self, position: int) -> None:
        """Return None, because the gradient exchange holds the moments. Local."""

    def list_torch_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return an empty list, because this placeholder wraps no optimizer. Local."""
        return []

    def reset(self) -> None:
        """Do nothing, because this placeholder optimizer has no momentum to reset.

        The gradient exchange holds the momentum, and the configuration forbids a reset.
        """

    def distribute_work(self, comm: Communicator) -> None:
        """Do nothing, because there is no update work to split among ranks. Local."""

    def state(self) -> State:
        """Return an empty checkpoint state, because this placeholder optimizer has none. Local.

        The gradient exchange, which applies the update, saves the optimizer's moments.
        """
        return State()

    def load_state(self, state: State) -> None:
        """Do nothing, because this placeholder has no state to restore. Local."""
