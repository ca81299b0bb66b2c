"""Copies of hpctrain that start as an installed package does, whichever checkout they come from."""

from __future__ import annotations

import compileall
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.speed.interfaces.cases import Command, hpctrain


@dataclass(frozen=True)
class Installed:
    """A folder that holds the package of one checkout, with its bytecode."""

    folder: Path

    @classmethod
    def copy(cls, checkout: Path, folder: Path) -> Installed:
        """Copy and compile a checkout's package. The checkout stays as it is."""
        shutil.copytree(checkout / "hpctrain", folder / "hpctrain")
        compileall.compile_dir(folder, quiet=1, force=True)
        return cls(folder)

    @property
    def variables(self) -> dict[str, str]:
        """The environment in which Python imports this copy."""
        return os.environ | {"PYTHONPATH": str(self.folder)}

    def read_version(self) -> str:
        """Return the version that this copy prints."""
        return self._ask("--version").split()[-1]

    def can_run(self, command: Command) -> bool:
        """Return False if a command line names a command of hpctrain that this copy lacks."""
        if ("-m", "hpctrain") not in pairwise(command):
            return True
        name = command[command.index("hpctrain") + 1]
        return bool(re.search(rf"^\W+{name}  ", self._ask("--help"), re.M))

    def _ask(self, option: str) -> str:
        # `python -m` looks in the working directory first, which may be another checkout.
        return subprocess.check_output(
            hpctrain(option), cwd=self.folder, env=self.variables, text=True
        )
