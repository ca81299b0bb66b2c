"""`hpctrain evaluate`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import let_errors_speak, load_run, say

_NOTHING_IS_TRAINED = (
    "record.progress=none",
    'model.start=""',
    'exchange={kind="dense", scope="world"}',
    "sync=[]",
    "topology.groups=node",
    "batch.kind=fixed",
)
"""So any number of ranks will do, whatever the run's rules ask for."""


def evaluate(
    run: Annotated[
        Path, typer.Argument(metavar="RUN|STEP", help="A run folder, or one of its checkpoints.")
    ],
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="table.key=value", help="As for train: other data, say."),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON instead.")] = False,
) -> None:
    """Measure a run's model on the held-out set: mpirun -n 4 hpctrain evaluate runs/a."""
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
    found = on_all_ranks(lambda world: evaluate_run(loaded, world, run))
    if json_:
        say(json.dumps(asdict(found)))
    else:
        say(f"{found.checkpoint}: {found.samples:,} held-out samples")
        for name, value in found.results.items():
            say(f"{name:<9} {shown(name, value) if name == 'accuracy' else f'{value:.6g}'}")
    raise typer.Exit(EXIT_COMPLETE)
