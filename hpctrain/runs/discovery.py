"""Which run folders there are, and names that tell them apart. No torch, no MPI."""

from __future__ import annotations

import glob
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.text_escaping import one_line

RECORD = "metrics.jsonl"
_NEARBY = 8
_DEEP = 3
"""Levels below a folder that are searched: runs/cv/1 lies two below runs."""


def runs_below(place: Path, *signs: str, deep: int = _DEEP) -> list[Path]:
    """Folders inside `place` that have one of these files, by name; none in them. Local."""
    found: list[Path] = []
    try:
        inside = sorted(entry.name for entry in os.scandir(place) if entry.is_dir())
    except OSError:  # a colleague's
        return found
    for name in inside:
        path = place / name
        if any(os.path.exists(path / sign) for sign in signs):  # False in a colleague's
            found.append(path)
        elif deep > 1 and path.suffix != ".job" and not name.startswith("."):
            found += runs_below(path, *signs, deep=deep - 1)
    return found


def recorded_runs(given: Iterable[str | os.PathLike[str]]) -> tuple[list[Path], list[Path]]:
    """Run folders with a record, each once, and folders without one that can be read. Local.

    Args:
        given: Run folders, folders of runs, and patterns such as "runs/*".

    Raises:
        UsageError: there is no such place, or no record at all; names runs nearby.
    """
    found: list[Path] = []
    without: list[Path] = []
    for text in given:
        place = Path(text).expanduser()
        places = [place]
        if not place.exists():
            places = [Path(one) for one in sorted(glob.glob(str(place), recursive=True))]
            if not places:
                raise UsageError(f"{text}: does not exist; {nearby(place)}")
        for one in places:
            runs = [one] if os.path.isfile(one / RECORD) else runs_below(one, RECORD)
            here = [run for run in runs if _opens(run / RECORD)]
            found += here
            without += [run for run in runs if run not in here]
            without += [] if runs or one.suffix == ".job" or not one.is_dir() else [one]
    if not found:
        missing = ", ".join(map(one_line, without)) or "nothing given"
        raise UsageError(f"{missing}: no run with a record; {nearby(Path(missing))}")
    return list({path.resolve(): path for path in found}.values()), without


def _opens(file: Path) -> bool:
    try:
        file.open("rb").close()
    except OSError:  # a colleague's
        return False
    return True


def nearby(path: Path) -> str:
    """For people: the newest run folders inside `path`, beside it, or in ./runs. Local."""
    places = dict.fromkeys([path, path.parent, Path("runs")])
    found = [p for place in places if place.is_dir() for p in place.glob("*/status.json")]
    newest = sorted(found, key=lambda file: file.stat().st_mtime, reverse=True)
    runs = list(dict.fromkeys(one_line(file.parent) for file in newest))[:_NEARBY]
    return f"runs nearby: {', '.join(runs)}" if runs else "no runs are nearby"


def names_of(runs: Sequence[Path]) -> list[str]:
    """The folder's name of each; where names repeat, with as much of its path as it needs. Local.

    Args:
        runs: Folders, each once.
    """
    parts = [run.resolve().parts for run in runs]
    deep = [1] * len(parts)
    while True:
        names = ["/".join(path[-n:]) for path, n in zip(parts, deep, strict=True)]
        often = Counter(names)
        longer = [
            n + 1 if often[name] > 1 and n < len(path) else n
            for name, path, n in zip(names, parts, deep, strict=True)
        ]
        if longer == deep:
            return names
        deep = longer
