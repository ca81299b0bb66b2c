"""`hpctrain sweep`: the runs of a grid in turns, in the allocation one has. No torch, no MPI."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from types import FrameType

from hpctrain.errors import EXIT_STOPPED, BackendError
from hpctrain.launch import mpirun_session_dir
from hpctrain.launch.sweep_grid import Variant
from hpctrain.runs.status import read_status

_PASSED_ON = (signal.SIGUSR1, signal.SIGTERM)


def sweep(
    config: Path,
    variants: Sequence[Variant],
    out: Path,
    *,
    launcher: Sequence[str],
    settings: Sequence[str],
    complete: Collection[Path] = (),
    say: Callable[[str], None],
) -> tuple[int, list[Path]]:
    """Train one after the other. Local.

    A run that is asked to stop, by a signal that this process passes on or by itself, ends the
    sweep too: the same command goes on there. After one that fails come the others all the same.

    Args:
        config: The configuration of all.
        variants: What each changes.
        out: Beginning of the names of their folders.
        launcher: Words that start a program on all ranks; may be empty.
        settings: More table.key=value for all.
        complete: Folders of runs that have nothing left to train.
        say: Shows a line.

    Returns:
        0, 75 where it was stopped, or the exit code of the first failure; and the run folders that
        there are.

    Raises:
        BackendError: the launcher cannot be started.
    """
    variables = {**os.environ, **mpirun_session_dir.settings(launcher, os.environ)}
    code, folders = 0, []
    for number, variant in enumerate(variants, start=1):
        folder = variant.folder(out)
        if folder in complete:
            say(f"{number}/{len(variants)}  {folder}: complete")
            folders.append(folder)
            continue
        found = read_status(folder)
        say(f"{number}/{len(variants)}  {folder}")
        changes = [f"--set={text}" for text in (*settings, *variant.settings)]
        words = [*launcher, *_hpctrain(), "train", str(config), *changes]
        ended = _run([*words, f"--out={folder}", "--resume=auto"], variables)
        if (folder / "metrics.jsonl").exists():
            folders.append(folder)
        now = read_status(folder)
        stopped = now is not None and now != found and now.exit_code == EXIT_STOPPED
        if ended == EXIT_STOPPED or (ended and stopped):
            say("stopped; the same command goes on here")
            return EXIT_STOPPED, folders
        if ended:
            say(f"{folder} ended with {ended}")
            code = code or ended
    return code, folders


def _hpctrain() -> list[str]:
    """This very one. With -m Python would look into the working directory before all others."""
    program = shutil.which("hpctrain", path=str(Path(sys.executable).parent))
    return [program] if program else [sys.executable, "-m", "hpctrain"]


def _run(words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Its exit code, as a shell gives it. Signals that ask for a stop are passed on."""
    try:
        child = subprocess.Popen(words, env=variables)
    except OSError as error:
        raise BackendError(f"{words[0]} cannot be started: {error.strerror}") from None
    with child:

        def pass_on(number: int, _: FrameType | None) -> None:
            child.send_signal(number)

        before = {number: signal.signal(number, pass_on) for number in _PASSED_ON}
        try:
            while True:
                try:
                    code = child.wait()
                    break
                except KeyboardInterrupt:
                    continue  # the terminal has told the child as well
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
    return code if code >= 0 else 128 - code
