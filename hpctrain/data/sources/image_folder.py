"""Image files in one folder for each class, as torchvision's ImageFolder has them."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.data.array_dataset import normalised
from hpctrain.data.file_io import walk
from hpctrain.data.partition import hold_out
from hpctrain.data.shared_memory import agree
from hpctrain.data.sources.base import at_most, check_images
from hpctrain.data.spec import THE_SAME, DataSets, Spec
from hpctrain.data.stateless_rng import Purpose, sample_bits
from hpctrain.data.worker_processes import Read, Workers
from hpctrain.errors import BackendError, DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.data.config import ImageFolder

_log = logging.getLogger(__name__)

ENDINGS = (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".ppm", ".tif", ".tiff", ".webp")
_OF_SYSTEMS = {"@eaDir", "#recycle", "@Recycle", "$RECYCLE.BIN"}
"""Folders with thumbnails or deleted files."""
_TRAINING = {"train", "training"}
_HELD_OUT = {"val", "valid", "validation", "dev", "eval", "test", "testing"}
"""Usual names of the parts of a data set."""
_NAMED = 10
_READERS = 2
_MARGIN = 256 / 224
"""Without augmentation the shorter side is scaled to this times the wanted one, the middle cut."""
_AREA, _SHAPES, _TRIES = (0.08, 1.0), (3 / 4, 4 / 3), 10
_MEAN, _STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""Of ImageNet, on the scale 0 to 1: what models with weights from elsewhere expect."""


def load(table: ImageFolder, node: Communicator, seed: int) -> DataSets:
    """Collective over the node, whose first rank looks through the folders.

    Raises:
        DataError: a folder is missing, or has no images or too few; or the two have other
            classes.
        BackendError: Pillow is not installed.
    """
    try:
        import PIL  # noqa: F401
    except ImportError:
        raise BackendError('data.kind = "images" needs Pillow: pip install pillow') from None
    check_images(table, 3, table.side, table.side)
    found = agree(node, lambda: {"found": _look(table)})["found"]
    classes, files, doubt, every = found
    labels_N = [np.repeat(np.arange(len(some)), [len(one) for one in some]) for some in files]
    files = [list(chain.from_iterable(some)) for some in files]
    if not files[1]:
        kept, held = hold_out(
            labels_N[0], len(files[0]), table.test_fraction, "name a folder with data.test"
        )
        chosen = [(0, kept), (0, held)]
    else:
        chosen = [(split, np.arange(len(some))) for split, some in enumerate(files)]
    arguments = (table.side, table.augment, seed)
    processes = _READERS if table.workers is None else table.workers
    workers = Workers(processes, reader, arguments, seed, table.kind) if processes else None
    own = reader(*arguments)
    limits = (table.limit_train, table.limit_test)
    mean, std = (
        tuple(255 * v for v in (given or usual))
        for given, usual in ((table.mean, _MEAN), (table.std, _STD))
    )
    splits = []
    unreadable: set[str] = set()
    for (folder, rows), limit, trains in zip(chosen, limits, (True, False), strict=True):
        count = at_most(len(rows), limit)
        rows = rows[np.arange(count) * len(rows) // count]  # the first ones are of one class
        labels = labels_N[folder][rows]
        splits.append(
            FileSamples(files[folder], rows, labels, trains, own, workers, mean, std, unreadable)
        )
    return DataSets(
        splits[0],
        splits[1],
        Spec("classification", (3, table.side, table.side), "float32", len(classes)),
        windows=[workers] if workers else [],
        processes=processes,
        found={"every_folder": every},
        classes=classes,
        doubt=doubt,
        question=THE_SAME if table.test and _tests_on_itself(table) else "",
        unreadable=unreadable,
    )


def _tests_on_itself(table: ImageFolder) -> bool:
    folders = table.files()
    return folders["train"].resolve() == folders["test"].resolve()


def _look(table: ImageFolder) -> tuple[list[str], list[list[list[str]]], str, bool]:
    """What is in the folders.

    Returns:
        Classes; files of each, in the training and in the held-out folder; `DataSets.doubt`;
        whether `every_folder` makes a difference.
    """
    folders = table.files()
    folder = folders["train"]
    found = _images(folder, table.every_folder)
    classes = list(found)
    held: dict[str, list[str]] = {}
    if table.test:
        held = _images(folders["test"], table.every_folder)
        if unknown := [name for name in held if name not in found]:
            raise DataError(
                f"{folders['test']}: classes that {folder} does not have: {', '.join(unknown[:5])}"
            )
    files = [list(found.values()), [held.get(name, []) for name in classes if held]]
    every = table.every_folder and any(
        _images(one, every=True) != _images(one, every=False) for one in folders.values()
    )
    return classes, files, _doubt(folder, classes), every


def _images(folder: Path, every: bool) -> dict[str, list[str]]:
    """Files by class, both by the alphabet."""
    names = sorted(next(walk(folder))[1])
    if not names:
        raise DataError(f"{folder}: has no folders; it must hold one for each class")
    found: dict[str, list[str]] = {}
    for name in names if every else _seen(names):
        files = found.setdefault(name, [])
        for place, folders, inside in walk(folder / name):
            folders[:] = sorted(folders if every else _seen(folders))
            images = sorted(one for one in inside if one.lower().endswith(ENDINGS))
            files += [os.path.join(place, one) for one in (images if every else _seen(images))]
    if not any(found.values()):
        raise DataError(f"{folder}: no images in its folders; known are {', '.join(ENDINGS)}")
    return found if every else {name: files for name, files in found.items() if files}


def _seen(names: Sequence[str]) -> list[str]:
    """Without what file managers, notebooks and storage boxes put beside a person's files."""
    return [name for name in names if not name.startswith(".") and name not in _OF_SYSTEMS]


def _doubt(folder: Path, classes: Sequence[str]) -> str:
    """Why nobody wants to tell these classes apart; "" where somebody may."""
    kinds = {"train": _TRAINING, "test": _HELD_OUT}
    parts = {key: [n for n in classes if n.lower() in names] for key, names in kinds.items()}
    named = [f'data.{key} name its folder "{found[0]}"' for key, found in parts.items() if found]
    if len(named) == 2 or sum(map(len, parts.values())) == len(classes):
        return (
            f"{folder} holds the parts of a data set ({', '.join(chain(*parts.values()))}), which "
            f"would be taken for classes. Let {' and '.join(named)}"
        )
    if len(classes) == 1:
        return (
            f'{folder} has images of one class only, "{classes[0]}", so there is nothing to tell '
            "apart. data.train names the folder that holds a folder for each class"
        )
    return ""


@dataclass(frozen=True)
class FileSamples:
    """Images of one split, a `StoredSamples`."""

    files: Sequence[str]
    """Of the folder. Workers are told the names that they read, not all."""
    rows: np.ndarray
    """Numbers of those in this split."""
    labels_N: np.ndarray
    trains: bool
    read: Read
    workers: Workers | None
    mean_C: tuple[float, ...]
    std_C: tuple[float, ...]
    unreadable: set[str]
    """Files that this rank could not read so far."""

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """0: the images stay in their files."""
        return 0

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        inputs, targets = self.stored(indices, epoch)
        return self.expand(inputs), targets

    def stored(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        rows = self.rows[indices].tolist()
        chosen = [self._readable(int(index)) for index in indices]
        while True:
            asked = ([self.files[self.rows[index]] for index in chosen], self.trains)
            images, damaged = (self.workers.read if self.workers else self.read)(asked, rows, epoch)
            if not damaged:
                return images, torch.from_numpy(self.labels_N[indices])
            for place, why in damaged.items():
                file = asked[0][place]
                self.unreadable.add(file)
                chosen[place] = self._readable(int(indices[place]), why)
                log = _log.warning if len(self.unreadable) <= _NAMED else _log.info
                log("%s: %s; the next image of its class stands in for it", file, why)

    def _readable(self, index: int, why: str = "cannot be read as an image") -> int:
        """This image, or the next one of its class of which nothing bad is known.

        So all ranks and all starts take the same one, whatever they have read before.
        """
        if self.files[self.rows[index]] not in self.unreadable:
            return index
        alike = np.flatnonzero(self.labels_N == self.labels_N[index])
        for other in np.roll(alike, -np.searchsorted(alike, index)).tolist():
            if self.files[self.rows[other]] not in self.unreadable:
                return int(other)
        raise DataError(
            f"{self.files[self.rows[index]]}: {why}, and no other image of its class can be read. "
            "Put a good one in its place, under its name: the run then goes on"
        )

    def expand(self, inputs: Tensor) -> Tensor:
        return normalised(inputs, self.mean_C, self.std_C)

    def labels(self) -> np.ndarray | None:
        return self.labels_N


def reader(side: int, augment: str, seed: int) -> Read:
    """What reads images: (asked, rows, epoch) -> (B, 3, side, side) uint8, and what is damaged.

    Asked for are the files of these rows, and whether they are for the training. Damaged ones are
    told by their places in the batch, with the reason. Local.
    """

    def read(
        asked: tuple[Sequence[str], bool], rows: Sequence[int], epoch: int
    ) -> tuple[Tensor, dict[int, str]]:
        files, trains = asked
        shaken = augment == "crop-flip" and trains
        bits = sample_bits(Purpose.AUGMENT, seed, epoch, np.asarray(rows)) if shaken else None
        images = np.empty((len(rows), 3, side, side), np.uint8)
        damaged = {}
        for place, file in enumerate(files):
            draw = None if bits is None else np.random.Generator(np.random.PCG64(int(bits[place])))
            try:
                images[place] = _decoded(file, side, draw).transpose(2, 0, 1)
            except _Damaged as error:
                damaged[place] = str(error)
        return torch.from_numpy(images), damaged

    return read


class _Damaged(Exception):
    """A file that is there and is no whole image; says why."""


def _decoded(file: str, side: int, draw: np.random.Generator | None) -> np.ndarray:
    """(side, side, 3): the middle of an image, or a random part."""
    from PIL import Image

    try:
        with Image.open(file) as opened:
            image = _eight_bits(opened, file).convert("RGB")
            width, height = image.size
            box = _middle(width, height) if draw is None else _part(width, height, draw)
            small = image.resize((side, side), Image.Resampling.BILINEAR, box=box)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        if isinstance(error, OSError) and error.errno is not None:  # the disk's fault, not its own
            raise DataError(
                f"{file}: cannot be read: {error.strerror}. If it is lost, put a copy of another "
                "image of its class there, under its name: the run then goes on"
            ) from None
        raise _Damaged(f"cannot be read as an image: {error}") from None
    pixels = np.asarray(small)
    return pixels[:, ::-1] if draw is not None and draw.random() < 0.5 else pixels


def _eight_bits(image: Any, file: str) -> Any:
    """The image with at most 8 bits a channel: Pillow makes white of all that is above 255.

    X-rays and microscopes give 16 bits of grey, from 0 to 65535; Pillow has some as 32-bit numbers.
    """
    from PIL import Image

    if image.mode.startswith("I;16") or (image.mode == "I" and image.format in ("PNG", "PPM")):
        return Image.fromarray((np.asarray(image) / 257).astype(np.uint8))
    if image.mode in ("I", "F"):
        raise DataError(
            f"{file}: its pixels are 32-bit numbers, of which none is known to be black or white; "
            'convert the images to 8 or 16 bits, or use data.kind = "arrays"'
        )
    return image


def _middle(width: int, height: int) -> tuple[float, float, float, float]:
    cut = min(width, height) / _MARGIN
    left, top = (width - cut) / 2, (height - cut) / 2
    return left, top, left + cut, top + cut


def _part(width: int, height: int, draw: np.random.Generator) -> tuple[float, float, float, float]:
    """As torchvision's RandomResizedCrop draws it; the middle where ten tries do not fit."""
    for _ in range(_TRIES):
        area = width * height * draw.uniform(*_AREA)
        shape = math.exp(draw.uniform(math.log(_SHAPES[0]), math.log(_SHAPES[1])))
        wide, high = math.sqrt(area * shape), math.sqrt(area / shape)
        if wide <= width and high <= height:
            left, top = draw.uniform(0, width - wide), draw.uniform(0, height - high)
            return left, top, left + wide, top + high
    return _middle(width, height)
