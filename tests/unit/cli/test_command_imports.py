"""A command imports no other command's module, which would delay every rank of a job."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from hpctrain.cli.main import COMMAND_SECTIONS

pytestmark = pytest.mark.slow

MODULE_OF = {
    command: f"hpctrain.cli.{module}"
    for section in COMMAND_SECTIONS.values()
    for command, module in section.items()
}

RUN_UNTIL_EXEC = """
import json, os, sys
from hpctrain.__main__ import main

def report_instead(program, argv):
    print(json.dumps({"argv": argv, "modules": list(sys.modules)}))
    sys.exit()

os.execvp = report_instead
main()
"""


@pytest.mark.cold
def test_run_starts_the_script_without_importing_another_command():
    argv = [sys.executable, "-c", RUN_UNTIL_EXEC, "run", "program", "--lr", "0.1"]
    report = json.loads(subprocess.check_output(argv, text=True))
    assert report["argv"] == ["program", "--lr", "0.1"]
    imported = set(report["modules"]) & set(MODULE_OF.values())
    assert imported == {MODULE_OF["run"]}


@pytest.mark.cold
@pytest.mark.parametrize(
    ("command", "unneeded"),
    [("job-script", "typer"), ("job-script", "pydantic_core"), ("run --ddp true", "numpy")],
)
def test_a_restart_does_not_wait_for_unneeded_imports(command, unneeded):
    argv = [sys.executable, "-X", "importtime", "-m", "hpctrain", *command.split()]
    imported = subprocess.run(argv, capture_output=True, text=True).stderr.split()
    assert "hpctrain.launch" in imported
    assert unneeded not in imported
