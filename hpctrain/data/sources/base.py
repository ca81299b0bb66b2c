"""Helpers shared by the dataset readers: sample limits and image normalization."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.array_dataset import InMemoryArrayDataset, compute_channel_mean_std
from hpctrain.data.augment import PAD
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.config import Images
    from hpctrain.data.shared_memory import NodeSharedArrays


def cap_sample_count(count: int, limit: int | None) -> int:
    """Return `count` capped at `limit`; a limit of None means no cap."""
    return count if limit is None else min(count, limit)


def check_image_config(config: Images, channels: int, height: int, width: int) -> None:
    """Check that the normalization and augmentation settings match the image shape.

    Raises:
        ConfigError: They do not.
    """
    if config.mean and len(config.mean) != channels:
        raise ConfigError(
            f"data.mean and data.std have {len(config.mean)} entries; the images have {channels} "
            "channel(s). Give one value per channel, or none."
        )
    if config.augment == "crop-flip" and min(height, width) <= PAD:
        raise ConfigError(
            f'data.augment = "crop-flip" shifts by {PAD} pixels; the images have '
            f'{height}x{width}. Use "none".'
        )


def image_normalization_stats(config: Images, images: np.ndarray) -> dict[str, list[float]]:
    """Return the per-channel mean and std (0 to 255), from the config or the images."""
    if config.mean:
        return {"mean": [255 * m for m in config.mean], "std": [255 * s for s in config.std]}
    mean, std = compute_channel_mean_std(images)
    return {"mean": mean, "std": std}


def build_image_datasets(
    config: Images, shared: NodeSharedArrays, n_classes: int, seed: int
) -> DataSets:
    """Wrap image and label arrays in shared memory as training and validation sets."""
    arrays = shared.arrays
    mean = tuple(shared.metadata["mean"])
    std = tuple(shared.metadata["std"])
    augment_seed = seed if config.augment == "crop-flip" else None
    images = arrays["train_images"]
    labels = arrays["train_labels"]
    train = InMemoryArrayDataset(images, labels, mean, std, augment_seed)
    test = InMemoryArrayDataset(arrays["test_images"], arrays["test_labels"], mean, std)
    spec = Spec("classification", train.inputs.shape[1:], "float32", n_classes)
    stats = {"mean": [m / 255 for m in mean], "std": [s / 255 for s in std]}
    return DataSets(train, test, spec, found={} if config.mean else stats, windows=shared.windows)
