"""Checks the names of a user's metrics before they reach metrics.jsonl."""

from __future__ import annotations

import hashlib

from hpctrain.runs.text_escaping import escape_to_single_line

MAX_NAMES = 10_000
"""The maximum number of distinct metric names in one launch of a run."""
MAX_NAME_LENGTH = 500
"""The maximum length of a metric name, in characters."""
REFUSING_STEPS = 10
"""A name beyond a limit ends a new run within this many steps, when little work is lost."""
_HASH_LENGTH = 16


class MetricNameFilter:
    """Limits the length and number of user-defined metric names. All methods are local.

    It only notes a problem, so that all ranks can refuse it together in a run's first steps. Later
    an error would end a healthy job: a long name is then shortened, and surplus names are dropped.
    """

    def __init__(self) -> None:
        self._accepted: dict[str, str] = {}
        self._problems: dict[str, str] = {}
        """The first problem with each limit, or "" once `pop_problems` has returned it."""

    def sanitize_or_reject(self, name: str) -> str | None:
        """Return the name under which a metric is recorded, or None if there are too many.

        Control characters are escaped.
        """
        if name in self._accepted:
            return self._accepted[name]
        plain = escape_to_single_line(name)
        if len(self._accepted) >= MAX_NAMES:
            self._problems.setdefault(
                "count",
                f'the metric "{plain[:40]}" and all further new names cannot be recorded: the '
                f"limit is {MAX_NAMES:,} names. Keep step and sample numbers out of the names",
            )
            return None
        if len(plain) > MAX_NAME_LENGTH:
            self._problems.setdefault(
                "length",
                f'the metric "{plain[:40]}..." cannot be recorded under its whole name, which has '
                f"{len(plain):,} characters: the limit is {MAX_NAME_LENGTH}. Use shorter names",
            )
            # The hash keeps names apart that differ only at their ends.
            digest = hashlib.sha256(plain.encode(errors="replace")).hexdigest()[:_HASH_LENGTH]
            plain = f"{plain[: MAX_NAME_LENGTH - _HASH_LENGTH - 1]}~{digest}"
        self._accepted[name] = plain
        return plain

    @property
    def has_problems(self) -> bool:
        """True if a name has exceeded a limit since the last `pop_problems`."""
        return any(self._problems.values())

    def pop_problems(self) -> dict[str, str]:
        """Return and clear the descriptions of the limits that names have newly exceeded.

        There is at most one for each limit: the length of a name and the number of names.
        """
        new = {limit: text for limit, text in self._problems.items() if text}
        self._problems = dict.fromkeys(self._problems, "")
        return new
