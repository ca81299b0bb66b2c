"""`hpctrain diversity`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import let_errors_speak, load_run, make_console
from hpctrain.launch.submit_options import MAX_COUNT


def diversity(
    config: Annotated[
        Path | None,
        typer.Argument(
            metavar="CONFIG.toml", help="Default: that of the run, else the built-in digits run."
        ),
    ] = None,
    checkpoint: Annotated[
        Path | None,
        typer.Option(
            metavar="RUN|STEP",
            help="A run folder (its newest checkpoint) or a checkpoint. Default: the initial "
            "parameters.",
        ),
    ] = None,
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="table.key=value", help="As for train; may be repeated."),
    ] = None,
    samples: Annotated[
        int | None, typer.Option(metavar="N", help="Take so many at random. Default: all.")
    ] = None,
    erank: Annotated[
        int,
        typer.Option(
            "--erank",
            metavar="N",
            min=0,
            max=MAX_COUNT,
            help="Effective rank of so many gradients; 0: leave out.",
        ),
    ] = 256,
    layers: Annotated[bool, typer.Option("--layers", help="A line for each parameter.")] = False,
    json_: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Write every number there too.")
    ] = None,
) -> None:
    """Measure gradient diversity on the training set: mpirun -n 4 hpctrain diversity CONFIG.toml.

    Every sample's own gradient is taken, so it costs several passes over the set; the ranks share
    the work. Nothing is trained.
    """
    from hpctrain.analysis.diversity import measure_run
    from hpctrain.analysis.diversity_report import show
    from hpctrain.config.loader import load
    from hpctrain.errors import EXIT_COMPLETE, UsageError, WriteError
    from hpctrain.runs.checkpoint.atomic_io import reason, write_durably
    from hpctrain.runs.lock.open_run import run_of
    from hpctrain.trainer.builder import World
    from hpctrain.trainer.entrypoint import on_all_ranks

    if json_ is not None and not json_.parent.is_dir():
        raise UsageError(f"--json {json_}: there is no folder {json_.parent}; make it first")
    run = None if checkpoint is None else run_of(checkpoint)
    loaded = load_run(run, set_ or []) if run and not config else load(config, set_ or [])

    def body(world: World) -> None:
        found = measure_run(
            loaded, world, checkpoint=checkpoint, samples=samples, rank_samples=erank
        )
        if world.comm.rank > 0:
            return
        show(found, make_console(), layers=layers)
        if json_ is not None:
            try:
                write_durably(json_, f"{found.to_json()}\n".encode())
            except OSError as error:
                raise WriteError(f"--json {json_}: {reason(error)}") from None

    let_errors_speak()
    on_all_ranks(body)
    raise typer.Exit(EXIT_COMPLETE)
