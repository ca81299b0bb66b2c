"""Compares the ranks' states at a save, so that only what is equal on all ranks is stored once.

Rank 0's tensors are stored as replicated. Every other rank adds those that differ from them as
"own.NAME". If its counters or the names of its tensors differ too, it adds them as JSON in
"own.layout". `restore.py` puts both in their place.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

import torch

from hpctrain.models.checksum import checksums
from hpctrain.runs.io_timeout import ended, until
from hpctrain.state import EXTRA, OWN, OWN_LAYOUT, PER_RANK, Placed, State
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class Expectation:
    """What the differences between ranks mean in one part of a checkpoint.

    Attributes:
        equal: The names of the tensors that must be equal. A difference is reported.
        sharded: Whether other parameters or optimizer state that differ are each rank's share of
            the training. They then fit no other world size.
    """

    equal: Collection[str] = ()
    sharded: bool = False


class Comparison:
    """One comparison. Create it before the snapshot is copied, and call `finish` afterwards.

    Checksums of host memory are computed by a thread in between, beside the copy.

    Args:
        comm: The ranks.
        parts: The states that are being saved.
        expected: The parts to compare.
        report: Takes a message, on all ranks, if tensors differ that must be equal.
    """

    def __init__(
        self,
        comm: Communicator,
        parts: Mapping[str, State],
        expected: Mapping[str, Expectation],
        report: Callable[[str], None],
    ) -> None:
        self._comm, self._parts, self._expected, self._report = comm, parts, expected, report
        self._sums: dict[str, dict[str, str]] = {part: {} for part in expected}
        self._thread = threading.Thread(target=self._sum_on_host, name="checksums", daemon=True)
        self._is_summed = False
        with suppress(RuntimeError):  # Python 3.12 starts no thread once the script has ended
            self._thread.start()

    def finish(self) -> dict[str, State]:
        """Return what this rank adds to each part. Collective."""
        if self._thread.is_alive():
            until(ended(self._thread), "computing the checksums of a checkpoint")
        if not self._is_summed:  # without a thread, or to raise its error here
            self._sum(on_host=True)
        self._sum(on_host=False)
        counters = {part: json.dumps(self._parts[part].counters) for part in self._expected}
        root_sums, root_counters = self._comm.broadcast_json([self._sums, counters])
        added: dict[str, State] = {}
        differing: dict[str, list[str]] = {}
        for part, sums in self._sums.items():
            state = self._parts[part]
            names = [name for name, value in sums.items() if value != root_sums[part].get(name)]
            own = {f"{OWN}.{name}": state.tensors[name].tensor for name in names}
            if sums.keys() != root_sums[part].keys() or counters[part] != root_counters[part]:
                layout = json.dumps({"counters": state.counters, "tensors": list(sums)}).encode()
                own[OWN_LAYOUT] = torch.frombuffer(bytearray(layout), dtype=torch.uint8)
            added[part] = State({name: Placed(t, "per_rank", "reset") for name, t in own.items()})
            if own:
                differing[part] = [*names, *sorted(root_sums[part].keys() - sums.keys())]
        by_rank = self._comm.allgather_json(differing)
        for part in self._expected:
            if ranks := {rank: one[part] for rank, one in enumerate(by_rank) if part in one}:
                added[part].counters[PER_RANK] = self._judge(part, ranks)
        return added

    def _judge(self, part: str, differing: Mapping[int, list[str]]) -> str:
        """Report what must be equal; return the first sharded tensor that differs, or ""."""
        expected = self._expected[part]
        equal = set(expected.equal)
        wrong = {rank: [n for n in names if n in equal] for rank, names in differing.items()}
        if wrong := {rank: names for rank, names in wrong.items() if names}:
            name = next(iter(wrong.values()))[0]
            self._report(f"{self._suspects(part, name)} ({name.removeprefix('param.')})")
        others = (name for names in differing.values() for name in names if name not in equal)
        shares = (name for name in others if not name.startswith(("buffer.", f"{EXTRA}.")))
        return next(shares, "") if expected.sharded else ""

    def _suspects(self, part: str, name: str) -> str:
        """Name the ranks outside the largest group that agrees on a tensor. Collective."""
        sums = self._comm.allgather_json(self._sums[part].get(name))
        usual, hosts = max(sums, key=sums.count), self._comm.topology.hosts
        ranks = [f"rank {r} ({hosts[r]})" for r, value in enumerate(sums) if value != usual]
        more = f" and {len(ranks) - 4} more" if len(ranks) > 4 else ""
        return (
            f"the parameters of {', '.join(ranks[:4])}{more} differ from those of rank "
            f"{sums.index(usual)}"
        )

    def _sum_on_host(self) -> None:
        with suppress(Exception):
            self._sum(on_host=True)
            self._is_summed = True

    def _sum(self, *, on_host: bool) -> None:
        for part, sums in self._sums.items():
            tensors = {
                name: placed.tensor
                for name, placed in self._parts[part].tensors.items()
                if placed.placement == "replicated" and placed.tensor.is_cpu == on_host
            }
            sums.update(zip(tensors, checksums(tensors.values()), strict=True))
