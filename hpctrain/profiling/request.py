"""The files through which `hpctrain profile` and a running job talk. Imports no torch.

PROFILE                             the request as JSON, until rank 0 takes it
profiles/0001/rank-00000.json.gz    a rank's trace, in Chrome's trace event format
profiles/0001/rank-00000.error      or why there is none; empty if the disk is full
"""

from __future__ import annotations

import json
from dataclasses import asdict, astuple, dataclass
from pathlib import Path

from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.size_limited_read import read_with_size_limit

REQUEST_FILE = "PROFILE"
PROFILES_FOLDER = "profiles"
MAX_NUMBER = 99_999
MAX_STEPS = 100
MAX_RANK = 999_999
MAX_RANKS = 64
_FIELD_RANGES = ((1, MAX_NUMBER), (1, MAX_STEPS), (0, MAX_RANK), (1, MAX_RANKS))
"""The least and greatest value of each field. Together they fit the 53 bits of a float64."""


@dataclass(frozen=True)
class ProfileRequest:
    """Asks `n_ranks` consecutive ranks to record `steps` steps into the folder with this number."""

    number: int
    steps: int
    first_rank: int = 0
    n_ranks: int = 1

    def __post_init__(self) -> None:
        for value, (least, greatest) in zip(astuple(self), _FIELD_RANGES, strict=True):
            if not (isinstance(value, int) and least <= value <= greatest):
                raise ValueError(f"{value!r} is not a whole number from {least} to {greatest}")

    @property
    def ranks(self) -> range:
        return range(self.first_rank, self.first_rank + self.n_ranks)

    def encode(self) -> int:
        """Return the request as one positive number, which the control all-reduce carries."""
        # Each field is one digit of a mixed-radix number.
        code = 0
        for value, (_, greatest) in zip(astuple(self), _FIELD_RANGES, strict=True):
            code = code * (greatest + 1) + value
        return code

    @staticmethod
    def decode(code: int) -> ProfileRequest:
        """Return the request that `encode` has turned into this number."""
        values = []
        for _, greatest in reversed(_FIELD_RANGES):
            code, value = divmod(code, greatest + 1)
            values.append(value)
        return ProfileRequest(*reversed(values))

    def folder(self, run: Path) -> Path:
        return run / PROFILES_FOLDER / f"{self.number:04d}"

    def trace_file(self, run: Path, rank: int) -> Path:
        return self.folder(run) / f"rank-{rank:05d}.json.gz"

    def error_file(self, run: Path, rank: int) -> Path:
        return self.folder(run) / f"rank-{rank:05d}.error"


def write_request(run: Path, attempt: int, request: ProfileRequest) -> None:
    """Leave a request for one attempt of a run."""
    write_atomic(run / REQUEST_FILE, json.dumps({"attempt": attempt, **asdict(request)}).encode())


def read_request(run: Path, attempt: int) -> ProfileRequest | None:
    """Return the waiting request; None if it is missing, damaged or for another attempt."""
    try:
        # Unpacking raises TypeError unless the file holds a JSON object.
        fields = {**json.loads(read_with_size_limit(run / REQUEST_FILE))}
        if fields.pop("attempt", None) == attempt:
            return ProfileRequest(**fields)
    except (OSError, ValueError, TypeError, RecursionError):
        pass
    return None
