"""The script in one process, several times at once, and what differs from the ranks.

`python -m hpctrain.verify.single_process FOLDER RANKS SECONDS train.py --lr 0.1`, without a launcher.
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
"""Of repetitions, and the ranks whose data each takes."""
_GONE = "it ended early"


def main(folder: Path, ranks: int, limit_s: float, words: list[str]) -> None:
    """Local. A repetition of each rank's part, of the whole, and one that shows rounding."""
    every = [*range(ranks)]
    recorded = [_read(folder / "once" / f"rank-{rank}") for rank in every]
    again = [_read(folder / "again" / f"rank-{rank}") for rank in every]
    errors = [f"rank {rank}: {one.error}" for rank, one in enumerate(recorded) if one.error]
    if not errors and not all(one.steps for one in recorded):
        errors = ["no optimizer of torch's makes an update"]
    waited = ("ended early", "stood still")
    errors = [one for one in errors if not any(word in one for word in waited)] or errors
    found = [Finding("followed", "warning", "; ".join(errors[:4]))]
    raised = sorted(one for trace in recorded for one in trace.raised)
    if raised and all(one.raised for one in recorded if one.error not in ("", _GONE)):
        text = f"the script itself fails on {ranks} ranks"
        found = [Finding("followed", "warning", text, values={"said": raised[0][1]})]
    if not errors:
        parts: Names = {f"part-{rank}": [rank] for rank in every}
        names = parts | {"shaken": [0], "whole": every}
        *once, shaken, whole = _side_by_side(folder, names, limit_s, words)
        passes = [len(one.steps[0].losses) if one.steps else 0 for one in (once[0], recorded[0])]
        if passes[0] == ranks * passes[1]:
            once, [whole] = [], _side_by_side(folder, {"in turn": every}, limit_s, words)
        found = compare(Runs(recorded, once, shaken, whole), again)
    (folder / "found.json").write_text(json.dumps([asdict(one) for one in found]))


def _read(path: Path) -> Trace:
    found: Trace = trace.read(path, map_location="cpu") if path.exists() else Trace(error=_GONE)
    return found


def _side_by_side(folder: Path, names: Names, limit_s: float, words: list[str]) -> list[Trace]:
    """What each repetition saw."""
    started = []
    for name, taken in names.items():
        if not (child := os.fork()):
            _repeat(folder, name, taken, limit_s, words)
        started.append(child)
    for child in started:
        os.waitpid(child, 0)
    return [_read(folder / name) for name in names]


def _repeat(folder: Path, name: str, taken: list[int], limit_s: float, words: list[str]) -> None:
    """In a process of its own; does not return."""
    own = folder / f"of {name}"
    os.environ.update(torch_env.variables(Launch("none", 0, 1, 0, False), own))
    os.environ[OUT] = str(own / "run")

    def end() -> None:
        seen.trace.passes, seen.trace.delivered = [], {}
        trace.write(seen.trace, folder / name)
        run_script.leave()

    def batches() -> list[dict[str, list[tuple[int, Any]]]]:
        found = [trace.read(folder / "once" / f"batches-{rank}") for rank in taken]
        return [merged(found)] if name == "in turn" else found

    ranks = {rank: _read(folder / "once" / f"rank-{rank}") for rank in {0, *taken}}
    parts = [ranks[rank] for rank in taken]
    parts = [in_turn(parts)] if name == "in turn" else parts
    seen = Repeater(parts, batches, ranks[0], shaken=name == "shaken", end=end)
    install(seen, own)
    run_script.run(words, seen, limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
