"""The `hpctrain evaluate` command, which evaluates a checkpoint on the validation set."""

from __future__ import annotations

import typer

from hpctrain.cli.arguments import Best, Checkpoint, Json, SetOption
from hpctrain.cli.console_output import print_escaped, unmute_stderr_on_all_ranks
from hpctrain.cli.fast_imports import importing_without_gc
from hpctrain.cli.saved_config import load_run_config

_EVALUATION_OVERRIDES = (
    "record.progress=none",
    'model.start=""',
    'exchange={kind="dense", scope="world"}',
    "sync=[]",
    "topology.groups=node",
    "batch.kind=fixed",
)
"""Overrides that turn off training-only settings, so that any world size can evaluate a run."""


def evaluate(
    run: Checkpoint, best: Best = False, set_: SetOption = None, json_: Json = False
) -> None:
    """Evaluate a run's model on the validation set.

    To evaluate the model on a different dataset, override the data settings with --set.

    Example: mpirun -n 4 hpctrain evaluate runs/a
    """
    import json
    from dataclasses import asdict

    with importing_without_gc():
        from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
    from hpctrain.errors import EXIT_COMPLETE, UsageError
    from hpctrain.runs.metrics.metrics_file import format_metric
    from hpctrain.runs.run_folder import find_enclosing_run_folder
    from hpctrain.trainer.entrypoint import call_on_all_ranks

    folder = find_enclosing_run_folder(run)
    if folder is None:
        raise UsageError(
            f"{run} is neither a run folder nor a checkpoint in one; give the folder that holds "
            "config.toml and checkpoints/"
        )
    loaded = load_run_config(folder, [*(set_ or []), *_EVALUATION_OVERRIDES])
    unmute_stderr_on_all_ranks()
    evaluation = call_on_all_ranks(lambda world: evaluate_checkpoint(loaded, world, run, best=best))
    if json_:
        print_escaped(json.dumps(asdict(evaluation)))
    else:
        print_escaped(f"{evaluation.checkpoint}: {evaluation.samples:,} validation samples")
        for name, value in evaluation.results.items():
            text = format_metric(name, value) if name == "accuracy" else f"{value:.6g}"
            print_escaped(f"{name:<9} {text}")
    raise typer.Exit(EXIT_COMPLETE)
