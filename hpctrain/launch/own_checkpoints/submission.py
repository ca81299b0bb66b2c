"""Checks a job with --checkpoints at its submission, and says what it will do."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import HpctrainError, UsageError, warn_user
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.own_checkpoints.options import PLACEHOLDER, TOTAL_ATTEMPTS_FACTOR
from hpctrain.launch.own_checkpoints.process_tree import SHELLS
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.own_checkpoints.recording import complete_record
from hpctrain.launch.own_checkpoints.resume import describe_loss, find_rival
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint
from hpctrain.runs.status import read_status

_EXAMPLE = "--resume-args '--resume {checkpoint}'"
# With a dollar sign, a name in braces is a variable of a shell or of Hydra.
_MISPLACED = r"(?<!\$)\{(checkpoint|ckpt)\}"
_MISSPELLED = r"(?<!\$)\{[\w -]*\}|[{<$](checkpoint|ckpt)(?![\w.:])|(?<![\w.])checkpoint\}"
_DECORATED = r"[${]\{checkpoint\}"


def review_submission(job: BatchJob) -> list[str]:
    """Print where the job resumes and when it ends, and return warnings. Local.

    Raises:
        UsageError: The checkpoint's path would not reach the program.
    """
    own = job.own_checkpoints
    if own is None:
        return []
    _check_placeholder(job, " ".join(own.resume_args))
    if own.resume_args:
        _check_shell_command(job.user_argv)
    limit = job.max_attempts * (1 if job.counts_all_attempts else TOTAL_ATTEMPTS_FACTOR)
    if job.after_stop != "exit":
        warn_user(f"the job ends after at most {limit} attempts in total (--max-attempts)")
    warn_user(
        "exit code 0 without the stop signal means that the training is complete, so turn off any "
        "time limit of the program's own"
    )
    try:
        return _review_checkpoints(own.pattern, Path(job.out))
    except OSError as error:  # the compute nodes may still be able to read them
        return [f"--checkpoints {own.pattern} cannot be checked here: {error}"]


def _check_placeholder(job: BatchJob, resume_args: str) -> None:
    for word in (*job.user_argv, *map("=".join, job.environment.items())):
        if re.search(_MISPLACED, word):
            raise UsageError(
                f"{word}: the checkpoint's path is filled in only in --resume-args, not in the "
                f"command or in --env. Move it there, as in {_EXAMPLE}"
            )
    mistake = _DECORATED if PLACEHOLDER in resume_args else _MISSPELLED
    if re.search(mistake, resume_args, re.IGNORECASE):
        raise UsageError(
            f"--resume-args {resume_args}: the only placeholder is {PLACEHOLDER}, as in {_EXAMPLE}"
        )


def _check_shell_command(argv: tuple[str, ...]) -> None:
    """Refuse `bash -c TEXT` if the text does not get the appended arguments, or loses the first."""
    shell = ""
    for index, word in enumerate(argv[:-1]):
        if re.fullmatch(SHELLS, Path(word).name):
            shell = word
        elif shell and re.fullmatch(r"-[a-z]*c[a-z]*", word):
            text, *arguments = argv[index + 1 :]
            uses_arguments = re.search(r"\$\{?[@*1-9]", text)
            # The first word after the text becomes $0.
            if (uses_arguments and arguments) or (not arguments and "$0" in text):
                return
            text += "" if uses_arguments else ' "$@"'
            command = shlex.join([*argv[: index + 1], text, *(arguments or [shell])])
            raise UsageError(f"{shell} -c would drop --resume-args. Pass them on: -- {command}")
        elif not word.startswith("-") and not argv[index - 1].endswith("o"):  # as in -o pipefail
            shell = ""  # the following options are a script's


def _review_checkpoints(pattern: str, run: Path) -> list[str]:
    record = read_record(run)
    record.resumed = record.resumed or _read_last_checkpoint(run)
    complete_record(record, pattern, run)
    choice = choose_checkpoint(record)
    warnings = [f"{r.candidate.match.path} seems torn ({r.reason})" for r in choice.rejections]
    if loss := describe_loss(record):
        warnings.append(loss if choice.newest else f"{loss}, so it starts over")
    if choice.newest is None:
        return warnings
    path = choice.newest.match.path
    warn_user(f"the run will resume from {path}")
    advice = "For a new experiment, give the program and --checkpoints another folder"
    others = [other for other in run.parent.glob("*") if other != run]
    if owners := [str(other) for other in others if _read_last_checkpoint(other) == path]:
        warnings.append(f"{path} is the checkpoint of another run, {min(owners)}. {advice}")
    elif not choice.newest.entry.attempt:
        warnings.append(f"{path} exists already, and {run} did not write it. {advice}")
    if rival := find_rival(choice.newest, choice, record):
        warnings.append(f"{rival}. If that is wrong, narrow --checkpoints or give a new --name")
    return warnings


def _read_last_checkpoint(run: Path) -> str:
    with suppress(HpctrainError, OSError):  # a neighbor may be anything, and anybody's
        if status := read_status(run):
            return status.own_checkpoint or ""
    return ""
