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
    before = [line for line in steps if attempt and line["attempt"] < attempt]

    def values(chosen: list[dict], key: str) -> set[float]:
        return {value for line in chosen if (value := (line["sync"] or {}).get(key)) is not None}

    def rounds(key: str) -> int:
        """Count new values: a line repeats the numbers of the last round, also after a resume."""
        return len(values(mine, key) - values(before, key))

    # A leader without rivals elects itself, so elections count only if several replicas won.
    contested = len(values(steps, "0_leader.leader")) > 1
    plan = [json.loads(line) for line in (folder / "batch_plan.jsonl").read_text().splitlines()]
    return {
        "horovod_allreduces": sum(line.get("horovod_allreduces") or 0 for line in mine),
        "leader_elections": rounds("0_leader.leader_score") if contested else 0,
        "sparse_gathers": sum(0 < (line.get("density") or 0) < 1 for line in mine),
        # Always of the whole run: the batch may have reached its limit before a resume.
        "batch_changes": sum(line.get("action") in ("grow", "shrink") for line in plan),
    }
