"""A search of the manual for a standard term finds the page that covers it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[3] / "docs"
TERMS = {
    "guides/checkpointing-and-fault-tolerance": ("checkpoint", "fault tolerance", "resume"),
    "guides/slurm-and-pbs": ("preemption", "requeue", "elastic", "multi-node", "job array"),
    "guides/gpus": ("ZeRO", "FSDP"),
    "guides/apptainer": ("Apptainer",),
    "guides/monitoring": ("TensorBoard", "straggler", "throughput"),
    "guides/mixed-precision-and-accumulation": (
        "gradient accumulation",
        "mixed precision",
        "activation checkpointing",
        "gradient clipping",
    ),
    "guides/configuration": ("validation", "early stopping"),
    "guides/troubleshooting": ("hang", "out of memory", "troubleshooting"),
    "guides/reproducibility": ("reproducibility",),
    "guides/site-profiles": ("InfiniBand",),
    "getting-started/quickstart": ("data parallel",),
    "methods/local-sgd-and-diloco": ("local SGD", "DiLoCo"),
    "methods/gradient-compression": ("gradient compression", "quantization"),
    "methods/gradient-diversity": ("gradient diversity",),
    "methods/learning-rate": ("warm-up", "learning rate"),
    "methods/ring-allreduce-and-horovod": ("Horovod", "all-reduce", "ring all-reduce"),
    "methods/top-k": ("error feedback", "sparsification", "all-gather"),
    "methods/multi-leader-groups": ("hierarchical",),
}


def search(term):
    """Return the pages with a term, best first: by their title, their headings, then their text."""
    word = re.compile(r"\b" + re.sub("[ -]", r"[\\s-]", term), 0 if term == "ZeRO" else re.I)
    scores = {}
    for page in DOCS.rglob("*.md"):
        text = page.read_text()
        prose = re.sub(r"^```.*?^```", "", text, flags=re.S | re.M)
        title, *headings = re.findall(r"^#+ (.+)$", prose, re.M)
        if hits := len(word.findall(text)):
            name = page.relative_to(DOCS).with_suffix("").as_posix()
            scores[name] = bool(word.search(title)), any(map(word.search, headings)), hits
    return sorted(scores, key=scores.get, reverse=True)


@pytest.mark.parametrize(("page", "term"), [(p, t) for p, terms in TERMS.items() for t in terms])
def test_the_right_page_is_among_the_first_three_results(page, term):
    assert page in search(term)[:3]
