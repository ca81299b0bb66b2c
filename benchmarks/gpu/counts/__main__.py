"""Count what the methods do on one GPU of a large job, without a GPU.

    python -m benchmarks.gpu.counts [PART ...]

One process runs hpctrain's own code as one of 4 x 4 ranks, for a GPT of 1.3 billion parameters.
Meta tensors, which have shapes but no values, stand for the GPU's memory. The main counts are in
docs/benchmarks/overhead.md.

Views and allocations do not count as operations, and `kernels.py` gives a Triton kernel's traffic.
A 4-bit step includes the copies from DDP's buckets and back. A round's peak includes
`track.average()`, but no checkpoint.
"""

from __future__ import annotations

import argparse
import importlib

from benchmarks.gpu.counts.job import Job

PARTS = [
    "int4",
    "topk",
    "sharded",
    "rounds",
    "examples",
]
"""Modules of this package. Each has `rows(job)`, which yields (quantity, value) as text."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}; by default all")
    parts = parser.parse_args().parts or PARTS
    if unknown := sorted({*parts} - {*PARTS}):
        parser.error(f"unknown part {unknown[0]}; choose from {', '.join(PARTS)}")
    print("| Quantity | Count |\n|---|---|")
    for part in parts:
        for quantity, value in importlib.import_module(f"{__package__}.{part}").rows(Job()):
            print(f"| {quantity} | {value} |", flush=True)


if __name__ == "__main__":
    main()
