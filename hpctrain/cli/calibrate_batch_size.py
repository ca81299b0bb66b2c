"""The `hpctrain calibrate` command, which measures a run's critical batch size."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

import typer

from hpctrain.cli.arguments import Checkpoint, SetOption
from hpctrain.cli.console_output import print_escaped, unmute_stderr_on_all_ranks
from hpctrain.cli.saved_config import load_run_config
from hpctrain.launch.submit_options import MAX_COUNT


def calibrate(
    checkpoint: Checkpoint,
    most: Annotated[
        int,
        typer.Option(
            metavar="16", max=MAX_COUNT, help="Largest multiple of the run's batch size to test."
        ),
    ] = 16,
    samples: Annotated[
        int | None,
        typer.Option(
            help="Samples per trial. Default: half an epoch, but at least 8 batches of the "
            "largest size."
        ),
    ] = None,
    lr: Annotated[
        Literal["linear", "sqrt", "adascale", "none"] | None,
        typer.Option(help="Learning rate scaling rule. Default: linear for sgd, sqrt for adamw."),
    ] = None,
    tolerance: Annotated[
        str,
        typer.Option(
            metavar="0.01|1%",
            help="Allowed increase of the loss at a larger batch size, absolute or in percent.",
        ),
    ] = "0.01",
    set_: SetOption = None,
) -> None:
    """Find the critical batch size of a run.

    The command runs several short training trials that start from the same checkpoint and use the
    same samples. The first trial uses the run's batch size, and each further trial doubles the
    batch size. The command reports the largest batch size that does not increase the training loss
    by more than --tolerance.

    The result is saved as calibration.json in the run folder. The command does not change any other
    file in the run folder.

    Example: mpirun -n 4 hpctrain calibrate runs/a
    """
    from hpctrain.analysis.critical_batch_result import (
        RESULT_FILE,
        CriticalBatchOptions,
        LossTolerance,
    )
    from hpctrain.analysis.critical_batch_search import find_critical_batch
    from hpctrain.cli.earlier_outputs import is_calibration
    from hpctrain.cli.output_files import check_output_file
    from hpctrain.config.loader import load_config
    from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED, UsageError
    from hpctrain.host.launcher_env import detect_launcher_from_env
    from hpctrain.runs.run_folder import find_enclosing_run_folder
    from hpctrain.trainer.entrypoint import call_on_all_ranks
    from hpctrain.trainer.trainer_builder import ProcessGroupInfo

    run = find_enclosing_run_folder(checkpoint)
    if run is None:
        raise UsageError(
            f"{checkpoint} is not a run folder; give one that holds config.toml and checkpoints/, "
            "or one of its checkpoints"
        )
    check_output_file(run / RESULT_FILE, is_calibration, is_named=False)
    loaded = load_run_config(run, set_ or [])
    # A single rank needs an extra backward pass to measure the noise, which "auto" avoids.
    is_alone = (detect_launcher_from_env().size or 1) == 1
    if is_alone and loaded.run.batch.measure == "auto" and not loaded.run.is_asynchronous:
        loaded = load_config(run / "config.toml", [*(set_ or []), "batch.measure=on"])
    request = CriticalBatchOptions(most, samples, lr, LossTolerance.parse(tolerance))

    def run_search(world: ProcessGroupInfo) -> bool:
        log = partial(print_escaped, flush=True)
        return find_critical_batch(world, loaded, checkpoint, request, log) is not None

    unmute_stderr_on_all_ranks()
    raise typer.Exit(EXIT_COMPLETE if call_on_all_ranks(run_search) else EXIT_STOPPED)
