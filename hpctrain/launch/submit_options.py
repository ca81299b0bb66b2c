"""The options of `hpctrain submit`, once: a field more is an option more.

From these two tables come the command's options and the arguments of `hpctrain.submit`. The fields
of `JobOptions` are also keys of a site's profile, which hold where nothing is given, and fields of
`Job`, from which each scheduler that knows an option writes it into its script.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, get_args, get_type_hints

from hpctrain.errors import UsageError

MAX_COUNT = 999_999
"""The limit for options that count nodes, ranks, cores, GPUs or attempts."""
MAX_WORD = 128
"""The limit for the characters of a queue, an account, a QOS or a constraint."""
_NAMES = "letters, digits, and any of _ . , @ + / -"


@dataclass(frozen=True)
class Option:
    """What else there is to know of an option."""

    help: str = ""
    metavar: str | None = None
    least: int | None = None
    """Of a number."""
    also: str = ""
    """Other names on the command line, such as sbatch's; of a switch, the one that turns it off."""
    pattern: str = ""
    """Of a text that becomes a directive: these know no quoting that one could rely on."""
    allowed: str = ""
    """The pattern in words."""
    only: str = ""
    """The one scheduler that has it."""


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """What a job gets, and how often it starts: as given, else by the site's profile."""

    nodes: Annotated[int, Option("Number of nodes.", also="-N", least=1)] = 1
    cpus_per_rank: Annotated[int, Option("CPU cores for each rank.", also="-c", least=1)] = 1
    queue: Annotated[
        str,
        Option(
            "The SLURM partition or PBS queue.",
            also="--partition -p",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,@+-]*",
            allowed="letters, digits, and any of _ . , @ + -",
        ),
    ] = ""
    account: Annotated[
        str,
        Option(
            "The account that is charged.",
            also="-A",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,@+/-]*",
            allowed=_NAMES,
        ),
    ] = ""
    qos: Annotated[
        str,
        Option(
            "Quality of service.",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,@+/-]*",
            allowed=_NAMES,
            only="slurm",
        ),
    ] = ""
    constraint: Annotated[
        str,
        Option(
            "Features that nodes must have.",
            metavar="a100",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,=&|*()\[\]+-]*",
            allowed="features of nodes, such as a100, or gpu&ib",
            only="slurm",
        ),
    ] = ""
    exclusive: Annotated[bool, Option("Request whole nodes, or share them.", also="--shared")] = (
        False
    )
    spare: Annotated[
        int,
        Option(
            "SLURM: number of spare nodes. One replaces a failed node within a minute.", least=0
        ),
    ] = 0
    at_least: Annotated[
        int,
        Option("SLURM: after node failures, continue on as few as this many nodes.", least=0),
    ] = 0
    at_once: Annotated[
        int, Option("Number of runs of --seeds and --grid at a time; 0: all.", least=0)
    ] = 0
    max_attempts: Annotated[
        int, Option("Limit on the attempts of a run, the first included.", least=1)
    ] = 20
    max_failures: Annotated[
        int,
        Option("Limit on the retries after a lost rank or node without a new checkpoint.", least=0),
    ] = 2

    def check(self) -> None:
        """Local.

        Raises:
            UsageError: a value that is not allowed; names the option and what is.
        """
        for row in rows(JobOptions):
            value, option = getattr(self, row.name), row.option
            if option.least is not None:
                require_count(row.flag, value, option.least)
            if not (value and option.pattern):
                continue
            if len(value) > MAX_WORD or not re.fullmatch(option.pattern, value):
                too_long = f"; at most {MAX_WORD} characters" if len(value) > MAX_WORD else ""
                raise UsageError(f"{row.flag} {value!r}: {option.allowed}{too_long}")

    def unknown_to(self, scheduler: str) -> str | None:
        """An option that is given and that only another scheduler has, as typed; else None."""
        for row in rows(JobOptions):
            value = getattr(self, row.name)
            if value and row.option.only not in ("", scheduler):
                return f"{row.flag} {value}"
        return None


@dataclass(frozen=True)
class Request:
    """What a person asks for, as typed."""

    config: Path | None = None
    """None: the built-in run."""
    program: tuple[str, ...] = ()
    """A program of one's own, in place of a configuration."""
    command: tuple[str, ...] = ()
    """Words that a person typed, for the script's header."""
    given: Mapping[str, Any] = field(default_factory=dict)
    """Of `JobOptions`, under their names: those that are given."""
    scheduler: Annotated[str | None, Option("Default: that of --site.", metavar="slurm|pbs")] = None
    site: Annotated[
        str | None, Option("Site profile. Default: generic-SCHEDULER.", metavar="NAME|FILE.toml")
    ] = None
    launcher: Annotated[
        str | None, Option("Instead of the site's launcher.", metavar="srun|mpirun|mpiexec")
    ] = None
    set: Annotated[
        Sequence[str], Option("As for train; may be repeated.", metavar="table.key=value")
    ] = ()
    out: Annotated[Path | None, Option("Run folder. Default: runs/NAME.")] = None
    name: Annotated[
        str | None,
        Option("Of the job. Default: the last part of --out, else the configuration's.", also="-J"),
    ] = None
    seeds: Annotated[
        str, Option("One run per seed, in OUT-seed-N, as a job array.", metavar="1,2,5-7")
    ] = ""
    grid: Annotated[
        Sequence[str],
        Option(
            "One run per combination, in OUT-KEY-VALUE, as a job array; may be repeated.",
            metavar="table.key=value,value",
        ),
    ] = ()
    ranks_per_node: Annotated[
        int | None, Option("Default: --gpus-per-node, at least 1.", least=1)
    ] = None
    gpus_per_node: Annotated[
        str, Option("4, or with their kind (SLURM): a100:4.", metavar="[KIND:]N")
    ] = "0"
    time: Annotated[
        str, Option("Time limit: 30m, 4h, 2d, HH:MM:SS, D-HH:MM.", metavar="4h", also="-t")
    ] = "1h"
    mem: Annotated[str | None, Option("Memory of a node; 0: all (SLURM).", metavar="64G")] = None
    container: Annotated[str, Option("Run hpctrain inside this image.", metavar="IMAGE.sif")] = ""
    env: Annotated[
        Sequence[str], Option("Variable for all ranks; may be repeated.", metavar="NAME=VALUE")
    ] = ()
    directive: Annotated[
        Sequence[str],
        Option("More for the scheduler, as it is: --directive=--nice=100.", metavar="TEXT"),
    ] = ()
    ddp: Annotated[
        bool, Option("For a script with torch's own DDP or FSDP, see `hpctrain run --ddp`.")
    ] = False
    after_stop: Annotated[
        str | None,
        Option(
            "After exit 75: the same job again, a new one, or none. Default: requeue (SLURM), "
            "chain (PBS).",
            metavar="requeue|chain|exit",
        ),
    ] = None
    signal_lead: Annotated[
        str,
        Option(
            "SLURM: when before the end to ask for a stop. Default: 5m, at most a sixth of --time.",
            metavar="5m",
        ),
    ] = ""


@dataclass(frozen=True)
class Row:
    """One option."""

    name: str
    kind: Any
    """int, str, bool, Path, or Sequence[str] where it may be repeated."""
    default: Any
    option: Option

    @property
    def flag(self) -> str:
        """As it is typed."""
        return f"--{self.name.replace('_', '-')}"


def require_count(flag: str, value: int, least: int) -> None:
    """Refuse a count below `least` or above `MAX_COUNT`. Local, pure.

    Raises:
        UsageError: The message names the option and both limits.
    """
    if not least <= value <= MAX_COUNT:
        raise UsageError(f"{flag} {value}: must be between {least} and {MAX_COUNT:,}")


def rows(*tables: type) -> Iterator[Row]:
    """The options of these tables. Local, pure."""
    for table in tables:
        hints = get_type_hints(table, include_extras=True)
        for one in fields(table):
            kind, *more = get_args(hints[one.name]) or (None,)
            if more and isinstance(more[0], Option):
                kinds = [part for part in get_args(kind) if part is not NoneType]
                single = kinds[0] if NoneType in get_args(kind) else kind
                yield Row(one.name, single, one.default, more[0])


def request(options: Mapping[str, Any], **own: Any) -> Request:
    """A request of options under their names; None: not given. Local, pure.

    Args:
        options: Those of both tables.
        own: The other fields of a `Request`.
    """
    given = {name: value for name, value in options.items() if value is not None}
    of_job = {one.name for one in fields(JobOptions)} & set(given)
    typed = {name: value for name, value in given.items() if name not in of_job}
    return Request(given={name: given[name] for name in of_job}, **typed, **own)
