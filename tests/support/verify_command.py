"""Runs `hpctrain verify` on a script."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path


def run_verify(script: Path, folder: Path, *options: str) -> dict:
    """Run `hpctrain verify --json` on a script, and return its parsed output."""
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain", "verify", "--json", *options,
         "--", "python", str(script)],
        cwd=folder, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout, done.stderr
    result = json.loads(done.stdout)
    assert result["exit_code"] == done.returncode
    return result
