"""Running optimisers: updates of the flat parameter vector.

The update is torch's own fused kernel, by its functional interface, on as few tensors as there are:
one for the whole vector, or, where AdamW's decay leaves out some parameters, one per run of
neighbours that are treated alike. On one CPU core that takes 0.07 ms for 0.4 M parameters with SGD
and 0.8 ms for 1.8 M with AdamW, against 0.2 and 2.9 ms for `foreach=True` on the separate
parameters. No `torch.optim.Optimizer` is made: the first one of a process imports torch's compiler,
which is 800 modules of 2,350 and a quarter of the time from mpirun to the first step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator


class Optimiser(ABC):
    """A running optimiser; `OptimiserConfig.build` makes it.

    Attributes:
        vectors: its memory, each a flat vector in the order of the parameters:
            "momentum_buffer" (SGD with momentum), "exp_avg" and "exp_avg_sq" (AdamW).
        norm: of the last gradient, before it was clipped; None before the first, and without
            `clip_norm`. On a GPU a tensor there, for which nobody waits.
    """

    leaves_out: ClassVar[bool] = True
    """Whether `step` takes `mean_sq`."""

    def __init__(
        self,
        flat: FlatModel,
        vectors: Sequence[str],
        clip_norm: float | None,
        half_life_batch: int | None,
        shard: ParameterShard | None,
    ) -> None:
        size = flat.n_params if shard is None else shard.size
        self.vectors = {name: flat.params_P.new_zeros(size) for name in vectors}
        self.norm: float | Tensor | None = None
        self._flat, self._shard = flat, shard
        self._clip_norm = clip_norm
        self._half_life_batch = half_life_batch
        self._updates = 0
        self._samples = 0
        self._missed = np.zeros((2, len(flat.parameters)))
        """Of the updates, and of their samples, those in which no loss reached a parameter."""
        self._left_out: Tensor | None = None
        """() float32 on the device, as torch's kernels take it: 1 where they are to do nothing."""

    def step(
        self,
        lr: float,
        batch: int | None = None,
        mean_sq: Tensor | None = None,
        unreached: Sequence[int] = (),
    ) -> float | Tensor | None:
        """One update of `flat.params_P` from `flat.grads_P`. Collective where ranks share it.

        Overwrites the parameters, the memory and, where it clips, the gradient.

        Args:
            lr: Step size.
            batch: Samples whose mean gradient it is; needed with `half_life_batch`.
            mean_sq: (1,) on the gradient's device. Where it is inf or NaN nothing is updated, for
                which nobody waits; the count of updates goes on.
            unreached: Positions of parameters that no loss reached. As in torch where `.grad` is
                None, they stay as they are, and so does what is remembered of them.

        Returns:
            `norm`.

        Raises:
            ValueError: `batch` is missing.
        """
        if self._clip_norm is not None:
            self.norm = self._clip(self._clip_norm)
        if self._half_life_batch is None:
            batch = None
        elif batch is None:
            raise ValueError("half_life_batch needs the batch of every update")
        self._left_out = None if mean_sq is None else (~mean_sq.isfinite()).float().squeeze()
        self._updates += 1
        self._samples += batch or 0
        self._flat.adopt_parameters()
        with torch.no_grad():
            self._update_but(unreached, lr, batch)
        return self.norm

    def divide(self, comm: Communicator) -> None:  # noqa: B027 - most have little work
        """Collective. Let these ranks, which make the same updates, share work that is worth it."""

    def reset(self) -> None:
        """Begin afresh: no memory, and no update counted. Local."""
        for vector in self.vectors.values():
            vector.zero_()
        self._updates = self._samples = 0
        self._missed[:] = 0

    def _clip(self, most: float) -> float | Tensor:
        shard, grads_P = self._shard, self._flat.grads_P
        if shard is None and grads_P.is_cuda:
            on_device: Tensor = torch.linalg.vector_norm(grads_P)
            grads_P.mul_((most / on_device).clamp(max=1.0))
            return on_device
        norm = self._flat.grad_norm() if shard is None else shard.norm(grads_P)
        if norm > most:
            grads_P.mul_(most / norm)
        return norm

    def _update_but(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        """An update that some parameters take no part in: decay and momentum would move them."""
        slices = self._flat.slices
        owned = [place for position in unreached for place in self._owned(slices[position])]
        parts = [self._flat.params_P[there] for there, _ in owned]
        parts += [vector[here] for vector in self.vectors.values() for _, here in owned]
        before = [part.clone() for part in parts]
        self._update(lr, batch)
        for part, values in zip(parts, before, strict=True):
            part.copy_(values)
        if unreached:
            self._missed[:, list(unreached)] += np.array([[1], [batch or 0]])

    @abstractmethod
    def _update(self, lr: float, batch: int | None) -> None:
        """The update itself; `batch` is given where there is a `half_life_batch`."""

    def _owned(self, outer: slice) -> list[tuple[slice, slice]]:
        """What this rank updates of a part of the parameters: there, and in its memory."""
        return [(outer, outer)] if self._shard is None else list(self._shard.within(outer))

    def _power(self, batch: int | None) -> float:
        """To which a factor per update is raised."""
        return batch / self._half_life_batch if batch and self._half_life_batch else 1.0

    def state(self) -> State:
        """Memory by parameter, "<vector>.<parameter>", equal on all ranks; aliases live memory.

        Where ranks divide it "<vector>" as a whole, each rank its pieces. Local.
        """
        pieces = self._shard.placed() if self._shard else None
        if pieces is None:
            flat = self._flat
            tensors = {
                f"{vector_name}.{name}": Placed(flat.view(position, vector[here]))
                for vector_name, vector in self.vectors.items()
                for position, name in enumerate(flat.names)
                for _, here in self._owned(flat.slices[position])
            }
        else:
            tensors = {
                name: Placed(vector, "pieces", "sum", pieces)
                for name, vector in self.vectors.items()
            }
        return State(tensors)

    def load_state(self, state: State) -> None:
        """Copy a state's values into the live memory. Local.

        Raises:
            ConfigError: the state is of another optimiser or model.
        """
        own, stored = self.state().tensors, dict(state.tensors)
        for name in ("counts", "missed"):
            own.pop(name, None)
        counts, missed = stored.pop("counts", None), stored.pop("missed", None)
        if own.keys() != stored.keys():
            raise ConfigError(
                "the stored optimiser state does not belong to this optimiser and model (it has "
                f"{len(stored)} tensors, expected {len(own)}). Resume with the "
                "[optimiser] and [model] tables the run was started with, or start afresh."
            )
        for name, placed in own.items():
            placed.tensor.copy_(stored[name].tensor)
        if counts is not None:
            updates, samples = counts.tensor.tolist()
        else:  # release 0.1.0 kept those of rank 0
            updates, samples = (float(state.counters.get(n) or 0) for n in ("steps", "samples"))
        self._missed[:] = 0 if missed is None else missed.tensor.numpy()
        self._updates = round(updates)
        self._samples = round(samples or updates * (self._half_life_batch or 0))


class AppliedUpdate:
    """Stands in for an `Optimiser` where the exchange applies its update itself."""

    vectors: ClassVar[dict[str, Tensor]] = {}
    norm: ClassVar[None] = None
    leaves_out: ClassVar[bool] = False

    def step(self, *_: object) -> None:
        """Nothing is left to do. Local."""

    def reset(self) -> None:
        """Nothing to forget: the memory is the exchange's, and `Run` refuses to reset that."""

    def divide(self, comm: Communicator) -> None:
        """No work is left. Local."""

    def state(self) -> State:
        """Nothing: the memory is the exchange's. Local."""
        return State()

    def load_state(self, state: State) -> None:
        """Nothing to take back. Local."""
