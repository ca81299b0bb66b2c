"""One of the ranks: `python -m hpctrain.verify.rank FOLDER STEPS SECONDS train.py --lr 0.1`."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from hpctrain.launch import ddp
from hpctrain.transport.launcher import launch_from_environment
from hpctrain.verify import script, trace
from hpctrain.verify.record import ScriptRecorder

_LOSSY = ("delayed", "few_bits", "powersgd", "quantise", "topk.running")
"""Exchanges that do not send the whole gradient."""
_OTHERS_S = 30.0
"""How long a rank that has written its trace waits for the others: a launcher ends them with it.

After an error a tenth of it: then they may wait for this rank.
"""


def main(folder: Path, steps: int, limit_s: float, words: list[str]) -> None:
    """Collective. Set what torch.distributed reads, and record the script."""
    launch = launch_from_environment()
    os.environ.update(ddp.variables(launch, folder, words))
    rank, size = launch.rank, launch.size or 1

    def end() -> None:
        seen.trace.lossy |= any(f"hpctrain.exchange.{one}" in sys.modules for one in _LOSSY)
        try:
            trace.write(seen.batches, folder / f"batches-{rank}")
        except Exception as error:  # of whatever kind: pickle meets the script's own classes
            seen.trace.error = f"its batches cannot be copied: {error}"
        trace.write(seen.trace, folder / f"rank-{rank}")
        until_s = time.monotonic() + (_OTHERS_S / 10 if seen.trace.error else _OTHERS_S)
        others = [folder / f"rank-{one}" for one in range(size)]
        while time.monotonic() < until_s and not all(one.exists() for one in others):
            time.sleep(0.02)
        script.leave(bool(seen.trace.error))

    first = max(steps - 2, 1) if folder.name == "once" else steps
    seen = ScriptRecorder(steps, first, values=rank == 0, end=end)
    script.run(words, seen, folder.parent / "saved", limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
