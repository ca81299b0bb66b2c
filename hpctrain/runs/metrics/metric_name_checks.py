"""Checks the names of a user's metrics before they reach metrics.jsonl."""

from __future__ import annotations

from hpctrain.runs.text_escaping import escape_to_single_line

MAX_NAMES = 10_000
"""The maximum number of distinct metric names in one launch of a run."""
MAX_NAME_LENGTH = 500
"""The maximum length of a metric name, in characters."""


class MetricNameFilter:
    """Limits the length and number of user-defined metric names. All methods are local.

    A rejected name causes a warning, since an error would lose the training since the last
    checkpoint.
    """

    def __init__(self) -> None:
        self._accepted: dict[str, str] = {}
        self._warnings: dict[str, str] = {}
        """The first warning for each limit, or "" once `pop_warnings` has returned it."""

    def sanitize_or_reject(self, name: str) -> str | None:
        """Return a metric name with its control characters escaped, or None to reject it.

        A name is rejected if it is too long, or if there are too many distinct names already.
        """
        if name in self._accepted:
            return self._accepted[name]
        plain = escape_to_single_line(name)
        if len(plain) > MAX_NAME_LENGTH:
            self._warnings.setdefault(
                "length",
                f'the metric "{plain[:40]}..." is not recorded: its name has {len(plain):,} '
                f"characters, and the limit is {MAX_NAME_LENGTH}. Use shorter names",
            )
        elif len(self._accepted) >= MAX_NAMES:
            self._warnings.setdefault(
                "count",
                f'the metric "{plain}" and all further new names are not recorded: the limit is '
                f"{MAX_NAMES:,} names. Keep step and sample numbers out of the names",
            )
        else:
            self._accepted[name] = plain
            return plain
        return None

    @property
    def has_warnings(self) -> bool:
        """True if there are new warnings about rejected metric names."""
        return any(self._warnings.values())

    def pop_warnings(self) -> dict[str, str]:
        """Return and clear the new warnings about metric names that were rejected.

        There is at most one for each limit: the length of a name and the number of names.
        """
        new = {limit: text for limit, text in self._warnings.items() if text}
        self._warnings = dict.fromkeys(self._warnings, "")
        return new
