"""Measures the time, bytes and memory that gradient noise estimation (`batch.measure`) costs.

    python -m benchmarks.speed.noise_measurement_cost --data DIR [--ranks 2] [--out FILE.json]

For each model and batch size, two mpirun jobs differ only in `batch.measure`, auto or off. The cost
is the fraction of a step spent in the added code (`measure_share` of metrics.jsonl, the median over
the second half of the run); `every` is the final interval between measured steps. Bytes are summed
over ranks; memory is the peak resident set of any rank. The losses must be bitwise identical,
because measuring must not change training.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, python_module, train_command, write_results

MODELS: dict[str, dict[str, Any]] = {
    "cnn": {"config": "configs/fashion-cnn.toml", "set": []},
    "mlp": {
        "config": "configs/fashion-cnn.toml",
        "set": ['model.kind="mlp"', "model.widths=[1024,1024]"],
    },
    "gpt": {"config": "configs/shakespeare-gpt.toml", "set": []},
}
"""The benchmarked models, each with at least 0.2 million parameters."""
LIMITS = {32: 0.02, 128: 0.01}
"""The allowed fraction of a step's time, by the number of samples per rank."""


def run_job(name: str, per_rank: int, measure: str, args: argparse.Namespace) -> dict[str, Any]:
    """Run one training job; return its metrics and the peak memory of its largest rank."""
    model = MODELS[name]
    with tempfile.TemporaryDirectory() as folder:
        settings = [
            *model["set"],
            f"batch.batch_global={per_rank * args.ranks}",
            f'batch.measure="{measure}"',
            f"train.steps={args.steps}",
            "evaluate.every_epochs=0",
            f'data.root="{args.data}"',
            'record.progress="none"',
        ]
        job = python_module("benchmarks.speed.noise_measurement_cost", "--rank", f"{folder}/rss")
        job += train_command(model["config"], f"{folder}/run", settings)
        command = ["tools/launch", str(args.ranks), "--", *job]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=1200)
        text = Path(folder, "run/metrics.jsonl").read_text()
        lines = [json.loads(line) for line in text.splitlines()]
        steps = [line for line in lines if line["kind"] == "step"]
        largest = max(int(path.read_text()) for path in Path(folder).glob("rss.*"))
    later = [line for line in steps if line["step"] > args.steps // 2]
    shares = [line["measure_share"] for line in later if line["measure_share"]]
    return {
        "losses": [line["loss"] for line in steps],
        "step_s": statistics.median(line["step_s"] for line in later),
        "bytes": sum((line["bytes_sent_intra"] or 0) for line in later),
        "share": statistics.median(shares) if shares else None,
        "every": later[-1]["measure_every"],
        "rss_bytes": largest,
    }


def run_and_record_rss(report: str, command: list[str]) -> int:
    """Run one rank's command, write its peak resident set size, and return its exit code."""
    code = subprocess.run(command).returncode
    rank = os.environ.get("OMPI_COMM_WORLD_RANK", "0")
    kilobytes = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    Path(f"{report}.{rank}").write_text(str(kilobytes * 1024))
    return code


def main() -> None:
    if sys.argv[1:2] == ["--rank"]:
        sys.exit(run_and_record_rss(sys.argv[2], sys.argv[3:]))
    parser = make_parser(__doc__)
    parser.add_argument("--data", required=True)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--models", nargs="+", choices=list(MODELS), default=list(MODELS))
    args = parser.parse_args()
    rows = []
    for name in args.models:
        for per_rank, limit in LIMITS.items():
            off, on = (run_job(name, per_rank, measure, args) for measure in ("off", "auto"))
            rows.append(
                {
                    "model": name,
                    "samples_per_rank": per_rank,
                    "share": on["share"],
                    "every": on["every"],
                    "limit": limit,
                    "within_limit": on["share"] <= limit,
                    "step_s": {"off": off["step_s"], "auto": on["step_s"]},
                    "more_bytes": on["bytes"] - off["bytes"],
                    "more_rss_bytes": on["rss_bytes"] - off["rss_bytes"],
                    "rss_bytes": off["rss_bytes"],
                    "equal_losses": on["losses"] == off["losses"],
                }
            )
            print(json.dumps(rows[-1]), flush=True)
    record = {
        "what": "time, bytes and memory that measuring gradient noise costs",
        "machine": describe_machine(),
        "settings": {"ranks": args.ranks, "steps": args.steps},
        "rows": rows,
    }
    write_results(args.out, record)


if __name__ == "__main__":
    main()
