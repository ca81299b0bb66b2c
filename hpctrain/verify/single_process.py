"""Replay a recorded script in several single processes, and compare them with the ranks.

Usage, without a launcher: `python -m hpctrain.verify.single_process FOLDER RANKS SECONDS train.py`.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hpctrain.custom_loop.env_vars import OUT
from hpctrain.doctor.finding import Finding
from hpctrain.launch import torch_env
from hpctrain.transport.launcher_env import Launch
from hpctrain.verify import run_script, trace
from hpctrain.verify.check_gradient import Runs
from hpctrain.verify.compare_traces import compare
from hpctrain.verify.patches import install
from hpctrain.verify.replay import Repeater, in_turn, merged
from hpctrain.verify.trace import Trace

Names = dict[str, list[int]]
"""Maps the name of each replay to the ranks whose data it uses."""
_GONE = "it ended early"


def main(folder: Path, ranks: int, limit_s: float, argv: list[str]) -> None:
    """Run the per-rank, full-batch and perturbed replays, and write the findings. Local."""
    all_ranks = [*range(ranks)]
    recorded = [_read(folder / "once" / f"rank-{rank}") for rank in all_ranks]
    resumed = [_read(folder / "again" / f"rank-{rank}") for rank in all_ranks]
    errors = [f"rank {rank}: {t.error}" for rank, t in enumerate(recorded) if t.error]
    if not errors and not all(t.steps for t in recorded):
        errors = ["no optimizer of torch's makes an update"]
    secondary = ("ended early", "stood still")
    errors = [error for error in errors if not any(word in error for word in secondary)] or errors
    findings = [Finding("followed", "warning", "; ".join(errors[:4]))]
    raised = sorted(t for trace in recorded for t in trace.raised)
    if raised and all(t.raised for t in recorded if t.error not in ("", _GONE)):
        text = f"the script itself fails on {ranks} ranks"
        findings = [Finding("followed", "warning", text, values={"said": raised[0][1]})]
    if not errors:
        parts: Names = {f"part-{rank}": [rank] for rank in all_ranks}
        names = parts | {"shaken": [0], "whole": all_ranks}
        *per_rank, perturbed, full = _side_by_side(folder, names, limit_s, argv)
        passes = [len(t.steps[0].losses) if t.steps else 0 for t in (per_rank[0], recorded[0])]
        if passes[0] == ranks * passes[1]:
            per_rank, [full] = [], _side_by_side(folder, {"in turn": all_ranks}, limit_s, argv)
        findings = compare(Runs(recorded, per_rank, perturbed, full), resumed)
    (folder / "found.json").write_text(json.dumps([asdict(f) for f in findings]))


def _read(path: Path) -> Trace:
    loaded: Trace = trace.read(path, map_location="cpu") if path.exists() else Trace(error=_GONE)
    return loaded


def _side_by_side(folder: Path, names: Names, limit_s: float, argv: list[str]) -> list[Trace]:
    """Fork one process per replay, wait for all of them, and return their traces."""
    children = []
    for name, ranks in names.items():
        if not (child := os.fork()):
            _repeat(folder, name, ranks, limit_s, argv)
        children.append(child)
    for child in children:
        os.waitpid(child, 0)
    return [_read(folder / name) for name in names]


def _repeat(folder: Path, name: str, rank_ids: list[int], limit_s: float, argv: list[str]) -> None:
    """Replay the script on these ranks' data in a forked process; does not return."""
    scratch = folder / f"of {name}"
    os.environ.update(torch_env.variables(Launch("none", 0, 1, 0, False), scratch))
    os.environ[OUT] = str(scratch / "run")

    def end() -> None:
        replayer.trace.passes, replayer.trace.delivered = [], {}
        trace.write(replayer.trace, folder / name)
        run_script.leave()

    def load_batches() -> list[dict[str, list[tuple[int, Any]]]]:
        by_rank = [trace.read(folder / "once" / f"batches-{rank}") for rank in rank_ids]
        return [merged(by_rank)] if name == "in turn" else by_rank

    traces = {rank: _read(folder / "once" / f"rank-{rank}") for rank in {0, *rank_ids}}
    parts = [traces[rank] for rank in rank_ids]
    parts = [in_turn(parts)] if name == "in turn" else parts
    replayer = Repeater(parts, load_batches, traces[0], shaken=name == "shaken", end=end)
    install(replayer, scratch)
    run_script.run(argv, replayer, limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
