"""The startup timeout. A pipe without a writer stands in for an unresponsive file system."""

import os
import subprocess
import sys

import pytest

from hpctrain.errors import EXIT_PROCESS_LOST

START = """
import sys
from hpctrain.cli import main
from hpctrain.cli import startup_timeout
main.WARN_AFTER_S, startup_timeout.IO_TIMEOUT_S = 0.1, 0.5
sys.exit(main.run_command_line(["train", sys.argv[1]]))
"""


@pytest.mark.slow
@pytest.mark.cold
def test_startup_times_out_on_an_unresponsive_file_system(tmp_path):
    config = tmp_path / "config.toml"
    os.mkfifo(config)
    argv = [sys.executable, "-c", START, config]
    with open(config, "r+b", buffering=0):  # a writer that never writes
        ended = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert ended.returncode == EXIT_PROCESS_LOST
    slow, gave_up = ended.stderr.splitlines()
    assert "does not answer" in slow
    assert "Run the same command again" in gave_up
