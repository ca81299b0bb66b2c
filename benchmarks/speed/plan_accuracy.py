"""Compares the step times of `hpctrain plan` with those of real machines and of virtual nodes.

    python -m benchmarks.speed.plan_accuracy [--virtual]

The real times are those of Pier's dense baseline (arXiv 2511.17849, from the logs in its
repository): 1.56 billion parameters, a fixed global batch, float32 gradients and no overlap. The
step time is taken from one node, and the bandwidth is fitted on the smallest job with several.

With --virtual (needs root), an MLP trains on virtual nodes with one rank each, and its times
replace results/plan_accuracy.json. The computing time is that of the same job without any exchange.
The nodes have no spare core for an overlap. The link is the nominal one, and nothing is fitted.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from hpctrain.analysis.plan.forecast import Workload, forecast, mean_period
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network, NetworkLink, parse_network_link

PIER = {
    "Vista": (1, {1: 12.185, 4: 3.306, 8: 1.822, 16: 1.076, 32: 0.705, 64: 0.550, 128: 0.529}),
    "Perlmutter": (4, {1: 21.771, 2: 13.397, 4: 8.111, 8: 5.712, 16: 4.125, 32: 3.378, 64: 2.972}),
}
"""Each machine's GPUs per node, and its seconds per step by the number of nodes."""
TIMED = [method for method in METHODS if method.name != "qsparse"]
BATCH = 512
RESULTS = Path(__file__).parents[1] / "results" / "plan_accuracy.json"
TASK = [
    'data={kind="synthetic", features=512, outputs=10, n_train=4096, n_test=64}',
    'model={kind="mlp", widths=[512, 512, 512, 512]}',
    'optimizer={kind="sgd", momentum=0.9}',
    f"batch.batch_global={BATCH}",
    'train={steps=1000, threads=1, device="cpu"}',
    "record.progress=none",
]


def pier_errors(machine: str) -> dict[int, float]:
    """Return the relative error of the forecast for each size that was not used in the fit."""
    gpus, times = PIER[machine]
    work = Workload(1_560_000_000, times[1], 1, 512, gpus, has_gpus=True, overlap=0.0)

    def step_s(nodes: int, bytes_per_s: float) -> float:
        network = Network(NetworkLink(2e-6, bytes_per_s))
        return forecast(work, network, METHODS[0], nodes, 512).step_s

    first, *others = list(times)[1:]
    compute_s = times[1] / first
    rate = 1e9 * (step_s(first, 1e9) - compute_s) / (times[first] - compute_s)
    return {nodes: step_s(nodes, rate) / times[nodes] - 1 for nodes in others}


def time_methods(world: Any) -> None:
    """Time each method over whole rounds, and print the times on rank 0. Collective."""
    from hpctrain.config.loader import load_config
    from hpctrain.trainer.trainer_builder import TrainCommandOptions, build_or_resume_trainer

    alone = ('exchange={kind="none"}', 'sync=[{kind="average", every=1000}]')
    comm, seconds = world.comm, {}
    for name, settings in {"alone": alone, **{m.name: m.settings for m in TIMED}}.items():
        loaded = load_config(None, [*TASK, *settings])
        period = round(mean_period(loaded.run, [1.0], steps=1))
        count = 32 if name == "alone" else period * -(-8 // period)
        with build_or_resume_trainer(loaded, world, TrainCommandOptions(dry_run=True)) as trainer:
            for steps in (period if 1 < period < 1000 else 3, count):
                comm.barrier()
                began_s = time.perf_counter()
                for _ in range(steps):
                    trainer.choose_next_batch_size()
                    batch = trainer.ctx.loader.next_batch(BATCH)
                    trainer.step_runner.run_step(batch, 1e-3, time.perf_counter())
                comm.barrier()
            seconds[name] = (time.perf_counter() - began_s) / count
            parameters = trainer.ctx.flat.n_params
    if comm.rank == 0:
        print("RESULT", json.dumps([parameters, seconds]))


def time_virtual_nodes(nodes: int, rate: str) -> dict[str, Any]:
    """Return the seconds per step of each method on a virtual cluster."""
    from benchmarks.convergence.virtual_cluster import start_cluster
    from benchmarks.speed.ddp_gpt import run_on_nodes
    from benchmarks.speed.harness import parse_result

    with start_cluster(nodes, rate=rate) as (cluster, _):
        text = run_on_nodes(cluster, [sys.executable, "-m", __spec__.name, "--rank"], nodes, 600)
    parameters, seconds = parse_result(text, "RESULT ")
    return {"nodes": nodes, "rate": rate, "parameters": parameters, "seconds": seconds}


def virtual_errors(nodes: int, rate: str, parameters: int, seconds: Any) -> dict[str, float]:
    """Return the relative error of the forecast for each method that was timed."""
    work = Workload(parameters, seconds["alone"], 1, optimizer="sgd", overlap=0.0)
    network = Network(parse_network_link(rate))
    planned = {method.name: forecast(work, network, method, nodes, 0).step_s for method in TIMED}
    return {name: step_s / seconds[name] - 1 for name, step_s in planned.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--virtual", action="store_true", help="time virtual nodes again")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        from hpctrain.trainer.entrypoint import call_on_all_ranks

        call_on_all_ranks(time_methods)
        return

    def show(title: str, errors: dict[Any, float]) -> list[float]:
        print(f"{title}:", ", ".join(f"{key} {error:+.0%}" for key, error in errors.items()))
        return [abs(error) for error in errors.values()]

    for machine in PIER:
        show(f"{machine}, by nodes", pier_errors(machine))
    if args.virtual:
        cases = [time_virtual_nodes(n, rate) for n in (2, 4) for rate in ("100mbit", "1gbit")]
        RESULTS.write_text(json.dumps(cases, indent=1) + "\n")
    errors = []
    for case in json.loads(RESULTS.read_text()):
        errors += show(f"{case['nodes']} nodes at {case['rate']}", virtual_errors(**case))
    print(f"median error on virtual nodes: {statistics.median(errors):.0%}")


if __name__ == "__main__":
    main()
