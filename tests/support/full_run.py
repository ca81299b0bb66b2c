"""Shortens a run of configs/full.toml, and reads how often each of its methods acted."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.data_files import write_mnist


def few_steps(root: Path) -> list[str]:
    """Write one batch of tiny images, and return the overrides that train on them."""
    write_mnist(root, n_train=128)
    return [f"data.root={root}", "data.folder=mnist", "record.every_steps=1"]


def activity(folder: Path, attempt: int | None = None) -> dict[str, int]:
    """Return a count per method, over all attempts or one; 0 means that the method did nothing.

    metrics.jsonl has a line for some of the steps only, so the first three are lower bounds.
    """
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    steps = [line for line in lines if line["kind"] == "step"]
    mine = [line for line in steps if attempt in (None, line["attempt"])]
    plan = [json.loads(line) for line in (folder / "batch_plan.jsonl").read_text().splitlines()]
    return {
        "horovod_allreduces": sum(line.get("horovod_allreduces") or 0 for line in mine),
        "bytes_between_groups": sum(line.get("bytes_between_groups") or 0 for line in mine),
        "sparse_gathers": sum(0 < (line.get("density") or 0) < 1 for line in mine),
        # Always of the whole run: the batch may have reached its limit before a resume.
        "batch_changes": sum(line.get("action") in ("grow", "shrink") for line in plan),
    }
