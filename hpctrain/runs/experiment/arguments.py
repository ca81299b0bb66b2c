"""Finds a script's own arguments, and compares those of two launches."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from hpctrain.redaction import MASK

_OPTION = re.compile(r"--?[^\W\d][^=\s]*")
_OVERRIDE = re.compile(r"[+~]*[^\W\d][\w.]*=")  # as Hydra takes them
_LAUNCH_OPTION = re.compile(
    r"--(local.rank|node.rank|world.size|master.addr(ess)?|master.port|dist.url|walltime)"
)
"""Options with one value that says where or for how long a script runs, not what it trains."""
_OUTPUT_OPTION = re.compile(r"out|save|log|run|work")
_RESUME_MODES = {"--resume", "auto", "never"}
_DATE = r"20\d\d(?:[-_.]?\d\d){2}"
_TIME_OF_DAY = r"\d\d(?:[-_.:]?\d\d){1,2}"
TIME = re.compile(rf"(?<!\d)(?:{_DATE}(?:[-_./T ]?{_TIME_OF_DAY})?|1\d{{9}}(?:\.\d+)?)(?!\d)")
"""Matches a date with an optional time of day, or the seconds since 1970."""


@dataclass(frozen=True)
class Difference:
    """The words with which two launches give one option; none if a launch leaves it out."""

    option: str
    before: list[str]
    after: list[str]

    def only_reveals_masked(self) -> bool:
        """Return True if the later words have values where the earlier ones have masks. Pure."""
        pattern = r"\S+".join(map(re.escape, " ".join(self.before).split(MASK)))
        return bool(re.fullmatch(pattern, " ".join(self.after)))

    def count_changed_parts(self) -> int:
        """Count the differing runs of letters and digits, apart from dates and times. Pure."""
        texts = (" ".join(self.before), " ".join(self.after))
        old, new = (re.findall(r"[^\W_]+", TIME.sub(" ", text)) for text in texts)
        return sum(first != second for first, second in zip_longest(old, new))


def find_own_arguments() -> list[str] | None:
    """Return the arguments of this process's script, or None in an interactive session."""
    main = sys.modules["__main__"]
    if not hasattr(main, "__file__") and sys.argv[:1] != ["-c"]:
        return None
    # A script may edit `sys.argv`, for example to hide the options that it has parsed from Hydra.
    module = getattr(getattr(main, "__spec__", None), "name", "").removesuffix(".__main__")
    for name in (*sys.argv[:1], module):  # a module such as cProfile may have started the script
        if name not in ("", "-c") and name in sys.orig_argv[1:]:
            return sys.orig_argv[sys.orig_argv.index(name, 1) + 1 :]
    return sys.argv[1:]


def find_script_arguments(command: Sequence[str]) -> list[str] | None:
    """Return the words after a command's Python script or module; None if it has none. Pure."""
    for index, word in enumerate(command):
        if word.endswith(".py"):
            return list(command[index + 1 :])
        if word == "-m" and index and "python" in Path(command[index - 1]).name:
            return list(command[index + 2 :])
    return None


def list_differences(
    before: Sequence[str], after: Sequence[str], named_folder: Path | None
) -> list[Difference]:
    """Compare two launches' arguments, apart from their order and their spelling.

    Args:
        before: The earlier arguments, with their secrets masked.
        after: The present ones, likewise.
        named_folder: The run folder, if the present launch has named it.
    """
    old, new = _group_by_option(before), _group_by_option(after)
    differences = (
        Difference(option, old.get(option, []), new.get(option, [])) for option in old | new
    )
    return [each for each in differences if not _is_immaterial(each, named_folder)]


def _group_by_option(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Return the words of each option, including its name. Those before the first are under ""."""
    words: list[str] = []
    for argument in arguments:
        name, equals, value = argument.partition("=")
        words += [name, value] if equals and _OPTION.fullmatch(name) else [argument]
    groups: dict[str, list[str]] = {}
    option = ""
    for previous, word in zip(("", *words), words, strict=False):
        if _OPTION.fullmatch(word):
            if _LAUNCH_OPTION.fullmatch(word):
                continue
            option = word
        elif _LAUNCH_OPTION.fullmatch(previous):
            continue
        override = _OVERRIDE.match(word)
        key = f"{option} {override[0]}" if override else option
        groups.setdefault(key, []).append(word)
    return groups


def _is_immaterial(difference: Difference, named_folder: Path | None) -> bool:
    before, after = difference.before, difference.after
    if len(before) == len(after) and all(map(_is_same_word, before, after)):
        return True
    if {*before, *after} - {difference.option} == {MASK}:  # only one launch needs a secret
        return True
    if difference.option == "--resume" and {*before, *after} <= _RESUME_MODES:
        return True
    return named_folder is not None and _only_names_folder(difference, named_folder)


def _is_same_word(before: str, after: str) -> bool:
    if before == after:
        return True
    is_path = os.sep in before + after
    return is_path and os.path.realpath(before) == os.path.realpath(after)


def _only_names_folder(difference: Difference, folder: Path) -> bool:
    """Return True for an option that says where the run is, since a run may be moved."""
    before, after = difference.before, difference.after
    changed = [word for word in after if word not in (*before, difference.option)]
    if len(changed) != 1 or (before and len(before) != len(after)):
        return False
    given = Path(os.path.realpath(os.path.expanduser(_OVERRIDE.sub("", changed[0], count=1))))
    if _OUTPUT_OPTION.search(difference.option):
        return folder.resolve().is_relative_to(given)
    return folder.resolve() == given
