"""The help screens: complete, grouped under headings, and at most 80 columns wide."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from typer.main import get_command

from hpctrain.cli.main import app, run_command_line

MAX_UNGROUPED_OPTIONS = 6


def walk_commands(command, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield this command and all commands below it, each with its path."""
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk_commands(subcommand, f"{path} {name}".strip())


COMMANDS = dict(walk_commands(get_command(app)))


@pytest.fixture
def help_text(capsys, monkeypatch):
    """A function that returns a command's help, as printed on a terminal of some width."""

    def read(path: str, columns: int = 80) -> str:
        monkeypatch.setenv("COLUMNS", str(columns))
        assert run_command_line([*path.split(), "--help"]) == 0
        return capsys.readouterr().out

    return read


def headings(text: str) -> list[str]:
    return re.findall(r"^(\w[\w ]*):$", text, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_help_fits_80_columns_and_describes_every_option(path, help_text):
    for columns in (80, 200):
        assert [line for line in help_text(path, columns).splitlines() if len(line) > 80] == []
    text = help_text(path)
    for param in COMMANDS[path].params:
        assert param.help, param.name
        if param.param_type_name == "option":
            assert all(flag in text for flag in param.opts)


@pytest.mark.parametrize("path", COMMANDS)
def test_long_option_lists_are_grouped(path):
    options = [param for param in COMMANDS[path].params if param.param_type_name == "option"]
    assert sum(not param.rich_help_panel for param in options) <= MAX_UNGROUPED_OPTIONS


@pytest.mark.parametrize("path", ["", "container", "site"])
def test_every_command_is_listed_with_its_whole_summary_on_one_line(path, help_text):
    text = help_text(path)
    for name, command in COMMANDS[path].commands.items():
        summary = command.help.partition("\n\n")[0]
        assert re.search(rf"^  {name} +{re.escape(summary)}$", text, re.MULTILINE), name


def test_everyday_commands_come_first_and_all_others_have_a_heading(help_text):
    text = help_text("")
    assert headings(text)[:2] == ["Options", "Everyday commands"]
    assert "Commands" not in headings(text)
    everyday = text.partition("Everyday commands:\n")[2].partition("\n\n")[0]
    names = [line.split()[0] for line in everyday.splitlines()]
    assert names[0] == "train"
    assert {"submit", "status", "stop"} <= set(names)


def test_core_commands_precede_supported_ones_and_research_comes_last(help_text):
    order = ["Cluster setup", "Results", "Tuning and scaling", "Research"]
    assert [heading for heading in headings(help_text("")) if heading in order] == order


def test_submit_lists_its_options_under_their_headings(help_text):
    text = help_text("submit")
    assert (headings(text)[0], headings(text)[-1]) == ("Arguments", "Other options")
    assert "--nodes" in text.partition("Resources:\n")[2].partition("\n\n")[0]
    other = re.findall(
        r"^  (?:-\w, )?(--[\w-]+)", text.partition("Other options:")[2], re.MULTILINE
    )
    assert other == ["--dry-run", "--help"]
