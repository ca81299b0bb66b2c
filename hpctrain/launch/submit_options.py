"""Declares the options of `hpctrain submit` once, as annotated dataclass fields.

The command's options and the arguments of `hpctrain.submit` are generated from `SubmitRequest` and
`JobResourceOptions`. The latter's fields are also site profile keys, which supply defaults, and
fields of `BatchJob`, from which each scheduler that supports an option writes it into its script.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, get_args, get_type_hints

from hpctrain.errors import UsageError

MAX_COUNT = 999_999
"""The limit for options that count nodes, ranks, cores, GPUs or attempts."""
MAX_DIRECTIVE_LENGTH = 128
"""The limit for the characters of a queue, an account, a QOS or a constraint."""
ALIASES = {"at_least": "min_nodes"}
"""Second names of options, which site profiles and `hpctrain.submit` accept too."""
_NAME_CHARS = "letters, digits, and any of _ . , @ + / -"
_NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.,@+/-]*"


@dataclass(frozen=True)
class CliOption:
    """Help text, aliases and validation rules of one command-line option of `hpctrain submit`.

    It is attached to a dataclass field through `Annotated`.
    """

    help: str = ""
    metavar: str | None = None
    minimum: int | None = None
    """The smallest allowed value of an integer option."""
    aliases: str = ""
    """Other flags for the option, such as sbatch's; for a boolean, the flag that turns it off."""
    pattern: str = ""
    """Regular expression for a value that goes into a directive, where quoting is unreliable."""
    allowed: str = ""
    """Description of `pattern` for error messages."""
    scheduler: str = ""
    """The only scheduler that supports the option; "": all."""


_name_option = partial(CliOption, pattern=_NAME_PATTERN, allowed=_NAME_CHARS)
_count_option = partial(CliOption, minimum=0)


@dataclass(frozen=True, kw_only=True)
class JobResourceOptions:
    """The nodes, cores, queue, account and restart limits that are requested for a batch job.

    A cluster's settings file (site profile) can set their defaults.
    """

    nodes: Annotated[int, CliOption("Number of nodes.", aliases="-N", minimum=1)] = 1
    cpus_per_rank: Annotated[int, CliOption("CPU cores per rank.", aliases="-c", minimum=1)] = 1
    queue: Annotated[
        str,
        CliOption(
            "The SLURM partition or PBS queue.",
            aliases="--partition -p",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,@+-]*",
            allowed="letters, digits, and any of _ . , @ + -",
        ),
    ] = ""
    account: Annotated[str, _name_option("Account to charge.", aliases="-A")] = ""
    qos: Annotated[str, _name_option("Quality of service.", scheduler="slurm")] = ""
    constraint: Annotated[
        str,
        CliOption(
            "Features that nodes must have.",
            metavar="a100",
            pattern=r"[A-Za-z0-9_][A-Za-z0-9_.,=&|*()\[\]+-]*",
            allowed="features of nodes, such as a100, or gpu&ib",
            scheduler="slurm",
        ),
    ] = ""
    exclusive: Annotated[
        bool,
        CliOption(
            "Request whole nodes, or share them with other jobs. Under SLURM, without --site and "
            "--cpus-per-rank, a new CPU run of a configuration uses all cores of whole nodes.",
            aliases="--shared",
        ),
    ] = False
    spare: Annotated[
        int,
        _count_option(
            "Number of spare nodes to allocate. A spare node replaces a failed node within the "
            "same job."
        ),
    ] = 0
    min_nodes: Annotated[
        int,
        _count_option(
            "Minimum number of nodes on which the job continues after node failures.",
            aliases="--at-least",
        ),
    ] = 0
    at_once: Annotated[
        int, _count_option("Maximum number of array tasks that run at once; 0 means no limit.")
    ] = 0
    max_attempts: Annotated[
        int,
        CliOption(
            "End the job after this many attempts, including the first. Without this option, only "
            "attempts that make no progress count, but a job with --checkpoints ends after "
            "200 attempts in total.",
            minimum=1,
        ),
    ] = 20
    max_failures: Annotated[
        int, _count_option("Maximum retries after failures without a new checkpoint.")
    ] = 2

    def validate_option_values(self) -> None:
        """Check every option against its allowed range or pattern.

        Raises:
            UsageError: A value is invalid; names the option and the allowed values.
        """
        for spec in iter_option_specs(JobResourceOptions):
            value = getattr(self, spec.name)
            option = spec.option
            if option.minimum is not None:
                check_count_in_range(spec.flag, value, option.minimum)
            if not (value and option.pattern):
                continue
            too_long = len(value) > MAX_DIRECTIVE_LENGTH
            if too_long or not re.fullmatch(option.pattern, value):
                limit = f"; at most {MAX_DIRECTIVE_LENGTH} characters" if too_long else ""
                raise UsageError(f"{spec.flag} {value!r}: use only {option.allowed}{limit}")

    def find_unsupported_option(self, scheduler: str) -> str | None:
        """Return the first option that is set but that the scheduler (SLURM or PBS) lacks.

        The result is its flag and value, such as "--qos high", or None if all are supported.
        """
        for spec in iter_option_specs(JobResourceOptions):
            value = getattr(self, spec.name)
            if value and spec.option.scheduler not in ("", scheduler):
                return f"{spec.flag} {value}"
        return None


@dataclass(frozen=True)
class SubmitRequest:
    """The arguments of `hpctrain submit` as the user gave them, before cluster defaults apply."""

    config: Path | None = None
    """The configuration file; None: the built-in run."""
    program: tuple[str, ...] = ()
    """Command line of a user's training script, to run instead of a configuration."""
    command: tuple[str, ...] = ()
    """The command line that the user typed, for the script's header comment."""
    job_options: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `JobResourceOptions` that the user gave, by name."""
    scheduler: Annotated[
        str | None, CliOption("Batch system. Default: from the site profile.", "slurm|pbs")
    ] = None
    site: Annotated[
        str | None, CliOption("Site profile. Default: generic-SCHEDULER.", "NAME|FILE.toml")
    ] = None
    launcher: Annotated[
        str | None,
        CliOption(
            "MPI launcher. Default: from the site profile, or detected.", "srun|mpirun|mpiexec"
        ),
    ] = None
    set: Annotated[
        Sequence[str], CliOption("Override a configuration value; repeatable.", "table.key=value")
    ] = ()
    out: Annotated[Path | None, CliOption("Run folder. Default: runs/NAME.")] = None
    name: Annotated[
        str | None, CliOption("Job name. Default: from --out or the configuration.", aliases="-J")
    ] = None
    seeds: Annotated[
        str, CliOption("Submit one run per seed, each in the folder OUT-seed-N.", "1,2,5-7")
    ] = ""
    grid: Annotated[
        Sequence[str],
        CliOption(
            "Submit one run per combination of values, each in the folder OUT-KEY-VALUE; "
            "repeatable.",
            "table.key=value,value",
        ),
    ] = ()
    ranks_per_node: Annotated[
        int | None, CliOption("Ranks per node. Default: one per GPU, at least 1.", minimum=1)
    ] = None
    gpus_per_node: Annotated[
        str, CliOption("GPUs per node: 4, or with a type (SLURM): a100:4.", "[KIND:]N")
    ] = "0"
    time: Annotated[
        str, CliOption("Time limit: 30m, 4h, 2d, HH:MM:SS, D-HH:MM.", metavar="4h", aliases="-t")
    ] = "1h"
    mem: Annotated[
        str | None, CliOption("Memory per node. Under SLURM, 0 requests all memory.", "64G")
    ] = None
    container: Annotated[str, CliOption("Run hpctrain inside this image.", "IMAGE.sif")] = ""
    env: Annotated[
        Sequence[str], CliOption("Environment variable for all ranks; repeatable.", "NAME=VALUE")
    ] = ()
    directive: Annotated[
        Sequence[str], CliOption("Extra #SBATCH or #PBS line: --directive=--nice=100.", "TEXT")
    ] = ()
    ddp: Annotated[bool, CliOption("Set torchrun's variables for a DDP or FSDP script.")] = False
    after_stop: Annotated[
        str | None,
        CliOption(
            "After an early stop (exit 75): requeue the job, submit a follow-up job, or exit. "
            "Default: from the site profile, else requeue (SLURM) or chain (PBS).",
            metavar="requeue|chain|exit",
        ),
    ] = None
    signal_lead: Annotated[
        str,
        CliOption(
            "SLURM: write a checkpoint this long before the time limit. Default: 5m, at "
            "most 1/6 of --time. With --checkpoints, also under PBS: the time to save and exit.",
            metavar="5m",
        ),
    ] = ""
    freeze: Annotated[
        bool,
        CliOption(
            "Run your .py files as they are now, also after a restart. With --no-freeze, every "
            "attempt runs the files as they are when it starts.",
            aliases="--no-freeze",
        ),
    ] = True
    retry_errors: Annotated[
        bool,
        CliOption(
            "With --no-retry-errors, the job ends at the first exception, also one of a GPU or "
            "the file system. Lost processes are still retried.",
            aliases="--no-retry-errors",
        ),
    ] = True
    stall: Annotated[
        str,
        CliOption(
            "Restart an attempt in which no rank shows life for this long. Default: 30m, but off "
            "for a program without `track`, whose signs of life are output and --checkpoints.",
            metavar="30m|off",
        ),
    ] = ""
    checkpoints: Annotated[
        str,
        CliOption(
            "The files or folders that a program without `track` saves, in quotes: 'out/*.pt'.",
            metavar="GLOB",
        ),
    ] = ""
    resume_args: Annotated[
        str,
        CliOption("Arguments to append once a checkpoint exists: '--resume {checkpoint}'.", "ARGS"),
    ] = ""
    stop_signal: Annotated[
        str, CliOption("The signal that asks the program to save and exit. Default: TERM.", "NAME")
    ] = ""


@dataclass(frozen=True)
class SubmitOptionSpec:
    """Name, type, default and help text of one command-line option of `hpctrain submit`."""

    name: str
    value_type: Any
    """int, str, bool, Path, or Sequence[str] for a repeatable option."""
    default: Any
    option: CliOption

    @property
    def flag(self) -> str:
        """The option's command-line flag, such as --cpus-per-rank."""
        return f"--{self.name.replace('_', '-')}"


def check_count_in_range(flag: str, value: int, minimum: int) -> None:
    """Check that a count is between `minimum` and `MAX_COUNT`. Pure.

    Raises:
        UsageError: The message names the option and both limits.
    """
    if not minimum <= value <= MAX_COUNT:
        raise UsageError(f"{flag} {value}: must be between {minimum} and {MAX_COUNT:,}")


def resolve_option_aliases(options: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the old names of job submission options, such as `at_least`, with the current ones.

    Pure.

    Raises:
        UsageError: An option is given under both of its names.
    """
    for alias, name in ALIASES.items():
        if alias in options and name in options:
            raise UsageError(f"{alias} is another name for {name}: give only {name}")
    return {ALIASES.get(name, name): value for name, value in options.items()}


def iter_option_specs(*classes: type) -> Iterator[SubmitOptionSpec]:
    """Yield the name, type and default of each dataclass field that is a command-line option.

    These are the fields annotated with `CliOption`, from which `hpctrain submit` gets its options.
    Pure.
    """
    for cls in classes:
        hints = get_type_hints(cls, include_extras=True)
        for member in fields(cls):
            arguments = get_args(hints[member.name])  # the arguments of Annotated[type, option]
            if len(arguments) < 2 or not isinstance(arguments[1], CliOption):
                continue
            value_type, option = arguments[:2]
            if NoneType in get_args(value_type):  # `int | None` becomes `int`
                value_type = next(part for part in get_args(value_type) if part is not NoneType)
            yield SubmitOptionSpec(member.name, value_type, member.default, option)


def make_submit_request(options: Mapping[str, Any], **other_fields: Any) -> SubmitRequest:
    """Build a `SubmitRequest` from option values by name, ignoring those that are None.

    Args:
        options: Values for the options of `SubmitRequest` and `JobResourceOptions`.
        other_fields: The fields of `SubmitRequest` that are not options.
    """
    values = {name: value for name, value in options.items() if value is not None}
    job_names = {member.name for member in fields(JobResourceOptions)}
    job_options = {name: values.pop(name) for name in job_names & set(values)}
    return SubmitRequest(job_options=job_options, **values, **other_fields)
