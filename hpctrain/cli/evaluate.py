"""The `hpctrain evaluate` command, which evaluates a checkpoint on the validation set."""

from __future__ import annotations

import typer

from hpctrain.cli.arguments import Checkpoint, Json, Set
from hpctrain.cli.output import let_errors_speak, load_run, say

_NOTHING_IS_TRAINED = (
    "record.progress=none",
    'model.start=""',
    'exchange={kind="dense", scope="world"}',
    "sync=[]",
    "topology.groups=node",
    "batch.kind=fixed",
)
"""Overrides that turn off training-only settings, so that any world size can evaluate a run."""


def evaluate(run: Checkpoint, set_: Set = None, json_: Json = False) -> None:
    """Evaluate a run's model on the validation set.

    Use --set to evaluate on other data.

    Example: mpirun -n 4 hpctrain evaluate runs/a
    """
    import json
    from dataclasses import asdict

    from hpctrain.analysis.evaluation import evaluate_run
    from hpctrain.errors import EXIT_COMPLETE, UsageError
    from hpctrain.runs.lock.open_run import run_of
    from hpctrain.runs.metrics.metrics_file import shown
    from hpctrain.trainer.entrypoint import on_all_ranks

    folder = run_of(run)
    if folder is None:
        raise UsageError(f"{run}: no run folder, and no checkpoint in one")
    loaded = load_run(folder, [*(set_ or []), *_NOTHING_IS_TRAINED])
    let_errors_speak()
    evaluation = on_all_ranks(lambda world: evaluate_run(loaded, world, run))
    if json_:
        say(json.dumps(asdict(evaluation)))
    else:
        say(f"{evaluation.checkpoint}: {evaluation.samples:,} held-out samples")
        for name, value in evaluation.results.items():
            say(f"{name:<9} {shown(name, value) if name == 'accuracy' else f'{value:.6g}'}")
    raise typer.Exit(EXIT_COMPLETE)
