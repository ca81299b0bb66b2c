"""The `hpctrain diversity` command, which measures gradient diversity."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli import console_output
from hpctrain.cli.arguments import SetOption
from hpctrain.cli.saved_config import load_run_config
from hpctrain.launch.submit_options import MAX_COUNT


def diversity(
    config: Annotated[
        Path | None,
        typer.Argument(
            metavar="CONFIG.toml",
            help="Configuration file. Default: the configuration of --checkpoint, or else the "
            "built-in digits run.",
        ),
    ] = None,
    checkpoint: Annotated[
        Path | None,
        typer.Option(
            metavar="RUN|STEP", help="Run folder or checkpoint. Default: the initial weights."
        ),
    ] = None,
    set_: SetOption = None,
    samples: Annotated[
        int | None, typer.Option(metavar="N", help="Use N random samples. Default: all.")
    ] = None,
    erank: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=0,
            max=MAX_COUNT,
            help="Number of gradients from which the effective rank is computed; 0 skips it.",
        ),
    ] = 256,
    layers: Annotated[
        bool, typer.Option("--layers", help="Also print a row for each parameter tensor.")
    ] = False,
    json_: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Also write all results to this JSON file."),
    ] = None,
) -> None:
    """Measure gradient diversity (noise scale) on the training set.

    The command computes per-sample gradients, which costs as much as several epochs of training.
    The samples are divided among the ranks. The measurement does not change the model's weights.

    Example: mpirun -n 4 hpctrain diversity --checkpoint runs/a
    """
    from hpctrain.analysis.gradient_diversity import measure_gradient_diversity
    from hpctrain.analysis.gradient_diversity_report import print_diversity_report
    from hpctrain.cli.earlier_outputs import is_diversity_result
    from hpctrain.cli.output_files import check_output_file
    from hpctrain.config.loader import load_config
    from hpctrain.errors import EXIT_COMPLETE, UsageError, WriteError
    from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
    from hpctrain.runs.run_folder import find_enclosing_run_folder
    from hpctrain.trainer.entrypoint import call_on_all_ranks
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo

    if json_ is not None and not json_.parent.is_dir():
        raise UsageError(f"--json {json_}: there is no folder {json_.parent}; make it first")
    run = None if checkpoint is None else find_enclosing_run_folder(checkpoint)
    if run and not config:
        loaded = load_run_config(run, set_ or [])
    else:
        loaded = load_config(config, set_ or [])
    if json_ is not None:
        check_output_file(
            json_,
            is_diversity_result,
            is_named=True,
            runs=[run] if run else [],
            settings=[loaded.tree],
            inputs=[str(config)] if config else [],
        )

    def measure_and_report(world: ProcessGroupInfo) -> None:
        result = measure_gradient_diversity(
            loaded, world, checkpoint=checkpoint, samples=samples, rank_samples=erank
        )
        if world.comm.rank > 0:
            return
        print_diversity_report(result, console_output.make_rich_console(), layers=layers)
        if json_ is not None:
            try:
                write_atomic(json_, f"{result.to_json()}\n".encode())
            except OSError as error:
                raise WriteError(f"--json {json_}: {format_os_error(error)}") from None

    console_output.unmute_stderr_on_all_ranks()
    call_on_all_ranks(measure_and_report)
    raise typer.Exit(EXIT_COMPLETE)
