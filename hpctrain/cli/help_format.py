"""Formats `--help` with commands and options under headings, as plain text without rich.

Typer's `rich_help_panel` names the heading of a command or an option. Typer itself uses it only
when it formats help with rich, which is slow to import.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand, TyperGroup


class SectionedCommand(TyperCommand):
    """A command whose help lists its options in sections."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the options under their headings, and then all other options."""
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": []}
        for param in self.get_params(ctx):
            default = "Arguments" if param.param_type_name == "argument" else "Options"
            heading = getattr(param, "rich_help_panel", "") or default
            if row := param.get_help_record(ctx):
                sections.setdefault(heading, []).append(row)
        options = sections.pop("Options")
        sections["Other options" if len(sections) > 1 else "Options"] = options
        _write_sections(formatter, sections)


class SectionedGroup(TyperGroup):
    """A command group whose help lists its commands in sections, each with its full summary."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write each command with the first line of its docstring, under its heading."""
        sections: dict[str, list[tuple[str, str]]] = {}
        width = max(map(len, self.commands))  # aligns the summaries of all sections
        for name, command in self.commands.items():
            heading = getattr(command, "rich_help_panel", "") or "Commands"
            summary = (command.help or "").partition("\n")[0]
            sections.setdefault(heading, []).append((name.ljust(width), summary))
        _write_sections(formatter, sections)


def _write_sections(formatter: Any, sections: dict[str, list[tuple[str, str]]]) -> None:
    """Write each non-empty section as a heading and a two-column list."""
    for heading, rows in sections.items():
        if rows:
            with formatter.section(heading):
                formatter.write_dl(rows)
