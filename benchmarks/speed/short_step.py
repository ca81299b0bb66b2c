"""Time short steps of a small CNN and a small GPT, beside a plain loop that does not communicate.

    python -m benchmarks.speed.short_step --out benchmarks/results/short_step.json

It needs root, an idle machine, Open MPI and Horovod. The ways and the options are those of
`real_model_step`. The CNN is that of configs/full.toml, with SGD and 40 images for each rank. The
GPT has four layers of width 96, AdamW, and two sequences of 64 tokens for each rank.

The ways alternate. A job's figure is the mean of 100 steps after 20 of warm-up, so it includes the
steps that also project the gradient. A way's figure is the median of its jobs.
"""

from __future__ import annotations

from typing import Any

from benchmarks.faults.harness.results_file import markdown_table
from benchmarks.speed.real_model_step import COLUMNS, Case, Layout, parse_arguments, run_cases

WITH_PEERS = ("plain", "full", "powersgd", "horovod16")
CASES = {
    "cnn-4x2": Case("cnn", Layout(4, 2, "1gbit"), WITH_PEERS),
    "cnn-2x1": Case("cnn", Layout(2, 1, "1gbit"), WITH_PEERS),
    "cnn-1x2": Case("cnn", Layout(1, 2), ("plain", "full", "dense", "horovod")),
    "gpt-2x1": Case("gpt", Layout(2, 1, "1gbit"), WITH_PEERS),
}


def format_table(results: dict[str, Any]) -> str:
    """Return the manual's table: the plain loop's step, and the other ways' steps over it."""
    measured = {way for name in CASES for way in results[name]["ways"]}
    columns = {way: title for way, title in COLUMNS.items() if way in measured}
    others = [way for way in columns if way != "plain"]
    rows = []
    for name, case in CASES.items():
        ways = results[name]["ways"]
        layout = f"{case.layout.nodes} × {case.layout.per_node}"
        plain = f"{1000 * ways['plain']['step_s']:.0f} ms"
        ratios = [f"{ways[way]['over_plain']:.2f}" if way in ways else "" for way in others]
        rows.append([case.model.upper(), layout, plain, *ratios])
    return markdown_table(["Model", "Nodes × ranks", *columns.values()], rows)


if __name__ == "__main__":
    run_cases(CASES, parse_arguments(doc=__doc__, cases=CASES, readings=1))
