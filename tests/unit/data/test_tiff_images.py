"""No page, band or color depth of a TIFF file is lost without a message."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from hpctrain.data import ImageFolder
from hpctrain.data.sources.image_folder import make_image_batch_reader
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from tests.support import data_files

tifffile = pytest.importorskip("tifffile")
BANDS = np.random.default_rng(0).integers(0, 256, (8, 8, 13), np.uint8)
RGB = BANDS[..., :3]


def load_copies(file: Path) -> DataSets:
    for number in range(20):
        copy = file.parent / f"train/{number % 2}/{number}.tif"
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(file.read_bytes())
    return data_files.load(ImageFolder(train=str(file.parent / "train"), side=8, workers=0))


def write(folder: Path, pixels: np.ndarray, photometric: str = "rgb", **tags: Any) -> Path:
    tifffile.imwrite(folder / "image.tif", pixels, photometric=photometric, **tags)
    return folder / "image.tif"


@pytest.mark.parametrize(
    ("pixels", "tags", "cause"),
    [
        (RGB.T, {"photometric": "minisblack"}, "several pages"),
        (RGB.T, {"photometric": "minisblack", "bigtiff": True}, "several pages"),
        (BANDS[..., :4], {"extrasamples": [0]}, "4 bands"),
        (BANDS[..., :4], {}, "alpha band"),
        (RGB.astype("u2"), {"byteorder": ">"}, "16 bits"),
    ],
)
def test_a_lossy_conversion_gets_one_warning_and_loading_continues(
    pixels, tags, cause, tmp_path, caplog
):
    data = load_copies(write(tmp_path, pixels, **tags))
    data.train.batch(np.arange(4), 0)
    (warning,) = data.warnings
    assert cause in warning
    assert "Scientific data" in warning
    assert not caplog.text


def test_thirteen_bands_are_refused_at_the_start_with_the_recipe(tmp_path):
    with pytest.raises(DataError, match=r"has 13 bands.*Scientific data"):
        load_copies(write(tmp_path, BANDS, "minisblack", planarconfig="contig"))


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "RGB", "RGBA", "CMYK", "I;16"])
def test_a_picture_with_a_thumbnail_gets_no_warning(mode, tmp_path):
    file = tmp_path / "image.tif"
    Image.new(mode, (8, 8)).save(file, save_all=True, append_images=[Image.new(mode, (4, 4))])
    assert not load_copies(file).warnings


def test_a_multipage_tiff_missed_at_startup_is_reported_once_when_read(tmp_path, caplog):
    file = str(write(tmp_path, RGB.T, "minisblack"))
    make_image_batch_reader(8, "none", 0)(([file, file], True), [0, 1], 0)
    assert caplog.text.count("several pages") == 1
