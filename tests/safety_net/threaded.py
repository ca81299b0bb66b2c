"""The cases of the safety net whose ranks are threads of this process."""

from __future__ import annotations

import contextlib
import hashlib
import random
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantize, Topk
from hpctrain.sync import Average, Leader, Nesterov
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import ThreadCommunicator, run_threads
from tests.safety_net.records import read_run, recorded_collectives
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
TOPK = {"kind": "topk", "algorithm": "gather", **SPARSE}
LEADER = {"kind": "leader", "every": 2, "pull": 0.5}
ORTHOLOCO = {"kind": "ortholoco", "every": 2}
DIVERSITY = {"kind": "diversity", "batch_global": 20, "batch_max": 576}
CLIPPED_NESTEROV = BASE["optimiser"] | {"nesterov": True, "weight_decay": 0.01, "clip_norm": 0.2}
CLIPPED_ADAMW = {"kind": "adamw", "clip_norm": 0.5}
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
    "topk-adamw": {
        "exchange": {"kind": "topk", "gives": "update", **SPARSE},
        "optimiser": {"kind": "adamw"},
    },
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
    "topk-warmup": {"exchange": TOPK | {"warmup_steps": 4, "xi_every": 2, "index": "uint32"}},
    "topk-sign": {"exchange": TOPK | {"values": "sign", "kernel": "numpy", "hierarchy": False}},
    "topk-clipped": {"exchange": TOPK, "optimiser": CLIPPED_NESTEROV},
    "topk-sparse-adamw": {"exchange": TOPK, "optimiser": CLIPPED_ADAMW},
    "leader-drip": {
        "exchange": {"kind": "none"},
        "sync": [LEADER | {"drip": 0.1, "score": "probe", "pull_follows_lr": True}],
    },
    "leader-async": {"exchange": {"kind": "none"}, "sync": [LEADER | {"asynchronous": True}]},
    "ortholoco": {"exchange": {"scope": "node"}, "sync": [ORTHOLOCO]},
    "diversity": {"batch": DIVERSITY},
}
GROUPS = {"topology": {"groups": "nodes:2"}}
GROUP_CASES: dict[str, dict[str, Any]] = {
    "groups-int4": GROUPS | {"exchange": {"wire_dtype": "int4"}},
    "groups-ortholoco": GROUPS | CASES["ortholoco"],
    "groups-leaders": {
        **GROUPS,
        "exchange": {"scope": "node"},
        "sync": [LEADER | {"scope": "group"}, LEADER | {"every": 4}],
    },
    "groups-topk": GROUPS | CASES["topk-clipped"],
    "groups-topk-owner": GROUPS | CASES["topk-owner"],
    "groups-topk-adamw": GROUPS | CASES["topk-sparse-adamw"],
    "groups-full": {
        **GROUPS,
        "exchange": TOPK | {"scope": "group"},
        "sync": [LEADER],
        "batch": DIVERSITY,
    },
}
STEPS = 12
MORE_STEPS = {"diversity": 96, "groups-full": 96}
"""The batch size grows only after 8 measurements, which may be 8 steps apart."""
ON_GPU = (
    *("dense", "micro-batches", "int4", "topk-gather", "topk-owner", "topk-adamw"),
    *("average", "leader", "ortholoco", "divebatch", "diversity", "adamw"),
)
CUSTOM_LOOPS = {
    "dense": Dense(),
    "int4": Dense(wire_dtype="int4"),
    "topk": Topk(gives="gradient", **SPARSE),
    "powersgd": PowerSgd(start_step=2),
    "quantise": Quantize(),
    "delayed": Delayed(),
    "diloco": Average(every=2, outer=Nesterov()),
    "leader": Leader(every=2),
}
NODES = {1: [0], 2: [0, 1], 3: [0, 0, 1], 5: [0, 0, 1, 2, 3]}
"""The node of each rank, by the number of ranks. Five ranks form two unequal groups."""


@contextlib.contextmanager
def simulated_gpu() -> Iterator[None]:
    """Give the ranks a simulated GPU, whose gradients they reduce through host memory."""
    with pytest.MonkeyPatch.context() as patch, one_gpu(patch):
        patch.setattr(threads, "ThreadReducer", MpiReducer)
        yield


def train_configured(case: str, ranks: int, device: str, folder: Path, steps: int) -> None:
    """Train a configured run up to `steps`, resuming from the folder's checkpoint."""
    train = {"steps": steps, "device": device, "share_gpus": device == "cuda"}
    sections = (CASES | GROUP_CASES)[case]
    config = load_config_from_dict(BASE | sections | {"train": train})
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


def record_case(train, case: str, ranks: int, device: str) -> dict[str, Any]:
    """Run half of a case's steps, resume it for the rest, and return its record."""
    steps = MORE_STEPS.get(case, STEPS)
    hardware = simulated_gpu() if device == "cuda" else contextlib.nullcontext()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "run")
        with recorded_collectives(ThreadCommunicator) as calls, hardware:
            train(case, ranks, device, folder, steps // 2)
            train(case, ranks, device, folder, steps)
        contents = read_run(folder)
    contents["collectives"] = hashlib.sha256("\n".join(calls).encode()).hexdigest()[:16]
    return contents


def record_cases(pattern: str) -> dict[str, Any]:
    """Return the record of each case whose name matches the pattern."""
    runs = [
        *((train_configured, case, ranks, "cpu") for case in CASES for ranks in (1, 2, 3)),
        *((train_configured, case, 5, "cpu") for case in GROUP_CASES),
        *((train_configured, case, 2, "cuda") for case in ON_GPU),
        *((train_custom_loop, case, ranks, "cpu") for case in CUSTOM_LOOPS for ranks in (1, 2, 3)),
    ]
    results = {}
    for train, case, ranks, device in runs:
        name = f"{train.__name__} {case} {ranks} {device}"
        if re.search(pattern, name):
            results[name] = record_case(train, case, ranks, device)
    return results
