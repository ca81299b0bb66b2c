"""Places the further trainings of a script, as in cross-validation, inside its first run folder.

A job script watches the one folder that it has named. That folder's file `trainings` has two lines:
the name of the first training, and the subfolder of the one that began last.
"""

from __future__ import annotations

import re
from pathlib import Path

from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.run_folder import make_write_error

TRAININGS_FILE = "trainings"


def choose_training_folder(root: Path, out: str, first: str | None) -> Path:
    """Return the run folder of a training whose `out=` the launcher overrides. Local, on rank 0.

    Args:
        root: The launcher's run folder, which the first training gets.
        out: The training's own `out=`.
        first: The `out=` of this process's first training, unless this is that training.

    Raises:
        WriteError: The folder cannot be written.
    """
    recorded, name = _read_lines(root), _name_subfolder(out)
    first_name = recorded[0] if recorded else name if first is None else _name_subfolder(first)
    if name == first_name:
        return root
    try:
        write_atomic(root / TRAININGS_FILE, f"{first_name}\n{name}\n".encode())
    except OSError as error:
        raise make_write_error(root, error) from None
    return root / name


def find_current_training(root: Path) -> Path:
    """Return the folder of the training that began last: `root` or a subfolder of it. Local."""
    recorded = _read_lines(root)
    return root / recorded[1] if len(recorded) == 2 else root


def _name_subfolder(out: str) -> str:
    return "training-" + re.sub(r"[^\w.=+-]+", "_", out.strip("/"))[-200:]


def _read_lines(root: Path) -> list[str]:
    file = root / TRAININGS_FILE
    return file.read_text("utf-8", "replace").split() if file.is_file() else []
