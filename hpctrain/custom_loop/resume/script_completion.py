"""Records whether the script of a complete training has reached its own end.

After `join`, a script may begin further trainings, as in cross-validation. So the folder of each
training keeps a marker until the process exits successfully. All functions are local, on rank 0.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

from hpctrain.custom_loop.core.exit_code_tracking import recorded_exit_code
from hpctrain.host import exit_handlers
from hpctrain.runs.nested_runs import SCRIPT_UNFINISHED_FILE, find_current_training
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.status import read_status

_markers: list[Path] = []


def has_script_finished(folder: Path) -> bool:
    """Return True if an earlier job has completed this training and all that follow it."""
    status = read_status(find_current_training(folder))
    is_complete = status is not None and status.state == "complete"
    return is_complete and not (folder / SCRIPT_UNFINISHED_FILE).exists()


def mark_until_exit(folder: Path) -> None:
    """Mark the script of a training that has just ended as unfinished."""
    marker = folder / SCRIPT_UNFINISHED_FILE
    try:
        marker.touch()
    except OSError as error:
        raise make_write_error(folder, error) from None
    _markers.append(marker)
    exit_handlers.register(remove_markers_after_success)


def remove_earlier_marker(folder: Path) -> None:
    """Forget that an earlier job has ended a training, because this job trains on."""
    with suppress(OSError):  # the checkpoints will report an unwritable folder
        (folder / SCRIPT_UNFINISHED_FILE).unlink()


def keep_markers() -> None:
    """Leave the markers for the next job, because this one is stopping."""
    _markers.clear()


def remove_markers() -> None:
    """Record that no training remains."""
    while _markers:
        _markers.pop().unlink(missing_ok=True)


def remove_markers_after_success() -> None:
    """At exit, record that no training remains, unless the script has failed."""
    has_raised = hasattr(sys, "last_value")  # Python sets it after an uncaught exception
    if not has_raised and not recorded_exit_code():
        remove_markers()
