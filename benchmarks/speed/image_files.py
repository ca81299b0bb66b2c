"""Compares JPEG loading throughput, with random crops, of hpctrain's workers and a DataLoader.

    python -m benchmarks.speed.image_files [--workers 2] [--pairs 5] [--out FILE]

The model is tiny, so decoding dominates. Both read the same files in batches of 64, alternately, in
one process with the same number of workers.
"""

from __future__ import annotations

import json
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from benchmarks.speed.harness import make_parser, write_results
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

FILES, STORED, SIDE, BATCH = 512, 288, 224, 64


class RandomCropDataset(Dataset[tuple[Tensor, int]]):
    """A data set that returns a random square crop of each JPEG file in a folder."""

    classes = range(10)

    def __init__(self, folder: str) -> None:
        self.files = sorted(Path(folder).glob("*.jpg"))

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, row: int) -> tuple[Tensor, int]:
        with Image.open(self.files[row]) as image:
            left, top = torch.randint(STORED - SIDE, (2,)).tolist()
            pixels = np.asarray(image.crop((left, top, left + SIDE, top + SIDE)))
        return torch.from_numpy(pixels.copy()).permute(2, 0, 1).float().div_(255), row % 10


class TinyModel(nn.Module):
    def __init__(self, spec: object = None) -> None:
        super().__init__()
        self.head = nn.Linear(3, 10)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(images.mean((2, 3)))


def write_images(folder: Path) -> None:
    """Write JPEG files of smooth noise, which compresses like photographs."""
    rng = np.random.default_rng(0)
    for number in range(FILES):
        small = Image.fromarray(rng.integers(0, 256, (36, 36, 3), dtype=np.uint8))
        small.resize((STORED, STORED), Image.Resampling.BICUBIC).save(folder / f"{number:04}.jpg")


def dataloader_throughput(folder: Path, workers: int, epochs: int) -> float:
    """Return the images per second of a plain loop with a DataLoader, after its first epoch."""
    model, data = TinyModel(), RandomCropDataset(str(folder))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(
        data, BATCH, shuffle=True, num_workers=workers, persistent_workers=True, drop_last=True
    )
    n_images, began = 0, 0.0
    for epoch in range(epochs):
        if epoch == 1:
            began = time.perf_counter()
        for images, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            n_images += len(labels) if epoch else 0
    return n_images / (time.perf_counter() - began)


def hpctrain_throughput(folder: Path, run: Path, workers: int, epochs: int) -> float:
    """Return the images per second of an hpctrain run, after its first epoch."""
    tree: dict[str, Any] = {
        "data": {
            "kind": "benchmarks.speed.image_files:RandomCropDataset",
            "args": {"folder": str(folder)},
            "workers": workers,
            "test_fraction": 1 / FILES,
        },
        "model": {"kind": "benchmarks.speed.image_files:TinyModel"},
        "lr": {"base": 0.01},
        "batch": {"batch_global": BATCH},
        "train": {"epochs": epochs},
        "evaluate": {"every_epochs": 0},
        "record": {"every_steps": 1, "progress": "none"},
        "checkpoint": {"at_end": False},
    }
    run_training(
        ProcessGroupInfo(mpi.start()), load_config_from_dict(tree), TrainCommandOptions(out=run)
    )
    lines = [json.loads(text) for text in (run / "metrics.jsonl").read_text().splitlines()]
    steps = [line for line in lines if line["kind"] == "step" and line["epoch"] > 1]
    first, last = steps[0], steps[-1]
    return float((last["samples"] - first["samples"]) / (last["time_s"] - first["time_s"]))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=5)
    args = parser.parse_args()
    torch.set_num_threads(1)
    rates: dict[str, list[float]] = {"hpctrain": [], "DataLoader": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_images(folder)
        for pair in range(args.pairs):
            rates["hpctrain"].append(
                hpctrain_throughput(folder, folder / f"run-{pair}", args.workers, args.epochs)
            )
            rates["DataLoader"].append(dataloader_throughput(folder, args.workers, args.epochs))
            print({system: round(samples[-1]) for system, samples in rates.items()}, flush=True)
    ratios = [a / b for a, b in zip(rates["hpctrain"], rates["DataLoader"], strict=True)]
    result = {"images_per_s": rates, "median_ratio": statistics.median(ratios)}
    print(json.dumps(result))
    write_results(args.out, {"workers": args.workers, **result})


if __name__ == "__main__":
    main()
