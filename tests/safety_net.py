"""Records what every method computes, so that a refactoring can be shown to change nothing.

    python -m tests.safety_net record before.json     # on the old commit
    python -m tests.safety_net record after.json      # on the new commit, on the same machine
    python -m tests.safety_net compare before.json after.json

A record holds, for every case, the hash of each checkpoint tensor by key, the checkpoint's
counters, the metrics without timings, and a hash of the sequence of collectives. Every case runs
on 1, 2 and 3 ranks, is stopped half way and resumes. Methods that decide by measured time (`auto`,
`goodput`) are left out, because two runs of them differ.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import random
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantise, Topk
from hpctrain.sync import Average, Leader, Nesterov
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import ThreadCommunicator, run_threads
from tests.support.fake_gpu import one_gpu

BASE: dict[str, Any] = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "widths": [23]},
    "optimiser": {"kind": "sgd", "momentum": 0.9},
    "lr": {"base": 0.2, "schedule": "constant", "warmup_epochs": 0.2},
    "batch": {"batch_global": 288, "measure": "off"},
    "evaluate": {"every_epochs": 1},
    "record": {"every_steps": 1, "progress": "none"},
}
SPARSE = {"density": 0.1, "dense_below": 20}
RULES = ("average", "leader", "elastic", "downpour", "gossip", "fedaware", "qsparse")
CASES: dict[str, dict[str, Any]] = {
    "dense": {},
    "cosine-lr": {"lr": BASE["lr"] | {"schedule": "cosine"}},
    "micro-batches": {"batch": BASE["batch"] | {"micro_batch": 40, "measure": "on"}},
    "cnn-dropout": {"model": {"kind": "cnn", "channels": [4], "dropout": 0.2}},
    **{dtype: {"exchange": {"wire_dtype": dtype}} for dtype in ("bfloat16", "int4")},
    **{
        f"topk-{name}": {"exchange": {"kind": "topk", "algorithm": name, **SPARSE}}
        for name in ("gather", "owner", "exclusive")
    },
    "topk-adamw": {"exchange": {"kind": "topk", **SPARSE}, "optimiser": {"kind": "adamw"}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 2}},
    **{kind: {"exchange": {"kind": kind}} for kind in ("quantise", "delayed")},
    **{
        kind: {
            "exchange": {"kind": "none"},
            "sync": [{"kind": kind, "every": 1 if kind == "downpour" else 3}],
        }
        for kind in RULES
    },
    **{
        kind: {
            "exchange": {"kind": "topk", "scope": "node", **SPARSE},
            "sync": [{"kind": "average", "every": 2, "outer": {"kind": kind}}],
        }
        for kind in ("nesterov", "slowmo")
    },
    **{
        kind: {"batch": {"kind": kind, "batch_global": 144, "batch_max": 576}}
        for kind in ("adabatch", "cosine", "divebatch", "normtest")
    },
    **{kind: {"regulariser": [{"kind": kind}]} for kind in ("sam", "spectral", "wasserstein")},
    "noise": {"regulariser": [{"kind": "noise", "variance": 0.01}]},
    "adamw": {"optimiser": {"kind": "adamw", "clip_norm": 0.5}},
    "sharded": {"optimiser": {"kind": "adamw", "clip_norm": 0.5, "sharded": True}},
    "muon": {"optimiser": {"kind": "adamw", "group": [{"kind": "muon", "match": ["*.weight"]}]}},
    "early-stop": {
        "lr": {"base": 9.0},
        "evaluate": {"every_steps": 2, "patience": 1, "keep_best": "loss"},
    },
}
ON_GPU = ("dense", "micro-batches", "int4", "topk-gather", "average", "divebatch", "adamw")
CUSTOM_LOOPS = {
    "dense": Dense(),
    "int4": Dense(wire_dtype="int4"),
    "topk": Topk(gives="gradient", **SPARSE),
    "powersgd": PowerSgd(start_step=2),
    "quantise": Quantise(),
    "delayed": Delayed(),
    "diloco": Average(every=2, outer=Nesterov()),
    "leader": Leader(every=2),
}
NODES = {1: [0], 2: [0, 1], 3: [0, 0, 1]}
TIMING = re.compile(r"(^|_)(s|seconds|time|rss|memory|hours|host|pid|sha256|text)$|^samples_per")


def without_timings(value: Any) -> Any:
    """Return a JSON value without the entries that differ between two identical runs."""
    if isinstance(value, dict):
        return {
            key: "varies" if TIMING.search(key) and key != "b_s" else without_timings(entry)
            for key, entry in value.items()
        }
    return [without_timings(entry) for entry in value] if isinstance(value, list) else value


def read_run(folder: Path) -> dict[str, Any]:
    """Return the tensor hashes, counters and metrics of a run folder."""
    contents: dict[str, Any] = {}
    for path in sorted(folder.glob("checkpoints/step-*/*")):
        name = str(path.relative_to(folder))
        if path.suffix == ".safetensors":
            for key, tensor in load_file(path).items():
                raw = tensor.flatten().view(torch.uint8).numpy().tobytes()
                contents[f"{name}:{key}"] = hashlib.sha256(raw).hexdigest()[:16]
        elif path.name == "state.json":
            contents[name] = without_timings(json.loads(path.read_text()))
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    contents["metrics"] = [without_timings(row) for row in rows if row["kind"] in ("step", "eval")]
    return contents


@contextlib.contextmanager
def recorded_collectives(calls: list[str], device: str) -> Iterator[None]:
    """Append every array collective of rank 0 to `calls`, with a simulated GPU for "cuda"."""
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.setattr(os, "fsync", lambda _: None)

        def wrap(name):
            collective = getattr(ThreadCommunicator, name)

            def record(comm, array, *args, **kwargs):
                if comm.rank == 0:
                    calls.append(f"{name} {array.size} {array.dtype} {comm.size}")
                return collective(comm, array, *args, **kwargs)

            patch.setattr(ThreadCommunicator, name, record)

        for name in ("allreduce", "iallreduce", "iallgather", "ialltoall", "reduce_scatter"):
            wrap(name)
        if device == "cuda":
            patch.setattr(threads, "ThreadReducer", MpiReducer)
            stack.enter_context(one_gpu(patch))
        yield


def train_configured(case: str, ranks: int, device: str, folder: Path, steps: int) -> None:
    """Train a configured run up to `steps`, resuming from the folder's checkpoint."""
    train = {"steps": steps, "device": device, "share_gpus": device == "cuda"}
    config = load_config_from_dict(BASE | CASES[case] | {"train": train})
    options = TrainCommandOptions(out=folder, resume="auto")
    run_threads(
        ranks,
        lambda comm: run_training(ProcessGroupInfo(comm), config, options),
        node_of=NODES[ranks],
    )


def train_custom_loop(case: str, ranks: int, device: str, folder: Path, steps: int) -> None:
    """Train a custom loop for `steps // 6` epochs, resuming from the folder's checkpoint."""

    def script(comm):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        model = nn.Sequential(nn.Linear(8, 24), nn.Dropout(0.1), nn.Linear(24, 8))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        method = CUSTOM_LOOPS[case]
        enter = hpctrain.reconcile if isinstance(method, Average | Leader) else hpctrain.attach
        handle = enter(model, optimizer, method, comm=comm)
        samples = TensorDataset(torch.arange(288.0).view(36, 8).sin())
        loader = hpctrain.share(DataLoader(samples, 6, shuffle=True), comm=comm)
        handle.track(out=folder, every=1000, loader=loader)
        for _ in handle.epochs(steps // 6):
            for (inputs,) in loader:
                optimizer.zero_grad()
                loss = (model(inputs) - inputs.flip(1)).square().mean()
                loss.backward()
                if isinstance(method, Leader):
                    handle.observe(loss)
                optimizer.step()
                handle.record(loss=loss)
        handle.join()

    run_threads(ranks, script, node_of=NODES[ranks])


def record_all() -> dict[str, Any]:
    """Run every case for 6 steps, resume it for 6 more, and return the results by case."""
    runs = [
        *((train_configured, case, ranks, "cpu") for case in CASES for ranks in NODES),
        *((train_configured, case, 2, "cuda") for case in ON_GPU),
        *((train_custom_loop, case, ranks, "cpu") for case in CUSTOM_LOOPS for ranks in NODES),
    ]
    results = {}
    for train, case, ranks, device in runs:
        calls: list[str] = []
        with tempfile.TemporaryDirectory() as scratch:
            with recorded_collectives(calls, device):
                for steps in (6, 12):
                    train(case, ranks, device, Path(scratch, "run"), steps)
            contents = read_run(Path(scratch, "run"))
        contents["collectives"] = hashlib.sha256("\n".join(calls).encode()).hexdigest()[:16]
        results[f"{train.__name__} {case} {ranks} {device}"] = contents
    return results


def differences(before: Any, after: Any, path: str = "") -> Iterator[str]:
    """Yield one line for every value that differs between two records."""
    if isinstance(before, list) and isinstance(after, list):
        before, after = dict(enumerate(before)), dict(enumerate(after))
    if isinstance(before, dict) and isinstance(after, dict):
        for key in before | after:
            values = before.get(key, "absent"), after.get(key, "absent")
            yield from differences(*values, f"{path}/{key}")
    elif before != after:
        yield f"{path}: {str(before)[:80]} -> {str(after)[:80]}"


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["record", file]:
            Path(file).write_text(json.dumps(record_all()))
        case ["compare", *files] if len(files) == 2:
            before, after = (json.loads(Path(file).read_text()) for file in files)
            lines = list(differences(before, after))
            print(*lines, f"{len(before)} cases, {len(lines)} differences", sep="\n")
            sys.exit(bool(lines))
        case _:
            sys.exit(__doc__)
