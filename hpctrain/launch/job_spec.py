"""The validated specification of a batch job, with parsers for its options and shell quoting.

Directives (#SBATCH, #PBS) are read by the scheduler, which has no reliable quoting, so their
values are checked against short patterns. Everything else reaches the shell quoted.
"""

from __future__ import annotations

import math
import re
import shlex
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.launch.own_checkpoints.options import OwnCheckpoints
from hpctrain.launch.site_profile import ENV_NAME_PATTERN, GPU_TYPE_PATTERN
from hpctrain.launch.submit_options import JobResourceOptions, check_count_in_range
from hpctrain.launch.sweep_grid import MAX_RUNS, GridSearchTrial
from hpctrain.runs.schedulers.base import ResumeMode
from hpctrain.runs.schedulers.commands import CHAIN_VARIABLES
from hpctrain.units import parse_duration_s, parse_walltime

JOB_NAME_PATTERN = r"[A-Za-z][A-Za-z0-9._-]{0,63}"
_MEMORY_PATTERN = r"(\d{1,9})(?:\s?([KMGT])(?:i?B)?)?"
MAX_TIME_DAYS = 366
MAX_SIGNAL_LEAD_S = 65534
"""SLURM stores the lead time of --signal in 16 bits."""
_MIN_TIME_LIMIT_S = 60
_DEFAULT_SIGNAL_LEAD_S = 300
_RESERVED_ENV_VARS = (
    "SLURM_CPUS_PER_TASK",
    "SRUN_CPUS_PER_TASK",
    "HPCTRAIN_CODE",
    *CHAIN_VARIABLES,
)


@dataclass(frozen=True)
class HpctrainExecutable:
    """The command and the search paths with which a job script starts hpctrain."""

    argv: tuple[str, ...] = ("hpctrain",)
    path: str = ""
    """Folder to prepend to PATH; "" if the site's setup or the container provides hpctrain."""
    python_path: str = ""
    """Folder to put first on PYTHONPATH; "" for an installed hpctrain."""


@dataclass(frozen=True)
class BatchJob(JobResourceOptions):
    """Specification of a batch job: its command, resources and restart policy.

    Raises:
        UsageError: At construction, for an invalid value; names the option and the allowed values.
    """

    name: str
    out: str
    """Run folder; with several seeds -seed-N is appended."""
    folder: str
    """Folder of the job's own files: its script, logs and failure counters."""
    script: str
    """Path at which the job script is stored."""
    limit_s: int
    """The job's time limit (--time), in seconds."""
    after_stop: ResumeMode
    config: str = ""
    """Path of the stored configuration; "": use the run folder's, else the built-in one."""
    config_text: str = ""
    """The TOML text to store at `config`, with its base files merged in."""
    user_argv: tuple[str, ...] = ()
    """Command line of a user's training script that calls `track`; empty for `hpctrain train`."""
    ddp: bool = False
    """True if the user's script gets the environment variables of torch.distributed."""
    overrides: tuple[str, ...] = ()
    """Configuration overrides, each table.key=value as for --set."""
    budgets: Mapping[str, str] = field(default_factory=dict)
    """The node-hour budget (`train.budget`) by run folder, for the runs that have one."""
    ranks_per_node: int = 1
    gpus_per_node: int = 0
    gpu_kind: str = ""
    """SLURM's GPU type, such as a100; "": any."""
    memory: str = ""
    """Memory per node in SLURM's notation, such as 64G; "0": all of it."""
    container: str = ""
    download_dirs: tuple[tuple[str, str], ...] = ()
    """The variables of the submitting shell that locate downloads, as (name, value) pairs. PBS does
    not pass that shell's environment on. The site's setup and --env override them.
    """
    binds: tuple[str, ...] = ()
    """Folders to bind-mount into the container, because the run reads or writes them."""
    stages_data: bool = False
    """True if the run copies its dataset to node-local $TMPDIR."""
    environment: Mapping[str, str] = field(default_factory=dict)
    directives: tuple[str, ...] = ()
    seeds: tuple[int, ...] = ()
    grid: tuple[GridSearchTrial, ...] = ()
    """The runs of a grid search, one array task each; replaces `seeds`."""
    signal_lead_s: int = 0
    """Seconds before the time limit at which SLURM sends SIGUSR1; 0: the default."""
    executable: HpctrainExecutable = HpctrainExecutable()
    site: str = ""
    """Name of the site profile, for the script's header comment."""
    submit_argv: tuple[str, ...] = ()
    """The `hpctrain submit` command line that created the job, for the script's header comment."""
    warnings: tuple[str, ...] = ()
    """Warnings about missing data, or about a configuration that does not match the resources."""
    code: str = ""
    """Path of the archive of frozen source files; "": every attempt runs the present code."""
    retry_errors: bool = True
    """False if the first exception ends the job. Lost processes are retried in any case."""
    counts_all_attempts: bool = True
    """False if attempts that make progress do not count toward `max_attempts`."""
    stall_s: int | None = None
    """--stall in seconds; 0 is off. None is the default: off for programs without `track`."""
    own_checkpoints: OwnCheckpoints | None = None
    watches_itself: bool = False
    """True if --stall was given and the script calls `track`, whose watchdog then detects stalls.

    It is always False with --checkpoints. For any other program with an explicit --stall, the job
    script watches for stalls, but it sees only output and new checkpoints.
    """
    shares_all_cores: bool = False
    """True if the job script divides the nodes' cores among the ranks, ignoring `cpus_per_rank`."""

    def __post_init__(self) -> None:
        """Validate the batch job's name, resources and limits before a script is generated."""
        allowed = "use a letter, then up to 63 letters, digits, '.', '_', '-'"
        _check_option_matches("--name", self.name, JOB_NAME_PATTERN, allowed)
        self.validate_option_values()
        check_count_in_range("--gpus-per-node", self.gpus_per_node, minimum=0)
        check_count_in_range("--ranks-per-node", self.ranks_per_node, minimum=1)
        if self.min_nodes > self.nodes:
            raise UsageError(f"--min-nodes {self.min_nodes}: must be at most --nodes {self.nodes}")
        if not _MIN_TIME_LIMIT_S <= self.limit_s <= MAX_TIME_DAYS * 86400:
            allowed = f"between 1 minute and {MAX_TIME_DAYS} days"
            raise UsageError(f"--time {self.limit_s} s: must be {allowed}")
        lead_s = self.signal_lead_s
        if lead_s and not 1 <= lead_s <= min(self.limit_s - 1, MAX_SIGNAL_LEAD_S):
            raise UsageError(
                f"--signal-lead {lead_s} s: must be shorter than --time ({self.limit_s} s) "
                f"and at most {MAX_SIGNAL_LEAD_S:,} s"
            )
        for text in self.directives:
            if not text.startswith("-") or not text.isprintable():
                raise UsageError(
                    f"--directive {text!r}: give one line that starts with '-', as in "
                    '--directive="--constraint=a100"'
                )
        for key in self.environment:
            allowed = "write NAME=VALUE, with a name of letters, digits and _"
            _check_option_matches("--env", key, ENV_NAME_PATTERN, allowed)
            if key in _RESERVED_ENV_VARS:
                raise UsageError(f"--env {key}: the scheduler and hpctrain set this one themselves")
        texts = (self.config, self.out, self.container, *self.overrides, *self.user_argv)
        if any("\0" in text for text in (*texts, *self.environment.values())):
            raise UsageError(
                "a path, an argument or a value of --env contains a NUL byte; remove it"
            )
        if not self.out:
            raise UsageError("--out is an empty path: give a folder")
        if len(set(self.seeds)) < len(self.seeds) or len(self.seeds) > MAX_RUNS:
            raise UsageError(f"--seeds: give each seed once, and at most {MAX_RUNS} seeds")
        seed_sets = [text for text in self.overrides if text.partition("=")[0].strip() == "seed"]
        if self.seeds and seed_sets:
            raise UsageError(f"--seeds and --set {seed_sets[0]}: give one of the two")

    @property
    def is_job_array(self) -> bool:
        """True if the job is submitted as a job array, with one task per run."""
        return self.n_runs > 1

    @property
    def n_runs(self) -> int:
        """The number of training runs in the job: one per seed or hyperparameter combination.

        It is at least one.
        """
        return max(len(self.seeds), len(self.grid), 1)

    @property
    def job_array_index_range(self) -> str:
        """Index range of the job array in SLURM and PBS syntax: 0-99, or 0-99%10 if throttled."""
        throttle = f"%{self.at_once}" if 0 < self.at_once < self.n_runs else ""
        return f"0-{self.n_runs - 1}{throttle}"

    @property
    def survives_node_failure(self) -> bool:
        """True if the run can continue in its allocation without one of the nodes."""
        return self.spare > 0 or 0 < self.min_nodes < self.nodes

    @property
    def signal_before_limit_s(self) -> int:
        """Seconds before the time limit at which SLURM sends SIGUSR1 to request a checkpoint.

        The default is 5 minutes, but at most a sixth of the limit. SLURM may send the signal up to
        60 s earlier (documented, and observed).
        """
        return self.signal_lead_s or min(_DEFAULT_SIGNAL_LEAD_S, self.limit_s // 6)


def shell_quote(text: str) -> str:
    """Quote text as a single bash word on one line, escaping any control characters.

    Pure.
    """
    if text.isprintable():
        return shlex.quote(text)
    parts = []
    for byte in text.encode("utf-8", "surrogateescape"):
        is_printable_ascii = 0x20 <= byte < 0x7F
        plain = is_printable_ascii and byte not in b"\\'"
        parts.append(chr(byte) if plain else f"\\x{byte:02x}")
    return "$'" + "".join(parts) + "'"


def shell_join(texts: Iterable[str]) -> str:
    """Quote each argument for bash and join them with spaces. Pure."""
    return " ".join(shell_quote(text) for text in texts)


def disambiguate_path_arg(text: str) -> str:
    """Prefix a path with ./ if it could be mistaken for a flag or for mpirun's ":". Pure."""
    return f"./{text}" if text[:1] in ("-", ":") else text


def parse_time_limit(text: str) -> int:
    """Parse a time limit in SLURM or PBS notation, or with a unit (4h), into seconds.

    Raises:
        UsageError: The text is no time limit, or is a bare number, whose unit would be ambiguous.
    """
    text = text.strip()
    if re.fullmatch(r"[\d.]+", text):
        raise UsageError(
            f"--time {text}: SLURM takes a number alone for minutes, PBS for seconds; write "
            f"{text}m or {text}s"
        )
    for parse in (parse_walltime, parse_duration_s):
        with suppress(ValueError):
            return int(parse(text))
    raise UsageError(
        f"--time {text}: not a valid time limit; write 30m, 4h, 2d, H:M:S, M:S, D-H, D-H:M or "
        f"D-H:M:S, up to {MAX_TIME_DAYS} days"
    )


def parse_stall(text: str) -> int:
    """Parse --stall into seconds, which are 0 for "off". Pure.

    Raises:
        UsageError: The text is neither a duration nor "off".
    """
    try:
        return 0 if text == "off" else math.ceil(parse_duration_s(text))
    except ValueError as error:
        raise UsageError(f'--stall {text}: {error}, or "off"') from None


def parse_seeds(text: str) -> tuple[int, ...]:
    """Parse a list of seeds and seed ranges, such as `1,2,5-7`, into integers.

    Raises:
        UsageError: The list is malformed, or has too many or too large seeds.
    """
    if not text:
        return ()
    problem = (
        f"--seeds {text}: give numbers and ranges below 2**32, as in 1,2,3 or 0-4, and at most "
        f"{MAX_RUNS} seeds"
    )
    seeds: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\d{1,10})(?:-(\d{1,10}))?\s*", part)
        if not match:
            raise UsageError(problem)
        first = int(match[1])
        last = int(match[2] or first)
        count = last - first + 1
        if not first <= last < 2**32 or len(seeds) + count > MAX_RUNS:
            raise UsageError(problem)
        seeds += range(first, last + 1)
    return tuple(seeds)


def parse_env_assignments(texts: Sequence[str]) -> dict[str, str]:
    """Parse the NAME=VALUE arguments of --env into a dictionary.

    Raises:
        UsageError: An argument has no "=".
    """
    pairs = [text.partition("=") for text in texts]
    if malformed := [name for name, equals, _ in pairs if not equals]:
        raise UsageError(f"--env {malformed[0]}: write NAME=VALUE")
    return {name: value for name, _, value in pairs}


def split_command_line(option: str, text: str) -> list[str]:
    """Split an option's value into command-line arguments as a shell does.

    Raises:
        UsageError: a quotation mark is missing.
    """
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}") from None


def find_hpctrain_executable() -> HpctrainExecutable:
    """Locate this Python's hpctrain: its console script, else `python -m hpctrain`."""
    folder = str(Path(sys.executable).parent)
    if shutil.which("hpctrain", path=folder):
        return HpctrainExecutable(path=folder)
    source = str(Path(__file__).resolve().parents[2])  # the folder that holds the package
    return HpctrainExecutable((Path(sys.executable).name, "-m", "hpctrain"), folder, source)


def parse_gpu_type_and_count(text: str) -> tuple[str, int]:
    """Parse --gpus-per-node into a GPU type and a count: a100:4 is ("a100", 4), 4 is ("", 4).

    Raises:
        UsageError: The text has neither form.
    """
    match = re.fullmatch(rf"(?:({GPU_TYPE_PATTERN}):)?(\d{{1,99}})", text.strip())
    if not match:
        raise UsageError(
            f"--gpus-per-node {text}: give a count such as 4, or a type and a count such as a100:4"
        )
    return match[1] or "", int(match[2])


def parse_memory_size(text: str) -> str:
    """Convert a memory size such as 64gb to SLURM's notation, 64G. Pure.

    Raises:
        UsageError: The text is no memory size, or is a number without a unit.
    """
    match = re.fullmatch(_MEMORY_PATTERN, text.strip(), re.IGNORECASE)
    if not match:
        allowed = "give a number of up to 9 digits and K, M, G or T, as in 64G, or 0 for all memory"
        raise UsageError(f"--mem {text!r}: {allowed}")
    number, unit = match.groups()
    if unit:
        return f"{number}{unit.upper()}"
    if int(number) != 0:
        raise UsageError(
            f"--mem {text}: the unit is missing; write {number}G or {number}M, or 0 for all memory"
        )
    return "0"


def _check_option_matches(option: str, text: str, pattern: str, allowed: str) -> None:
    """Raise a UsageError that describes the allowed values if `text` does not match."""
    if not re.fullmatch(pattern, text):
        raise UsageError(f"{option} {text!r}: {allowed}")
