"""The recipes of the guide "Scientific data" learn."""

from __future__ import annotations

import sys
import tarfile
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from tests.support.array_files import train, write_hdf5

RECIPES = Path(__file__).resolve().parents[3] / "docs/examples/recipes.py"
VALUES = np.random.default_rng(0).standard_normal((60, 3))

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def recipes(monkeypatch):
    module = ModuleType("recipes")
    exec(RECIPES.read_text(), vars(module))
    monkeypatch.setitem(sys.modules, "recipes", module)


def test_the_trajectories_recipe_learns_the_next_state():
    write_hdf5("a.h5", u=np.stack([VALUES, -VALUES, VALUES], axis=1))
    data = {"kind": "recipes:Trajectories", "args": {"file": "a.h5"}}
    assert train(data, steps=100).results["rmse"] < 0.1


def test_tar_shards_give_the_samples_of_all_archives(monkeypatch, request):
    for number, row in enumerate(VALUES):
        np.savez(f"{number}.npz", x=row, y=row.sum())
        with tarfile.open(f"{number % 2}.tar", "a") as shard:
            shard.add(f"{number}.npz")

    def open_until_the_end(name):
        shard = tarfile.TarFile(name)
        request.addfinalizer(shard.close)
        return shard

    monkeypatch.setattr(tarfile, "open", open_until_the_end)
    assert len(sys.modules["recipes"].TarShards("*.tar")) == len(VALUES)
    data = {"kind": "recipes:TarShards", "args": {"pattern": "*.tar"}}
    assert train(data, steps=100).results["rmse"] < 0.1


@pytest.mark.parametrize(("band_axis", "layout"), [(0, None), (-1, "contig")])
def test_the_bands_recipe_reads_all_13_bands_of_a_tiff(band_axis, layout):
    import tifffile

    for number in range(40):
        bands = np.zeros((13, 2, 2), "u2")
        bands[-1] = 60_000 * (number % 2)
        path = Path(f"scenes/{number % 2}/{number}.tif")
        path.parent.mkdir(parents=True, exist_ok=True)
        stored = np.moveaxis(bands, 0, band_axis)
        tifffile.imwrite(path, stored, photometric="minisblack", planarconfig=layout)
    data = {"kind": "recipes:Bands", "args": {"folder": "scenes", "band_axis": band_axis}}
    assert train(data, steps=50).results["loss"] < 0.3


def test_the_multi_label_recipe_learns():
    write_hdf5("a.h5", x=VALUES, y=VALUES > 0)
    data = {"inputs": "a.h5:x", "targets": "a.h5:y", "task": "own"}
    model = {"kind": "recipes:MultiLabel", "args": {"labels": 3}}
    assert train(data, model, steps=100).results["loss"] < 1  # guessing gives 2.08
