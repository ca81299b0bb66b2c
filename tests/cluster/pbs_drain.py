"""The Python command that runs all queued jobs of the simulated PBS."""

from __future__ import annotations

DRAIN = "import sys, pathlib, pbs_fake; pbs_fake.Pbs(pathlib.Path(sys.argv[1])).drain()"
