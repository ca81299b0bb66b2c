"""Checks how well `hpctrain plan` predicts step times and the fastest method.

    python -m benchmarks.speed.plan_accuracy [--nodes 1,2,4] [--rates 100mbit,1gbit] [--out FILE]

It runs on virtual clusters (needs root; tests/cluster) with one rank per node. For each number of
nodes, link rate and model size, one job first plans and then trains, so both see the same machine
load; all ranks plan at the same time, as they later train. The planner measures the link itself.
Then every method runs its steps, in two interleaved rounds. A choice is right if it has the fastest
step, or differs from it by no more than two rounds of one method do.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, parse_result, write_results

ROOT = Path(__file__).resolve().parents[2]
MODELS = {"0.4 M": [512], "3.7 M": [1536, 1536]}
"""The hidden layer widths of each model, by its number of parameters."""
METHODS = ("dense", "topk", "leader", "qsparse")
ROUNDS = 2
CONFIG = """
data = {{kind = "synthetic", features = 784, outputs = 10, n_train = 4096, n_test = 64}}
model = {{kind = "mlp", widths = {widths}}}
lr = {{base = 0.01}}
batch = {{batch_global = 128}}
train = {{steps = 1000, threads = 1, device = "cpu"}}
"""


def plan_and_train(config: Path, nodes: int) -> None:
    """Plan and then time every method; rank 0 prints the predicted and measured step times."""
    from hpctrain.analysis.plan.communication_trace import CommunicationTrace
    from hpctrain.analysis.plan.network_cost_model import fit_network_cost_model
    from hpctrain.analysis.plan.scaling_planner import METHODS as SETTINGS
    from hpctrain.analysis.plan.scaling_planner import (
        ForecastOptions,
        iter_scaling_forecasts,
        make_profiling_config,
        profile_training_steps,
    )
    from hpctrain.config.loader import load_config
    from hpctrain.doctor.network_bandwidth import measure_allreduce_bandwidth
    from hpctrain.trainer.entrypoint import call_on_all_ranks
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo

    def body(world: ProcessGroupInfo) -> None:
        comm = world.comm
        network = fit_network_cost_model(measure_allreduce_bandwidth(comm), nodes)
        question = ForecastOptions([nodes], 1)
        predictions = iter_scaling_forecasts(config, [], question, network, print, comm.barrier)
        planned = {item.method: item.step_s for item in predictions}
        seconds: dict[str, list[float]] = {method: [] for method in METHODS}
        for _ in range(ROUNDS):
            for method in METHODS:
                comm.barrier()
                run = make_profiling_config(load_config(config, SETTINGS[method]), 128)
                steps, _, _ = profile_training_steps(run, comm, CommunicationTrace())
                seconds[method].append((steps[-1].ended_s - steps[0].began_s) / len(steps))
        if comm.rank == 0:
            link = network.inter and vars(network.inter)
            print("FOUND", json.dumps({"planned": planned, "measured": seconds, "link": link}))

    call_on_all_ranks(body)


def score_prediction(result: dict[str, Any]) -> dict[str, Any]:
    """Add the relative errors of the predicted step times, and whether the choice was right."""
    means = {method: statistics.mean(rounds) for method, rounds in result["measured"].items()}
    chosen = min(result["planned"], key=result["planned"].get)
    fastest = min(means, key=means.get)  # type: ignore[arg-type]
    noise = max(
        max(r) / min(r) - 1 for m, r in result["measured"].items() if m in (chosen, fastest)
    )
    errors = {method: result["planned"][method] / mean - 1 for method, mean in means.items()}
    right = means[chosen] <= means[fastest] * (1 + noise)
    return result | {"errors": errors, "chosen": chosen, "fastest": fastest, "right": right}


def main() -> None:
    """Run all combinations of nodes, link rate and model, or one of them as a job."""
    parser = make_parser(__doc__)
    parser.add_argument("--nodes", default="1,2,4")
    parser.add_argument("--rates", default="100mbit,1gbit")
    parser.add_argument("--job", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.job:
        plan_and_train(Path(args.job[0]), int(args.job[1]))
        return
    from tests.cluster.cluster import Cluster

    situations = []
    for rate in args.rates.split(","):
        with Cluster.up(max(map(int, args.nodes.split(","))), rate) as cluster:
            for nodes in map(int, args.nodes.split(",")):
                for model, widths in MODELS.items():
                    config = cluster.plan.path(f"{model.replace(' ', '')}.toml")
                    config.write_text(CONFIG.format(widths=widths))
                    argv = [sys.executable, "-m", "benchmarks.speed.plan_accuracy", "--job"]
                    text = cluster.run([*argv, str(config), str(nodes)], ranks=nodes, per_node=1)
                    setup = {"nodes": nodes, "rate": rate, "model": model}
                    situations.append(setup | score_prediction(parse_result(text, "FOUND ")))
                    print(json.dumps(situations[-1]), flush=True)
    errors = [abs(error) for item in situations for error in item["errors"].values()]
    right = sum(item["right"] for item in situations)
    error = statistics.median(errors)
    print(f"right choice in {right} of {len(situations)}; median error {error:.0%}")
    record = {"machine": describe_machine(), "situations": situations}
    write_results(args.out, record)


if __name__ == "__main__":
    main()
