"""Loads image files stored in one folder per class, like torchvision's ImageFolder."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.data.array_dataset import normalize_images
from hpctrain.data.file_io import walk_following_links
from hpctrain.data.loading.worker_processes import BatchReader, DataWorkerPool
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.required_files import find_required_files
from hpctrain.data.sources.base import cap_sample_count, check_image_config
from hpctrain.data.spec import SAME_SPLIT_HINT, DataSets, Spec
from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds
from hpctrain.errors import BackendError, DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.data.config import ImageFolder

_log = logging.getLogger(__name__)
_Box = tuple[float, float, float, float]
"""A crop as (left, top, right, bottom), in pixels."""
_Request = tuple[Sequence[str], bool]
"""The image paths of a batch, and whether they are training images."""

IMAGE_SUFFIXES = (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".ppm", ".tif", ".tiff", ".webp")
RARE_IMAGE_SUFFIXES = (".jfif", ".jpe", ".avif", ".pgm", ".jp2")
"""Suffixes that only `predict` reads. In training, they would add samples to a resumed run."""
_SYSTEM_FOLDERS = {"@eaDir", "#recycle", "@Recycle", "$RECYCLE.BIN"}
"""Folders with thumbnails or deleted files."""
_TRAIN_NAMES = {"train", "training"}
_TEST_NAMES = {"val", "valid", "validation", "dev", "eval", "test", "testing"}
"""Folder names that usually denote a validation or test split."""
_MAX_WARNINGS = 10
_TIFF_SUFFIXES = (".tif", ".tiff")
_CHECKED_TIFFS = 16
_CHECKED_PAGES = 16
_THUMBNAIL_OR_MASK = 0b101
"""The bits of the TIFF tag NewSubfileType that mark a page as a thumbnail or a mask."""
_COLOR_BANDS = {0: 1, 1: 1, 3: 1, 5: 4}
"""The number of color bands by the TIFF tag PhotometricInterpretation.

The entries are for gray, palette and CMYK images. All other images have 3 bands.
"""
_TIFF_RECIPE = (
    'To keep all values, use the recipe for multi-band TIFF in the guide "Scientific data"'
)
_DEFAULT_WORKERS = 2
_RESIZE_RATIO = 256 / 224
"""Ratio of the resized shorter side to the output size, for a center crop."""
# A random crop's range of area fractions, its range of aspect ratios, and the attempts to fit it.
_AREA = (0.08, 1.0)
_ASPECT = (3 / 4, 4 / 3)
_TRIES = 10
_MEAN = (0.485, 0.456, 0.406)
_STD = (0.229, 0.224, 0.225)
"""ImageNet's channel statistics on the scale 0 to 1, which pretrained models expect."""


def load_image_folder(config: ImageFolder, node: Communicator, seed: int) -> DataSets:
    """Open a dataset of image files with one folder per class, and start the loader processes.

    The files are listed and divided into a training and a validation set.

    Collective over the node; its first rank scans the folders.

    Raises:
        DataError: a folder is missing, or has no images or too few; or the two have other
            classes.
        BackendError: Pillow is not installed.
    """
    try:
        import PIL  # noqa: F401
    except ImportError:
        raise BackendError('data.kind = "images" needs Pillow: pip install pillow') from None
    check_image_config(config, channels=3, height=config.side, width=config.side)
    scan = _FolderScan(**run_on_rank_zero(node, lambda: vars(_scan_class_folders(config))))
    files: dict[str, list[str]] = {}
    labels_N: dict[str, np.ndarray] = {}
    for folder, by_class in scan.files.items():
        files[folder] = list(chain.from_iterable(by_class))
        class_sizes = [len(class_files) for class_files in by_class]
        labels_N[folder] = np.repeat(np.arange(len(by_class)), class_sizes)
    if not files["test"]:
        remedy = "name a folder with data.test"
        n_images = len(files["train"])
        train, test = train_test_split(labels_N["train"], n_images, config.test_fraction, remedy)
        # The (folder, rows) of each split. Both splits come from the training folder here.
        selection = [("train", train), ("train", test)]
    else:
        selection = [(folder, np.arange(len(files[folder]))) for folder in ("train", "test")]
    has_warned = any(_TIFF_RECIPE in warning for warning in scan.warnings)
    args = (config.side, config.augment, seed, has_warned, config.exif_orientation)
    n_procs = _DEFAULT_WORKERS if config.workers is None else config.workers
    workers = None
    if n_procs:
        workers = DataWorkerPool(n_procs, make_image_batch_reader, args, seed, config.kind)
    read = make_image_batch_reader(*args)
    limits = (config.limit_train, config.limit_test)
    mean, std = channel_statistics(config)
    splits = []
    for (folder, rows), limit, trains in zip(selection, limits, (True, False), strict=True):
        count = cap_sample_count(len(rows), limit)
        # Rows are sorted by class, so take evenly spaced ones.
        rows = rows[np.arange(count) * len(rows) // count]
        paths = files[folder]
        labels = labels_N[folder][rows]
        splits.append(
            ImageFileDataset(paths, rows, labels, trains, read, workers, mean, std, set())
        )
    return DataSets(
        splits[0],
        splits[1],
        Spec("classification", (3, config.side, config.side), "float32", len(scan.classes)),
        windows=[workers] if workers else [],
        processes=n_procs,
        found={"every_folder": scan.needs_every_folder},
        classes=scan.classes,
        class_error=scan.class_error,
        warnings=scan.warnings,
        hint=SAME_SPLIT_HINT if config.test and _test_folder_is_train_folder(config) else "",
        unreadable=splits[0].unreadable,
    )


def channel_statistics(config: ImageFolder) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation of each channel, from 0 to 255. Local, pure."""
    mean = tuple(255 * value for value in config.mean or _MEAN)
    return mean, tuple(255 * value for value in config.std or _STD)


def make_hf_image_processor(config: ImageFolder) -> Any:
    """Return an image processor of transformers that prepares images as validation does. Local."""
    transformers = import_module("transformers")
    # BiT's image processor resizes, center-crops and normalizes, which suits any model. Prefer its
    # PIL variant: where that exists, `BitImageProcessor` needs torchvision.
    make = getattr(transformers, "BitImageProcessorPil", None) or transformers.BitImageProcessor
    # The processor crops whole pixels, so the crop is centered only if both margins are equal.
    margin = round(config.side * (_RESIZE_RATIO - 1) / 2)
    return make(
        size={"shortest_edge": config.side + 2 * margin},
        crop_size=config.side,
        resample=import_module("PIL.Image").Resampling.BILINEAR,
        image_mean=config.mean or _MEAN,
        image_std=config.std or _STD,
    )


def _test_folder_is_train_folder(config: ImageFolder) -> bool:
    folders = find_required_files(config)
    return folders["train"].resolve() == folders["test"].resolve()


@dataclass(frozen=True)
class _FolderScan:
    """The classes and image files that a node's first rank found, broadcast as JSON."""

    classes: list[str]
    files: dict[str, list[list[str]]]
    """The files of each class, for the folders "train" and "test"."""
    class_error: str
    needs_every_folder: bool
    """True if `data.every_folder` is set and changes the result."""
    warnings: list[str]


def _scan_class_folders(config: ImageFolder) -> _FolderScan:
    """Scan the training and validation folders for classes and image files."""
    folders = find_required_files(config)
    folder = folders["train"]
    train, warnings = _list_images(folder, config.every_folder)
    classes = list(train)
    test: dict[str, list[str]] = {}
    if config.test:
        test, test_warnings = _list_images(folders["test"], config.every_folder)
        warnings += test_warnings
        if unknown := [name for name in test if name not in train]:
            raise DataError(
                f"{folders['test']}: has classes that {folder} does not have: "
                f"{', '.join(unknown[:5])}"
            )
    test_files = [test.get(name, []) for name in classes] if test else []
    files = {"train": list(train.values()), "test": test_files}
    warnings += _check_tiff_sample(list(chain(*train.values(), *test.values())))
    needs_every_folder = config.every_folder and any(
        _list_images(path, every=True)[0] != _list_images(path, every=False)[0]
        for path in folders.values()
    )
    class_error = _diagnose_class_folders(folder, classes)
    return _FolderScan(classes, files, class_error, needs_every_folder, warnings)


def _check_tiff_sample(files: Sequence[str]) -> list[str]:
    """Return a warning if one of a few evenly spaced TIFF files loses values as 8-bit RGB.

    Raises:
        DataError: There are only TIFF files, and the layout of each checked one is unreadable.
    """
    from PIL import Image

    tiffs = [file for file in files if file.lower().endswith(_TIFF_SUFFIXES)]
    sample = tiffs[:: len(tiffs) // _CHECKED_TIFFS + 1]
    warnings = []
    is_readable = len(tiffs) < len(files)  # files of other formats count as readable
    for file in sample:
        loss = _describe_tiff_loss(file)
        # A damaged file is ignored here, and reported when its batch is read.
        with suppress(Exception), Image.open(file) as image:
            is_readable = True
            # TIFF writers declare a fourth band as alpha by default, even if it holds measurements.
            # Real alpha is mostly 0 or 255, both of which are 0 modulo 255. A median above 0
            # therefore suggests measurements.
            if "A" in image.getbands() and np.median(np.asarray(image.getchannel("A")) % 255):
                loss = "has an alpha band that seems to hold measurements, but alpha is not read"
        if loss:
            warnings.append(f"{file}: {loss}. {_TIFF_RECIPE}")
    if not is_readable and len(warnings) == len(sample):
        raise DataError(warnings[0])
    return warnings[:1]


def _describe_tiff_loss(file: str) -> str:
    """Describe the pages, bands or bits that a TIFF file loses as 8-bit RGB; "" if none."""
    from PIL.TiffImagePlugin import ImageFileDirectory_v2

    if not file.lower().endswith(_TIFF_SUFFIXES):
        return ""
    pages: list[dict[str, Any]] = []
    with suppress(Exception), open(file, "rb") as stream:  # decoding reports a damaged file
        header = stream.read(16)
        is_big_tiff = header.startswith(b"II+")
        directory = ImageFileDirectory_v2(header if is_big_tiff else header[:8])
        while directory.next and len(pages) < _CHECKED_PAGES:
            stream.seek(directory.next)
            directory.load(stream)
            pages.append(directory.named())
    if not pages:
        return ""
    first = pages[0]
    for page in pages[1:]:
        is_full_size = page.get("ImageWidth", 0) >= first.get("ImageWidth", 1)
        if is_full_size and not page.get("NewSubfileType", 0) & _THUMBNAIL_OR_MASK:
            return "has several pages, but only the first page can be read"
    n_bands = first.get("SamplesPerPixel", 1)
    n_colors = _COLOR_BANDS.get(first.get("PhotometricInterpretation", 0), 3)
    n_alpha_bands = 1 if any(first.get("ExtraSamples", ())) else 0
    if n_bands > n_colors + n_alpha_bands:
        return f"has {n_bands} bands, but only those of a gray or color picture can be read"
    bits = max(first.get("BitsPerSample", [1]))
    if n_colors > 1 and bits > 8:
        return f"has {bits} bits per color, but only 8 bits can be read"
    return ""


def _list_images(folder: Path, every: bool) -> tuple[dict[str, list[str]], list[str]]:
    """Return each class folder's sorted image files, and warnings about skipped files."""
    _, subfolders, _ = next(walk_following_links(folder))
    names = sorted(subfolders)
    if not names:
        raise DataError(f"{folder}: has no folders; it must hold one for each class")
    by_class: dict[str, list[str]] = {}
    skipped: list[str] = []
    class_names = names if every else drop_hidden_names(names)
    for name in class_names:
        files = by_class.setdefault(name, [])
        for parent, folders, entries in walk_following_links(folder / name):
            folders[:] = sorted(folders if every else drop_hidden_names(folders))
            images = sorted(file for file in entries if file.lower().endswith(IMAGE_SUFFIXES))
            images = images if every else drop_hidden_names(images)
            files += [os.path.join(parent, file) for file in images]
            rare = [file for file in entries if file.lower().endswith(RARE_IMAGE_SUFFIXES)]
            skipped += [os.path.join(name, file) for file in sorted(drop_hidden_names(rare))]
    if not any(by_class.values()):
        raise DataError(
            f"{folder}: no images in its folders; known suffixes are {', '.join(IMAGE_SUFFIXES)}"
        )
    warnings = [describe_skipped_files(folder, skipped, IMAGE_SUFFIXES)] if skipped else []
    return {name: files for name, files in by_class.items() if files or every}, warnings


def describe_skipped_files(folder: Path, names: Sequence[str], suffixes: Sequence[str]) -> str:
    """Return a warning that names the files of a folder that are not read as images. Local."""
    listed = ", ".join(names[:_MAX_WARNINGS])
    if len(names) > _MAX_WARNINGS:
        listed += " and more"
    return (
        f"{folder}: {len(names):,} file(s) are skipped: {listed}. Only {', '.join(suffixes)} are "
        "read; convert other images to one of these"
    )


def drop_hidden_names(names: Sequence[str]) -> list[str]:
    """Remove hidden names and the system folders of file managers and NAS devices. Local."""
    return [name for name in names if not name.startswith(".") and name not in _SYSTEM_FOLDERS]


def _diagnose_class_folders(folder: Path, classes: Sequence[str]) -> str:
    """Return an error message if an image dataset's class folders look like a mistake, else "".

    That is so if they have names such as "train" and "test", or if there is only one.
    """
    kinds = {"train": _TRAIN_NAMES, "test": _TEST_NAMES}
    parts = {key: [n for n in classes if n.lower() in names] for key, names in kinds.items()}
    named = [f'data.{key} name its folder "{hits[0]}"' for key, hits in parts.items() if hits]
    has_both_splits = parts["train"] and parts["test"]
    has_only_splits = len(parts["train"]) + len(parts["test"]) == len(classes)
    if has_both_splits or has_only_splits:
        return (
            f"{folder} holds the parts of a dataset ({', '.join(chain(*parts.values()))}), which "
            f"would be taken for classes. Let {' and '.join(named)}"
        )
    if len(classes) == 1:
        return (
            f'{folder} has images of one class only, "{classes[0]}", so there is nothing to tell '
            "apart. data.train names the folder that holds a folder for each class"
        )
    return ""


@dataclass(frozen=True)
class ImageFileDataset:
    """A training or validation set of image files, which are decoded when a batch is read.

    It implements the `CompactDataset` protocol, except that a validation batch lacks the images
    that cannot be decoded.
    """

    files: Sequence[str]
    """All image paths of the folder. A worker receives only the paths of its batch."""
    rows: np.ndarray
    """Indices into `files` of this split's images."""
    labels_N: np.ndarray
    is_train: bool
    read: BatchReader
    workers: DataWorkerPool | None
    mean_C: tuple[float, ...]
    std_C: tuple[float, ...]
    unreadable: set[str]
    """Files that this rank could not read so far."""

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """Memory used by the dataset in bytes; always 0, because the images stay on disk."""
        return 0

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        inputs, targets = self.read_raw_batch(indices, epoch)
        return self.to_model_inputs(inputs), targets

    def read_raw_batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        if not self.is_train:
            return self._read_readable_images(indices)
        rows = self.rows[indices].tolist()
        chosen = [self._skip_corrupt_image(int(index)) for index in indices]
        while True:
            request = ([self.files[self.rows[index]] for index in chosen], True)
            read = self.workers.read_batch if self.workers else self.read
            images, damaged = read(request, rows, epoch)
            if not damaged:
                return images, torch.from_numpy(self.labels_N[indices])
            for slot, reason in damaged.items():
                text = f"{reason}; the next image of its class stands in for it"
                self._report(request[0][slot], text)
                chosen[slot] = self._skip_corrupt_image(int(indices[slot]), reason)

    def _read_readable_images(self, indices: np.ndarray) -> tuple[Tensor, Tensor]:
        """Read a validation batch without its corrupt images, since a substitute counts twice."""
        rows = self.rows[indices].tolist()
        files = [self.files[row] for row in rows]
        read = self.workers.read_batch if self.workers else self.read
        images, damaged = read((files, False), rows, 0)
        labels = torch.from_numpy(self.labels_N[indices])
        if not damaged:
            return images, labels
        for slot, reason in damaged.items():
            if files[slot] not in self.unreadable:
                self._report(files[slot], f"{reason}; validation leaves it out")
        kept = [slot for slot in range(len(rows)) if slot not in damaged]
        return images[kept], labels[kept]

    def _report(self, file: str, text: str) -> None:
        self.unreadable.add(file)
        log = _log.warning if len(self.unreadable) <= _MAX_WARNINGS else _log.info
        log("%s: %s", file, text)

    def _skip_corrupt_image(self, index: int, reason: str = "cannot be read as an image") -> int:
        """Return `index`, or the next image of its class if this one is known to be corrupt.

        All ranks and launches thus choose the same substitute, whatever they have read before.
        """
        if self.files[self.rows[index]] not in self.unreadable:
            return index
        same_class = np.flatnonzero(self.labels_N == self.labels_N[index])
        # Go through the class from this image on, and wrap around at its end.
        for other in np.roll(same_class, -np.searchsorted(same_class, index)).tolist():
            if self.files[self.rows[other]] not in self.unreadable:
                return int(other)
        raise DataError(
            f"{self.files[self.rows[index]]}: {reason}, and no other image of its class can be "
            "read. Put a good one in its place, under its name: the run can then resume"
        )

    def to_model_inputs(self, inputs: Tensor) -> Tensor:
        return normalize_images(inputs, self.mean_C, self.std_C)

    def labels(self) -> np.ndarray | None:
        return self.labels_N


def make_image_batch_reader(
    side: int, augment: str, seed: int, has_warned: bool = False, exif_orientation: bool = True
) -> BatchReader:
    """Return a function that decodes, crops and resizes a batch of image files. Local.

    It maps ((paths, is_train), indices, epoch) to a (B, 3, side, side) uint8 tensor and a dict from
    batch position to error text for the corrupt files. Unless the caller `has_warned` already, it
    warns of the first TIFF file that loses values.
    """

    def read(request: _Request, rows: Sequence[int], epoch: int) -> tuple[Tensor, dict[int, str]]:
        nonlocal has_warned
        files, is_train = request
        crop = augment == "crop-flip" and is_train
        bits = per_sample_seeds(RngPurpose.AUGMENT, seed, epoch, np.asarray(rows)) if crop else None
        images = np.empty((len(rows), 3, side, side), np.uint8)
        damaged = {}
        for slot, file in enumerate(files):
            rng = None if bits is None else np.random.Generator(np.random.PCG64(int(bits[slot])))
            try:
                pixels = _decode_image(file, side, rng, exif_orientation)
                images[slot] = pixels.transpose(2, 0, 1)
            except _CorruptImageError as error:
                loss = _describe_tiff_loss(file)
                damaged[slot] = f"{error}; it {loss}. {_TIFF_RECIPE}" if loss else str(error)
                continue
            if not has_warned and (loss := _describe_tiff_loss(file)):
                _log.warning("%s: %s. %s", file, loss, _TIFF_RECIPE)
                has_warned = True
        return torch.from_numpy(images), damaged

    return read


class _CorruptImageError(Exception):
    """Raised for a file that exists but cannot be decoded as an image."""


def _decode_image(
    file: str, side: int, rng: np.random.Generator | None, exif_orientation: bool
) -> np.ndarray:
    """Decode an image to (side, side, 3): a random crop and flip with `rng`, else a center crop."""
    from PIL import Image

    try:
        with Image.open(file) as opened:
            if exif_orientation:
                _turn_upright(opened)
            image = _to_8_bit(opened, file).convert("RGB")
            width, height = image.size
            box = _random_crop_box(width, height, rng) if rng else _center_crop_box(width, height)
            small = image.resize((side, side), Image.Resampling.BILINEAR, box=box)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        if isinstance(error, OSError) and error.errno is not None:  # an I/O error, not corruption
            raise DataError(
                f"{file}: cannot be read: {error.strerror}. If it is lost, put a copy of another "
                "image of its class there, under its name: the run can then resume"
            ) from None
        raise _CorruptImageError(f"cannot be read as an image: {error}") from None
    pixels = np.asarray(small)
    return pixels[:, ::-1] if rng is not None and rng.random() < 0.5 else pixels


def read_thumbnail(file: str, exif_orientation: bool) -> np.ndarray:
    """Return the mean colors (2, 2, 3) of an image's quarters, or NaN if it is unreadable."""
    try:
        pixels = _decode_image(file, 16, None, exif_orientation)
    except (_CorruptImageError, DataError):
        return np.full((2, 2, 3), np.nan)
    means: np.ndarray = pixels.reshape(2, 8, 2, 8, 3).mean(axis=(1, 3))
    return means


def _turn_upright(image: Any) -> None:
    """Apply an image's EXIF orientation in place, if it has one that can be read."""
    from PIL import ImageOps

    image.load()  # Decode outside `suppress`, so that damaged pixel data raise an error.
    # Pillow raises many kinds of errors for damaged EXIF data, which leave the pixels usable.
    with suppress(Exception):
        ImageOps.exif_transpose(image, in_place=True)


def _to_8_bit(image: Any, file: str) -> Any:
    """Scale a 16-bit image to 8 bits, because Pillow would clip values above 255 to white.

    X-rays and microscopes give 16 bits of gray, from 0 to 65535; Pillow has some as 32-bit numbers.
    """
    from PIL import Image

    if image.mode.startswith("I;16") or (image.mode == "I" and image.format in ("PNG", "PPM")):
        return Image.fromarray((np.asarray(image) / 257).astype(np.uint8))  # 65535 / 257 = 255
    if image.mode in ("I", "F"):
        raise DataError(
            f"{file}: its pixels are 32-bit numbers, whose range from black to white is unknown; "
            'convert the images to 8 or 16 bits, or use data.kind = "arrays"'
        )
    return image


def _center_crop_box(width: int, height: int) -> _Box:
    cut = min(width, height) / _RESIZE_RATIO
    left, top = (width - cut) / 2, (height - cut) / 2
    return left, top, left + cut, top + cut


def _random_crop_box(width: int, height: int, rng: np.random.Generator) -> _Box:
    """Sample a crop box like torchvision's RandomResizedCrop; a center crop after ten misses."""
    for _ in range(_TRIES):
        area = width * height * rng.uniform(*_AREA)
        aspect = math.exp(rng.uniform(math.log(_ASPECT[0]), math.log(_ASPECT[1])))
        wide = math.sqrt(area * aspect)
        high = math.sqrt(area / aspect)
        if wide <= width and high <= height:
            left = rng.uniform(0, width - wide)
            top = rng.uniform(0, height - high)
            return left, top, left + wide, top + high
    return _center_crop_box(width, height)
