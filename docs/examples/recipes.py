"""Datasets and a model for scientific data. See docs/guides/scientific-data.md."""

import glob
import io
import tarfile

import h5py
import numpy as np
import tifffile
from torch import nn


class Trajectories:
    """Pairs of consecutive states, from an array with the axes (trajectory, time, ...).

    To validate on new trajectories, return two such datasets from a function.
    """

    def __init__(self, file):
        self.u = h5py.File(file)["u"]
        self.steps = self.u.shape[1] - 1

    def __len__(self):
        return len(self.u) * self.steps

    def __getitem__(self, index):
        row, time = divmod(index, self.steps)
        return self.u[row, time], self.u[row, time + 1]


class TarShards:
    """Samples from uncompressed tar archives, whose members are .npz files.

    Every rank lists all shards and keeps them open.
    """

    def __init__(self, pattern):
        shards = map(tarfile.open, sorted(glob.glob(pattern)))
        self.members = [(tar, member) for tar in shards for member in tar if member.isfile()]

    def __len__(self):
        return len(self.members)

    def __getitem__(self, index):
        tar, member = self.members[index]
        sample = np.load(io.BytesIO(tar.extractfile(member).read()))
        return sample["x"], sample["y"]


class Bands:
    """All bands or pages of TIFF files, from one folder per class."""

    def __init__(self, folder, band_axis):
        self.files = sorted(glob.glob(f"{folder}/*/*.tif"))
        names = [file.split("/")[-2] for file in self.files]
        self.classes, self.targets = np.unique(names, return_inverse=True)
        self.band_axis = band_axis  # 0 for pages, -1 for interleaved bands

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        bands = np.moveaxis(tifffile.imread(self.files[index]), self.band_axis, 0)
        return bands / 65535, self.targets[index]


class MultiLabel(nn.Linear):
    """A model with its own loss for multi-label targets. Set data.task = "own"."""

    def __init__(self, spec, labels):
        super().__init__(spec.input_shape[0], labels)

    def per_sample_loss(self, inputs, targets):
        logits = self(inputs)
        return nn.BCEWithLogitsLoss(reduction="none")(logits, targets.to(logits)).sum(1)
