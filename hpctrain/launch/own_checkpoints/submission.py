"""Checks a job with --checkpoints at its submission, and says what it will do."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.own_checkpoints.options import PLACEHOLDER, TOTAL_ATTEMPTS_FACTOR
from hpctrain.launch.own_checkpoints.ownership import (
    check_checkpoint_owner,
    list_owners,
    read_last_checkpoint,
)
from hpctrain.launch.own_checkpoints.process_tree import SHELLS
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.own_checkpoints.recording import complete_record
from hpctrain.launch.own_checkpoints.resume import describe_loss, find_rival
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint
from hpctrain.runs.experiment.launch_record import describe_launch, list_program_arguments
from hpctrain.runs.experiment.matching import CONTINUE_VAR, find_requested_run

_EXAMPLE = "--resume-args '--resume {checkpoint}'"
# With a dollar sign, a name in braces is a variable of a shell or of Hydra.
_MISPLACED = r"(?<!\$)\{(checkpoint|ckpt)\}"
# Any name in braces, or <checkpoint>, $ckpt, or the placeholder with only one brace.
_MISSPELLED = r"(?<!\$)\{[\w -]*\}|[{<$](checkpoint|ckpt)(?![\w.:])|(?<![\w.])checkpoint\}"
_DECORATED = r"[${]\{checkpoint\}"  # ${checkpoint} or {{checkpoint}}
# Braces within a longer value may be the program's own template, as in {ckpt}-{epoch}.pt.
_AS_PATH = r"""(^|[\s=])['"]?\{(checkpoint|ckpt)\}['"]?($|[\s/;])"""
_AS_VALUE = r"""(^|[\s=])['"]?\{[\w -]*\}['"]?($|\s)"""
# A misspelling that names the checkpoint, and is therefore refused.
_NEAR_MISS = r"""(^|[\s=])['"]?[{<$](checkpoint|ckpt)|\s\$\{(checkpoint|ckpt)\}|checkpoint\}"""
# A loop without a list reads a shell's arguments too, and a script sourced last inherits them.
_READS_ARGUMENTS = (
    r"\$\{?!?[@*1-9]|\$#|\$\{!?#\}|BASH_ARGV|\bgetopts\b|\bfor \w+[;\s]+do\b"
    r"|(^|[;&\n])[ \t]*(source|\.) +[^\s;&]+[;\s]*$"
)


def review_submission(job: BatchJob) -> list[str]:
    """Print where the job resumes and when it ends, and return warnings.

    Raises:
        UsageError: The checkpoint's path would not reach the program, or the checkpoint is
            another experiment's.
    """
    own = job.own_checkpoints
    if own is None:
        return []
    _check_placeholder(job, own.resume_args)
    if own.resume_args:
        _check_shell_command(job.user_argv, own.resume_args)
    limit = job.max_attempts
    if not job.counts_all_attempts:
        limit *= TOTAL_ATTEMPTS_FACTOR
    if job.after_stop != "exit":
        warn_user(f"the job ends after at most {limit} attempts in total (--max-attempts)")
    warn_user(
        "exit code 0 without the stop signal means that the training is complete, so turn off any "
        "time limit of the program's own"
    )
    try:
        if not read_last_checkpoint(Path(job.out)):
            launch = describe_launch(list_program_arguments(job.user_argv))
            requested = find_requested_run(value=job.environment.get(CONTINUE_VAR, ""))
            check_checkpoint_owner(launch, own.pattern, Path(job.out), requested)
        return _review_checkpoints(own.pattern, Path(job.out))
    except OSError as error:  # the compute nodes may still be able to read the checkpoints
        return [f"--checkpoints {own.pattern} cannot be checked here: {error}"]


def _check_placeholder(job: BatchJob, resume_args: tuple[str, ...]) -> None:
    """Refuse braces that stand for the checkpoint but are not filled in, and warn of others."""
    text = " ".join(resume_args)
    assignments = [f"{name}={value}" for name, value in job.environment.items()]
    for word in (*job.user_argv, *assignments):
        if re.search(_MISPLACED, word):
            problem = (
                f"{word}: the checkpoint's path is filled in only in --resume-args, not in the "
                f"command or in --env. Move it there, as in {_EXAMPLE}"
            )
            # If --resume-args has the correct placeholder, {ckpt} is the program's own template.
            is_other_name = PLACEHOLDER in text and PLACEHOLDER not in word
            if re.search(_AS_PATH, word) and not is_other_name:
                raise UsageError(problem)
            _warn_of_braces(problem)
    mistake = _DECORATED if PLACEHOLDER in text else _MISSPELLED
    if re.search(mistake, text, re.IGNORECASE):
        problem = f"--resume-args {text}: the only placeholder is {PLACEHOLDER}, as in {_EXAMPLE}"
        first_option = " ".join(resume_args[:2])
        if re.search(_NEAR_MISS, text, re.IGNORECASE) or re.search(_AS_VALUE, first_option):
            raise UsageError(problem)
        _warn_of_braces(problem)


def _warn_of_braces(problem: str) -> None:
    warn_user(f"warning: {problem}. Ignore this if the program fills in the braces itself")


def _check_shell_command(argv: tuple[str, ...], resume_args: tuple[str, ...]) -> None:
    """Refuse `bash -c TEXT` if the text does not get the appended arguments, or loses the first."""
    shell = ""
    for index, word in enumerate(argv[:-1]):
        if word.endswith(".py"):
            return  # the remaining words are the program's arguments
        if re.fullmatch(SHELLS, Path(word).name):
            shell = word
        elif shell and re.fullmatch(r"-[a-z]*c[a-z]*", word):  # -c, also as in -lc
            start = index + 1
            while argv[start].startswith("-") and start + 1 < len(argv):  # as in bash -c -- TEXT
                start += 1
            text, *arguments = argv[start:]
            if _gets_resume_args(text, arguments, resume_args):
                return
            if not re.search(_READS_ARGUMENTS, text):
                text += ' "$@"'
            if not arguments:
                arguments = [shell]  # the first one becomes $0
            command = shlex.join([*argv[:start], text, *arguments])
            raise UsageError(f"{shell} -c would drop --resume-args. Pass them on: -- {command}")
        elif not word.startswith("-") and not argv[index - 1].endswith("o"):  # as in -o pipefail
            shell = ""  # the following options are a script's


def _gets_resume_args(text: str, arguments: list[str], resume_args: tuple[str, ...]) -> bool:
    """Return True if the command text of `bash -c` reads the appended resume arguments."""
    # The first word after the text becomes $0.
    if arguments or re.fullmatch(rf"_|--|{SHELLS}", resume_args[0]):
        return bool(re.search(_READS_ARGUMENTS, text))
    # Compare the $0, $1, ... that the text reads with the positions of the checkpoint's path.
    numbers = {int(digit) for digit in re.findall(r"\$\{?(\d)", text)}
    paths = {number for number, word in enumerate(resume_args) if PLACEHOLDER in word}
    # Accept a text that reads $0, or exactly the path's positions, as in `--load $1`. Any other
    # text has its argument numbers wrong.
    return 0 in numbers or (bool(paths) and numbers == paths)


def _review_checkpoints(pattern: str, run: Path) -> list[str]:
    record = read_record(run)
    record.resumed = record.resumed or read_last_checkpoint(run)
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
    if owners := list_owners(path, run):
        warnings.append(f"{path} is the checkpoint of another run, {owners[0]}. {advice}")
    elif not choice.newest.entry.attempt:
        warnings.append(f"{path} exists already, and {run} did not write it. {advice}")
    if rival := find_rival(choice.newest, choice, record):
        warnings.append(f"{rival}. If that is wrong, narrow --checkpoints or give a new --name")
    return warnings
