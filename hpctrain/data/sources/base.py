"""What several sources have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.array_dataset import moments
from hpctrain.data.augment import PAD
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.config import Images


def at_most(count: int, limit: int | None) -> int:
    """`count`, or the limit if that is smaller. Local."""
    return count if limit is None else min(count, limit)


def check_images(table: Images, channels: int, height: int, width: int) -> None:
    """Compare the keys with the images found. Local.

    Raises:
        ConfigError: they do not fit.
    """
    if table.mean and len(table.mean) != channels:
        raise ConfigError(
            f"data.mean and data.std have {len(table.mean)} entries; the images have {channels} "
            "channel(s). Give one value per channel, or none."
        )
    if table.augment == "crop-flip" and min(height, width) <= PAD:
        raise ConfigError(
            f'data.augment = "crop-flip" shifts by {PAD} pixels; the images have '
            f'{height}x{width}. Use "none".'
        )


def scale(table: Images, images: np.ndarray) -> dict[str, list[float]]:
    """Facts for normalisation in stored units (0 to 255), from keys or images. Local."""
    if table.mean:
        return {"mean": [255 * m for m in table.mean], "std": [255 * s for s in table.std]}
    mean, std = moments(images)
    return {"mean": mean, "std": std}


def scale_as_keys(table: Images, mean: list[float], std: list[float]) -> dict[str, list[float]]:
    """`mean` and `std` of `scale` as keys, where these are not given. Local."""
    found = {"mean": [m / 255 for m in mean], "std": [s / 255 for s in std]}
    return {} if table.mean else found
