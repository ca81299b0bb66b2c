"""Redistributes checkpointed tensors over another number of ranks, groups or replicas.

Each tensor follows its resize rule (hpctrain/state.py). Floats are added in float64 and rounded
once. Every function is collective if its `SharedReads` is: for a mean, each rank then adds up the
files that belong to it, and an all-reduce combines the ranks' partial sums.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hpctrain.errors import DataError
from hpctrain.params.vector_ops import iter_blocks
from hpctrain.runs.checkpoint import flat_vectors
from hpctrain.runs.checkpoint.flat_vectors import PieceSum, parse_flat_vector_layout
from hpctrain.runs.checkpoint.shared_reads import SharedReads
from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader, LazyCheckpointTensor, dtype_of
from hpctrain.runs.checkpoint.writers import digest
from hpctrain.state import FlatVectorLayout, Placed, shard_bounds

_Entries = dict[int, dict[str, Any]]
"""One tensor's metadata, by old rank. An entry's "owner" is the rank that wrote the values, by
default the old rank itself. Below, `first` is the one entry that stands for all of them.
"""


@dataclass(frozen=True)
class Resharder:
    """Loads this rank's tensors from a checkpoint that was written with another layout.

    Attributes:
        files: The checkpoint.
        shared: Divides the reading among the ranks.
        old_size: The world size that wrote the checkpoint.
        rank: This rank.
        size: The present world size.
        replica_ratio: The number of new replicas divided by that of the old ones.
        regrouped: True if the ranks form other replicas than before.
        from_rank_0: The components that take rank 0's tensors in place of a mean.
        lazy: The components whose tensors are computed on use, by all ranks in the same order.
    """

    files: CheckpointReader
    shared: SharedReads
    old_size: int
    rank: int
    size: int
    replica_ratio: float = 1.0
    regrouped: bool = False
    from_rank_0: Collection[str] = ()
    lazy: Collection[str] = ()

    def load_tensors(self, only: str = "", part: str = "") -> dict[str, Placed]:
        """Load the tensors with the placements "per_rank", "replica" and "shard".

        `only` restricts the result to one placement, and `part` to one component.

        Raises:
            DataError: The old ranks' tensors are inconsistent. The message names the tensor.
        """
        own: dict[str, _Entries] = {}
        for old in self.shared.own_writers(self.old_size):
            for key, entry in self.files.tensor_metadata(old).items():
                is_kept = entry["resize"] != "reset" and entry["placement"] != "pieces"
                has_wanted_placement = not only or entry["placement"] == only
                if is_kept and has_wanted_placement and key.startswith(part):
                    own.setdefault(key, {})[old] = entry
        # All ranks agree on one entry per tensor, and count the old ranks whose entries match it.
        catalog = self.shared.merge({key: next(iter(e.values())) for key, e in own.items()})
        rows = [_count_entries(own.get(key, {}), first) for key, first in catalog.items()]
        counts = self.shared.sum(torch.tensor(rows, dtype=torch.int64, device="cpu")).tolist()
        result = {}
        for (key, first), (n_alike, n_other, n_writers) in zip(
            catalog.items(), counts, strict=True
        ):
            is_mean = first["resize"] == "mean"
            shape = first["shape"]
            if first["placement"] == "shard":
                read = partial(self._resplit_shards, key, first)
                shape = self._shard_shape(own.get(key, {}))
            elif is_mean and key.partition("/")[0] in self.from_rank_0:
                read = partial(self._take_from_rank_0, key, first, own.get(key, {}))
            elif n_other or (is_mean and n_alike < self.old_size):
                raise DataError(
                    f"{self.files.folder}: {key} differs in shape between the {self.old_size} "
                    f"ranks that wrote it, so their {first['resize']} cannot be computed. "
                    f"Resume at {self.old_size} ranks"
                )
            else:
                read = partial(self._sum_or_mean, key, first, own.get(key, {}), n_writers)
            # Each rank decides by itself whether it uses its own tensors, such as buffers.
            if key.partition("/")[0] in self.lazy and first["placement"] != "per_rank":
                result[key] = self._defer(key, read, first | {"shape": shape})
            else:
                result[key] = Placed(read(), first["placement"], first["resize"])
        return result

    def _defer(
        self,
        key: str,
        read: Callable[[], Tensor],
        entry: dict[str, Any],
        pieces: FlatVectorLayout | None = None,
    ) -> Placed:
        """Return a tensor that all ranks compute together whenever they use it. Local."""

        def read_together() -> Tensor:
            self.shared.check_same_tensor(key)
            return read()

        return LazyCheckpointTensor(read_together, entry, pieces)

    def _shard_shape(self, own: _Entries) -> list[int]:
        """Return the shape of this rank's new shard of a vector."""
        total = sum(self.shared.gather(sum(entry["shape"][0] for entry in own.values())))
        start, stop = shard_bounds(total, self.rank, self.size)
        return [stop - start]

    def _gather_entries(self, key: str) -> _Entries:
        """Return one tensor's abridged metadata from all old ranks that have saved it."""
        tables = {o: self.files.tensor_metadata(o) for o in self.shared.own_writers(self.old_size)}
        own = [(old, abridge_entry(table[key])) for old, table in tables.items() if key in table]
        pairs = [pair for pairs in self.shared.gather(own) for pair in pairs]
        return dict(sorted(pairs, key=lambda pair: pair[0]))

    def _resplit_shards(self, key: str, first: dict[str, Any]) -> Tensor:
        """Concatenate this rank's shard of a vector from the saved shards that overlap it."""
        entries = self._gather_entries(key)
        total = sum(entry["shape"][0] for entry in entries.values())
        start, stop = shard_bounds(total, self.rank, self.size)
        shard = torch.empty(stop - start, dtype=dtype_of(first), device="cpu")
        offset = 0
        for old, entry in entries.items():
            where = slice(max(start - offset, 0), min(stop - offset, entry["shape"][0]))
            for block in flat_vectors.split_into_blocks(where.start, where.stop):
                values = self.files.read(old, key, entry, block)
                shard.narrow(0, offset + block.start - start, len(values)).copy_(values)
            offset += entry["shape"][0]
        return shard

    def _take_from_rank_0(self, key: str, first: dict[str, Any], own: _Entries) -> Tensor:
        """Return the tensor of the old rank 0, which one rank reads for all."""
        if 0 not in own:  # this rank adds only zeros to the all-reduce
            return self._sum_or_mean(key, first, {}, n_writers=1)
        entry = own[0]
        # Another rank of rank 0's replica may have written the tensor.
        return self._sum_or_mean(key, first, {entry.get("owner", 0): entry}, n_writers=1)

    def _sum_or_mean(
        self, key: str, first: dict[str, Any], own: _Entries, n_writers: int
    ) -> Tensor:
        """Return the mean over all writers, or the sum over those that map to this rank."""
        is_mean = first["resize"] == "mean"
        dtype = dtype_of(first)
        sources = [
            old
            for old, entry in own.items()
            if entry.get("owner", old) == old and (is_mean or old % self.size == self.rank)
        ]
        if len(sources) == 1 and not is_mean:
            return self.files.read(sources[0], key, first)
        if dtype.is_complex:
            wide = torch.complex128
        elif dtype.is_floating_point:
            wide = torch.float64
        else:
            wide = torch.int64
        # The tensor is all-reduced whole, because MPI's order of additions depends on the length.
        total = torch.zeros(first["shape"], dtype=wide, device="cpu")
        for old in sources:
            values = self.files.read(old, key, first).view(-1)
            for block, addend in iter_blocks(total.view(-1), values):
                block += addend  # by blocks, since torch makes a float64 copy of the values
        if is_mean:
            for (block,) in iter_blocks(self.shared.sum(total).view(-1)):
                block.copy_(block / n_writers)
        return total.to(dtype)

    def fits_as_saved(self, entry: dict[str, Any], target: Placed) -> bool:
        """Return True if this rank's saved piece of a flat vector needs no resharding. Local."""
        saved = parse_flat_vector_layout(entry)
        wanted = target.pieces
        if saved is None or wanted is None:
            return False
        if target.resize == entry["resize"] == "keep":  # the groups hold equal copies
            return saved.spans == wanted.spans
        is_scaled = target.resize == "sum" and self.replica_ratio != 1.0
        is_averaged = target.resize == "mean" and self.regrouped
        return saved == wanted and not is_scaled and not is_averaged

    def load_flat_vectors(self, targets: Mapping[str, Placed]) -> dict[str, Placed]:
        """Load this rank's ranges of flat vectors, such as error-feedback residuals.

        A replica's residual is a pending update of its own parameters. Since new replicas start
        from the mean of the old ones, the residuals' sum grows with the number of replicas.

        Args:
            targets: The ranges that this rank needs now, by key. Ranks may ask for different keys.
                Those that the checkpoint does not hold in pieces are left out of the result.
        """
        result = {}
        for key in self.shared.merge(dict.fromkeys(targets)):
            entries = self._gather_pieces(key)
            if not entries:
                continue
            target = targets.get(key)
            # Lazy reading is collective, so it works only if every rank needs the vector.
            if key.partition("/")[0] in self.lazy and all(self.shared.gather(key in targets)):
                result[key] = self._defer_flat_vector(key, targets[key])
                continue
            tensor = self._load_flat_vector(key, entries, target)
            if target is not None:
                result[key] = Placed(tensor, "pieces", target.resize, target.pieces)
        return result

    def _gather_pieces(self, key: str) -> _Entries:
        """Return the metadata of all saved pieces of a flat vector."""
        entries = self._gather_entries(key)
        return {old: entry for old, entry in entries.items() if entry["placement"] == "pieces"}

    def _defer_flat_vector(self, key: str, target: Placed) -> Placed:
        """Return this rank's ranges of one vector as a tensor that is read on use. Local."""
        assert target.pieces is not None
        shape = [flat_vectors.count_elements(target.pieces.spans)]
        entry = {"placement": "pieces", "resize": target.resize, "shape": shape}
        # Use an empty placeholder and gather the metadata again in `read`, so that the closure
        # keeps neither the current values nor the metadata of all old ranks in memory.
        wanted = Placed(torch.empty(0, device="cpu"), "pieces", target.resize, target.pieces)

        def read() -> Tensor:
            return self._load_flat_vector(key, self._gather_pieces(key), wanted)

        return self._defer(key, read, entry, target.pieces)

    def _load_flat_vector(self, key: str, entries: _Entries, target: Placed | None) -> Tensor:
        """Return this rank's ranges of one vector.

        A rank without a `target` only takes part in the collectives that the other ranks need.
        """
        first = next(iter(entries.values()))
        no_ranges = FlatVectorLayout(party=0, parties=1, spans=())
        wanted = target.pieces if target and target.pieces else no_ranges
        # The spare ranges at the end stay zero.
        spans = wanted.spans[: len(wanted.spans) - wanted.spare]
        groups, factor = self._choose_old_groups(first, target) if target else ((), 1.0)
        piece = torch.zeros(
            flat_vectors.count_elements(wanted.spans), dtype=dtype_of(first), device="cpu"
        )
        uses_allreduce = groups is None and self.shared.is_collective
        sources = {
            old: entry
            for old, entry in entries.items()
            if groups is None or entry["pieces"]["party"] in groups
        }
        writers = [entry.get("owner", old) for old, entry in sources.items()]
        # A claim identifies the sum that a rank needs. Of the ranks with equal claims, only one
        # reads the files, and it broadcasts the result.
        claim = "all-reduce" if uses_allreduce else digest((writers, wanted.spans, spans, factor))
        claims = self.shared.gather(claim)
        if "all-reduce" in claims:  # if one rank needs the sum over all groups, all ranks help
            total = self._sum_of(key, entries, self.shared.own_writers(self.old_size))
            stop = max(entry["pieces"]["stop"] for entry in entries.values())
            for block in flat_vectors.split_into_blocks(0, stop):
                values = self.shared.sum(total.compute(block))
                if uses_allreduce:
                    flat_vectors.copy_block_to_piece(piece, spans, block, values.mul_(factor))
        if uses_allreduce or target is None or not piece.numel():
            return piece

        def read() -> Tensor:
            total = self._sum_of(key, sources, range(self.old_size))
            for span in spans:
                for block in flat_vectors.split_into_blocks(span.start, span.stop):
                    values = total.compute(block).mul_(factor)
                    flat_vectors.copy_block_to_piece(piece, spans, block, values)
            return piece

        among = [rank for rank, other in enumerate(claims) if other == claim]
        like = piece.shape, piece.dtype
        return self.shared.read_once(key, read, like, among, writers[0] if writers else 0)

    def _choose_old_groups(self, first: dict[str, Any], target: Placed) -> tuple[Any, float]:
        """Return the old groups whose vectors this rank's group adds (None: all), and a factor."""
        wanted = target.pieces
        n_old = first["pieces"]["parties"]
        assert wanted is not None
        if first["resize"] == "spread":  # an equal share of the stored sum
            return None, self.replica_ratio / wanted.parties
        resize = first["resize"] if target.resize == "keep" else target.resize
        if resize == "sum":  # the old groups are dealt out to the new ones in turn
            ratio = self.replica_ratio if target.resize == "sum" else 1.0
            return range(wanted.party, n_old, wanted.parties), ratio
        if resize == "keep" or (n_old == wanted.parties and not self.regrouped):
            return (wanted.party % n_old,), 1.0  # a copy of one old group
        return None, 1 / n_old  # the mean of all old groups

    def _sum_of(self, key: str, entries: _Entries, writers: range) -> PieceSum:
        """Return the sum of the pieces in the files of `writers`.

        Each piece is weighted by the number of old ranks that shared it.
        """
        uses = Counter(entry.get("owner", old) for old, entry in entries.items())
        by_writer = {entry.get("owner", old): entry for old, entry in entries.items()}
        pieces = []
        for writer, gathered in by_writer.items():
            if writer not in writers:
                continue
            has_spans = "spans" in gathered["pieces"]
            entry = gathered if has_spans else self.files.tensor_metadata(writer)[key]
            if layout := parse_flat_vector_layout(entry):
                read = partial(self.files.read, writer, key, entry)
                pieces.append((layout.spans, read, uses[writer]))
        return PieceSum(pieces)


def abridge_entry(entry: dict[str, Any]) -> dict[str, Any]:
    """Shorten a tensor's metadata for an all-gather, and add the end of its ranges. Local, pure.

    If each group of ranks has its own vector, the list of ranges is dropped, and the few ranks that
    need it read it from the file. A rank can have one range for each slice of each gradient bucket,
    so gathering all lists would take gigabytes in a large job.
    """
    if entry["placement"] != "pieces":
        return entry
    layout = dict(entry["pieces"])
    layout["stop"] = max((span["stop"] for span in layout["spans"]), default=0)
    if layout["parties"] > 1:
        del layout["spans"]
    return entry | {"pieces": layout}


def _count_entries(own: _Entries, first: dict[str, Any]) -> tuple[int, int, int]:
    """Count the entries with the shape and dtype of `first`, the others, and the written ones."""
    alike = sum((e["shape"], e["dtype"]) == (first["shape"], first["dtype"]) for e in own.values())
    written = sum(entry.get("owner", old) == old for old, entry in own.items())
    return alike, len(own) - alike, written
