"""The watchdog of a script with its own training loop: one per process, for all its models.

hpctrain does not know what a script does between two steps, and an evaluation on rank 0 may take
hours. A late rank is therefore only named. The attempt ends if a rank's process stops answering, if
a limit that the user has set is exceeded, or if replicas are certain to wait for each other
forever.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

from hpctrain import torch_compat
from hpctrain.errors import EXIT_PROCESS_LOST, EXIT_USAGE, say
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.stall_diagnosis import RankPosition, Stall
from hpctrain.transport.watchdog import Watchdog

NEXT_BATCH = "the next batch or step of the loop"
"""The phase in which a rank waits for the others before each batch."""
ROUND = "a synchronization round in optimizer.step()"
"""The phase in which a replica waits for the other replicas."""

_WARN_S, _HEARTBEAT_S = 60.0, 2.5
_UNEVEN_WARN_S, _UNEVEN_ABORT_S = 10.0, 30.0
"""Seconds that all replicas have waited when uneven step counts are reported, and end the run."""


class ScriptWatchdog(Watchdog):
    """Watches the ranks of a script. Collective to create and to close.

    Args:
        comm: The ranks.
        abort: Ends all ranks with an exit code.
    """

    def __init__(self, comm: Communicator, abort: Callable[[int], object]) -> None:
        self.has_replicas = False
        """Whether ranks train on their own between synchronization rounds."""
        self._group_timeout_s: float | None = None
        self._report_from_s = _WARN_S
        self._reported_s = 0.0
        self._uneven_reported = False
        super().__init__(comm, (), _WARN_S, None, say, abort, heartbeat_s=_HEARTBEAT_S)

    def set_limits(self, warn_s: float | None = None, abort_s: float | None = None) -> None:
        """Change the limits that are given. Local; all ranks give the same.

        Args:
            warn_s: Name the late ranks after so many seconds without progress.
            abort_s: End the attempt after so many seconds without progress.
        """
        self._report_from_s = warn_s or self._report_from_s
        self._abort_s = abort_s or self._abort_s
        limits = (self._report_from_s, self._abort_s, self._group_timeout_s)
        self._warn_s = min(limit for limit in limits if limit)
        self._heartbeat_s = min(_HEARTBEAT_S, self._warn_s / 4)
        if self._abort_s and self._comm.size == 1 and self._thread is None:
            self._start_thread()

    def expect_ddp(self) -> None:
        """Note that torch.distributed reduces the gradients. Local.

        With hpctrain, ranks wait for a late one in MPI, where the timeout of the script's process
        group does not apply. So the watchdog applies it, if the script has chosen one.
        """
        self._uses_ddp = True
        self._group_timeout_s = _chosen_group_timeout_s()
        self.set_limits()

    def _judge(self, stall: Stall | None) -> None:
        places = [place for place, _ in self._places if place is not None]
        if self.has_replicas and len(places) == self._comm.size:  # on rank 0 only
            self.check_step_counts(places)
        if stall is None:
            # An evaluation that recurs in every epoch is reported once, and a real hang later.
            self._report_from_s = max(self._report_from_s, 2 * self._reported_s)
            self._last_key = None
        elif limit := self._exceeded_limit(stall):
            self._end(EXIT_PROCESS_LOST, f"{stall.message}\n  ending all ranks after {limit}")
        elif stall.longest_s >= self._report_from_s:
            self._reported_s = stall.longest_s
            self._report_once(stall)

    def _exceeded_limit(self, stall: Stall) -> str | None:
        if self._abort_s and stall.longest_s >= self._abort_s:
            return f"{self._abort_s:g} s (abort_s)"
        timeout_s = self._group_timeout_s
        waiting = [p for p, _ in self._places if p and p.waits and p.phase == NEXT_BATCH]
        if timeout_s and any(place.idle_s >= timeout_s for place in waiting):
            return f"{timeout_s:g} s (the timeout of the script's process group)"
        return None

    def check_step_counts(self, places: list[RankPosition]) -> None:
        """Report and end replicas that wait for each other after unequal numbers of steps. Local.

        Replicas do not communicate between two rounds, so a replica that has finished too early is
        only noticed when all of them wait.
        """
        waited_s = min(place.idle_s for place in places)
        most = max(place.step for place in places)
        behind = [rank for rank, p in enumerate(places) if p.step < most and p.phase != ROUND]
        if not behind or waited_s < _UNEVEN_WARN_S or not all(place.waits for place in places):
            self._uneven_reported = False
            return
        steps = ", ".join(f"rank {rank} {place.step}" for rank, place in enumerate(places))
        text = (
            "the replicas wait for each other: they have made different numbers of steps "
            f"({steps}), and rank {behind[0]} is in {places[behind[0]].phase}. All ranks need the "
            "same number of batches, which hpctrain.share(loader) gives them, and none may skip a "
            "step"
        )
        if waited_s >= _UNEVEN_ABORT_S:
            self._end(EXIT_USAGE, f"{text}; ending all ranks")
        elif not self._uneven_reported:
            self._report(text)
            self._uneven_reported = True


def _chosen_group_timeout_s() -> float | None:
    """Return the timeout of the default process group, or None if it is a default. Local."""
    from torch.distributed import constants

    timeouts = torch_compat.process_group_timeouts(dist.group.WORLD)
    timeouts.discard(constants.default_pg_timeout)  # Lightning and the Trainer pass it to NCCL too
    if dist.get_backend() != "gloo":
        timeouts -= {constants.default_pg_nccl_timeout}
    return max(timeouts).total_seconds() if timeouts else None
