"""Held-out batches on their way to the device that evaluates them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
import torch

from hpctrain.data.device_prefetch import Sent, ToDevice
from hpctrain.data.loader import ahead
from hpctrain.data.nested_batch import Part
from hpctrain.data.spec import Samples, StoredSamples


def held_out(
    samples: Samples, parts: Sequence[np.ndarray], device: torch.device, processes: int
) -> Iterator[tuple[Part, Part]]:
    """Local. A batch for each part, in their order.

    To a GPU they travel as those of the training do: as they are stored, from pinned memory, each
    while the one before is computed.

    Args:
        samples: The held-out ones.
        parts: Their numbers.
        device: Where the batches are wanted.
        processes: That read them, as of `Loader`.
    """
    if device.type != "cuda":
        yield from ahead(partial(samples.batch, epoch=0), parts, processes)
        return
    take, expand = samples.batch, None
    if isinstance(samples, StoredSamples):
        take, expand = samples.stored, samples.expand

    def make(rows: np.ndarray) -> tuple[Part, Part]:
        torch.cuda.set_device(device)  # a thread begins with GPU 0, and pinning looks there
        inputs, targets = take(rows, epoch=0)
        return inputs.pin_memory(), targets.pin_memory()

    way, before = ToDevice(device, expand), None
    for inputs, targets in ahead(make, parts, processes):
        following: Sent = way.send(inputs, targets)
        if before is not None:
            yield before.arrive()
        before = following
    if before is not None:
        yield before.arrive()
