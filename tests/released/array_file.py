"""Writes the HDF5 file on which release 0.7.0 began the run `0.7.0/arrays`."""

from __future__ import annotations

from pathlib import Path

import numpy as np


def write_array_file(folder: Path) -> None:
    """Write `fields.h5`, whose inputs carry a `scale_factor` that the release ignored."""
    import h5py

    inputs_ND = (np.arange(120 * 6).reshape(120, 6) ** 2 % 127 - 63) / 64
    with h5py.File(folder / "fields.h5", "w", libver="earliest") as file:
        file["x"] = inputs_ND.astype("<f4")
        file["x"].attrs["scale_factor"] = 0.25
        file["y"] = (inputs_ND[:, :2] - inputs_ND[:, 2:4] + 3).astype("<f4")
