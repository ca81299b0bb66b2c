"""Train without hpctrain as train.toml says:  plain_training.py KIND [EPOCHS]

Each reader returns the number of samples, a function that returns the batch of some indices, and
the share of the samples that is held out.
"""

import math
import sys
from pathlib import Path

import models
import numpy as np
import torch
from torch.nn import functional as F

BATCH = 48


def _in_memory(inputs, targets, held_out=0.2):
    inputs, targets = torch.as_tensor(inputs), torch.as_tensor(targets)
    return len(inputs), lambda rows: (inputs[rows], targets[rows]), held_out


def encode_table(frame):
    """Return a table's standardized inputs (N, 34)."""
    import pandas

    values_ND = pandas.get_dummies(frame.drop(columns=["id", "label"])).to_numpy("float32")
    return torch.from_numpy((values_ND - values_ND.mean(0)) / values_ND.std(0))


def table():
    """Read the table with pandas."""
    import pandas

    frame = pandas.read_csv("table.csv")
    return _in_memory(encode_table(frame).contiguous(), frame["label"].factorize(sort=True)[0])


def arrays():
    """Load both arrays into memory."""
    return _in_memory(np.load("x.npy"), np.load("y.npy"))


def images():
    """Decode the images of each batch with Pillow."""
    from PIL import Image, ImageOps

    paths = sorted(Path("photos").glob("*/*.jpg"))

    def read(rows):
        files = [paths[row] for row in rows.tolist()]
        photos = [ImageOps.fit(Image.open(file), (32, 32), Image.BILINEAR) for file in files]
        inputs = torch.from_numpy(np.stack(photos)).movedim(3, 1) / 255
        return (inputs - 0.45) / 0.22, torch.tensor([int(file.parent.name) for file in files])

    return len(paths), read, 0.1


def idx():
    """Load and normalize both splits."""
    splits = ("train", "t10k")
    pixels = np.concatenate(
        [np.fromfile(f"{s}-images-idx3-ubyte", "u1", offset=16) for s in splits]
    )
    labels = np.concatenate([np.fromfile(f"{s}-labels-idx1-ubyte", "u1", offset=8) for s in splits])
    inputs = torch.from_numpy(pixels).view(-1, 784).float()
    return _in_memory(inputs.sub_(inputs.mean()).div_(inputs.std()), labels.astype(int), 1 / 6)


def libsvm():
    """Read the file with scikit-learn."""
    from sklearn.datasets import load_svmlight_file

    features, labels = load_svmlight_file("rows.svm", dtype=np.float32)
    return _in_memory(features.toarray(), labels.astype(int))


def text():
    """Cut the bytes into windows."""
    windows = torch.from_numpy(np.fromfile("text.txt", "u1")).long().unfold(0, 33, 32)
    return _in_memory(windows[:, :-1], windows[:, 1:], 0.1)


def text_table():
    """Tokenize all texts once, and pad each batch."""
    import pandas
    from transformers import AutoTokenizer

    frame = pandas.read_csv("texts.csv")
    tokenizer = AutoTokenizer.from_pretrained("bert")
    ids = tokenizer(frame["text"].tolist())["input_ids"]
    labels = torch.tensor(frame["label"].to_numpy())

    def read(rows):
        batch = {"input_ids": [ids[row] for row in rows.tolist()]}
        return tokenizer.pad(batch, return_tensors="pt"), labels[rows]

    return len(ids), read, 0.2


def function():
    """Collate a dataset's items, as a DataLoader does."""
    dataset = models.make_dataset()

    def read(rows):
        return torch.utils.data.default_collate([dataset[row] for row in rows.tolist()])

    return len(dataset), read, 0.2


def compute_loss(model, inputs, targets):
    """Return the mean loss of a batch."""
    if not isinstance(inputs, torch.Tensor):
        return model(**inputs, labels=targets).loss
    if targets.is_floating_point():
        return F.mse_loss(model(inputs), targets)
    return F.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())


def train(kind, epochs="3"):
    """Train, validate after each epoch, and save the model."""
    count, read, held_out = globals()[kind]()
    validation, training = torch.randperm(count).tensor_split([round(held_out * count)])
    model = getattr(models, kind)()
    optimizer = torch.optim.AdamW(model.parameters(), 0.002, fused=True)
    steps = int(epochs) * math.ceil(len(training) / BATCH)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(int(epochs)):
        model.train()
        for rows in training[torch.randperm(len(training))].split(BATCH):
            optimizer.zero_grad()
            compute_loss(model, *read(rows)).backward()
            optimizer.step()
            schedule.step()
        model.eval()
        with torch.no_grad():
            print(sum(compute_loss(model, *read(rows)) for rows in validation.split(250)))
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    train(*sys.argv[1:])
