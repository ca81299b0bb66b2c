"""Prepares the minimal job scripts for a run on the virtual cluster."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from tests.cluster.site import ROOT, Site

PBS_SCRIPT = str(ROOT / "jobs/minimal-pbs.sh")


def prepare(site: Site, steps: int, sleep_s: float) -> Path:
    """Write the configuration and the environment that the scripts name; return the run folder."""
    (site.folder / site.config(steps, sleep_s)).rename(site.folder / "my.toml")
    # The model of the tests, where a user's own module would be.
    shutil.copy(ROOT / "tests/faults/misbehaving.py", site.folder)
    activate = site.folder / ".venv/bin/activate"
    activate.parent.mkdir(parents=True)
    activate.write_text(f'export PATH="{Path(sys.executable).parent}:$PATH"\n')
    return site.folder / "runs/my"


def copy_template(site: Site, scheduler: str, edits: dict[str, str]) -> str:
    """Copy jobs/slurm.sh or jobs/pbs.sh, edit it as a user does, and return the copy's name."""
    text = (ROOT / f"jobs/{scheduler}.sh").read_text()
    for old, new in edits.items():
        assert old in text, old
        text = text.replace(old, new)
    (site.folder / "mine.sh").write_text(text)
    return "mine.sh"
