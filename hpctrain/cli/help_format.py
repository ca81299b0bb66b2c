"""Formats `--help` with commands and options under headings, as plain text without rich.

Typer's `rich_help_panel` names the heading of a command or an option. Typer itself uses it only
when it formats help with rich, which is slow to import.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand, TyperGroup


class SectionedHelpCommand(TyperCommand):
    """A typer command whose --help output groups the options under headings."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the --help text for arguments, for options grouped by heading, and for the rest."""
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": []}
        for param in self.get_params(ctx):
            default = "Arguments" if param.param_type_name == "argument" else "Options"
            heading = getattr(param, "rich_help_panel", "") or default
            if row := param.get_help_record(ctx):
                sections.setdefault(heading, []).append(row)
        # The options without a heading move to the end.
        options = sections.pop("Options")
        has_headings = len(sections) > 1  # besides "Arguments"
        sections["Other options" if has_headings else "Options"] = options
        _write_help_sections(formatter, sections)


class SectionedHelpGroup(TyperGroup):
    """A typer command group whose --help output lists the subcommands under headings.

    Each subcommand is shown with its full summary line.
    """

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the --help list of subcommands, grouped by heading, each with its summary line."""
        sections: dict[str, list[tuple[str, str]]] = {}
        width = max(map(len, self.commands))  # aligns the summaries of all sections
        for name, command in self.commands.items():
            heading = getattr(command, "rich_help_panel", "") or "Commands"
            summary = (command.help or "").partition("\n")[0]
            sections.setdefault(heading, []).append((name.ljust(width), summary))
        _write_help_sections(formatter, sections)


def _write_help_sections(formatter: Any, sections: dict[str, list[tuple[str, str]]]) -> None:
    """Write each non-empty section of a --help text as a heading and a two-column list."""
    for heading, rows in sections.items():
        if rows:
            with formatter.section(heading):
                formatter.write_dl(rows)
