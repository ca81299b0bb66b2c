"""Time short steps of a small CNN and a small GPT, beside a plain loop that does not communicate.

    python -m benchmarks.speed.short_step --out benchmarks/results/short_step.json

It needs root, an idle machine, Open MPI and Horovod. The ways and the options are those of
`real_model_step`. The CNN is that of configs/full.toml, with SGD and 40 images for each rank. The
GPT has four layers of width 96, AdamW, and two sequences of 64 tokens for each rank.

The ways alternate. A job's figure is the mean of 100 steps after 20 of warm-up, so it includes the
steps that also project the gradient. A way's figure is the median of its jobs.
"""

from __future__ import annotations

from benchmarks.speed.real_model_step import Case, Layout, parse_arguments, run_cases

WITH_PEERS = ("plain", "full", "powersgd", "horovod16")
CASES = {
    "cnn-4x2": Case("cnn", Layout(4, 2, "1gbit"), WITH_PEERS),
    "cnn-2x1": Case("cnn", Layout(2, 1, "1gbit"), WITH_PEERS),
    "cnn-1x2": Case("cnn", Layout(1, 2), ("plain", "full", "dense", "horovod")),
    "gpt-2x1": Case("gpt", Layout(2, 1, "1gbit"), WITH_PEERS),
}


if __name__ == "__main__":
    run_cases(CASES, parse_arguments(doc=__doc__, cases=CASES, readings=1))
