"""The `hpctrain sweep` command, which runs a grid search in the current allocation."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import SetOption
from hpctrain.cli.console_output import print_escaped

_grid = partial(typer.Option, rich_help_panel="Search space")


def sweep(
    config: Annotated[Path, typer.Argument(metavar="CONFIG.toml", help="Base configuration.")],
    grid: Annotated[
        list[str] | None, _grid(metavar="table.key=value,value", help="Values to try; repeatable.")
    ] = None,
    seeds: Annotated[str, _grid(metavar="1,2,5-7", help="Seeds for each combination.")] = "",
    launch: Annotated[
        str, typer.Option(metavar="'mpirun -n 4'", help="Launcher of each run. Default: none.")
    ] = "",
    set_: SetOption = None,
    out: Annotated[
        Path | None, typer.Option(help="Prefix of the run folders. Default: runs/NAME.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check and list the runs, without starting any.")
    ] = False,
) -> None:
    """Run a grid search, one run after another, and compare them.

    To resume a sweep that was stopped, run the same command again. To run the grid search as a job
    array on a cluster, use `hpctrain submit --grid` instead.
    """
    import shlex

    from hpctrain.analysis.report.run_comparison import build_comparison_table, format_text_table
    from hpctrain.analysis.report.run_history import load_run_history
    from hpctrain.config.loader import load_config, merge_config_layers
    from hpctrain.config.resume_check import is_run_complete
    from hpctrain.config.toml_write import dict_to_toml
    from hpctrain.errors import UsageError
    from hpctrain.launch.job_experiment import check_named_run, choose_job_name, record_launch
    from hpctrain.launch.job_spec import parse_seeds, split_command_line
    from hpctrain.launch.submit import write_versioned_file
    from hpctrain.launch.submit_options import SubmitRequest
    from hpctrain.launch.sweep import run_sweep
    from hpctrain.launch.sweep_grid import expand_search_grid

    variants = expand_search_grid(grid or [], parse_seeds(seeds))
    if len(variants) < 2:
        raise UsageError(
            "a sweep needs more than one run; give --grid lr.base=0.05,0.1, or --seeds 1-3"
        )
    # Validate all runs first: a mistake in the last must not waste the time of the others.
    runs = [load_config(config, [*(set_ or []), *variant.overrides]) for variant in variants]
    request = SubmitRequest(config=config, set=set_ or ())
    out = out or Path("runs", choose_job_name(request, runs[-1].run.name, script=""))
    job_folder = Path(f"{out}.job")
    planned = [variant.run_folder(out) for variant in variants]
    check_named_run(request, job_folder, out, planned, script="")
    pairs = zip(planned, runs, strict=True)
    complete = [folder for folder, run in pairs if is_run_complete(folder, run)]
    if dry_run:
        for variant in variants:
            folder = variant.run_folder(out)
            note = " (complete)" if folder in complete else ""
            print_escaped(f"{folder}: {' '.join(variant.overrides)}{note}")
        return
    tree, _, _ = merge_config_layers(config)
    config_text = dict_to_toml(tree)
    # All runs read a snapshot, because the user may edit the file during the sweep.
    snapshot = write_versioned_file(str(job_folder), "config.toml", lambda _: config_text)
    record_launch(request, job_folder, out)
    code, folders = run_sweep(
        snapshot,
        variants,
        out,
        launcher=split_command_line("--launch", launch),
        settings=set_ or [],
        complete=complete,
        log=lambda line: print_escaped(line, flush=True),
    )
    if folders:
        histories = [load_run_history(folder) for folder in folders]
        print_escaped(f"\n{format_text_table(*build_comparison_table(histories))}")
        print_escaped(f"\nnext: hpctrain report {shlex.join(map(str, folders))}")
    raise typer.Exit(code)
