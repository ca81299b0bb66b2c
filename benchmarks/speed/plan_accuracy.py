"""Does `hpctrain plan` foretell what a step takes, and which method is fastest?

    python -m benchmarks.speed.plan_accuracy [--nodes 1,2,4] [--rates 100mbit,1gbit] [--out FILE.json]

On virtual clusters (root; tests/cluster), one rank a node. In each situation, a number of nodes, a
rate of their links and a size of the model, one job first plans and then trains, so that both see
the same machine: all ranks plan at the same time, as they will train. The plan measures the link by
itself. Then every method takes its steps, in two rounds that take turns. The right choice is the
one with the fastest step, or one that differs from it by no more than rounds of the same method do.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine

ROOT = Path(__file__).resolve().parents[2]
MODELS = {"0.4 M": [512], "3.7 M": [1536, 1536]}
"""Parameters, and widths of the layers."""
METHODS = ("dense", "topk", "leader", "qsparse")
ROUNDS = 2
CONFIG = """
data = {{kind = "synthetic", features = 784, outputs = 10, n_train = 4096, n_test = 64}}
model = {{kind = "mlp", widths = {widths}}}
lr = {{base = 0.01}}
batch = {{batch_global = 128}}
train = {{steps = 1000, threads = 1, device = "cpu"}}
"""


def job(config: Path, nodes: int) -> None:
    """One situation; rank 0 prints what was foretold and what was measured."""
    from hpctrain.analysis.plan.communication_trace import CallTrace
    from hpctrain.analysis.plan.cost_model import from_measured
    from hpctrain.analysis.plan.planner import METHODS as SETTINGS
    from hpctrain.analysis.plan.planner import Question, as_trial, forecasts, try_steps
    from hpctrain.config.loader import load
    from hpctrain.doctor.network_bandwidth import measure
    from hpctrain.trainer.builder import World
    from hpctrain.trainer.entrypoint import on_all_ranks

    def body(world: World) -> None:
        comm = world.comm
        network = from_measured(measure(comm), nodes)
        question = Question([nodes], 1)
        told = forecasts(config, [], question, network, print, comm.barrier)
        planned = {one.method: one.step_s for one in told}
        seconds: dict[str, list[float]] = {method: [] for method in METHODS}
        for _ in range(ROUNDS):
            for method in METHODS:
                comm.barrier()
                run = as_trial(load(config, SETTINGS[method]), 128)
                steps, _, _ = try_steps(run, comm, CallTrace())
                seconds[method].append((steps[-1].ended_s - steps[0].began_s) / len(steps))
        if comm.rank == 0:
            link = network.between and vars(network.between)
            print("FOUND", json.dumps({"planned": planned, "measured": seconds, "link": link}))

    on_all_ranks(body)


def judged(found: dict[str, Any]) -> dict[str, Any]:
    """Errors of the steps' times, and whether the choice was right."""
    means = {method: statistics.mean(rounds) for method, rounds in found["measured"].items()}
    chosen = min(found["planned"], key=found["planned"].get)
    fastest = min(means, key=means.get)  # type: ignore[arg-type]
    noise = max(max(r) / min(r) - 1 for m, r in found["measured"].items() if m in (chosen, fastest))
    errors = {method: found["planned"][method] / mean - 1 for method, mean in means.items()}
    right = means[chosen] <= means[fastest] * (1 + noise)
    return found | {"errors": errors, "chosen": chosen, "fastest": fastest, "right": right}


def main() -> None:
    """Run all situations, or one of them as a job."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", default="1,2,4")
    parser.add_argument("--rates", default="100mbit,1gbit")
    parser.add_argument("--out", type=Path, help="JSON file for the record")
    parser.add_argument("--job", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.job:
        job(Path(args.job[0]), int(args.job[1]))
        return
    from tests.cluster.cluster import Cluster

    situations = []
    for rate in args.rates.split(","):
        with Cluster.up(max(map(int, args.nodes.split(","))), rate) as cluster:
            for nodes in map(int, args.nodes.split(",")):
                for model, widths in MODELS.items():
                    config = cluster.plan.path(f"{model.replace(' ', '')}.toml")
                    config.write_text(CONFIG.format(widths=widths))
                    words = [sys.executable, "-m", "benchmarks.speed.plan_accuracy", "--job"]
                    text = cluster.run([*words, str(config), str(nodes)], ranks=nodes, per_node=1)
                    line = next(x for x in text.splitlines() if x.startswith("FOUND "))
                    where = {"nodes": nodes, "rate": rate, "model": model}
                    situations.append(where | judged(json.loads(line.removeprefix("FOUND "))))
                    print(json.dumps(situations[-1]), flush=True)
    errors = [abs(error) for one in situations for error in one["errors"].values()]
    right = sum(one["right"] for one in situations)
    error = statistics.median(errors)
    print(f"right choice in {right} of {len(situations)}; median error {error:.0%}")
    if args.out:
        record = {"machine": describe_machine(), "situations": situations}
        args.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
