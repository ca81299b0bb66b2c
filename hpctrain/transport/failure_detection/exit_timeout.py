"""The time that the other ranks get to finish after one has exited with an error code."""

from __future__ import annotations

import contextlib
import os

from hpctrain.errors import UsageError
from hpctrain.units import parse_duration_s

EXIT_TIMEOUT_ENV = "HPCTRAIN_EXIT_TIMEOUT"
_DEFAULT_S = 20.0


def read_exit_timeout_s() -> float:
    """Return the seconds for which a rank with an error code waits for the others.

    Raises:
        UsageError: HPCTRAIN_EXIT_TIMEOUT is not a positive duration.
    """
    value = os.environ.get(EXIT_TIMEOUT_ENV) or _DEFAULT_S
    with contextlib.suppress(ValueError):
        if (timeout_s := parse_duration_s(value)) > 0:
            return timeout_s
    raise UsageError(f"{EXIT_TIMEOUT_ENV}={value}: give a duration of more than 0 s, such as 5m")
