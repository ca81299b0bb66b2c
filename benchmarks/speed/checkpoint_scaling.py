"""Count the bytes that a checkpoint holds, and that the ranks read and hash at a resume.

    python -m benchmarks.speed.checkpoint_scaling [--ranks 4 16 64 256] [--cases dense full]

Ranks are threads, four per node, and train an MLP with AdamW for one step. The model has only
134,000 parameters, so the size at which a checkpoint is divided shrinks in the same proportion as
from a billion. Index files are not counted, and neither are the random generators' states, which
take 17 kB per rank whatever the model.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import math
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors import safe_open

from hpctrain.config.loader import LoadedConfig, load_config_from_dict
from hpctrain.runs.checkpoint import manifest, writers
from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader
from hpctrain.trainer import trainer_builder as builder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads

RANKS_PER_NODE = 4
N_PARAMS = (512 + 1) * 256 + (256 + 1) * 10
CASES: dict[str, dict[str, Any]] = {
    "dense": {},
    "4 bits": {"exchange": {"kind": "dense", "wire_dtype": "int4"}},
    "top-k": {"exchange": {"kind": "topk", "gives": "update"}},
    "full": {
        "exchange": {"kind": "dense", "scope": "node"},
        "topology": {"groups": "nodes:2"},
        "sync": [
            {"kind": "leader", "scope": "group", "every": 4},
            {"kind": "qsparse", "every": 8, "density": 0.05},
        ],
    },
}
"""The sections that each method adds. "full" has the exchange and rules of full-qsparse.toml."""


@dataclass(frozen=True)
class ResumeCounts:
    """What the ranks read and hash at a resume, in bytes per parameter."""

    busiest: float
    total: float


def configure(sections: dict[str, Any], *, compact: bool = False) -> LoadedConfig:
    """Return the benchmark's configuration with a method's sections."""
    tree = {
        "data": {"kind": "synthetic", "features": 512, "outputs": 10, "n_train": 256, "n_test": 8},
        "model": {"kind": "mlp", "widths": [256]},
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.001},
        "batch": {"batch_global": 256},
        "train": {"steps": 1, "device": "cpu"},
        "record": {"progress": "none"},
        "checkpoint": {"compact": compact},
    }
    return load_config_from_dict(tree | sections)


def start(loaded: LoadedConfig, ranks: int, out: Path, *, train: bool) -> None:
    """Start or resume a run, and train it to its end if `train` is set."""
    options = builder.TrainCommandOptions(out=out, resume="auto")

    def body(comm: Communicator) -> None:
        world = builder.ProcessGroupInfo(comm)
        with builder.build_or_resume_trainer(loaded, world, options) as trainer:
            if train:
                trainer.train()

    node_of = [rank // RANKS_PER_NODE for rank in range(ranks)]
    with (
        patch.object(writers, "FILE_BYTES", math.ceil(writers.FILE_BYTES * N_PARAMS / 1e9)),
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
    ):
        run_threads(ranks, body, node_of=node_of, only_waits=True)


def _is_counted(key: str) -> bool:
    return not key.startswith("random/")


def _tensor_bytes(path: Path) -> int:
    if path.suffix != ".safetensors":
        return 0
    with safe_open(path, "pt") as file:
        return sum(file.get_tensor(key).nbytes for key in filter(_is_counted, file.keys()))


def checkpoint_bytes(run: Path) -> float:
    """Return the bytes per parameter of a run's newest checkpoint."""
    newest = manifest.list_checkpoints(run / "checkpoints")[0]
    return sum(map(_tensor_bytes, newest.iterdir())) / N_PARAMS


@contextlib.contextmanager
def counting_reads() -> Iterator[Counter[str]]:
    """Count the bytes that each thread reads or hashes."""
    counts: Counter[str] = Counter()
    read, check = CheckpointReader.read, manifest.check_files

    def counting_read(reader: CheckpointReader, writer: int | None, key: str, *rest: Any) -> Any:
        kept = list(reader._kept.values())  # the verification has counted these
        tensor: torch.Tensor = read(reader, writer, key, *rest)
        if not any(tensor.data_ptr() == memory.data_ptr() for memory in kept):
            counts[threading.current_thread().name] += tensor.nbytes * _is_counted(key)
        return tensor

    def counting_check(folder: Path, files: dict[str, Any], *rest: Any) -> None:
        counts[threading.current_thread().name] += sum(_tensor_bytes(folder / n) for n in files)
        check(folder, files, *rest)

    with (
        patch.object(CheckpointReader, "read", counting_read),
        patch.object(manifest, "check_files", counting_check),
    ):
        yield counts


def count_resume(loaded: LoadedConfig, ranks: int, run: Path) -> ResumeCounts:
    """Resume a run on `ranks` ranks without training, and count what they read."""
    with counting_reads() as counts:
        start(loaded, ranks, run, train=False)
    return ResumeCounts(max(counts.values()) / N_PARAMS, counts.total() / N_PARAMS)


def measure(case: str, ranks: int, folder: Path) -> dict[str, Any]:
    """Return the sizes of a method's checkpoints, and the counts of its resumes."""
    loaded, exact, compact = configure(CASES[case]), folder / "exact", folder / "compact"
    start(loaded, ranks, exact, train=True)
    start(configure(CASES[case], compact=True), ranks, compact, train=True)
    result: dict[str, Any] = {
        "exact": checkpoint_bytes(exact),
        "compact": checkpoint_bytes(compact),
    }
    result["same nodes"] = asdict(count_resume(loaded, ranks, exact))
    if ranks > RANKS_PER_NODE:
        result["one fewer"] = asdict(count_resume(loaded, ranks - RANKS_PER_NODE, exact))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 16, 64, 256])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    for ranks in arguments.ranks:
        for case in arguments.cases:
            with tempfile.TemporaryDirectory() as folder:
                result = json.dumps(measure(case, ranks, Path(folder)))
            rounded = json.loads(result, parse_float=lambda text: round(float(text), 1))
            print(json.dumps({"case": case, "ranks": ranks, **rounded}), flush=True)


if __name__ == "__main__":
    main()
