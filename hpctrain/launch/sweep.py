"""Runs a hyperparameter grid sequentially in the current allocation, for `hpctrain sweep`.

This module loads neither torch nor MPI.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import EXIT_STOPPED, BackendError
from hpctrain.launch import mpirun_session_dir
from hpctrain.launch.sweep_grid import GridSearchTrial
from hpctrain.runs.status import read_status

_FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGTERM)


def run_sweep(
    config: Path,
    variants: Sequence[GridSearchTrial],
    out: Path,
    *,
    launcher: Sequence[str],
    settings: Sequence[str],
    complete: Collection[Path] = (),
    log: Callable[[str], None],
) -> tuple[int, list[Path]]:
    """Train every run of a hyperparameter grid, one after the other.

    If a run stops early, by itself or through a forwarded signal, the sweep ends too, and the same
    command resumes it later. A run that fails does not prevent the remaining ones.

    Args:
        config: The configuration file that all runs share.
        variants: The overrides of each run.
        out: Common prefix of the run folders' names.
        launcher: Command line that starts a program on all ranks; may be empty.
        settings: More table.key=value overrides for all runs.
        complete: Folders of the runs that are already complete.
        log: Prints a progress line.

    Returns:
        The exit code (0, 75 if stopped, or that of the first failure) and the existing run folders.

    Raises:
        BackendError: The launcher cannot be started.
    """
    env = {**os.environ, **mpirun_session_dir.mpirun_session_dir_env(launcher, os.environ)}
    code = 0
    folders = []
    for number, variant in enumerate(variants, start=1):
        folder = variant.run_folder(out)
        if folder in complete:
            log(f"{number}/{len(variants)}  {folder}: complete")
            folders.append(folder)
            continue
        old_status = read_status(folder)
        log(f"{number}/{len(variants)}  {folder}")
        overrides = [f"--set={text}" for text in (*settings, *variant.overrides)]
        argv = [*launcher, *_hpctrain_argv(), "train", str(config), *overrides]
        run_code = _run_forwarding_signals([*argv, f"--out={folder}", "--resume=auto"], env)
        if (folder / "metrics.jsonl").exists():
            folders.append(folder)
        # A launcher may hide the exit code 75, which the run's status then shows.
        new_status = read_status(folder)
        stopped = new_status and new_status != old_status and new_status.exit_code == EXIT_STOPPED
        if run_code == EXIT_STOPPED or (run_code and stopped):
            log("stopped; run the same command again to resume")
            return EXIT_STOPPED, folders
        if run_code:
            log(f"{folder} ended with {run_code}")
            code = code or run_code
    return code, folders


def _hpctrain_argv() -> list[str]:
    """Return the command that starts this installation of hpctrain.

    The console script is preferred: with -m, Python would search the working directory first.
    """
    program = shutil.which("hpctrain", path=str(Path(sys.executable).parent))
    return [program] if program else [sys.executable, "-m", "hpctrain"]


def _run_forwarding_signals(argv: Sequence[str], env: Mapping[str, str]) -> int:
    """Run a command, forwarding SIGUSR1 and SIGTERM; return its exit code as a shell would."""
    try:
        child = subprocess.Popen(argv, env=env)
    except OSError as error:
        raise BackendError(f"{argv[0]} cannot be started: {error.strerror}") from None
    with child:
        old_handlers = {
            number: signal.signal(number, lambda received, _: child.send_signal(received))
            for number in _FORWARDED_SIGNALS
        }
        try:
            while (code := child.returncode) is None:
                with suppress(KeyboardInterrupt):  # the terminal sends SIGINT to the child too
                    child.wait()
        finally:
            for number, handler in old_handlers.items():
                signal.signal(number, handler)
    return code if code >= 0 else 128 + abs(code)  # a negative code stands for a signal
