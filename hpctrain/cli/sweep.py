"""`hpctrain sweep`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import say


def sweep(
    config: Annotated[Path, typer.Argument(metavar="CONFIG.toml", help="What all runs share.")],
    grid: Annotated[
        list[str] | None,
        typer.Option(metavar="table.key=value,value", help="Values to try; may be repeated."),
    ] = None,
    seeds: Annotated[str, typer.Option(metavar="1,2,5-7", help="Each combination so often.")] = "",
    launch: Annotated[
        str,
        typer.Option(metavar="'mpirun -n 4'", help="What starts a run on all ranks. Default: one."),
    ] = "",
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="table.key=value", help="For all runs; may be repeated."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Beginning of the run folders' names. Default: runs/NAME.")
    ] = None,
) -> None:
    """Train every combination of settings in turns, and compare the runs.

    The same command goes on where it was stopped. `hpctrain submit --grid` makes an array of jobs.
    """
    import shlex

    from hpctrain.analysis.report.run_comparison import as_text, compare
    from hpctrain.analysis.report.run_history import load_history
    from hpctrain.config.loader import load, merged
    from hpctrain.config.resume_check import require_same_settings
    from hpctrain.config.toml_write import tree_to_toml
    from hpctrain.errors import UsageError
    from hpctrain.launch import sweep as turns
    from hpctrain.launch.job_spec import parse_seeds, parse_words
    from hpctrain.launch.submit import keep
    from hpctrain.launch.sweep_grid import expand

    variants = expand(grid or [], parse_seeds(seeds))
    if len(variants) < 2:
        raise UsageError("sweep: one run; give --grid lr.base=0.05,0.1, or --seeds 1-3")
    # A slip in the last one must not cost the time of the others.
    runs = [load(config, [*(set_ or []), *variant.settings]) for variant in variants]
    out = out or Path("runs") / runs[-1].run.name
    wanted = zip(variants, runs, strict=True)
    complete = [
        one.folder(out) for one, run in wanted if require_same_settings(one.folder(out), run)
    ]
    tables = tree_to_toml(merged(config)[0])
    code, folders = turns.sweep(
        keep(f"{out}.job", "config.toml", lambda _: tables),  # the file may change meanwhile
        variants,
        out,
        launcher=parse_words("--launch", launch),
        settings=set_ or [],
        complete=complete,
        say=lambda line: say(line, flush=True),
    )
    if folders:
        say(f"\n{as_text(*compare([load_history(folder) for folder in folders]))}")
        say(f"\nnext: hpctrain report {shlex.join(map(str, folders))}")
    raise typer.Exit(code)
