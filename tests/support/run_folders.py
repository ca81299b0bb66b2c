"""Makes up the folder of a run."""

from __future__ import annotations

from pathlib import Path

from hpctrain.runs.run_folder import RunFolder


def make_run(path: Path, state: str = "stopped", checkpoint: bool = True, attempt: int = 1):
    run = RunFolder(path, attempt)
    run.write_startup_files("x = 1\n", {"hosts": ["a"]})
    if state != "running":
        run.write_final_status(
            state, 100, 12800, 2.5, {"stopped": 75, "complete": 0, "failed": 70}[state]
        )
    if checkpoint:
        saved = run.checkpoints / "step-00000100"
        saved.mkdir()
        (saved / "manifest.json").write_text("{}")
    return run
