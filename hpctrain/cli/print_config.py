"""The `hpctrain config` and `hpctrain schema` commands, which print configurations."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import ConfigArgument, SetOption
from hpctrain.cli.console_output import print_escaped
from hpctrain.errors import UsageError
from hpctrain.runs.text_table import align_columns


def config(
    config: ConfigArgument = None,
    set_: SetOption = None,
    origin: Annotated[
        bool, typer.Option("--origin", help="Show which file or option set each value.")
    ] = False,
    example: Annotated[
        str | None,
        typer.Option(
            metavar="[NAME]",
            help="Print an example as one self-contained file. Without NAME, list the starting "
            "points; with `all`, list every example.",
        ),
    ] = None,
) -> None:
    """Print the resolved configuration, or an example, as TOML."""
    if example is not None:
        if config or set_ or origin:
            raise UsageError(
                "--example takes neither CONFIG.toml, --set nor --origin. Save the example first: "
                "hpctrain config --example NAME > my.toml"
            )
        from hpctrain.config.example_configs import render_example_config

        if example in ("", "all"):
            print_escaped(_format_example_list(lists_all=example == "all"), end="")
        else:
            print_escaped(render_example_config(example), end="")
        return
    from hpctrain.config.aliases import printed_spelling, with_printed_spelling
    from hpctrain.config.loader import load_config
    from hpctrain.config.secrets import redact_config
    from hpctrain.config.toml_write import dict_to_toml

    # The built-in demo stays on CPUs, but a file that starts from it should use the GPUs of a job.
    defaults = [] if config or origin else ["train.device=auto"]
    loaded = load_config(config, [*defaults, *(set_ or [])])
    if not origin:
        # The default name comes from the file name, so a saved copy should get its own.
        named = ("name",) in loaded.origins
        tree = loaded.run.model_dump(exclude_none=True, exclude=None if named else {"name"})
        # These defaults follow the optimizer and the nodes, which may differ for the copy.
        exchange = loaded.run.exchange
        for key in getattr(exchange, "open_keys", {"gives"} - exchange.model_fields_set):
            tree["exchange"].pop(key, None)
        print_escaped(dict_to_toml(with_printed_spelling(redact_config(tree))), end="")
        return
    rows = [
        (f"{printed_spelling(key)} = {value}", f"# {source}")
        for key, value, source in loaded.iter_values_with_sources()
    ]
    for line in align_columns(rows, "<<"):
        print_escaped(line)


def _format_example_list(*, lists_all: bool) -> str:
    """Return a table of the starting points, or of all examples: name, dataset and purpose."""
    from textwrap import shorten

    from hpctrain.config.example_configs import (
        STARTING_POINTS,
        describe_example_config,
        list_example_configs,
    )
    from hpctrain.config.loader import load_config
    from hpctrain.data.required_files import example_dataset_name

    paths = list_example_configs()
    purposes = dict(STARTING_POINTS)
    if lists_all:
        for name, path in paths.items():
            if name not in STARTING_POINTS:
                purposes[name] = shorten(
                    describe_example_config(path), width=78, placeholder=" ..."
                )
        others = []
    else:
        others = [f"{len(paths) - len(purposes)} more: hpctrain config --example all"]

    rows = [("example", "dataset", "purpose")]
    for name, purpose in purposes.items():
        data = load_config(paths[name]).run.data
        without_download = (
            "(your files)" if data.kind in ("table", "text_table", "images") else "(built in)"
        )
        data_set = example_dataset_name(data) or without_download
        rows.append((name, data_set, purpose))
    lines = align_columns(rows, "<<<")
    usage = "hpctrain config --example NAME > NAME.toml, and hpctrain data NAME for its dataset"
    return "\n".join([*lines, "", *others, f"next: {usage}", ""])


def schema() -> None:
    """Print the configuration's JSON schema, for editor completion."""
    import json

    from hpctrain.config.loader import config_json_schema

    print_escaped(json.dumps(config_json_schema(), indent=2))
