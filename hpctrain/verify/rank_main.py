"""One of the ranks: `python -m hpctrain.verify.rank_main FOLDER STEPS EPOCH SECONDS train.py`."""

from __future__ import annotations

import json
import os
import sys
from itertools import pairwise
from pathlib import Path

from hpctrain.launch import torch_env
from hpctrain.transport.launcher_env import launch_from_environment
from hpctrain.verify import run_script, trace
from hpctrain.verify.patches import install
from hpctrain.verify.recorder import ScriptRecorder

_LOSSY = ("delayed", "int4_allreduce", "powersgd", "quantise", "topk.exchange")
"""Exchanges that do not send the whole gradient."""
_TRACKED = ("hpctrain.custom_loop.resume.manager", "hpctrain.callbacks.base")
"""Modules that are loaded only by a script that is tracked."""


def main(folder: Path, steps: int, epoch: int, limit_s: float, words: list[str]) -> None:
    """Record so many updates of the script, `epoch` of them in an epoch. Collective."""
    launch = launch_from_environment()
    folder.mkdir(exist_ok=True)
    os.environ.update(torch_env.variables(launch, folder, words))
    rank, size = launch.rank, launch.size or 1

    def end() -> None:
        seen.trace.lossy |= any(f"hpctrain.exchange.{one}" in sys.modules for one in _LOSSY)
        try:
            trace.write(seen.batches, folder / f"batches-{rank}")
        except Exception as error:  # of whatever kind: pickle meets the script's own classes
            seen.trace.error = f"its batches cannot be copied: {error}"
        made = len(seen.updated_s)
        is_short = 0 < made < steps and not (seen.trace.error or seen.trace.unfinished)
        if is_short:
            seen.trace.unfinished = (
                f"the script ends after {made} of {steps} updates: let it train for longer, or "
                "give a smaller --steps"
            )
        if rank == 0:
            facts = {
                "is_short": is_short,
                "is_tracked": any(one in sys.modules for one in _TRACKED),
                "update_s": min((b - a for a, b in pairwise(seen.updated_s)), default=0.0),
                "passes": max(len(seen.trace.steps[0].losses), 1) if made else 1,
            }
            (folder / "facts.json").write_text(json.dumps(facts))
        run_script.end_rank(seen.trace, folder, rank, size)

    seen = ScriptRecorder(steps, epoch, values=rank == 0, end=end)
    install(seen, folder.parent / "saved")
    run_script.run(words, seen, limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), sys.argv[5:])
