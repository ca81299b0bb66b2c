"""Compares a DDP script with `track(..., sync=[Qsparse(...)])` with configs/gpt-sparse.toml.

The script is `benchmarks.speed.ddp_gpt`. It has the configuration's model, initial weights,
samples, optimizer, clipping, schedule and rule. Both run on 4 virtual nodes with one rank each, so
the benchmark needs root.

The script trains to the end on links without a rate limit, which changes no result. Its last
validation loss is stored beside that of the configured run in results/gpt_variants.jsonl.

    python -m benchmarks.convergence.ddp_sparse
"""

from __future__ import annotations

from typing import Any

from benchmarks.convergence.gpt_variants import LOG, read_log
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from benchmarks.speed import ddp_gpt
from benchmarks.speed.ddp_gpt import SPARSE, ddp_command, run_on_nodes
from benchmarks.speed.harness import make_parser, parse_result

NODES = 4


def measure_loss() -> dict[str, Any]:
    """Train the script, and return its last validation loss beside the configured run's."""
    variant = {"study": "timed", "config": "gpt-sparse", "ranks": NODES, "set": []}
    configured = next(line for line in read_log(LOG) if variant.items() <= line.items())
    with start_cluster(NODES, rate="none", measure=False) as (cluster, folder):
        command = ddp_command(ddp_gpt.__name__, folder / "run", SPARSE)
        loss = parse_result(run_on_nodes(cluster, command, NODES, 3600))["loss"]
        steps = ddp_gpt.read_step_lines(folder / "run")[-1]["step"]
    last_step, _, last_loss = configured["curve"][-1]
    return {
        "script": {"steps": steps, "loss": round(loss, 4)},
        "configured": {"steps": last_step, "loss": last_loss},
        "loss_difference": round(loss - last_loss, 4),
    }


def main() -> None:
    """Measure the loss, and store it."""
    parser = make_parser(__doc__)
    parser.set_defaults(out=ddp_gpt.RESULTS / "ddp_sparse.json")
    args = parser.parse_args()
    machine = describe_machine()
    result = measure_loss()
    ddp_gpt.update_results(args.out, "loss", result | {"machine": machine})


if __name__ == "__main__":
    main()
