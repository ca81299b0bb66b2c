"""Entry point of one rank in the distributed run that `hpctrain verify` records.

Usage: `python -m hpctrain.verify.rank_entrypoint FOLDER STEPS EPOCH SECONDS train.py`.
"""

from __future__ import annotations

import json
import os
import sys
from itertools import pairwise
from pathlib import Path

from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.launch import torch_distributed_env
from hpctrain.verify import run_user_script, training_trace
from hpctrain.verify.saved_files import watch_saved_files
from hpctrain.verify.shared_names import RECORDED_LAYER_DIR, SAVED_FILES_DIR
from hpctrain.verify.torch_monkeypatches import install_torch_hooks
from hpctrain.verify.trace_recorder import ScriptRecorder
from hpctrain.verify.trial_files.protection import protect_files

_LOSSY_MODULES = (
    "hpctrain.exchange.int4_allreduce",
    "hpctrain.exchange.topk.topk_exchange",
    "hpctrain.research.exchange.delayed_allreduce",
    "hpctrain.research.exchange.powersgd",
    "hpctrain.research.exchange.quantize",
)
"""Modules of the gradient exchanges that compress or delay the gradient."""
_TRACKING_MODULES = (
    "hpctrain.custom_loop.resume.resume_manager",
    "hpctrain.callbacks.framework_base",
)
"""Modules that are imported only if the script uses `track` or a framework callback."""


def main(folder: Path, steps: int, epoch: int, limit_s: float, argv: list[str]) -> None:
    """Run the user's training script on this rank, and record it for `hpctrain verify`. Collective.

    It records `steps` optimizer steps into `folder`, and cuts each epoch off after `epoch` steps.
    """
    launch = detect_launcher_from_env()
    folder.mkdir(exist_ok=True)
    os.environ.update(torch_distributed_env.rendezvous_torchrun_env(launch, folder, argv))
    rank = launch.rank
    size = launch.size or 1

    def finish() -> None:
        recorder.trace.lossy |= any(name in sys.modules for name in _LOSSY_MODULES)
        try:
            training_trace.save_atomic(recorder.batches, folder / f"batches-{rank}")
        except Exception as error:  # pickling the script's own classes can raise anything
            recorder.trace.error = f"its batches cannot be copied: {error}"
        n_made = len(recorder.update_times_s)
        is_short = 0 < n_made < steps and not (recorder.trace.error or recorder.trace.unfinished)
        if is_short:
            recorder.trace.unfinished = (
                f"the script ends after {n_made} of {steps} updates: let it train for longer, or "
                "give a smaller --steps"
            )
        if rank == 0:
            facts = {
                "is_short": is_short,
                "is_tracked": any(module in sys.modules for module in _TRACKING_MODULES),
                "update_s": min((b - a for a, b in pairwise(recorder.update_times_s)), default=0.0),
                # The micro-batches per update.
                "passes": max(len(recorder.trace.steps[0].losses), 1) if n_made else 1,
            }
            (folder / "facts.json").write_text(json.dumps(facts))
        run_user_script.write_trace_and_exit(recorder.trace, folder, rank, size)

    recorder = ScriptRecorder(steps, epoch, keep_values=rank == 0, end=finish)
    install_torch_hooks(recorder)
    watch_saved_files(recorder, folder.parent / SAVED_FILES_DIR)
    protect_files(folder.parent, RECORDED_LAYER_DIR)
    run_user_script.run_and_record_script(argv, recorder, limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), sys.argv[5:])
