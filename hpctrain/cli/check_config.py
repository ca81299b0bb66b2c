"""The `hpctrain check` command, which validates a configuration file."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import ConfigArgument, SetOption
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.errors import DataError, UsageError
from hpctrain.launch.submit_options import MAX_COUNT


def check(
    config: ConfigArgument = None,
    set_: SetOption = None,
    ranks: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_COUNT,
            help="Also estimate memory and checkpoint size for this many ranks, and test a custom "
            "loss; reads the data.",
        ),
    ] = None,
    nodes: Annotated[
        int | None,
        typer.Option(min=1, help="The nodes that --ranks are on; by default one for each rank."),
    ] = None,
) -> None:
    """Validate a configuration without MPI or a GPU.

    The command warns you if the data files are missing on this machine. It parses a table of up to
    32 MiB whole, and the header and first rows of a larger one, and says what it did not check.
    """
    from hpctrain.config.loader import load_config
    from hpctrain.data.config import ArrayFiles, Text
    from hpctrain.data.missing_files import describe_missing_files
    from hpctrain.launch.job_validation import describe_missing_pillow

    if nodes and (not ranks or ranks % nodes):
        raise UsageError(f"--nodes {nodes}: also give --ranks, as a multiple of {nodes}")
    loaded = load_config(config, set_ or [])
    missing = describe_missing_files(loaded.run.data)
    if missing and ranks:
        raise DataError(missing)
    unread = ""
    # With --ranks, the memory estimate reads the whole table, and reports the same.
    if not (missing or ranks) and loaded.run.data.kind in ("table", "text_table", "libsvm"):
        from hpctrain.data.text_file_validation import check_csv_and_libsvm_files

        unread = check_csv_and_libsvm_files(loaded.run.data)
    if not missing and isinstance(loaded.run.data, Text):
        from hpctrain.data.sources.corpus_shards import refuse_corpus_as_raw_text

        refuse_corpus_as_raw_text(loaded.run.data)
    if not missing and isinstance(loaded.run.data, ArrayFiles):
        from hpctrain.data.arrays.source import check_arrays

        for warning in check_arrays(loaded.run.data.for_model(loaded.run.model.kind)):
            print_to_stderr(f"warning: {warning}")
    # A kind such as "module:function" is the user's own code.
    unchecked = [kind for kind in (loaded.run.data.kind, loaded.run.model.kind) if ":" in kind]
    verdict = "valid, but its data are missing" if missing else "good"
    kinds = f"{loaded.run.data.kind}, {loaded.run.model.kind}, {loaded.run.exchange.kind}"
    print_escaped(f"{loaded.source}: {verdict} ({loaded.run.name}: {kinds})", flush=True)
    if missing:
        print_to_stderr(f"warning: {missing}")
    if not ranks and (no_pillow := describe_missing_pillow(loaded.run)):
        print_to_stderr(f"warning: {no_pillow}")
    if unread and not ranks:
        print_escaped(f"not checked: {unread}")
    if unchecked and not ranks:
        print_escaped(
            f"not checked: {', '.join(unchecked)}; `hpctrain train --dry-run` runs your code"
        )
    if ranks:
        from hpctrain.analysis.memory_estimate import estimate_rank_memory
        from hpctrain.config.topology_warnings import MAX_CHECKED_RANKS, job_layout_warnings

        print_escaped("\n".join(estimate_rank_memory(loaded, ranks, nodes)))
        if ranks <= MAX_CHECKED_RANKS:
            nodes = nodes or ranks
            for warning in job_layout_warnings(loaded.run, nodes, ranks // nodes):
                print_to_stderr(f"warning: {warning}")
