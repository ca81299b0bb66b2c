"""The result type of a doctor check: severity, message, suggested fix and JSON values."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

Severity = Literal["ok", "note", "warning", "fault"]
SEVERITIES: tuple[Severity, ...] = ("ok", "note", "warning", "fault")
"""Severities, mildest first. With a fault, training will fail or go wrong; with a warning it may,
or it will be slow.
"""


@dataclass(frozen=True)
class Finding:
    """The result of one diagnostic check: its severity, a message and a suggested fix.

    It is printed as one entry in the report of a command such as `hpctrain doctor`.
    """

    check: str
    """Stable name of the check, the key in --json."""
    level: Severity
    text: str
    fix: str = ""
    """The suggested fix, or "" if none is needed."""
    values: dict[str, Any] = field(default_factory=dict)
    """The data behind the text in machine-readable form, using only JSON types."""


def max_severity(findings: Iterable[Finding]) -> Severity:
    """Return the worst severity among diagnostic results, or "ok" if there are none."""
    return max((finding.level for finding in findings), key=SEVERITIES.index, default="ok")
