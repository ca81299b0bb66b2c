"""The ranks of `sharded.py`: HSDP scripts that differ only by the call of `hpctrain.track`."""

from __future__ import annotations

import argparse
import json
import time
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.convergence import distilgpt2_job
from benchmarks.convergence.peers.ddp_peer import init_gloo
from hpctrain.exchange import Topk
from hpctrain.models.config import Gpt
from hpctrain.models.gpt import GptModule
from hpctrain.transport import mpi

DATA_FILE = "windows.pt"
"""Holds the (windows, tokens + 1) ids for the training, and those that are held out."""
RESULT_FILE = "results.json"
SHARDS = 2
GPT = Gpt(n_layer=4, n_head=4, d_model=128)
GPT_STEPS = 300
GPT_BATCH = 32
GPT_RATE = 3e-3
FINE_TUNING_RATE = 3e-4
"""The rate that was tuned for dense training of distilgpt2 under DDP."""
EVALUATIONS = 10


def shard(model: nn.Module, blocks: Any, mesh: DeviceMesh, **policy: Any) -> None:
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(**policy))


def connect(
    method: str, model: nn.Module, optimizer: torch.optim.Optimizer, **arguments: Any
) -> AbstractContextManager[Any]:
    """Return hpctrain's handle, or nothing for plain HSDP."""
    if method == "hsdp":
        return nullcontext()
    return hpctrain.track(model, optimizer, exchange=Topk(), groups="auto", **arguments)


def compute_loss(model: nn.Module, windows_BT: Tensor) -> Tensor:
    outputs = model(windows_BT[:, :-1])
    logits_ND = getattr(outputs, "logits", outputs).flatten(0, 1)
    return cross_entropy(logits_ND.float(), windows_BT[:, 1:].flatten())


def own_share(windows_BT: Tensor) -> Tensor:
    return windows_BT[distributed.get_rank() :: distributed.get_world_size()]


@torch.no_grad()
def evaluate(model: nn.Module, held_out_BT: Tensor, batch: int) -> float:
    """Return the mean loss of windows that divide evenly into the ranks' batches. Collective."""
    loss = torch.stack([compute_loss(model, b) for b in own_share(held_out_BT).split(batch)]).mean()
    distributed.all_reduce(loss)
    return float(loss) / distributed.get_world_size()


def take_step(model: nn.Module, optimizer: Any, windows_BT: Tensor, rate: float) -> None:
    optimizer.param_groups[0]["lr"] = rate
    compute_loss(model, own_share(windows_BT)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def train_gpt(method: str, seed: int, mesh: DeviceMesh) -> dict[str, Any]:
    """Pretrain the small GPT with each replica on a simulated node. Collective."""
    train_BT, held_out_BT = torch.load(DATA_FILE)
    torch.manual_seed(seed)
    model = GptModule(GPT, train_BT.shape[1] - 1, int(train_BT.max()) + 1)
    batches = train_BT[torch.randperm(len(train_BT))].split(GPT_BATCH)
    shard(model, model.layers, mesh)
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.1)
    comm = mpi.start().duplicate()
    comm.topology = comm.topology.with_simulated_nodes(mesh.size(0))
    with connect(method, model, optimizer, comm=comm, out=f"run-{seed}") as track:
        for step in track.steps(GPT_STEPS) if track else range(GPT_STEPS):
            rate = GPT_RATE * distilgpt2_job.lr_factor((step + 1) / GPT_STEPS)
            take_step(model, optimizer, batches[step], rate)
        algorithm = track.model.algorithm if track else "HSDP's all-reduce"
    return {"loss": evaluate(model, held_out_BT, batch=32), "exchange": algorithm}


def fine_tune(method: str, seed: int, mesh: DeviceMesh, budget_s: float, target: float) -> Any:
    """Fine-tune distilgpt2 until the time is used, or a positive `target` is reached. Collective.

    The clock sets the learning rate. It includes the call of `track`, and pauses for evaluations.
    """
    train_BT, held_out_BT = torch.load(DATA_FILE)
    torch.manual_seed(seed)
    batches = train_BT[torch.randperm(len(train_BT))].split(distributed.get_world_size())
    model: Any = distilgpt2_job.load_model().train()
    shard(model, model.transformer.h, mesh, reduce_dtype=torch.bfloat16)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    curve = [[0, 0.0, evaluate(model, held_out_BT, batch=4)]]
    intervals_s = []
    began_s = time.perf_counter()
    with connect(method, model, optimizer, out="run"):
        for step in count():
            distributed.barrier()  # the slowest rank counts
            seconds = torch.tensor(time.perf_counter() - began_s)
            distributed.all_reduce(seconds, distributed.ReduceOp.MAX)
            intervals_s.append(float(seconds))
            progress = sum(intervals_s) / budget_s
            if progress >= (len(curve) / EVALUATIONS if target else 1):
                curve.append([step, sum(intervals_s), evaluate(model, held_out_BT, batch=4)])
                if progress >= 1 or curve[-1][2] <= target:
                    break
            began_s = time.perf_counter()
            rate = FINE_TUNING_RATE * distilgpt2_job.lr_factor(progress)
            take_step(model, optimizer, batches[step], rate)
    setup_s, *step_s = intervals_s
    return {"setup_s": setup_s, "step_s": step_s, "curve": curve}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=("hsdp", "topk"))
    parser.add_argument("seeds", nargs="+", type=int)
    parser.add_argument("--budget", type=float, help="fine-tune distilgpt2 for so many seconds")
    parser.add_argument("--target", type=float, default=0.0)
    args = parser.parse_args()
    rank, size = init_gloo()
    mesh = init_device_mesh("cpu", (size // SHARDS, SHARDS), mesh_dim_names=("replica", "shard"))
    results = []
    for seed in args.seeds:
        if args.budget:
            result = fine_tune(args.method, seed, mesh, args.budget, args.target)
        else:
            result = train_gpt(args.method, seed, mesh)
        results.append({"method": args.method, "seed": seed, "nodes": size // SHARDS} | result)
    if rank == 0:
        Path(RESULT_FILE).write_text(json.dumps(results))
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
