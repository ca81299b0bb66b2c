"""Freezes a job's source files, and selects the copy that a batch job runs. No torch or MPI."""

from __future__ import annotations

from pathlib import Path

FROZEN_CODE_ENV = "HPCTRAIN_CODE"


def select_code(submitted: Path, chain: Path, attempt: int) -> Path:
    """Return the absolute path of the archive that this batch job runs. Local."""
    return submitted.absolute()
