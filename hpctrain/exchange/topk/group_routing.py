"""Decides whether top-k routes its messages through the groups of nodes in `topology.groups`.

In each group, one node (the slice leader) sums a slice of the gradient and exchanges it with the
other groups; see `sparse_collective.py`. An exchange without such routing is called flat.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from hpctrain.errors import UsageError, warn_user
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.state import State
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes
from hpctrain.transport.network_hierarchy import GROUPS_CHECKSUM_KEY, checksum_groups
from hpctrain.transport.topology import labels_to_dense_ids

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings


class GroupRouting:
    """Plans the routes of one top-k exchange. Construction is collective.

    Args:
        config: The [exchange] section.
        context: The ranks and their groups.
        senders: The nodes or ranks that select elements. They are the groups' members.
        kind: The class of the collective, if the exchange is flat.

    Attributes:
        collective: The way of the sparse messages.
        note: Names the groups, or says why the exchange is flat. Empty if none were asked for.
        counters: Identify the groups in a checkpoint.
    """

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        senders: Senders,
        kind: type[SparseCollective] = SparseCollective,
    ) -> None:
        gathers = config.choose_collective(senders.count) != "owner"
        self.collective = kind(senders.count, senders.count, gathers)
        self.note = ""
        self.counters: dict[str, int] = {}
        scopes = context.scopes
        self._warns = scopes is not None and scopes.rank == 0
        # There is nothing to route if each node is a group, or the exchange stays in one group.
        if scopes is None or scopes.groups == "node" or config.scope == "group":
            return
        try:
            _check_leaders_apply(config)
            group_of_rank = labels_to_dense_ids(scopes("group"))
        except UsageError as error:
            self.note = f"flat: {error}"
            return

        # A node joins the group of its first rank, so that no node is split between groups.
        group = senders.intra_comm.broadcast_json(group_of_rank[scopes.rank])
        group_of_sender = dict(senders.world_comm.allgather_json((senders.index, group)))
        sizes = list(Counter(group_of_sender.values()).values())
        members = "nodes" if senders.by_node else "ranks"
        groups = f"{'+'.join(map(str, sizes))} {members}, {scopes.describe_source()}"
        # Leaders need several groups, of which at least one has several members.
        has_leaders = 1 < len(sizes) < senders.count
        # Checkpoint counters must be equal on all ranks of the job. With several replicas, the
        # checksum is therefore always stored, since another replica may have leaders.
        if has_leaders or config.scope != "world":
            self.counters[GROUPS_CHECKSUM_KEY] = checksum_groups(group_of_rank)
        if not has_leaders:
            self.note = f"flat: slice leaders would save nothing in groups of {groups}"
            return
        self.note = f"slice leaders in groups of {groups}"

        routes = None
        if senders.shard_id is not None:
            # The nodes can have another order in each shard's communicator.
            comm = senders.phase_comms[0]
            routes = HostRoutes(comm, labels_to_dense_ids(comm.allgather_json(group)))
        gathers = config.choose_collective(len(sizes)) == "gather"
        self.collective = SparseCollective(senders.count, len(sizes), gathers, routes)

    def warn_if_regrouped(self, saved: State) -> None:
        """Tell the user once if a checkpoint was written with other groups. Local."""
        before = saved.counters.get(GROUPS_CHECKSUM_KEY)
        if self._warns and before != self.counters.get(GROUPS_CHECKSUM_KEY):
            self._warns = False
            warn_user(
                "top-k resumes in other groups. All residuals are kept, but the run will not be "
                "bitwise identical to an uninterrupted one"
            )


def _check_leaders_apply(config: TopkSettings) -> None:
    """Raise `UsageError` with the reason if this exchange can have no slice leaders."""
    if config.algorithm not in ("auto", "gather", "owner"):
        raise UsageError(f'algorithm = "{config.algorithm}" has no slice leaders')
    if not config.feedback:
        raise UsageError("slice leaders need feedback = true")
