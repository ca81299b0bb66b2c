"""An in-memory dataset backed by NumPy arrays, converted to tensors one batch at a time."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.augment import random_crop_and_flip

if TYPE_CHECKING:
    import torch
    from torch import Tensor

_CHUNK_ROWS = 64


@dataclass(frozen=True)
class InMemoryArrayDataset:
    """A dataset whose samples are the rows of two in-memory NumPy arrays, inputs and targets.

    It implements the `Samples` protocol, so it returns whole batches by sample index.

    Args:
        inputs: (n, *input_shape) uint8 or float32.
        targets: (n,) uint8 or int64 classes, or (n, outputs) float32 values.
        mean_C, std_C: For uint8 inputs: mean and standard deviation in stored units, per channel
            or one for all. A batch holds (stored - mean) / std in float32.
        augment_seed: Seed of the random crop and flip; None disables augmentation.
    """

    inputs: np.ndarray
    targets: np.ndarray
    mean_C: tuple[float, ...] = (0.0,)
    std_C: tuple[float, ...] = (1.0,)
    augment_seed: int | None = None

    def __len__(self) -> int:
        return len(self.inputs)

    @property
    def nbytes(self) -> int:
        """Memory used by the input and target arrays, in bytes."""
        return self.inputs.nbytes + self.targets.nbytes

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        inputs, targets = self.read_raw_batch(indices, epoch)
        return self.to_model_inputs(inputs), targets

    def read_raw_batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        import torch  # not at the top: `hpctrain check` must run without torch

        inputs = self.inputs.take(indices, axis=0)
        if self.augment_seed is not None:
            inputs = random_crop_and_flip(inputs, self.augment_seed, epoch, indices)
        targets = self.targets.take(indices, axis=0)
        dtype = np.float32 if targets.dtype.kind == "f" else np.int64
        return torch.from_numpy(inputs), torch.from_numpy(targets.astype(dtype, copy=False))

    def to_model_inputs(self, inputs: Tensor) -> Tensor:
        return normalize_images(inputs, self.mean_C, self.std_C)

    def labels(self) -> np.ndarray | None:
        return None if self.targets.dtype.kind == "f" else self.targets


def normalize_images(inputs: Tensor, mean_C: tuple[float, ...], std_C: tuple[float, ...]) -> Tensor:
    """Convert uint8 images to float32 as (x - mean) / std; pass other dtypes through."""
    import torch

    if inputs.dtype != torch.uint8:
        return inputs
    # Subtract and multiply as separate operations, never fused, so that rounding is identical on
    # every rank and for every batch size.
    mean, scale = _channel_mean_and_scale(mean_C, std_C, inputs.dim(), inputs.device)
    return inputs.to(torch.float32).sub_(mean).mul_(scale)


@lru_cache(maxsize=16)
def _channel_mean_and_scale(
    mean_C: tuple[float, ...], std_C: tuple[float, ...], dimensions: int, device: torch.device
) -> tuple[Tensor, Tensor]:
    """Return the per-channel mean and 1 / std as tensors on `device`.

    They are cached because copying them to a GPU blocks the host.
    """
    import torch

    shape = [-1] + [1] * (dimensions - 2)  # (C, 1, 1) for images (B, C, H, W)
    mean = torch.tensor(mean_C, dtype=torch.float32).view(shape)
    scale = (1.0 / torch.tensor(std_C, dtype=torch.float64)).float().view(shape)
    return mean.to(device), scale.to(device)


def compute_channel_mean_std(images_NC: np.ndarray) -> tuple[list[float], list[float]]:
    """Return the per-channel mean and standard deviation of uint8 images (N, C, ...).

    The sums are of integers in float64, so they are exact, and independent of order, up to 1e11
    pixels. A constant channel gets a standard deviation of 1.
    """
    channels = images_NC.shape[1]
    sums_C = np.zeros(channels)
    squares_C = np.zeros(channels)
    for start in range(0, len(images_NC), _CHUNK_ROWS):
        rows = images_NC[start : start + _CHUNK_ROWS].astype(np.float64)
        rows = rows.reshape(len(rows), channels, -1)
        sums_C += rows.sum(axis=(0, 2))
        # einsum avoids BLAS, whose threads would compete for the cores.
        squares_C += np.einsum("ncp,ncp->c", rows, rows)
    count = images_NC.size / channels
    mean_C = sums_C / count
    std_C = np.sqrt(np.maximum(squares_C / count - mean_C**2, 0.0))
    return mean_C.tolist(), np.where(std_C > 0, std_C, 1.0).tolist()
