"""Generates cli.md from the commands and options that typer has registered."""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum
from typing import Any

import typer
import typer.main

from hpctrain.cli.main import app
from reference import markdown as md

INTRODUCTION = """# Command-line reference

`hpctrain COMMAND --help` prints a command's options in a terminal, and `hpctrain --version`
prints the installed version.

The default command is `train`, so `hpctrain my.toml` is equivalent to `hpctrain train my.toml`.
See also [exit codes](../guides/troubleshooting.md#exit-codes),
[environment variables](environment-variables.md) and
[shell completion](#shell-completion)."""

COMPLETION = """## Shell completion

With shell completion, the Tab key completes the names of hpctrain's commands and options. To
install completion for your current shell, run the following command once and then open a new
terminal:

```sh
hpctrain --install-completion
```

For bash, `--install-completion` writes the file `~/.bash_completions/hpctrain.sh` and adds a
line to `~/.bashrc` that loads the file. To enable completion only in the current bash session,
without changing any file, run:

```sh
eval "$(hpctrain --show-completion)"
```

Tab completion works only while the Python environment that contains `hpctrain` is active. Tab
completion has been tested with bash. hpctrain uses the Typer library for tab completion, and Typer
also supports zsh and fish."""

_PLACEHOLDERS = {"path": "PATH", "str": "TEXT", "int": "N", "float": "NUMBER"}


def render() -> list[str]:
    """Return the blocks of the page."""
    program: Any = typer.main.get_command(app)
    index, blocks = [], []
    for top_name, top in program.commands.items():
        for name, command in _leaf_commands(f"hpctrain {top_name}", top):
            summary = md.inline(command.help.partition("\n")[0])
            index.append((f"[`{name}`](#{md.anchor(name)})", top.rich_help_panel, summary))
            blocks += [f"## {name}", *_command(name, command)]
    return [INTRODUCTION, md.table(("Command", "Topic", "Purpose"), index), *blocks, COMPLETION]


def _leaf_commands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Yield a command with its full name, or the subcommands if it is a group."""
    if not hasattr(command, "commands"):
        yield name, command
    for sub_name, subcommand in getattr(command, "commands", {}).items():
        yield from _leaf_commands(f"{name} {sub_name}", subcommand)


def _command(name: str, command: Any) -> list[str]:
    visible = [param for param in command.params if not param.hidden]
    arguments = [param for param in visible if param.param_type_name == "argument"]
    options = [param for param in visible if param not in arguments]
    usage = [name, *["[OPTIONS]"] * bool(options), *map(_usage, arguments)]
    blocks = [md.code_block("text", " ".join(usage))]
    for text in command.help.split("\n\n"):
        if text.startswith("Example: "):
            blocks.append(md.code_block("sh", text.removeprefix("Example: ")))
        else:
            blocks.append(md.paragraph(text))
    rows = [(f"`{argument.metavar}`", _describe(argument)) for argument in arguments]
    blocks.append(md.table(("Argument", "Description"), rows))
    panels: dict[str, list[tuple[str, str]]] = {}
    for option in sorted(options, key=lambda option: not option.rich_help_panel):
        row = (f"`{_spell(option, command)}`", _describe(option))
        panels.setdefault(option.rich_help_panel or "Other options", []).append(row)
    for title, rows in panels.items():
        blocks += [f"### {name}: {title[0].lower()}{title[1:]}"] if len(panels) > 1 else []
        blocks.append(md.table(("Option", "Description"), rows))
    return blocks


def _usage(argument: Any) -> str:
    text = argument.metavar + ("..." if argument.nargs == -1 else "")
    return str(text if argument.required else f"[{text}]")


def _spell(option: Any, command: Any) -> str:
    """Return an option's names and value as `--help` shows them, but `<int range>` as N."""
    names = option.get_help_record(typer.Context(command))[0]
    return re.sub(r"<(.+?)(?: range)?>", lambda m: _PLACEHOLDERS.get(m[1], m[1]), names)


def _describe(param: Any) -> str:
    """Return the help text of an argument or an option, with its default and its range."""
    parts = [md.inline(param.help)]
    if param.required and param.param_type_name == "option":
        parts.append("Required.")
    if param.secondary_opts and param.default is not None:
        parts.append(f"Default: `{(param.opts if param.default else param.secondary_opts)[0]}`.")
    elif param.show_default and param.default is not False and param.default not in (None, ""):
        default = param.default.value if isinstance(param.default, Enum) else param.default
        parts.append(f"Default: `{default}`.")
    if param.min is not None and param.max is not None:
        parts.append(f"Range: {param.min:,} to {param.max:,}.")
    elif param.min is not None:
        parts.append(f"Minimum: {param.min:,}.")
    elif param.max is not None:
        parts.append(f"Maximum: {param.max:,}.")
    if param.envvar:
        parts.append(f"Environment variable: `{param.envvar}`.")
    return " ".join(parts)
