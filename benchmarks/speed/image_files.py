"""Images per second from JPEG files, with random crops: hpctrain's workers beside a DataLoader's.

    python -m benchmarks.speed.image_files [--workers 2] [--pairs 5] [--out FILE]

The model is tiny, so that decoding decides. Both read the same files in batches of 64, in one
process with as many workers, and take turns.
"""

from __future__ import annotations

import argparse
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

from hpctrain.config.loader import from_mapping
from hpctrain.trainer.builder import Options, World
from hpctrain.trainer.entrypoint import run_on
from hpctrain.transport import mpi

FILES, STORED, SIDE, BATCH = 512, 288, 224, 64


class Crops(Dataset[tuple[Tensor, int]]):
    """A random square of each image."""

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


class Tiny(nn.Module):
    def __init__(self, spec: object = None) -> None:
        super().__init__()
        self.head = nn.Linear(3, 10)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(images.mean((2, 3)))


def write(folder: Path) -> None:
    """Smooth noise, which compresses as photographs do."""
    draw = np.random.default_rng(0)
    for number in range(FILES):
        small = Image.fromarray(draw.integers(0, 256, (36, 36, 3), dtype=np.uint8))
        small.resize((STORED, STORED), Image.Resampling.BICUBIC).save(folder / f"{number:04}.jpg")


def plain(folder: Path, workers: int, epochs: int) -> float:
    """Images per second of a loop with a DataLoader, after its first epoch."""
    model, data = Tiny(), Crops(str(folder))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(
        data, BATCH, shuffle=True, num_workers=workers, persistent_workers=True, drop_last=True
    )
    seen, began = 0, 0.0
    for epoch in range(epochs):
        if epoch == 1:
            began = time.perf_counter()
        for images, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            seen += len(labels) if epoch else 0
    return seen / (time.perf_counter() - began)


def ours(folder: Path, run: Path, workers: int, epochs: int) -> float:
    """The same of a run of hpctrain's."""
    tree: dict[str, Any] = {
        "data": {
            "kind": "benchmarks.speed.image_files:Crops",
            "args": {"folder": str(folder)},
            "workers": workers,
            "test_fraction": 1 / FILES,
        },
        "model": {"kind": "benchmarks.speed.image_files:Tiny"},
        "lr": {"base": 0.01},
        "batch": {"batch_global": BATCH},
        "train": {"epochs": epochs},
        "evaluate": {"every_epochs": 0},
        "record": {"every_steps": 1, "progress": "none"},
        "checkpoint": {"at_end": False},
    }
    run_on(World(mpi.start()), from_mapping(tree), Options(out=run))
    lines = [json.loads(text) for text in (run / "metrics.jsonl").read_text().splitlines()]
    steps = [line for line in lines if line["kind"] == "step" and line["epoch"] > 1]
    first, last = steps[0], steps[-1]
    return float((last["samples"] - first["samples"]) / (last["time_s"] - first["time_s"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--out", type=Path)
    given = parser.parse_args()
    torch.set_num_threads(1)
    rates: dict[str, list[float]] = {"hpctrain": [], "DataLoader": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write(folder)
        for pair in range(given.pairs):
            rates["hpctrain"].append(
                ours(folder, folder / f"run-{pair}", given.workers, given.epochs)
            )
            rates["DataLoader"].append(plain(folder, given.workers, given.epochs))
            print({who: round(found[-1]) for who, found in rates.items()}, flush=True)
    ratios = [a / b for a, b in zip(rates["hpctrain"], rates["DataLoader"], strict=True)]
    found = {"images_per_s": rates, "median_ratio": statistics.median(ratios)}
    print(json.dumps(found))
    if given.out:
        given.out.write_text(json.dumps({"workers": given.workers, **found}, indent=1) + "\n")


if __name__ == "__main__":
    main()
