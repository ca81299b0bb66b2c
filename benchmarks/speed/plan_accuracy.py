"""Compares the step times of `hpctrain plan` with those of real machines and of virtual nodes.

    python -m benchmarks.speed.plan_accuracy

The real times are those of Pier's dense baseline (arXiv 2511.17849, from the logs in its
repository): 1.56 billion parameters, a fixed global batch, float32 gradients and no overlap. The
step time is taken from one node, and the bandwidth is fitted on the smallest job with several.

Top-k's CPU times are fitted on the stored steps of `real_model_step`, on virtual nodes.
"""

from __future__ import annotations

from benchmarks.figures import ROOT, read_results
from hpctrain.analysis.plan.forecast import Workload, forecast
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network, NetworkLink, parse_network_link

TOPK_JOBS = (
    ("distilgpt2", "full", 81_912_576),
    ("resnet50", "full", 25_557_032),
    ("distilgpt2-script", "script", 81_912_576),
)
"""The case, the way and the parameters of the top-k jobs of `real_model_step` at 1 Gbit/s."""
PIER = {
    "Vista": (1, {1: 12.185, 4: 3.306, 8: 1.822, 16: 1.076, 32: 0.705, 64: 0.550, 128: 0.529}),
    "Perlmutter": (4, {1: 21.771, 2: 13.397, 4: 8.111, 8: 5.712, 16: 4.125, 32: 3.378, 64: 2.972}),
}
"""Each machine's GPUs per node, and its seconds per step by the number of nodes."""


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


def topk_error(case: str, way: str, parameters: int) -> float:
    """Return the relative error of the forecast for a stored step of top-k on two nodes."""
    ways = read_results(ROOT / "benchmarks/results/real_model_step.json")[case]["ways"]
    work = Workload(parameters, ways["plain"]["step_s"], steps=1, is_configured=way == "full")
    (method,) = (each for each in METHODS if each.name == "topk")
    predicted = forecast(work, Network(parse_network_link("1gbit")), method, nodes=2, batch=0)
    return float(predicted.step_s / ways[way]["step_s"] - 1)


def main() -> None:
    for machine in PIER:
        errors = [f"{nodes} {error:+.0%}" for nodes, error in pier_errors(machine).items()]
        print(f"{machine}, by nodes: {', '.join(errors)}")
    for case, way, parameters in TOPK_JOBS:
        print(f"{case}, top-k: {topk_error(case, way, parameters):+.0%}")


if __name__ == "__main__":
    main()
