"""Compares `exchange.kind = "auto"` under AdamW with fixed 16- and 4-bit formats on several links.

On each link, a configured run with "auto" and three custom training loops ("auto", 16 bits, 4 bits)
alternate in the same processes, on a virtual cluster (needs root). It reports the step times, and
that of "auto" relative to the faster fixed format. The times are means over all steps, so they
include the tuner's trials, except the first.

    python -m benchmarks.speed.auto_on_links [--rates 27mbit 1gbit] [--blocks 20] [--out FILE.json]
"""

from __future__ import annotations

import json
import os
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, write_results
from benchmarks.speed.interleaved_runs import CONFIGURED, measure_interleaved

RATES = ("27mbit", "100mbit", "270mbit", "670mbit", "2500mbit")
CNN: dict[str, Any] = {"channels": [32, 64], "hidden": 256}
AUTO = {"kind": "auto"}
FIXED_FORMATS = {
    "16 bits": {"kind": "dense", "wire_dtype": "bfloat16"},
    "4 bits": {"kind": "dense", "wire_dtype": "int4"},
}
STEPS = 20
"""Steps per block; the first block contains the tuner's first trial and is not counted."""


def main() -> None:
    """Measure and print the step times on each link."""
    parser = make_parser(__doc__)
    parser.add_argument("--rates", nargs="+", default=RATES)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--data", default=os.environ.get("HPCTRAIN_DATA", "data"))
    args = parser.parse_args()
    rows = []
    for rate in args.rates:
        keys = {"cnn": CNN, "loops": {"auto": AUTO, **FIXED_FORMATS}, "steps": STEPS}
        timings = measure_interleaved(
            rate, args.nodes, args.data, 64, AUTO, blocks=args.blocks, **keys
        )
        step_ms = {
            name: 1e3 * sum(seconds for seconds, _ in blocks) / len(blocks) / STEPS
            for name, blocks in timings.items()
        }
        best_ms = min(step_ms[name] for name in FIXED_FORMATS)
        row = {f"{name}_ms": round(value, 1) for name, value in step_ms.items()} | {
            f"{name}_over_best": round(step_ms[name] / best_ms, 3) for name in (CONFIGURED, "auto")
        }
        print(json.dumps({"rate": rate} | row), flush=True)
        rows.append({"rate": rate} | row | {"blocks": timings})
    write_results(args.out, {"machine": describe_machine(), "links": rows}, indent=None)


if __name__ == "__main__":
    main()
