"""The model of each kind of data, which both commands of a case train."""

from pathlib import Path

import torch
from torch import nn

SIZE = int(Path("size").read_text())


def _mlp(inputs, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 96), nn.ReLU(), nn.Linear(96, outputs))


def table(spec=None):
    """Classify 30 numbers and one of four categories."""
    return _mlp(34, 3)


def arrays(spec=None):
    """Predict four numbers from a field."""
    return _mlp(256, 4)


def images(spec=None):
    """Classify small photos."""
    return nn.Sequential(nn.Conv2d(3, 8, 4, 4), nn.ReLU(), _mlp(512, 3))


def idx(spec=None):
    """Classify images like those of MNIST."""
    return _mlp(784, 10)


def libsvm(spec=None):
    """Classify sparse rows."""
    return _mlp(100, 2)


def text(spec=None):
    """Predict the next byte."""
    return nn.Sequential(nn.Embedding(256, 32), nn.Linear(32, 256))


def text_table(spec=None):
    """Classify sentences with the tiny BERT that inputs.py has saved."""
    from transformers import AutoModelForSequenceClassification

    return AutoModelForSequenceClassification.from_pretrained("bert")


def function(spec=None):
    """Predict one number from the items of `make_dataset`."""
    return _mlp(24, 1)


def large(spec=None):
    """Classify with a million parameters for each unit of the size."""
    return nn.Sequential(*(nn.Linear(1000, 1000) for _ in range(SIZE)), nn.Linear(1000, 2))


def make_dataset():
    """Return pairs of random inputs and their sum."""
    inputs_ND = torch.randn(SIZE, 24, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs_ND, inputs_ND.sum(1, keepdim=True))
