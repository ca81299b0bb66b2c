"""`exchange.kind = "auto"` with AdamW beside the formats that it chooses from, on several links.

On each link a configured run with "auto" and three loops of one's own (with "auto", with 16 and
with 4 bits an entry) take turns in the same processes, on a virtual cluster (needs root). Reported:
a step's seconds, and those with "auto" over the better of the formats taken by hand: of all steps
together, so trials count, but for those before the first choice.

    python -m benchmarks.speed.auto_on_links [--rates 27mbit 1gbit] [--blocks 20] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.interleaved_runs import CONFIGURED, measure

RATES = ("27mbit", "100mbit", "270mbit", "670mbit", "2500mbit")
CNN: dict[str, Any] = {"channels": [32, 64], "hidden": 256}
AUTO = {"kind": "auto"}
BY_HAND = {
    "16 bits": {"kind": "dense", "wire_dtype": "bfloat16"},
    "4 bits": {"kind": "dense", "wire_dtype": "int4"},
}
STEPS = 20
"""Of a block: the first one, which does not count, holds the first trial."""


def main() -> None:
    """Measure and print, link by link."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rates", nargs="+", default=RATES)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--data", default=os.environ.get("HPCTRAIN_DATA", "data"))
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    rows = []
    for rate in args.rates:
        own = {"auto": AUTO, **BY_HAND}
        found = measure(
            rate, args.nodes, args.data, 64, AUTO,
            cnn=CNN, rule="adamw", own=own, steps=STEPS, blocks=args.blocks,
        )  # fmt: skip
        step_ms = {
            name: 1e3 * sum(seconds for seconds, _ in blocks) / len(blocks) / STEPS
            for name, blocks in found.items()
        }
        best_ms = min(step_ms[name] for name in BY_HAND)
        row = {f"{name}_ms": round(value, 1) for name, value in step_ms.items()} | {
            f"{name}_over_best": round(step_ms[name] / best_ms, 3) for name in (CONFIGURED, "auto")
        }
        print(json.dumps({"rate": rate} | row), flush=True)
        rows.append({"rate": rate} | row | {"blocks": found})
    if args.out:
        args.out.write_text(json.dumps({"machine": describe_machine(), "links": rows}) + "\n")


if __name__ == "__main__":
    main()
