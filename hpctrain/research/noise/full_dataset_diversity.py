"""Measure exact gradient diversity over a dataset, with the samples sharded over the ranks.

A pass costs 4 to 60 times as much as the dataset's ordinary gradient (per_sample_gradients.py). The
command `hpctrain diversity` uses it, as do batch size policies that need the exact value
occasionally. The module stays in its train or eval mode, and random layers count as per-sample
noise. Gradients are measured before weight decay, clipping and compression.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.data.loading.opaque_batch import OpaqueBatch
from hpctrain.data.spec import Samples, Spec
from hpctrain.errors import NonFinite, UsageError
from hpctrain.models.loss import per_sample_loss
from hpctrain.params.flat import FlatModel
from hpctrain.research.noise.gradient_diversity import GradientDiversity, effective_rank, from_sums
from hpctrain.research.noise.per_sample_gradients import PerSample, PerSampleGradients, SampleLoss
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator


def measure_diversity(
    flat: FlatModel,
    spec: Spec,
    samples: Samples,
    comm: Communicator,
    *,
    count: int | None = None,
    seed: int = 0,
    chunk: int | None = None,
    tell: Callable[[], None] = lambda: None,
) -> GradientDiversity:
    """Measure how much the per-sample gradients of a dataset differ, at the current parameters.

    The result holds the gradient diversity Delta_S and the bound B_S on the useful batch size.

    Uses the full dataset, or a random subset with a bias correction. All ranks must have identical
    parameters. The result is identical on all ranks, and up to rounding independent of their
    number. Nothing is overwritten, not even `.grad`. It costs one all-reduce of P + L float64
    numbers, and each rank also holds `chunk` x P numbers. Collective over `comm`.

    Args:
        flat: The model.
        spec: Description of the dataset, which selects the loss.
        samples: The dataset. Its augmentation, if there is any, is that of the first epoch.
        comm: The ranks that share the work.
        count: Number of samples to draw without replacement; None for all.
        seed: Seed for drawing them; identical on all ranks.
        chunk: Number of samples processed at once; None for as many as fit 64 MiB of float32.
        tell: Progress callback, called after each chunk.

    Raises:
        ConfigError: the model has batch normalization, or torch.func cannot vmap it.
        UsageError: `count` is below 2 or exceeds the size of the dataset.
        NonFinite: a gradient is inf or NaN; raised on all ranks.
    """
    chosen = choose_sample_indices(len(samples), count, seed)
    start, end = shard_bounds(len(chosen), comm.rank, comm.size)
    per_sample = PerSample(flat.module, _make_per_sample_loss_fn(spec))
    sizes = per_sample.sizes
    # Both sums are views of one vector, so that one all-reduce carries them.
    sums = torch.zeros(len(sizes) + sum(sizes), dtype=torch.float64)
    sq_L, sum_P = sums.split([len(sizes), sum(sizes)])
    device = flat.params_P.device
    for part in _iter_per_sample_grads(per_sample, samples, chosen[start:end], chunk, device):
        sq_L += part.squares().sum(0).cpu()
        sum_P += part.total().cpu()
        tell()
    comm.allreduce(sums.numpy())
    if not bool(torch.isfinite(sums).all()):
        raise NonFinite(
            "the gradient of a sample is inf or NaN at these parameters, so there is no diversity "
            "to measure. Take an earlier checkpoint, or check the data"
        )
    return from_sums(len(chosen), len(samples), per_sample.names, sizes, sq_L, sum_P)


def measure_effective_rank(
    flat: FlatModel,
    spec: Spec,
    samples: Samples,
    comm: Communicator,
    *,
    count: int,
    seed: int = 0,
    chunk: int | None = None,
) -> float:
    """Measure the effective rank (grad_erank) of the gradients of `count` random samples.

    Arguments and errors are those of `measure_diversity`. The Gram matrix is computed from pairs of
    blocks of `chunk` gradients, so only 2 x `chunk` x P numbers are held, and each gradient is
    recomputed up to count / (2 chunk) times. The module must be deterministic (eval mode), or a
    sample's gradient would differ between those computations. Collective over `comm`.
    """
    chosen = choose_sample_indices(len(samples), count, seed)
    per_sample = PerSample(flat.module, _make_per_sample_loss_fn(spec))
    size = chunk or per_sample.chunk()
    blocks = [slice(start, start + size) for start in range(0, count, size)]
    device = flat.params_P.device

    def block_gradients(block: slice) -> PerSampleGradients:
        (gradients,) = _iter_per_sample_grads(per_sample, samples, chosen[block], size, device)
        return gradients

    gram_MM = torch.zeros(count, count, dtype=torch.float64)
    for first, rows in enumerate(blocks):
        # The block rows are assigned to the ranks round-robin, and the all-reduce below combines
        # the results.
        if first % comm.size != comm.rank:
            continue
        left = block_gradients(rows)
        for columns in blocks[first:]:
            right = left if columns == rows else block_gradients(columns)
            products = left.products(right).cpu()
            gram_MM[rows, columns] = products
            gram_MM[columns, rows] = products.T
    comm.allreduce(gram_MM.numpy())
    return effective_rank(gram_MM)


def choose_sample_indices(population: int, count: int | None, seed: int) -> np.ndarray:
    """Choose the dataset samples on which gradient diversity is measured, the same on all ranks.

    Returns their ascending (m,) int64 indices: `count` random ones, or all if `count` is None.

    Local.

    Raises:
        UsageError: `count` is below 2 or exceeds the size of the dataset.
    """
    size = population if count is None else count
    if not 2 <= size <= population:
        raise UsageError(
            f"cannot measure on {size} samples: gradient diversity needs 2 or more, and the "
            f"training set has {population:,}"
        )
    if size == population:
        return np.arange(population)
    drawn = np.random.default_rng((seed, population)).choice(population, size, replace=False)
    return np.sort(drawn)


def _iter_per_sample_grads(
    per_sample: PerSample,
    samples: Samples,
    indices: np.ndarray,
    chunk: int | None,
    device: torch.device,
) -> Iterator[PerSampleGradients]:
    """Yield the per-sample gradients of the samples at `indices`, one chunk at a time."""

    def read(rows: np.ndarray) -> list[BatchData]:
        return [part.to(device) for part in samples.batch(rows, 0)]

    size = chunk or per_sample.chunk()
    for start in range(0, len(indices), size):
        rows = indices[start : start + size]
        inputs, targets = read(rows)
        if isinstance(inputs, OpaqueBatch) or getattr(samples, "is_opaque", False):
            batches_of_one = map(read, rows.reshape(-1, 1))
            yield per_sample.gradients_in_turn(batches_of_one)
        else:
            yield per_sample.gradients(inputs, targets)


def _make_per_sample_loss_fn(spec: Spec) -> SampleLoss:
    """Return a function that computes each sample's loss for the dataset's task."""

    def loss(module: nn.Module, inputs: BatchData, targets: BatchData) -> Tensor:
        loss_B, _ = per_sample_loss(module, spec, inputs, targets)
        return loss_B

    return loss
