"""The options with which a script or a framework's callback saves and stops its run."""

from __future__ import annotations

from collections.abc import Collection

from hpctrain.errors import UsageError
from hpctrain.runs.config import CheckpointConfig
from hpctrain.runs.resume_warnings import parse_ignored_categories
from hpctrain.units import parse_duration_arg


class RunOptions:
    """Validates and holds the arguments of `hpctrain.track` that all entry points share.

    Raises:
        UsageError: One of them is wrong.
    """

    def __init__(
        self,
        every: str | float,
        keep: int,
        compact: bool,
        walltime: str | float | None,
        abort_s: str | float | None,
        ignore_warnings: Collection[str] | bool,
    ) -> None:
        if keep < 1:
            raise UsageError(f"track(keep={keep}): at least 1 checkpoint must be kept")
        if not isinstance(compact, bool):
            raise UsageError(f"track(compact={compact!r}): give True or False")
        every_s = parse_duration_arg("track(every=...)", every)
        self.checkpoint = CheckpointConfig(
            every_s=every_s, keep=keep, compact=compact, on_error="continue"
        )
        self._walltime_s = parse_duration_arg("track(walltime=...)", walltime)
        self.abort_s = parse_duration_arg("track(abort_s=...)", abort_s)
        self.ignored_warnings = parse_ignored_categories(ignore_warnings)

    def shorter_walltime_s(self, of_launcher: str | None) -> float | None:
        """Return the script's time limit or the launcher's, whichever ends first."""
        limits_s = self._walltime_s, parse_duration_arg("track(walltime=...)", of_launcher)
        return min((limit_s for limit_s in limits_s if limit_s is not None), default=None)
