"""Loads the bundled handwritten digits dataset: 1797 images of 8x8 pixels in 10 classes.

Source: E. Alpaydin, C. Kaynak, "Optical recognition of handwritten digits", UCI machine learning
repository, 1998, its test part; `digits.txt` says more, and names the license.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Digits

_FILE = Path(__file__).parents[1] / "digits.npz"


@cache  # a program may train several times
def _read_digits() -> tuple[np.ndarray, np.ndarray]:
    """Return the uint8 pixels (1797, 64), from 0 to 16, and the labels of the digits. Local."""
    try:
        with open(_FILE, "rb") as file, np.load(file) as arrays:
            return arrays["pixels"], arrays["labels"]
    except Exception as error:  # NumPy, zipfile and zlib each raise their own type
        raise DataError(f"{_FILE}: cannot be read ({error}); install hpctrain again") from None


def load_digits_dataset(config: Digits, node: Communicator, seed: int) -> DataSets:
    """Load the digits into the node's shared memory; `seed` is unused. Collective over the node."""
    shared = load_into_shared_memory(node, lambda: _plan_digits_arrays(config))
    arrays = shared.arrays
    # Dividing by the largest pixel value, 16, scales the images to the range 0 to 1.
    train = InMemoryArrayDataset(arrays["train_images"], arrays["train_labels"], std_C=(16.0,))
    test = InMemoryArrayDataset(arrays["test_images"], arrays["test_labels"], std_C=(16.0,))
    spec = Spec("classification", (1, 8, 8), "float32", n_outputs=10)
    return DataSets(train, test, spec, windows=shared.windows)


def _plan_digits_arrays(config: Digits) -> ArrayLoadPlan:
    """Split the digits dataset into training and validation images, ready for loading.

    Returns the shapes of the shared-memory arrays to allocate, and a function that fills them.
    """
    pixels, labels = _read_digits()
    train, test = train_test_split(labels, len(labels), config.test_fraction)
    rows = {"train": train[: config.limit_train], "test": test[: config.limit_test]}
    shapes: dict[str, Any] = {}
    for split, indices in rows.items():
        shapes[f"{split}_images"] = ((len(indices), 1, 8, 8), np.uint8)
        shapes[f"{split}_labels"] = ((len(indices),), np.uint8)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        for split, indices in rows.items():
            arrays[f"{split}_images"][:] = pixels[indices].reshape(-1, 1, 8, 8)
            arrays[f"{split}_labels"][:] = labels[indices]
        return {}

    return ArrayLoadPlan(shapes, fill)
