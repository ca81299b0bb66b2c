"""Places the further trainings of a script, as in cross-validation, inside its first run folder.

A job script watches the one folder that it has named. That folder's file `trainings` has two lines:
the name of the first training, and the subfolder of the one that began last.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.status import RunStatus, read_status

TRAININGS_FILE = "trainings"
SCRIPT_UNFINISHED_FILE = "script-unfinished"
"""This file marks a complete training whose script has not yet exited successfully, and may
therefore start further trainings.
"""


def choose_training_folder(
    root: Path, out: str, first: str | None, earlier: Collection[str] = ()
) -> Path:
    """Return the run folder of a training whose `out=` the launcher overrides. Rank 0 only.

    Args:
        root: The launcher's run folder, which the first training gets.
        out: The training's own `out=`.
        first: The `out=` of this process's first training, unless this is that training.
        earlier: The `out=` of all trainings that this process has begun before.

    Raises:
        UsageError: The name is new, and the script has not continued an interrupted training.
        WriteError: The folder cannot be written.
    """
    recorded = _read_lines(root)
    name = _name_subfolder(out)
    if recorded:
        first_name = recorded[0]
    elif first is None:
        first_name = name
    else:
        first_name = _name_subfolder(first)
    if name == first_name:
        return root
    is_new = not (root / name).exists()
    begun = {root, *(root / _name_subfolder(each) for each in earlier)}
    hint = "a time or a job id in out= makes every job start its trainings over"
    if is_new and (skipped := _find_skipped_training(root, begun)):
        warn_user(hint)
        raise UsageError(
            f"track(out={out!r}) would begin a new training, but {skipped} is unfinished. out= "
            "must be the same in every job. To give up the unfinished training, remove its folder"
        )
    last = find_current_training(root)
    if is_new and last not in begun and (last / SCRIPT_UNFINISHED_FILE).exists():
        # This is no error, because a script that skips its finished trainings looks the same.
        warn_user(
            f"warning: track(out={out!r}) begins a new training, and this job has not opened "
            f"{last}, after which the last job ended. Keep out= the same in every job: {hint}"
        )
    try:
        write_atomic(root / TRAININGS_FILE, f"{first_name}\n{name}\n".encode())
    except OSError as error:
        raise make_write_error(root, error) from None
    return root / name


def find_current_training(root: Path) -> Path:
    """Return the folder of the training that began last: `root` or a subfolder of it."""
    recorded = _read_lines(root)
    return root / recorded[1] if len(recorded) == 2 else root


def is_training_complete(folder: Path, status: RunStatus) -> bool:
    """Return True if a training has reached its end, even if its script has failed afterward."""
    has_failed_later = status.state == "failed" and (folder / SCRIPT_UNFINISHED_FILE).exists()
    return status.state == "complete" or has_failed_later


def _find_skipped_training(root: Path, begun: set[Path]) -> Path | None:
    """Return the folder of an interrupted training that this process has not continued."""
    for folder in sorted(set(root.glob("training-*")) - begun):
        status = read_status(folder)
        if status is None or is_training_complete(folder, status):
            continue
        # If the script continued after a failed training, as a hyperparameter search does, that
        # training was abandoned on purpose.
        if status.state != "failed" or folder == find_current_training(root):
            return folder
    return None


def _name_subfolder(out: str) -> str:
    safe_name = re.sub(r"[^\w.=+-]+", "_", out.strip("/"))
    return "training-" + safe_name[-200:]  # a file name has at most 255 bytes


def _read_lines(root: Path) -> list[str]:
    file = root / TRAININGS_FILE
    return file.read_text("utf-8", "replace").split() if file.is_file() else []
