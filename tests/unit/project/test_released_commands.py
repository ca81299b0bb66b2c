"""Command lines that released commits document are still understood."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
import typer

from hpctrain.cli.main import app, run_command_line
from tests.support.stored_runs import RELEASED, stored_path

LINES = (RELEASED / "commands.txt").read_text().splitlines()[1:]

SITE = """
scheduler = "slurm"
launcher = "srun"
modules = ["gcc/12", "openmpi/4.1"]
setup = [". /project/me/venv/bin/activate"]
directives = ["--mem=0"]

[environment]
UCX_TLS = "rc,sm,self"
"""


def parse_argv(line: str) -> list[str]:
    """What follows the last `hpctrain`, up to a redirection."""
    argv = shlex.split(line.partition(" > ")[0])
    return argv[len(argv) - argv[::-1].index("hpctrain") :]


AT_ONCE = [
    line
    for line in LINES
    if {"check", "config", "schema", "status", "submit"} & {*parse_argv(line)[:1]}
]
"""Need neither a launcher nor more than an instant."""


@pytest.mark.slow
@pytest.mark.parametrize("line", LINES)
def test_released_command_lines_still_parse(line, capsys):
    argv = parse_argv(line)
    # What follows `--`, or the script of `run --ddp`, is passed on to the script.
    end = next((n for n, word in enumerate(argv) if word in ("--", "train.py")), len(argv))
    assert run_command_line([*argv[:end], "--help", *argv[end:]]) == 0, capsys.readouterr()
    assert "Usage: hpctrain" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("line", (RELEASED / "options.txt").read_text().splitlines())
def test_every_released_option_still_exists(line):
    argv, _, options = line.partition(":")
    command = typer.main.get_command(app)
    for word in argv.split():
        command = command.commands[word]
    known = {name for each in command.params for name in [*each.opts, *each.secondary_opts]}
    assert {*options.split()} <= known


@pytest.mark.slow
@pytest.mark.parametrize("line", AT_ONCE)
def test_released_command_lines_still_run(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    config = (stored_path("0.1.0/dense-sgd") / "config.toml").read_text()
    Path("my.toml").write_text(config.replace("float64", "float32"))  # top-k refuses float64
    shutil.copytree(stored_path("0.1.0/dense-sgd"), "runs/my")
    Path("mycluster.toml").write_text(SITE)
    Path("train.py").touch()
    monkeypatch.setenv("HPCTRAIN_SITES", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))  # no scheduler of this place is asked
    argv = parse_argv(line)
    dry = ["--dry-run"] if argv[0] == "submit" and "--dry-run" not in argv else []
    assert run_command_line([argv[0], *dry, *argv[1:]]) == 0, capsys.readouterr()
    assert capsys.readouterr().out
