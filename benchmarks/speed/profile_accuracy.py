"""Compares the wait that `hpctrain profile` reports for plain DDP with the cost of a slow link.

A GPT trains on two nodes of a virtual cluster, first with an unlimited link and then with a slow
one. The script times its own steps before the profile is requested. The difference of the two
medians is what the slow link costs. The FLOPs are compared with 6 N + 12 L T D per token. It needs
root:

    python -m benchmarks.speed.profile_accuracy --out benchmarks/results/profile_accuracy.json
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader

import hpctrain
from benchmarks.faults.harness.runner import describe_checkout
from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, write_results
from hpctrain.models.config import Gpt
from hpctrain.models.gpt import GptModule
from hpctrain.profiling.flops import count_flops
from hpctrain.profiling.step_times import measure_steps
from hpctrain.profiling.trace import read_trace
from tests.cluster.cluster import Cluster

LAYERS, WIDTH, CONTEXT, VOCABULARY, BATCH = 2, 128, 128, 256, 8
SLOW_RATE = "15mbit"
TIMED_STEPS = 10
ROOT = Path(__file__).resolve().parents[2]
HPCTRAIN = [sys.executable, "-m", "hpctrain"]


def train() -> None:
    """Train until the job is ended, and print the median time of the first steps on rank 0."""
    distributed.init_process_group("gloo")
    gpt = GptModule(Gpt(n_layer=LAYERS, d_model=WIDTH, n_head=4), CONTEXT, VOCABULARY)
    model = nn.parallel.DistributedDataParallel(gpt)
    optimizer = torch.optim.AdamW(model.parameters())
    data: Any = torch.randint(VOCABULARY, (4000 * BATCH, CONTEXT + 1))
    loader = DataLoader(data, BATCH)
    hpctrain.track(model, optimizer, loader=loader)
    steps_s = []
    started_s = time.perf_counter()
    for tokens in loader:
        optimizer.zero_grad()
        logits = model(tokens[:, :-1]).flatten(0, 1)
        nn.functional.cross_entropy(logits, tokens[:, 1:].flatten()).backward()
        optimizer.step()
        steps_s.append(time.perf_counter() - started_s)
        started_s = time.perf_counter()
        if len(steps_s) == TIMED_STEPS and hpctrain.rank() == 0:
            print("STEP", median(steps_s[2:]), flush=True)


def measure(rate: str) -> dict[str, Any]:
    """Profile the training on links of this rate."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster.up(2, rate, shared=[Path(folder)], measure=False) as cluster,
    ):
        run = Path(folder, "runs/gpt")
        command = [*HPCTRAIN, "run", "--ddp", "--out", str(run), __file__, "--train"]
        variables = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
        job = cluster.start(cluster.mpirun(command, 2, 1), extra=variables, stdout=subprocess.PIPE)
        assert job.stdout
        step_s = next(float(line.split()[1]) for line in job.stdout if line.startswith("STEP"))
        subprocess.run([*HPCTRAIN, "profile", "runs/gpt"], cwd=folder, check=True)
        trace = read_trace(run / "profiles/0001/rank-00000.json.gz")
    times = measure_steps(trace)
    return {
        "rate": rate,
        "unprofiled_step_s": step_s,
        "profiled_step_s": times.step_s,
        "waiting_s": times.communication_s,
        "flops": count_flops(trace).per_step,
        "machine": describe_machine(),
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--train", action="store_true", help="be one of the job's ranks")
    options = parser.parse_args()
    if options.train:
        train()
        return
    result = describe_checkout()
    fast = result["fast"] = measure("none")
    slow = result["slow"] = measure(SLOW_RATE)
    result["difference_s"] = slow["unprofiled_step_s"] - fast["unprofiled_step_s"]
    result["waiting_error"] = slow["waiting_s"] / result["difference_s"] - 1
    weights = 12 * LAYERS * WIDTH**2 + VOCABULARY * WIDTH
    result["formula_flops"] = BATCH * CONTEXT * (6 * weights + 12 * LAYERS * CONTEXT * WIDTH)
    print(json.dumps(result, indent=1))
    write_results(options.out, result)


if __name__ == "__main__":
    main()
