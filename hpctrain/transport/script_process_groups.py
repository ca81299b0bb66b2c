"""The torch.distributed process groups that hpctrain uses inside a script's own default group.

All ranks create all groups, in the same order. Creating one among its members alone can hang: torch
then names it by the number of groups that each process has, and reuses the names of destroyed ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch.distributed as dist

from hpctrain import torch_compat


class ScriptProcessGroups:
    """Creates, finds and destroys subgroups, which get the timeout of the script's group.

    Args:
        world: The script's group of all ranks.
        backend: The backend of the subgroups; by default that of torch's default group.
    """

    def __init__(self, world: dist.ProcessGroup, backend: str | None = None) -> None:
        self._world = world
        self._backend = backend
        self._groups: dict[frozenset[int], dist.ProcessGroup] = {}
        if backend is None or backend in dist.get_backend_config(world):
            # The script's group has the right backend, so it serves as the group of all ranks.
            self._groups[frozenset(range(world.size()))] = world

    def create(self, groups: Iterable[Sequence[int]]) -> None:
        """Create the groups of these ranks that do not exist yet. Collective over all ranks."""
        timeout = max(torch_compat.process_group_timeouts(self._world), default=None)
        for ranks in map(frozenset, groups):
            if ranks not in self._groups:
                self._groups[ranks] = dist.new_group(sorted(ranks), timeout, self._backend)

    def find(self, ranks: Iterable[int]) -> dist.ProcessGroup:
        """Return the group of these ranks, of which this rank is one. Local."""
        return self._groups[frozenset(ranks)]

    def destroy(self) -> None:
        """Destroy the groups that `create` has made. Collective over all ranks."""
        while self._groups and dist.is_initialized():
            ranks, group = self._groups.popitem()
            if group is not self._world and dist.get_rank() in ranks:
                dist.destroy_process_group(group)
