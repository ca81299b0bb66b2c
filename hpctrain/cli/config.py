"""The `hpctrain config` and `hpctrain schema` commands, which print configurations."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import Config, Set
from hpctrain.cli.output import say
from hpctrain.errors import UsageError


def config(
    config: Config = None,
    set_: Set = None,
    origin: Annotated[
        bool, typer.Option("--origin", help="Show which file or option set each value.")
    ] = False,
    example: Annotated[
        str | None,
        typer.Option(
            metavar="[NAME]",
            help="Print an example as one self-contained file; without NAME, list the examples.",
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
        from hpctrain.config.example_configs import example_text

        say(example_text(example) if example else _example_list(), end="")
        return
    from hpctrain.config.loader import load
    from hpctrain.config.toml_write import to_toml

    loaded = load(config, set_ or [])
    if not origin:
        # The default name comes from the file name, so a saved copy should get its own.
        named = ("name",) in loaded.origins
        say(to_toml(loaded.run, without=() if named else ["name"]), end="")
        return
    rows = list(loaded.rows())
    width = max(len(f"{key} = {value}") for key, value, _ in rows)
    for key, value, origin_name in rows:
        say(f"{f'{key} = {value}':<{width}}  # {origin_name}")


def _example_list() -> str:
    """Return one line for each example: its name, its data set and what it shows."""
    from textwrap import shorten

    from hpctrain.config.example_configs import examples, summary
    from hpctrain.config.loader import load
    from hpctrain.data.required_files import data_set_of

    rows = [("example", "data set", "")]
    for name, path in examples().items():
        data_set = data_set_of(load(path).run.data) or "(built in)"
        rows.append((name, data_set, shorten(summary(path), 78, placeholder=" ...")))
    names, data_sets = (max(len(row[column]) for row in rows) for column in (0, 1))
    lines = [f"{row[0]:<{names}}  {row[1]:<{data_sets}}  {row[2]}".rstrip() for row in rows]
    usage = "hpctrain config --example NAME > NAME.toml, and hpctrain data NAME for its data set"
    return "\n".join([*lines, "", f"next: {usage}", ""])


def schema() -> None:
    """Print the configuration's JSON schema, for editor completion."""
    import json

    from hpctrain.config.loader import file_schema

    say(json.dumps(file_schema(), indent=2))
