"""Replay a recorded script in several single processes, and compare them with the ranks.

Usage, without a launcher:

    python -m hpctrain.verify.single_process_baseline FOLDER RANKS SECONDS train.py
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path

from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR
from hpctrain.doctor.check_result import Finding
from hpctrain.host.launcher_env import LauncherInfo
from hpctrain.launch import torch_distributed_env
from hpctrain.verify import replay_steps, run_user_script, training_trace
from hpctrain.verify.check_gradient import VerificationTraces
from hpctrain.verify.compare_traces import compare_with_single_process
from hpctrain.verify.replay_steps import SingleProcessReplayer
from hpctrain.verify.shared_names import (
    CANNOT_COMPARE,
    FINDINGS_FILE,
    FIRST_LAUNCH_DIR,
    OUTPUT_KEY,
    RESUMED_LAUNCH_DIR,
)
from hpctrain.verify.torch_monkeypatches import install_torch_hooks
from hpctrain.verify.training_trace import TrainingTrace
from hpctrain.verify.trial_files.protection import protect_files

ReplayRanks = dict[str, list[int]]
"""Maps the name of each replay to the ranks whose data it uses."""
_ENDED_EARLY = "it ended early"
_MAX_ERRORS_SHOWN = 4
_PERTURBED = "shaken"
"""The replay of rank 0 with the last bit of the weights changed."""
_CONCATENATED = "whole"
"""The replay that takes the batches of all ranks as one batch."""
_ACCUMULATED = "in turn"
"""The replay that takes the batches of all ranks as successive micro-batches."""


def main(folder: Path, ranks: int, limit_s: float, argv: list[str]) -> None:
    """Rerun a script in single processes, and compare them with its distributed run.

    There is one rerun on each rank's samples, one on all samples, and one with the last bit of the
    weights changed, which measures rounding errors. The results are written to `folder`.
    """
    all_ranks = [*range(ranks)]
    recorded = [_read_trace(folder / FIRST_LAUNCH_DIR / f"rank-{rank}") for rank in all_ranks]
    resumed = [_read_trace(folder / RESUMED_LAUNCH_DIR / f"rank-{rank}") for rank in all_ranks]
    errors = [f"rank {rank}: {t.error}" for rank, t in enumerate(recorded) if t.error]
    if not errors and not all(t.steps for t in recorded):
        errors = ["no optimizer of torch's makes an update"]
    # A killed or hung rank is usually a consequence of another rank's error, so prefer the other
    # errors.
    secondary = ("ended early", "stood still")
    primary = [error for error in errors if not any(word in error for word in secondary)]
    errors = primary or errors
    findings = [Finding(CANNOT_COMPARE, "warning", "; ".join(errors[:_MAX_ERRORS_SHOWN]))]
    raised = sorted(t for trace in recorded for t in trace.raised)
    failed = [trace for trace in recorded if trace.error not in ("", _ENDED_EARLY)]
    if raised and all(trace.raised for trace in failed):
        text = f"the script itself fails on {ranks} ranks"
        _, earliest_traceback = raised[0]
        findings = [
            Finding(CANNOT_COMPARE, "warning", text, values={OUTPUT_KEY: earliest_traceback})
        ]
    if not errors:
        parts: ReplayRanks = {f"part-{rank}": [rank] for rank in all_ranks}
        names = parts | {_PERTURBED: [0], _CONCATENATED: all_ranks}
        *per_rank, perturbed, full = _fork_script_replays(folder, names, limit_s, argv)
        if _count_micro_batches(per_rank[0]) == ranks * _count_micro_batches(recorded[0]):
            # In one process, the script accumulates the batches that the ranks would share.
            per_rank = []
            [full] = _fork_script_replays(folder, {_ACCUMULATED: all_ranks}, limit_s, argv)
        runs = VerificationTraces(recorded, per_rank, perturbed, full)
        findings = compare_with_single_process(runs, resumed)
    (folder / FINDINGS_FILE).write_text(json.dumps([asdict(f) for f in findings]))


def _count_micro_batches(trace: TrainingTrace) -> int:
    return len(trace.steps[0].losses) if trace.steps else 0


def _read_trace(path: Path) -> TrainingTrace:
    trace = training_trace.load_pickled(path, map_location="cpu") if path.exists() else None
    return trace or TrainingTrace(error=_ENDED_EARLY)


def _fork_script_replays(
    folder: Path, names: ReplayRanks, limit_s: float, argv: list[str]
) -> list[TrainingTrace]:
    """Rerun the script in one forked process per entry of `names`, and return their recordings.

    Each process trains on the samples that the listed ranks had in the distributed run. They
    run one after the other, because all take the first GPU, which may have room for only one.
    """
    for name, ranks in names.items():
        child = os.fork()
        if child == 0:
            _replay_script_and_exit(folder, name, ranks, limit_s, argv)
        os.waitpid(child, 0)
    return [_read_trace(folder / name) for name in names]


def _replay_script_and_exit(
    folder: Path, name: str, ranks: list[int], limit_s: float, argv: list[str]
) -> None:
    """Rerun the script in this forked process on the samples that `ranks` had, then exit."""
    scratch = folder / f"of {name}"
    launch = LauncherInfo("none", rank=0, size=1, local_rank=0, in_batch_job=False)
    os.environ.update(torch_distributed_env.rendezvous_torchrun_env(launch, scratch))
    os.environ[RUN_DIR_VAR] = str(scratch / "run")

    def end() -> None:
        replayer.trace.passes = []
        replayer.trace.batch_rng_states = {}
        training_trace.save_atomic(replayer.trace, folder / name)
        run_user_script.exit_immediately()

    def read_batches() -> list[replay_steps.BatchesByEpoch]:
        files = [folder / FIRST_LAUNCH_DIR / f"batches-{rank}" for rank in ranks]
        by_rank = [training_trace.load_pickled(file) for file in files]
        if name == _ACCUMULATED:
            return [replay_steps.merge_batches_in_step_order(by_rank)]
        return by_rank

    traces = {rank: _read_trace(folder / FIRST_LAUNCH_DIR / f"rank-{rank}") for rank in {0, *ranks}}
    parts = [traces[rank] for rank in ranks]
    if name == _ACCUMULATED:
        parts = [replay_steps.merge_as_micro_batches(parts)]
    perturb = name == _PERTURBED
    replayer = SingleProcessReplayer(parts, read_batches, traces[0], perturb=perturb, end=end)
    install_torch_hooks(replayer)
    protect_files(folder, f"files-{name}")
    run_user_script.run_and_record_script(argv, replayer, limit_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
    run_user_script.exit_immediately()
