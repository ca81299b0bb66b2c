"""Synchronizes `torch.nn.SyncBatchNorm` layers over the ranks of a replica in a training step.

Each layer communicates in every pass, so all ranks must make equally many. A rank with fewer
micro-batches than another makes passes on padding, which counts for nothing. Outside the passes of
a step, as in the checks at the start, the layers stay local.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import numpy as np
from torch import nn

from hpctrain.data.spec import DataSets
from hpctrain.models.loss import per_sample_loss
from hpctrain.models.sync_batchnorm import TorchSyncBatchNorms
from hpctrain.params.flat import FlatModel
from hpctrain.state import Counter, State
from hpctrain.transport.communicator import Communicator

_PADDING_SAMPLES = 2
"""Other layers of the model, such as ordinary batch normalization, may refuse a single sample."""


class BatchNormSync:
    """Keeps the passes of a replica's ranks aligned for `SyncBatchNorm`. Collective to create.

    It does nothing for a model without such layers.

    Args:
        flat: The model.
        data: The run's datasets.
        comm: The ranks of this replica.
        preserve_state: Returns a context that restores the model's buffers and the RNG state.
        stored: The scalars of the resumed checkpoint, if there is one.
    """

    grad_scale = 1.0
    """Always 1, because a step weights the loss itself."""

    def __init__(
        self,
        flat: FlatModel,
        data: DataSets,
        comm: Communicator,
        preserve_state: Callable[[], AbstractContextManager[None]],
        stored: dict[str, State] | None,
    ) -> None:
        self._flat = flat
        self._spec = data.spec
        self._comm = comm
        self._norms = TorchSyncBatchNorms(flat.module, comm)
        if stored is not None:
            self._norms.load_counters(stored.get("order", State()).counters)
        self.loss_weight = 1.0
        """0 in a pass on padding."""
        self._is_in_step = False
        if self._norms.communicates:
            self._norms.convert(self, lambda: self._is_in_step)
            with preserve_state():
                rows = np.arange(min(_PADDING_SAMPLES, len(data.train)))
                self._padding = data.train.batch(rows, epoch=0)

    @property
    def counters(self) -> dict[str, Counter]:
        """What a checkpoint adds to the state of the sample order."""
        return self._norms.counters

    @contextmanager
    def synchronize_passes(self, n_passes: int) -> Iterator[int]:
        """Synchronize the layers in the block, and yield the number of passes this rank lacks.

        Collective over the replica.
        """
        if not self._norms.communicates:
            yield 0
            return
        most_passes = np.array([n_passes])
        self._comm.allreduce(most_passes, "max")
        self._is_in_step = True
        try:
            yield int(most_passes[0]) - n_passes
        finally:
            self._is_in_step = False

    def pass_padding(self, autocast: AbstractContextManager[None]) -> None:
        """Make a forward and a backward pass that change no statistics and no gradients.

        Collective over the replica.
        """
        inputs, targets = (part.to(self._flat.device) for part in self._padding)
        # A synchronized layer records the other ranks' samples, but any other one the padding.
        statistics = [
            (buffer, buffer.clone())
            for layer in self._flat.module.modules()
            if hasattr(layer, "running_mean") and not isinstance(layer, nn.SyncBatchNorm)
            for buffer in layer.buffers(recurse=False)
        ]
        self.loss_weight = 0.0
        with autocast:
            loss_B, _ = per_sample_loss(self._flat.module, self._spec, inputs, targets)
        (0.0 * loss_B.sum()).backward()
        self.loss_weight = 1.0
        for buffer, before in statistics:
            buffer.copy_(before)
