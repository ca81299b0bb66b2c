"""Loads validation batches and prefetches them to the evaluating device."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
import torch

from hpctrain.data.loading.device_prefetch import AsyncGpuCopier, GpuCopy
from hpctrain.data.loading.loader import map_with_prefetch
from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.data.spec import CompactDataset, Samples


def iter_eval_batches(
    samples: Samples, parts: Sequence[np.ndarray], device: torch.device, processes: int
) -> Iterator[tuple[BatchData, BatchData]]:
    """Yield one validation batch (inputs, targets) for each index array, in order.

    As in training, batches are copied to a GPU in their compact stored form, from pinned memory,
    each while the previous one is being evaluated.

    Args:
        samples: The validation set.
        parts: The sample indices of each batch.
        device: The device on which the batches are needed.
        processes: Number of data workers, as for `PrefetchingLoader`.
    """
    if device.type != "cuda":
        yield from map_with_prefetch(partial(samples.batch, epoch=0), parts, processes)
        return
    read = samples.batch
    expand = None
    if isinstance(samples, CompactDataset):
        read = samples.read_raw_batch
        expand = samples.to_model_inputs

    def read_pinned(rows: np.ndarray) -> tuple[BatchData, BatchData]:
        # A new thread defaults to GPU 0, where pinning memory would create a CUDA context.
        torch.cuda.set_device(device)
        inputs, targets = read(rows, epoch=0)
        return inputs.pin_memory(), targets.pin_memory()

    copier = AsyncGpuCopier(device, expand)
    pending = None
    for inputs, targets in map_with_prefetch(read_pinned, parts, processes):
        following: GpuCopy = copier.start_copy_to_gpu(inputs, targets)
        if pending is not None:
            yield pending.wait()
        pending = following
    if pending is not None:
        yield pending.wait()
