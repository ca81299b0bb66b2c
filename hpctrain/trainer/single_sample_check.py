"""Keeps single samples from batch normalization that could not normalize them.

It fails on one sample behind a dense layer or after global pooling, but not on an image with
several pixels. A run avoids single samples in either case, unless that would enlarge its passes.
Then the first sample passes through the model in evaluation mode, which all ranks do alike.
Training may differ from that pass, so a pass in training mode confirms every refusal. No function
communicates.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

import numpy as np
import torch
from torch import nn

from hpctrain import torch_compat
from hpctrain.batch.config import BatchTable
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.data.spec import DataSets, Samples
from hpctrain.errors import ConfigError
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.loss import per_sample_loss
from hpctrain.params.flat import FlatModel
from hpctrain.state import Counter, State

_LARGEST_AVOIDING_PASS = 3
"""A single sample joins at most two others."""
_TINY_PASS = 8
"""Statistics of at most this many samples are so poor that one step can spoil the model."""


def list_batchnorm_layers(module: nn.Module) -> list[torch_compat.BatchNormBase]:
    """Return all batch normalization layers of a model."""
    return [layer for layer in module.modules() if isinstance(layer, torch_compat.BatchNormBase)]


class SingleSampleCheck:
    """Decides whether a run avoids passes of one sample, and a tiny last batch.

    Args:
        flat: The model.
        data: The run's datasets.
        train: The samples that the run trains on.
        preserve_state: Returns a context that restores the model's buffers and the RNG state.

    Attributes:
        counters: What a checkpoint adds to the state of the sample order.
        tiny_batch: The size up to which the sampler avoids a tiny last batch, or 0.
    """

    def __init__(
        self,
        flat: FlatModel,
        data: DataSets,
        train: Samples,
        preserve_state: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._flat = flat
        self._data = data
        self._train = train
        self._preserve_state = preserve_state
        self._obstacle: ConfigError | None = None
        """Says why the run cannot avoid single samples, although they may fail."""
        self.counters: dict[str, Counter] = {}
        self.tiny_batch = 0

    def configure(
        self,
        sampler: GlobalBatchSampler,
        batch: BatchTable,
        ranks: int,
        stored: dict[str, State] | None,
    ) -> None:
        """Set the sampler's `never_single` and `tiny_batch`.

        `stored` has the scalars of a resumed checkpoint.
        """
        counters = None if stored is None else stored.get("order", State()).counters
        self._flat.train()
        layers = list_batchnorm_layers(self._flat.module)
        at_risk = [layer for layer in layers if layer.training or layer.running_mean is None]
        if at_risk:
            share = batch.batch_global // ranks
            has_room = min(share, batch.micro_for(ranks) or share) >= _LARGEST_AVOIDING_PASS
            sampler.never_single = has_room or self._may_fail(at_risk)

        # A resumed batch may have outgrown `batch_global`, which has passed the check already.
        has_passed = counters is not None and not counters.get("takes_single_samples")
        may_have_grown = batch.adaptive and has_passed
        try:
            _check_micro_batch(sampler, batch)
            if not may_have_grown:
                sampler.check_no_batch_of_one(batch.batch_global)
        except ConfigError as error:
            self._obstacle = error
            sampler.never_single = False
        self.counters = {"takes_single_samples": self._obstacle is not None}

        # A resumed run keeps its batches, also on another number of ranks.
        if counters is not None:
            self.tiny_batch = int(counters.get("tiny_batch") or 0)
        elif at_risk:
            is_synchronized = all(isinstance(layer, nn.SyncBatchNorm) for layer in at_risk)
            self.tiny_batch = _TINY_PASS if is_synchronized else _TINY_PASS * ranks
        if self.tiny_batch:
            self.counters["tiny_batch"] = sampler.tiny_batch = self.tiny_batch

    def check_unavoidable_samples(self) -> None:
        """Raise ConfigError on all ranks if some would get a single sample that really fails."""
        if self._obstacle and self._fails(training=True):
            raise self._obstacle

    def fails_in_evaluation(self) -> bool:
        """Return True if a layer without running statistics rejects one validation sample."""
        layers = list_batchnorm_layers(self._flat.module)
        return any(layer.running_mean is None for layer in layers) and self._fails(training=False)

    def _may_fail(self, layers: list[torch_compat.BatchNormBase]) -> bool:
        """Return False if evaluation gives each of these layers several values per sample."""
        has_extent: dict[nn.Module, bool] = {}

        def observe(layer: nn.Module, args: tuple[torch.Tensor, ...]) -> None:
            has_extent[layer] = any(math.prod(x.shape[2:]) > 1 for x in args)
            if not has_extent[layer]:
                raise StopIteration  # the answer is known, and the loss may need more samples

        with ExitStack() as hooks:
            for layer in layers:
                hooks.enter_context(layer.register_forward_pre_hook(observe))
            self._pass_first_sample(self._train, training=False)
        # Evaluation may not reach a layer, as in an auxiliary head.
        return not all(has_extent.get(layer, False) for layer in layers)

    def _fails(self, *, training: bool) -> bool:
        """Return True if batch normalization rejects the first sample."""
        samples = self._train if training else self._data.test
        error = self._pass_first_sample(samples, training=training)
        return torch_compat.SINGLE_SAMPLE_ERROR in error

    @torch.no_grad()
    def _pass_first_sample(self, samples: Samples, *, training: bool) -> str:
        """Compute the first sample's loss, and return the text of its error, if any."""
        # A model that was compiled for a batch of one would be slower for all other batches.
        with self._preserve_state(), force_eager_mode():
            if not training:
                self._flat.module.eval()
            try:
                first = samples.batch(np.arange(1), epoch=0)
                inputs, targets = (part.to(self._flat.device) for part in first)
                per_sample_loss(self._flat.module, self._data.spec, inputs, targets)
            except Exception as error:  # noqa: BLE001 - another error recurs in the first step
                return str(error)
        return ""


def _check_micro_batch(sampler: GlobalBatchSampler, batch: BatchTable) -> None:
    if sampler.never_single and batch.micro_batch == 1:
        raise ConfigError(
            "batch.micro_batch = 1 takes every sample by itself, and batch normalization cannot "
            "normalize that: set it to 3 or more, or choose another normalization"
        )
