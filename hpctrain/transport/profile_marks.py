"""Process-wide state that tells the training step whether `hpctrain profile` is recording.

`hpctrain.profiling` sets these values, so read them through the module. They belong to the process,
as torch's profiler does.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

STEP = "hpctrain: step"
INPUT = "hpctrain: input"
COMMUNICATION = "hpctrain: communication"
"""The names of hpctrain's ranges in a trace."""

mark: Callable[[str], AbstractContextManager[object]] = nullcontext
"""Names a `with` block in the trace while this rank records one, and otherwise does nothing."""

distorts_times = False
"""True while any rank records a profile, during which no decision may rely on measured times.

Ranks may see it change at different steps, so a decision of all ranks has to all-reduce it.
"""
