"""Finds the run that a script will continue, before its `track` has said so.

A launcher's variable may name it. Otherwise, the command's last launch has left a bookmark in the
user's cache. In doubt no run is expected, because a new run must not draw an old one's numbers.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR, get_initial_working_dir


class Command(NamedTuple):
    """The command that has started this process."""

    program: str
    """The name of its script or module."""
    words: list[str]
    start: Path

    @classmethod
    def of_this_process(cls) -> Command:
        """Describe this process's command, which is its parent's under `multiprocessing`."""
        words = sys.argv if name_child_process() else sys.orig_argv[1:]
        words = [word for word in words if not re.match("--local.rank=", word)]
        program = next((word for word in words if not word.startswith("-")), "")
        return cls(os.path.basename(program), words, get_initial_working_dir(interactive=False))

    @property
    def bookmark(self) -> Path:
        """The file that names the run which this command has last opened."""
        task = os.environ.get("SLURM_ARRAY_TASK_ID") or os.environ.get("PBS_ARRAY_INDEX")
        key = hashlib.sha256(json.dumps([self.words, str(self.start), task]).encode())
        return Path(os.path.expanduser("~/.cache/hpctrain/bookmarks"), key.hexdigest()[:32])

    def write_bookmark(self, run: Path, out: str | None) -> None:
        """Note the run that `track(out=out)` has opened, if the home folder can be written."""
        with suppress(OSError, AttributeError):  # a notebook has no file
            script = Path(sys.modules["__main__"].__file__ or "").read_text("latin-1")
            # A name from the clock or from a variable may be another one at the next launch.
            literals = re.findall(r"""(?<=["'])[^"'\n]+(?=["'])""", script)
            known = {part for word in self.words + literals for part in re.split("[/=]", word)}
            choice = "numbered"
            if out is not None:
                choice = "fixed" if known >= set(out.strip("/").split("/")) else "computed"
            self.bookmark.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.bookmark.write_text(f"{choice} {json.dumps(str(run))}")


def name_child_process() -> str:
    """Return the name that `multiprocessing` has given this process, or "" if it is no child."""
    module = sys.modules.get("multiprocessing.process")
    name = module.current_process().name if module else ""
    return "" if name == "MainProcess" else re.sub(r"\W", "-", name)


def find_expected_run(command: Command, needed_file: Path) -> Path | None:
    """Return the run that a command will continue, if that is certain and it has a file. Local."""
    choice, name = "fixed", os.environ.get(RUN_DIR_VAR) or os.environ.get("HPCTRAIN_CONTINUE")
    if not name and os.path.isfile(command.bookmark):
        choice, _, quoted = command.bookmark.read_text().partition(" ")
        name = json.loads(quoted or "null")
    run = command.start / os.path.expanduser(name or "")
    return run if name and (run / needed_file).exists() and _will_continue(run, choice) else None


def _will_continue(run: Path, choice: str) -> bool:
    # These imports are too slow for every `import hpctrain`.
    from hpctrain.runs.experiment import edits, matching, source_files
    from hpctrain.runs.experiment.job_identity import identify_job
    from hpctrain.runs.experiment.launch_record import read_launch
    from hpctrain.runs.lock.lease import find_lock_owner
    from hpctrain.runs.lock.select_run_folder import has_checkpoint, list_resumable_runs

    if not has_checkpoint(run):
        return False
    job, earlier = identify_job(), read_launch(run)
    if job.is_restart_of(earlier.job) and not matching.has_script_ended(run):
        return True
    is_told = job.is_automatic or os.environ.get(matching.CONTINUE_VAR)
    if edits.wants_new_run() and not is_told:
        files = source_files.read_again(earlier.files or {})
        if source_files.list_edited_files(files, earlier.files, run):
            return False
    if choice == "numbered":
        return bool(list_resumable_runs([run], busy=())) and not find_lock_owner(run)
    return choice == "fixed"
