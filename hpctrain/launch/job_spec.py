"""One job as its script needs it: what may stand in a directive, and how values are quoted.

Directives (#SBATCH, #PBS) are read by the scheduler and know no quoting that one could rely on, so
their values are checked against short patterns. Everything else reaches the shell quoted.
"""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.launch.site_profile import GPU_KIND, VARIABLE
from hpctrain.launch.submit_options import JobOptions, require_count
from hpctrain.launch.sweep_grid import MAX_RUNS, Variant
from hpctrain.runs.schedulers.base import Continue
from hpctrain.runs.schedulers.commands import CHAIN_VARIABLES
from hpctrain.units import limit_seconds, seconds

NAME = r"[A-Za-z][A-Za-z0-9._-]{0,63}"
_MEMORY = r"(\d{1,9})(?:\s?([KMGT])(?:i?B)?)?"
MAX_TIME_DAYS = 366
MAX_LEAD_S = 65534
"""SLURM keeps the lead of a signal in 16 bits."""
_SHORTEST_S = 60
_LEAD_S = 300
_RESERVED = ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK", *CHAIN_VARIABLES)


@dataclass(frozen=True)
class Program:
    """How a job finds hpctrain."""

    words: tuple[str, ...] = ("hpctrain",)
    path: str = ""
    """Folder to put first on PATH; "" where the site's set-up or the container does that."""
    python_path: str = ""
    """Folder to put first on PYTHONPATH; "" for an installed hpctrain."""


@dataclass(frozen=True)
class Job(JobOptions):
    """What to run, on what, and what to do when it ends early. Checked when it is made.

    Raises:
        UsageError: a value that is not allowed; names the option and what is.
    """

    name: str
    out: str
    """Run folder; with several seeds -seed-N is appended."""
    folder: str
    """Of the job's own files: its script, logs and counters."""
    script: str
    """Where the script will be kept."""
    limit_s: int
    """--time."""
    after_stop: Continue
    config: str = ""
    """Where the configuration is kept; "": that of the run, else the built-in one."""
    tables: str = ""
    """The text of that file."""
    words: tuple[str, ...] = ()
    """A program of one's own, which calls `track`, instead of `hpctrain train`."""
    ddp: bool = False
    """Whether it is given the variables of torch.distributed."""
    settings: tuple[str, ...] = ()
    """Each table.key=value, as --set."""
    budgets: Mapping[str, str] = field(default_factory=dict)
    """`train.budget` of each run folder whose run has one."""
    ranks_per_node: int = 1
    gpus_per_node: int = 0
    gpu_kind: str = ""
    """SLURM: a100; "": any."""
    memory: str = ""
    """Of a node, as SLURM writes it: 64G; "0": all."""
    container: str = ""
    binds: tuple[str, ...] = ()
    """Folders that the run reads and writes, for the container."""
    staged: bool = False
    """Whether it copies data to $TMPDIR."""
    environment: Mapping[str, str] = field(default_factory=dict)
    directives: tuple[str, ...] = ()
    seeds: tuple[int, ...] = ()
    grid: tuple[Variant, ...] = ()
    """A run for each, in place of `seeds`."""
    lead_s: int = 0
    """How long before the end SLURM sends SIGUSR1; 0: by the rule, see `lead`."""
    program: Program = Program()
    site: str = ""
    """Name of the profile, for the header."""
    command: tuple[str, ...] = ()
    """Words of the command line that asked for the job, for the header."""
    warnings: tuple[str, ...] = ()
    """What does not fit between the configuration and this job, or is missing."""

    def __post_init__(self) -> None:
        """Check everything once, so that no renderer has to."""
        _match("--name", self.name, NAME, "a letter, then up to 63 letters, digits, '.', '_', '-'")
        self.check()
        require_count("--gpus-per-node", self.gpus_per_node, 0)
        require_count("--ranks-per-node", self.ranks_per_node, 1)
        if self.at_least > self.nodes:
            raise UsageError(f"--at-least {self.at_least}: must be at most --nodes {self.nodes}")
        if not _SHORTEST_S <= self.limit_s <= MAX_TIME_DAYS * 86400:
            raise UsageError(
                f"--time {self.limit_s} s: must be between 1 minute and {MAX_TIME_DAYS} days"
            )
        if self.lead_s and not 1 <= self.lead_s <= min(self.limit_s - 1, MAX_LEAD_S):
            raise UsageError(
                f"--signal-lead {self.lead_s} s: must be shorter than --time ({self.limit_s} s) "
                f"and at most {MAX_LEAD_S:,} s"
            )
        for text in self.directives:
            if not text.startswith("-") or not text.isprintable():
                raise UsageError(
                    f"--directive {text!r}: one line that starts with '-', as in "
                    '--directive="--constraint=a100"'
                )
        for key in self.environment:
            _match("--env", key, VARIABLE, "a name of letters, digits and _, before the first =")
            if key in _RESERVED:
                raise UsageError(f"--env {key}: the scheduler and hpctrain set this one themselves")
        texts = (self.config, self.out, self.container, *self.settings, *self.words)
        if any("\0" in text for text in (*texts, *self.environment.values())):
            raise UsageError("a value holds a NUL byte, which no command can be given")
        if not self.out:
            raise UsageError("an empty path: give a folder")
        if len(set(self.seeds)) < len(self.seeds) or len(self.seeds) > MAX_RUNS:
            raise UsageError(f"--seeds: each seed once, and at most {MAX_RUNS}")
        own = [text for text in self.settings if text.partition("=")[0].strip() == "seed"]
        if self.seeds and own:
            raise UsageError(f"--seeds and --set {own[0]}: give one of the two")

    @property
    def array(self) -> bool:
        """Whether the scheduler gets an array of jobs, one per run."""
        return self.n_runs > 1

    @property
    def n_runs(self) -> int:
        """Runs that differ in seeds or settings."""
        return max(len(self.seeds), len(self.grid), 1)

    @property
    def tasks(self) -> str:
        """Numbers of the array's jobs, as both schedulers read them: 0-99, or 0-99%10."""
        throttle = f"%{self.at_once}" if 0 < self.at_once < self.n_runs else ""
        return f"0-{self.n_runs - 1}{throttle}"

    @property
    def outlives_nodes(self) -> bool:
        """Whether the run goes on in the same allocation when a node is lost."""
        return self.spare > 0 or 0 < self.at_least < self.nodes

    @property
    def lead(self) -> int:
        """Seconds before the end at which SLURM sends SIGUSR1: 5 minutes, at most a sixth.

        SLURM may send it up to 60 s earlier (its manual; seen).
        """
        return self.lead_s or min(_LEAD_S, self.limit_s // 6)


def quoted(text: str) -> str:
    """One word of bash that stands for exactly this text, on one line. Local, pure."""
    if text.isprintable():
        return shlex.quote(text)
    parts = []
    for byte in text.encode("utf-8", "surrogateescape"):
        plain = 0x20 <= byte < 0x7F and byte not in b"\\'"
        parts.append(chr(byte) if plain else f"\\x{byte:02x}")
    return "$'" + "".join(parts) + "'"


def path_word(text: str) -> str:
    """A path that no program takes for a flag or, like mpirun ":", for a separator. Local, pure."""
    return f"./{text}" if text[:1] in ("-", ":") else text


def parse_limit(text: str) -> int:
    """Whole seconds of a time limit, in the forms of SLURM and PBS, or with a unit. Local.

    Raises:
        UsageError: it is none, or a number alone.
    """
    text = text.strip()
    if re.fullmatch(r"[\d.]+", text):
        raise UsageError(
            f"--time {text}: SLURM takes a number alone for minutes, PBS for seconds; write "
            f"{text}m or {text}s"
        )
    for parse in (limit_seconds, seconds):
        with suppress(ValueError):
            return int(parse(text))
    raise UsageError(
        f"--time {text}: no time limit; write 30m, 4h, 2d, H:M:S, M:S, D-H, D-H:M or D-H:M:S, "
        f"up to {MAX_TIME_DAYS} days"
    )


def parse_seeds(text: str) -> tuple[int, ...]:
    """`1,2,5-7` as numbers. Local.

    Raises:
        UsageError: it is no such list.
    """
    seeds: list[int] = []
    for part in text.split(",") if text else ():
        match = re.fullmatch(r"\s*(\d{1,10})(?:-(\d{1,10}))?\s*", part)
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
        if not first <= last < 2**32 or len(seeds) + last - first >= MAX_RUNS:
            raise UsageError(
                f"--seeds {text}: numbers and ranges below 2**32, as in 1,2,3 or 0-4, at most "
                f"{MAX_RUNS}"
            )
        seeds += range(first, last + 1)
    return tuple(seeds)


def parse_environment(texts: Sequence[str]) -> dict[str, str]:
    """NAME=VALUE texts as a dictionary. Local.

    Raises:
        UsageError: a text without "=".
    """
    pairs = [text.partition("=") for text in texts]
    if wrong := [name for name, equals, _ in pairs if not equals]:
        raise UsageError(f"--env {wrong[0]}: write NAME=VALUE")
    return {name: value for name, _, value in pairs}


def parse_words(option: str, text: str) -> list[str]:
    """The words of a command, as a shell parts them. Local.

    Raises:
        UsageError: a quotation mark is missing.
    """
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}") from None


def this_program() -> Program:
    """The hpctrain of this very Python: its console script, else its source folder. Local."""
    folder = str(Path(sys.executable).parent)
    if shutil.which("hpctrain", path=folder):
        return Program(path=folder)
    source = str(Path(__file__).resolve().parents[2])
    return Program((Path(sys.executable).name, "-m", "hpctrain"), folder, source)


def parse_gpus(text: str) -> tuple[str, int]:
    """Kind and number of GPUs: a100:4 as ("a100", 4), 4 as ("", 4). Local, pure.

    Raises:
        UsageError: it is neither.
    """
    found = re.fullmatch(rf"(?:({GPU_KIND}):)?(\d{{1,99}})", text.strip())
    if not found:
        raise UsageError(f"--gpus-per-node {text}: a number, or a kind and a number: 4, a100:4")
    return found[1] or "", int(found[2])


def parse_memory(text: str) -> str:
    """Memory as people type it, as SLURM writes it: 64gb as 64G. Local, pure.

    Raises:
        UsageError: it is no amount of memory, or a number alone.
    """
    found = re.fullmatch(_MEMORY, text.strip(), re.IGNORECASE)
    if not found:
        raise UsageError(
            f"--mem {text!r}: a number and K, M, G or T, with up to 9 digits; 0: all there is"
        )
    if found[2] is None and int(found[1]):
        raise UsageError(f"--mem {text}: write {text.strip()}G or {text.strip()}M; 0: all there is")
    return f"{found[1]}{found[2].upper()}" if found[2] else "0"


def _match(option: str, text: str, pattern: str, allowed: str) -> None:
    if not re.fullmatch(pattern, text):
        raise UsageError(f"{option} {text!r}: {allowed}")
