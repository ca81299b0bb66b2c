"""The `hpctrain check` command, which validates a configuration file."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import Config, Set
from hpctrain.cli.output import print_notice, say
from hpctrain.errors import DataError
from hpctrain.launch.submit_options import MAX_COUNT


def check(
    config: Config = None,
    set_: Set = None,
    ranks: Annotated[
        int | None,
        typer.Option(
            min=1, max=MAX_COUNT, help="Also estimate memory for N ranks; reads the data."
        ),
    ] = None,
) -> None:
    """Validate a configuration without MPI or a GPU.

    It also warns if the data files are missing on this machine, and parses tabular data files of up
    to 32 MiB.
    """
    from hpctrain.config.loader import load

    loaded = load(config, set_ or [])
    missing = loaded.run.data.missing()
    if missing and ranks:
        raise DataError(missing)
    if not missing and loaded.run.data.kind in ("table", "libsvm"):
        from hpctrain.data.text_file_checks import preview

        preview(loaded.run.data)
    say(
        f"{loaded.source}: {'valid, but its data are missing' if missing else 'good'} "
        f"({loaded.run.name}: {loaded.run.data.kind}, {loaded.run.model.kind}, "
        f"{loaded.run.exchange.kind})",
        flush=True,
    )
    if missing:
        print_notice(f"warning: {missing}")
    if ranks:
        from hpctrain.analysis.memory_estimate import memory_need

        say("\n".join(memory_need(loaded, ranks)))
