"""Random crop and flip of image batches, a pure function of (seed, epoch, sample).

    pad 4 pixels on each side by reflection -> cut a window of the old size at a random place ->
    mirror left-right with probability 1/2

The usual augmentation of CIFAR-10 (He et al., "Deep residual learning for image recognition",
arXiv:1512.03385, section 4.2). Deliberate difference: they pad with zeros after subtracting the
mean, which uint8 storage cannot express; reflection needs no such value.
"""

from __future__ import annotations

import numpy as np

from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds

PAD = 4
"""Pixels by which a crop may shift an image."""


def random_crop_and_flip(
    images_BCHW: np.ndarray, seed: int, epoch: int, samples_B: np.ndarray
) -> np.ndarray:
    """Return contiguous, randomly cropped and horizontally flipped copies of the images.

    Args:
        images_BCHW: more than `PAD` pixels high and wide.
        seed: the run's seed.
        epoch: the current epoch.
        samples_B: each image's index in the dataset, which determines its crop and flip.
    """
    if not len(images_BCHW):
        return images_BCHW
    top_B, left_B, mirrored_B = sample_crop_flip_params(seed, epoch, samples_B)
    height, width = images_BCHW.shape[2:]
    padded = _reflect_pad(images_BCHW)
    windows = np.lib.stride_tricks.sliding_window_view(padded, (height, width), axis=(2, 3))
    cropped = np.ascontiguousarray(windows[np.arange(len(padded)), :, top_B, left_B])
    cropped[mirrored_B] = cropped[mirrored_B, :, :, ::-1]
    return cropped


def sample_crop_flip_params(
    seed: int, epoch: int, samples_B: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Draw the random crop position and horizontal flip of each image, for augmentation.

    Returns the top and left offsets (0 to 2·PAD) and a flip flag per image.
    """
    bits_B = per_sample_seeds(RngPurpose.AUGMENT, seed, epoch, samples_B)
    n_offsets = np.uint64(2 * PAD + 1)
    # Each offset scales a field of 28 random bits, so the bias of the 9 offsets is below 1e-7.
    field_bits = np.uint64(28)
    mask = np.uint64(2**28 - 1)
    top_field_B = bits_B & mask
    left_field_B = (bits_B >> field_bits) & mask
    top_B = (top_field_B * n_offsets) >> field_bits
    left_B = (left_field_B * n_offsets) >> field_bits
    highest_bit_B = bits_B >> np.uint64(63)
    return top_B.astype(np.intp), left_B.astype(np.intp), highest_bit_B.astype(bool)


def _reflect_pad(images_BCHW: np.ndarray) -> np.ndarray:
    """Pad the images by `PAD` pixels on each side, by reflection."""
    count, channels, height, width = images_BCHW.shape
    padded = np.empty((count, channels, height + 2 * PAD, width + 2 * PAD), images_BCHW.dtype)
    padded[:, :, PAD:-PAD, PAD:-PAD] = images_BCHW
    # Mirror at the left, right, top and bottom edge, without repeating the edge itself.
    padded[:, :, PAD:-PAD, :PAD] = images_BCHW[:, :, :, PAD:0:-1]
    padded[:, :, PAD:-PAD, -PAD:] = images_BCHW[:, :, :, -2 : -2 - PAD : -1]
    padded[:, :, :PAD] = padded[:, :, 2 * PAD : PAD : -1]
    padded[:, :, -PAD:] = padded[:, :, -2 - PAD : -2 - 2 * PAD : -1]
    return padded
