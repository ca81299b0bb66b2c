"""Handwritten digits that come with hpctrain: 1797 images of 8x8 pixels, 10 classes.

Source: E. Alpaydin, C. Kaynak, "Optical recognition of handwritten digits", UCI machine learning
repository, 1998, its test part; `digits.txt` says more, and names the licence.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.array_dataset import ArraySamples
from hpctrain.data.partition import hold_out
from hpctrain.data.shared_memory import Survey, load_once
from hpctrain.data.sources.base import at_most
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Digits

_FILE = Path(__file__).parents[1] / "digits.npz"


@cache  # a program may train several times
def _read() -> tuple[np.ndarray, np.ndarray]:
    """Pixels (1797, 64) from 0 to 16, and labels; uint8. Local."""
    try:
        with open(_FILE, "rb") as file, np.load(file) as arrays:
            return arrays["pixels"], arrays["labels"]
    except Exception as error:  # NumPy, zipfile and zlib have one each
        raise DataError(f"{_FILE}: cannot be read ({error}); install hpctrain again") from None


def load(table: Digits, node: Communicator, seed: int) -> DataSets:
    """Collective over the node. `seed` plays no part."""
    shared = load_once(node, lambda: _survey(table))
    arrays = shared.arrays
    splits = [
        ArraySamples(arrays[f"{split}_images"], arrays[f"{split}_labels"], std_C=(16.0,))
        for split in ("train", "test")
    ]
    spec = Spec("classification", (1, 8, 8), "float32", 10)
    return DataSets(splits[0], splits[1], spec, windows=shared.windows)


def _survey(table: Digits) -> Survey:
    pixels, labels = _read()
    train, test = hold_out(labels, len(labels), table.test_fraction)
    rows = {
        "train": train[: at_most(len(train), table.limit_train)],
        "test": test[: at_most(len(test), table.limit_test)],
    }
    shapes: dict[str, Any] = {}
    for split, chosen in rows.items():
        shapes[f"{split}_images"] = ((len(chosen), 1, 8, 8), np.uint8)
        shapes[f"{split}_labels"] = ((len(chosen),), np.uint8)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        for split, chosen in rows.items():
            arrays[f"{split}_images"][:] = pixels[chosen].reshape(-1, 1, 8, 8)
            arrays[f"{split}_labels"][:] = labels[chosen]
        return {}

    return Survey(shapes, fill)
