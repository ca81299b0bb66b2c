"""Finds the Python interpreter that a submitted command starts, without running the command."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

_PYTHON = r"python[\d.]*t?"
_PLAIN_WRAPPERS = ("env", "nice", "nohup", "numactl", "stdbuf", "taskset", "time", "timeout")
"""Programs that start their arguments without activating another environment."""
_MAX_SHEBANG_BYTES = 256


def find_program_python(
    argv: Sequence[str], env: Mapping[str, str]
) -> tuple[str | None, dict[str, str]]:
    """Return the path of a command's Python, and the variables with which it starts.

    The path is None if it does not exist here, or if a wrapper such as `conda run` chooses it.
    """
    env = dict(env)
    if not argv or argv[0].endswith(".py"):
        return sys.executable, env
    words = list(argv)
    while words:
        word = words.pop(0)
        name = Path(word).name
        if assignment := re.fullmatch(r"(\w+)=(.*)", word):
            env[assignment[1]] = assignment[2]
            continue
        path = shutil.which(word, path=env.get("PATH"))
        if re.fullmatch(_PYTHON, name):
            return path, env
        if name in _PLAIN_WRAPPERS or re.match(r"[-\d]", word):  # a wrapper or one of its options
            continue
        # A script names its interpreter in its first line. Behind any other program, only a path
        # identifies the Python.
        paths = [argument for argument in words if "/" in argument and "=" not in argument]
        is_activator = words[:1] == ["run"] and name in ("conda", "mamba", "pipenv", "poetry")
        shebang = _read_shebang(path) if path and not is_activator else []
        words = [part for part in (*paths, *shebang) if re.fullmatch(_PYTHON, Path(part).name)]
    return None, env


def is_this_python(path: str) -> bool:
    """Return True if `path` starts this interpreter in the same virtual environment."""
    is_same_folder = Path(path).parent.samefile(Path(sys.executable).parent)
    return is_same_folder and os.path.samefile(path, sys.executable)


def _read_shebang(path: str) -> list[str]:
    try:
        with open(path, "rb") as file:
            line = file.readline(_MAX_SHEBANG_BYTES)
    except OSError:
        return []
    return os.fsdecode(line[2:]).split() if line.startswith(b"#!") else []
