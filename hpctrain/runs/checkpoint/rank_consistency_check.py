"""Compares the ranks' states at a checkpoint, so that only identical tensors are stored once.

Rank 0's tensors are stored as replicated. Every other rank adds those that differ from them as
"own.NAME". If its counters or tensor names differ too, it adds them as JSON in "own.layout".
`restore.py` applies both on resume.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import torch

from hpctrain.params.checksum import checksum_each_tensor
from hpctrain.state import EXTRA, LOCAL, LOCAL_LAYOUT, PER_RANK, Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.units import join_truncated

_MAX_LISTED_RANKS = 4


@dataclass(frozen=True)
class RankConsistencySpec:
    """Specifies which tensors of a checkpoint component must be identical on all ranks.

    Attributes:
        equal: The names of the tensors that must be identical. A difference is reported.
        sharded: True if other parameters or optimizer state that differ are each rank's shard.
            They then cannot be loaded at another world size.
    """

    equal: Collection[str] = ()
    sharded: bool = False


class RankConsistencyCheck:
    """Checks by checksums whether the tensors being checkpointed are identical on all ranks.

    Creating it computes the checksums, which `checksums` holds by component and tensor name.

    Args:
        comm: The world communicator.
        parts: The states that are being saved, by component.
        expected: The components to compare.
        report: Called with a message, on all ranks, if tensors differ that must be identical.
    """

    def __init__(
        self,
        comm: Communicator,
        parts: Mapping[str, State],
        expected: Mapping[str, RankConsistencySpec],
        report: Callable[[str], None],
    ) -> None:
        self._comm = comm
        self._parts = parts
        self._expected = expected
        self._report = report
        self.checksums: dict[str, dict[str, str]] = {}
        for part in expected:
            tensors = {
                name: placed.tensor
                for name, placed in parts[part].tensors.items()
                if placed.placement == "replicated"
            }
            sums = checksum_each_tensor(tensors.values())
            self.checksums[part] = dict(zip(tensors, sums, strict=True))

    def compare_with_rank_0(self) -> dict[str, State]:
        """Compare this rank's tensor checksums with rank 0's, and return what differs. Collective.

        A checkpoint stores identical tensors once, from rank 0. This rank must also save the
        returned tensors and counters.
        """
        counters = {part: json.dumps(self._parts[part].counters) for part in self._expected}
        root_sums, root_counters = self._comm.broadcast_json([self.checksums, counters])
        additions: dict[str, State] = {}
        differing: dict[str, list[str]] = {}
        for part, sums in self.checksums.items():
            state = self._parts[part]
            names = [name for name, value in sums.items() if value != root_sums[part].get(name)]
            local = {f"{LOCAL}.{name}": state.tensors[name].tensor for name in names}
            if sums.keys() != root_sums[part].keys() or counters[part] != root_counters[part]:
                layout = json.dumps({"counters": state.counters, "tensors": list(sums)}).encode()
                local[LOCAL_LAYOUT] = torch.frombuffer(bytearray(layout), dtype=torch.uint8)
            tensors = {name: Placed(t, "per_rank", "reset") for name, t in local.items()}
            additions[part] = State(tensors)
            if local:
                differing[part] = [*names, *sorted(root_sums[part].keys() - sums.keys())]
        by_rank = self._comm.allgather_json(differing)
        for part in self._expected:
            names_by_rank = {
                rank: found[part] for rank, found in enumerate(by_rank) if part in found
            }
            if names_by_rank:
                additions[part].counters[PER_RANK] = self._report_mismatches(part, names_by_rank)
        return additions

    def _report_mismatches(self, part: str, differing: Mapping[int, list[str]]) -> str:
        """Report checkpoint tensors that should be identical on all ranks but are not. Collective.

        Returns the name of the first differing tensor that is a shard, or "".
        """
        expected = self._expected[part]
        equal = set(expected.equal)
        wrong = [name for names in differing.values() for name in names if name in equal]
        if wrong:
            name = wrong[0]
            description = self._describe_differing_ranks(part, name)
            self._report(f"{description} ({name.removeprefix('param.')})")
        others = (name for names in differing.values() for name in names if name not in equal)
        shards = (name for name in others if not name.startswith(("buffer.", f"{EXTRA}.")))
        return next(shards, "") if expected.sharded else ""

    def _describe_differing_ranks(self, part: str, name: str) -> str:
        """Name the ranks whose checksum of a tensor differs from the most common one.

        Collective.
        """
        sums = self._comm.allgather_json(self.checksums[part].get(name))
        majority = max(sums, key=sums.count)
        hosts = self._comm.topology.hosts
        ranks = [f"rank {r} ({hosts[r]})" for r, value in enumerate(sums) if value != majority]
        outliers = join_truncated(ranks, _MAX_LISTED_RANKS)
        return f"the parameters of {outliers} differ from those of rank {sums.index(majority)}"
