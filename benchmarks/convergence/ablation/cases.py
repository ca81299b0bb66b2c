"""The ablation's variants of configs/flagship.toml, and the JSON Lines log of finished runs."""

from __future__ import annotations

import json
import os
import sys
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.convergence.peers.target import Target
from benchmarks.machine import describe_machine
from hpctrain.config.loader import LoadedConfig, load_config
from hpctrain.config.toml_write import config_to_toml

Line = dict[str, Any]

CONFIG = Path(__file__).resolve().parents[3] / "configs" / "flagship.toml"
TARGET = Target("accuracy", 0.88)
NODES = 4
NETWORK = {"rate": "100mbit", "switches": 2, "uplink": "10mbit"}
"""Topology of the virtual cluster; the nodes at one switch form one group of the flagship."""
SEEDS = (0, 1, 2)
SKIPPED, ROUND = 32, 128
"""Number of initial steps whose bytes are ignored, and of counted steps (one Leader SGD round)."""
LRS = (0.03, 0.06, 0.12)
"""Learning rate grid for every variant, at a batch size of 256."""

FLAGSHIP, FIXED, OFF = "flagship", "the start batch, fixed", "all off"
EVERY_RANK = "every rank for itself"
"""A variant for counting bytes only; with one rank per node it equals the flagship."""
_NO_LEADERS = ("exchange.scope=world", "sync=[]")
_FIXED = "batch.kind=fixed"
VARIANTS: dict[str, tuple[str, ...]] = {
    FLAGSHIP: (),
    EVERY_RANK: ("exchange.hierarchy=false",),
    "dense instead of top-k": (
        "exchange.kind=dense",
        "exchange.dense_backend=mpi",
        "exchange.scope=group",
    ),
    "no leaders": _NO_LEADERS,
    FIXED: (_FIXED, "batch.batch_global=64"),
    "the best fixed batch": (_FIXED, "batch.batch_global=256"),
    OFF: ("exchange.kind=dense", *_NO_LEADERS, _FIXED, "batch.batch_global=256"),
}
"""The configuration overrides of each variant."""
TRAINED = [variant for variant in VARIANTS if variant != EVERY_RANK]

COMMON = (
    "lr.schedule=constant",
    "lr.warmup_samples=6400",
    "train.threads=1",
    "evaluate.every_epochs=0.1",
    "evaluate.replicas=never",
    "data.limit_test=5000",
    "checkpoint.at_end=false",
    "record.progress=none",
)
UNMEASURED = ("batch.kind=fixed", "batch.measure=off", "lr.kind=none")
"""Overrides that fix the batch size and disable noise measurement, for counting bytes or time."""


@dataclass(frozen=True)
class Case:
    """One training run of the ablation: a variant, a learning rate and a seed."""

    variant: str
    lr: float = LRS[1]
    seed: int = SEEDS[0]

    def load_config(self, *extra: str, length: str = "train.epochs=6") -> LoadedConfig:
        """Load this run's configuration, with extra overrides applied last."""
        overrides = (f"lr.base={self.lr}", f"seed={self.seed}", length)
        return load_config(CONFIG, [*COMMON, *VARIANTS[self.variant], *overrides, *extra])

    def log_key(self, stage: str, *times_key: str) -> Line:
        """Return the fields that identify this run's line in the log."""
        text = config_to_toml(self.load_config().run) + " ".join(times_key)
        return {"what": stage, **vars(self), "fingerprint": f"{zlib.crc32(text.encode()):08x}"}


class Log:
    """A JSON Lines log of finished runs, which lets a benchmark skip what it has done."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def lines(self, **key: Any) -> list[Line]:
        """Return the lines that match all given fields, oldest first."""
        if not self._path.exists():
            return []
        lines = map(json.loads, self._path.read_text().splitlines())
        return [line for line in lines if all(line.get(k) == v for k, v in key.items())]

    def find(self, key: Line) -> Line | None:
        """Return the newest line with this key, or None."""
        matches = self.lines(**key)
        return matches[-1] if matches else None

    def run_once(self, key: Line, run: Callable[[], Line]) -> Line:
        """Return the newest line with this key; if there is none, run and log it now."""
        if cached := self.find(key):
            return cached
        load_average = os.getloadavg()[0]
        line = key | run() | {"load_average": load_average, "machine": describe_machine()}
        with open(self._path, "a") as file:
            file.write(json.dumps(line) + "\n")
        shown = {k: v for k, v in line.items() if isinstance(v, (str, int, float, bool))}
        print(shown, file=sys.stderr, flush=True)
        return line
