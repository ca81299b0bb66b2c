"""A start that waits for files says so, and ends. A pipe nobody writes to answers as little as a
dead file system."""

import os
import subprocess
import sys

from hpctrain.errors import EXIT_CANNOT_WRITE

START = """
import sys
from hpctrain.cli import main
from hpctrain.cli import startup_timeout as patience
main.SAYS_AFTER_S, patience.LONGEST_S = 0.1, 0.5
sys.exit(main.run_command_line(["train", sys.argv[1]]))
"""


def test_a_start_ends_where_files_do_not_answer(tmp_path):
    config = tmp_path / "config.toml"
    os.mkfifo(config)
    words = [sys.executable, "-c", START, config]
    with open(config, "r+b", buffering=0):  # a writer that never writes
        ended = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert ended.returncode == EXIT_CANNOT_WRITE
    slow, gave_up = ended.stderr.splitlines()
    assert "does not answer" in slow
    assert "Run the same command again" in gave_up
