"""Loads component states from a verified checkpoint, resharding them if the world size changed."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import ConfigError, DataError
from hpctrain.models.vector_ops import iter_blocks
from hpctrain.runs.checkpoint.manifest import STATE_FILE
from hpctrain.runs.checkpoint.snapshot import scalar_from_json
from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader, read_checkpoint_index
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.state import (
    CONTENT,
    EXTRA,
    LOCAL,
    LOCAL_LAYOUT,
    PER_RANK,
    Counter,
    FlatVectorLayout,
    Placed,
    State,
    StridedRange,
    shard_bounds,
    strip_wrapper_prefixes,
)


@warn_if_slow("reading the checkpoint")
def load_checkpoint_states(
    folder: Path,
    rank: int,
    size: int,
    initial: dict[str, State] | None = None,
    lazy: Collection[str] = (),
) -> dict[str, State]:
    """Load this rank's training state (model, optimizer and so on) from a checkpoint.

    Local: each rank reads the files itself.

    At the world size that wrote the checkpoint, every tensor is restored bitwise identical. At
    another one, each tensor follows its resize rule (hpctrain/state.py). Sums and means over the
    old ranks are taken in rank order, for floats in float64 and rounded once. Tensors are returned
    in new host memory that is not tied to the files.

    Args:
        folder: A checkpoint that rank 0 has verified (`manifest.find_latest_checkpoint`).
        rank: This rank.
        size: The current world size.
        initial: The components' states before the resume. They give the pieces of flat vectors that
            this rank holds now and, in the counters of "replicas", which ranks form a replica.
        lazy: The components whose tensors are read only on use (`LazyCheckpointTensor`).

    Raises:
        DataError: The old ranks' tensors are inconsistent. The message names the tensor.
        ConfigError: The checkpoint lacks a component of this run, has an unknown one, or holds
            state that is sharded over another number of ranks.
        NewerFormatError: A newer hpctrain wrote the checkpoint.
    """
    state, files = read_checkpoint_index(folder / STATE_FILE), CheckpointReader(folder, lazy)
    same_size = size == state["size"]
    parts = {p: _load_replicated_state(files, p, c, same_size) for p, c in state["parts"].items()}
    if not same_size:
        _check_resizable(folder, parts, state["size"], size)
    initial = initial or {}
    if missing := sorted(initial.keys() - parts.keys()):
        raise ConfigError(
            f"{folder}: holds no state of {', '.join(missing)}: the run had none then, or an "
            "earlier hpctrain wrote it. Continue with what it was written with, or start "
            "a new run"
        )
    if initial and (unknown := sorted(parts.keys() - initial.keys())):
        raise ConfigError(
            f"{folder}: holds a state of {', '.join(unknown)}, which this run does not have: "
            "continue with the configuration that it was written with, or with a newer hpctrain"
        )
    old, new = (s.get("replicas", State()).counters for s in (parts, initial))
    if same_size:
        tensors = _load_rank_tensors(files, rank, size, same_replicas=new == old)
    else:
        tensors = _reshard_tensors(files, state["size"], rank, size)
    share = _count_replicas(new) / _count_replicas(old)
    tensors |= _load_flat_vector_ranges(
        files, state["size"], rank, initial, share, regrouped=new != old
    )
    for key, placed in tensors.items():
        part, name = key.split("/", 1)
        parts.setdefault(part, State()).tensors[name] = placed
    return {part: _strip_wrappers(_apply_rank_overrides(state)) for part, state in parts.items()}


def _check_resizable(folder: Path, parts: Mapping[str, State], before: int, now: int) -> None:
    """Raise `ConfigError` if the checkpoint cannot be resumed at a different world size.

    That is so if a component saved per-rank state that cannot be redistributed, as with FSDP1 or
    ZeRO.
    """
    for part, state in parts.items():
        if name := state.counters.get(PER_RANK):
            raise ConfigError(
                f"{folder}: {before} ranks wrote it and {now} have started, but each rank has its "
                f"own state in {part} (tensor {name} differs), as with FSDP1, experts, ZeRO or an "
                f"optimizer that divides its work. hpctrain cannot redistribute such state: resume "
                f"with {before} ranks"
            )


def _apply_rank_overrides(state: State) -> State:
    """Override the checkpoint state saved by rank 0 with the values that this rank saved itself.

    A rank saves only the tensors and counters that differ from rank 0's.

    `rank_consistency_check.py` describes how they are stored.
    """
    local, counters = state.below(LOCAL).tensors, state.counters
    tensors = {n: placed for n, placed in state.tensors.items() if not n.startswith(f"{LOCAL}.")}
    names: Collection[str] = tensors
    if layout := local.pop(LOCAL_LAYOUT.removeprefix(f"{LOCAL}."), None):
        content = json.loads(layout.tensor.numpy().tobytes())
        counters, names = content["counters"], set(content["tensors"])
    elif text := local.pop("text", None):  # as releases up to 0.2.0 wrote it
        counters, names = {CONTENT: text.tensor.numpy().tobytes().decode()}, ()
    shared = {n: p for n, p in tensors.items() if n in names or p.placement != "replicated"}
    return State(shared | local, counters)


def load_checkpoint_scalars(folder: Path) -> dict[str, State]:
    """Load a checkpoint's scalar values, such as the step count, without reading tensors. Local.

    The checkpoint must be verified. The result has one `State` per component.

    Raises:
        NewerFormatError: A newer hpctrain wrote the checkpoint.
    """
    parts = read_checkpoint_index(folder / STATE_FILE)["parts"]
    return {part: State(counters=_decode_json_scalars(content)) for part, content in parts.items()}


def _decode_json_scalars(content: dict[str, Any]) -> dict[str, Counter]:
    """Decode the scalar values that a checkpoint's state.json holds for one component."""
    return {name: scalar_from_json(value) for name, value in content["counters"].items()}


def load_unsharded_component(folder: Path, part: str) -> State:
    """Load one component, such as the model, from a checkpoint as full, unsharded tensors. Local.

    The checkpoint must be verified. The result is what a single rank would load.

    Replicas that differ are averaged. Nothing else of the checkpoint is read.

    Raises:
        DataError: There is no such component, or the old ranks' tensors are inconsistent.
        NewerFormatError: A newer hpctrain wrote the checkpoint.
    """
    index = read_checkpoint_index(folder / STATE_FILE)
    if part not in index["parts"]:
        raise DataError(f"{folder / STATE_FILE}: has no part {part!r}: {', '.join(index['parts'])}")
    files = CheckpointReader(folder)
    state = _load_replicated_state(files, part, index["parts"][part], same_size=index["size"] == 1)
    for key, placed in _reshard_tensors(files, index["size"], 0, 1, part=part).items():
        state.tensors[key.split("/", 1)[1]] = placed
    for name, shape in state.counters.items():
        if name.startswith("shape."):  # a parameter that was sharded over the ranks
            key = f"param.{name.removeprefix('shape.')}"
            if f"{part}/{key}" not in files.tensor_metadata(0):
                continue  # a replicated DTensor or a buffer
            entry = files.tensor_metadata(0)[f"{part}/{key}"]
            lengths = [int(length) for length in str(shape).split()]
            pieces = FlatVectorLayout(0, 1, (StridedRange.contiguous(0, math.prod(lengths)),))
            target = Placed(torch.empty(0), "pieces", entry["resize"], pieces)
            full = _reshard_flat_vector(files, f"{part}/{key}", index["size"], 0, target, 1.0)
            assert full is not None
            full = full.to(getattr(torch, entry["dtype"]))
            state.tensors[key] = Placed(full.reshape(lengths))
    return _strip_wrappers(state)


def load_model_from_checkpoint(folder: Path) -> State:
    """Load a checkpoint's model weights for evaluation, using the EMA weights if present. Local.

    The several models of a custom training loop are returned as the state of their `nn.ModuleList`.
    `folder` and the errors are those of `load_unsharded_component`.
    """
    parts = read_checkpoint_index(folder / STATE_FILE)["parts"]
    models = [part for part in parts if part.startswith("model.")]
    if len(models) > 1:
        merged = State()
        for part in models:
            state, number = load_unsharded_component(folder, part), part.removeprefix("model.")
            for name, placed in state.tensors.items():
                kind, _, inner = name.partition(".")
                if kind != EXTRA:
                    merged.tensors[f"{kind}.{number}.{inner}"] = placed
        return merged
    state = load_unsharded_component(folder, models[0] if models else "model")
    if "average" in parts:
        state.tensors |= load_unsharded_component(folder, "average").tensors
    return state


def _strip_wrappers(state: State) -> State:
    """Remove wrapper prefixes, such as torch.compile's "_orig_mod.", from checkpointed names.

    Earlier releases saved the names with these prefixes.

    The keys inside a packed `state_dict()` stay, since `load_state_dict()` expects them.
    """
    packed = (CONTENT, EXTRA)
    counters = {
        strip_wrapper_prefixes(name): strip_wrapper_prefixes(v)
        if type(v) is str and name not in packed
        else v
        for name, v in state.counters.items()
    }
    tensors = {strip_wrapper_prefixes(name): placed for name, placed in state.tensors.items()}
    return State(tensors, counters)


def _load_replicated_state(
    files: CheckpointReader, part: str, content: dict[str, Any], same_size: bool
) -> State:
    """Load from a checkpoint the scalars and tensors of a component that all ranks share.

    Rank 0 wrote them once for all ranks.
    """
    state = State(counters=_decode_json_scalars(content))
    for name, entry in content["tensors"].items():
        if entry["placement"] == "replicated" and (same_size or entry["resize"] == "keep"):
            state.tensors[name] = files.load_with_placement(None, f"{part}/{name}", entry)
    return state


def _load_rank_tensors(
    files: CheckpointReader, rank: int, size: int, *, same_replicas: bool
) -> dict[str, Placed]:
    """Load this rank's non-replicated tensors from a checkpoint of the same world size.

    These are the tensors with placement "per_rank", "replica" or "shard".
    """
    tensors = {}
    for key, entry in files.tensor_metadata(rank).items():
        if entry["placement"] == "pieces" or (entry.get("owner") is not None and not same_replicas):
            continue
        tensors[key] = files.load_with_placement(entry.get("owner", rank), key, entry)
    if not same_replicas:
        tensors |= _reshard_tensors(files, size, rank, size, only="replica")
    return tensors


def _count_replicas(replicas: Mapping[str, Counter]) -> int:
    """Return the number of independently updated model copies (replicas); 1 by default.

    `replicas` holds the checkpoint counters that list the replica of each rank.
    """
    return len(set(str(replicas.get("of_rank", "0")).split()))


def _load_flat_vector_ranges(
    files: CheckpointReader,
    old_size: int,
    rank: int,
    initial: dict[str, State],
    share: float,
    *,
    regrouped: bool,
) -> dict[str, Placed]:
    """Load this rank's ranges of checkpointed flat vectors, such as error-feedback residuals.

    Each such vector (placement "pieces") is spread over a group of ranks. If the groups have
    changed, the saved vectors of the old groups that map to this rank's group are combined.

    `share` is the ratio of new to old model replicas. A replica's residual is a pending update of
    its own parameters, and these start from the mean of the old replicas, if the ranks were
    `regrouped` into other replicas.
    """
    result = {}
    for part, state in initial.items():
        for name, placed in state.tensors.items():
            if placed.pieces is not None:
                key = f"{part}/{name}"
                entry = files.tensor_metadata(rank).get(key, {}) if rank < old_size else {}
                if placed.resize == "keep" and parse_flat_vector_layout(entry) == placed.pieces:
                    result[key] = files.load_with_placement(rank, key, entry, placed.pieces)
                    continue
                tensor = _reshard_flat_vector(
                    files, key, old_size, rank, placed, share, regrouped=regrouped
                )
                if tensor is not None:
                    tensor = tensor.to(placed.tensor.dtype)
                    result[key] = Placed(tensor, "pieces", placed.resize, placed.pieces)
    return result


def _reshard_flat_vector(
    files: CheckpointReader,
    key: str,
    old_size: int,
    rank: int,
    target: Placed,
    share: float,
    *,
    regrouped: bool = False,
) -> torch.Tensor | None:
    """Reassemble a flat vector from the ranges that ranks saved, and return this rank's ranges.

    `target` specifies the ranges that this rank needs now. Returns None if the checkpoint has no
    such ranges under `key`.
    """
    pieces = target.pieces
    assert pieces is not None
    if target.resize != "sum":
        share = 1.0

    def layout_of(writer: int) -> FlatVectorLayout | None:
        return parse_flat_vector_layout(files.tensor_metadata(writer).get(key, {}))

    # Open other ranks' files only if necessary: 500 ranks would open 250,000.
    needs_others = share != 1.0 or (regrouped and target.resize == "mean")
    if not needs_others and rank < old_size and layout_of(rank) == pieces:
        return files.read_tensor(rank, key)
    old = [layout_of(writer) for writer in range(old_size)]
    if not any(old):
        return None
    first = next(writer for writer, layout in enumerate(old) if layout)
    entry = files.tensor_metadata(first)[key]
    n_groups = entry["pieces"]["parties"]
    resize = entry["resize"] if target.resize == "keep" else target.resize  # one replica is left
    if resize == "mean" and n_groups == pieces.parties and not regrouped:
        resize = "keep"
    start = min((span.start for span in pieces.spans), default=0)
    stop = max((span.stop for span in pieces.spans), default=0)
    total = torch.zeros(max(stop - start, 0), dtype=torch.float64, device="cpu")
    for writer, layout in enumerate(old):
        if layout is None or not layout.locate(slice(start, stop)):
            continue
        if resize == "sum" and layout.party % pieces.parties != pieces.party:
            continue
        if resize == "keep" and layout.party != pieces.party % n_groups:
            continue
        lengths = [span.count_below(span.stop) for span in layout.spans]
        for span, values in zip(
            layout.spans, files.read_tensor(writer, key).split(lengths), strict=True
        ):
            inside = slice(span.count_below(start), span.count_below(stop))
            total[_positions(span, start, stop)] += values[inside]
    total *= 1 / n_groups if resize == "mean" else share
    parts = [total[_positions(span, start, stop)] for span in pieces.spans]
    n_restored = len(parts) - pieces.spare
    parts[n_restored:] = map(torch.zeros_like, parts[n_restored:])
    return torch.cat([torch.empty(0, device="cpu"), *parts])


def _positions(span: StridedRange, start: int, stop: int) -> slice | torch.Tensor:
    """Return the indices of a range that lie in [start, stop), counted from `start`."""
    if span.block == span.stride:
        return slice(max(span.start - start, 0), max(span.stop - start, 0))
    return span.indices()[span.count_below(start) : span.count_below(stop)] - start


def parse_flat_vector_layout(entry: dict[str, Any]) -> FlatVectorLayout | None:
    """Return which ranges of a flat vector a checkpointed tensor holds, from its metadata.

    Returns None unless the tensor's placement is "pieces".
    """
    if entry.get("placement") != "pieces":
        return None
    layout = entry["pieces"]
    spans = tuple(StridedRange(**span) for span in layout["spans"])
    return FlatVectorLayout(layout["party"], layout["parties"], spans, layout["spare"])


def _reshard_tensors(
    files: CheckpointReader, old_size: int, rank: int, size: int, only: str = "", part: str = ""
) -> dict[str, Placed]:
    """Load this rank's non-replicated tensors from a checkpoint of a different world size.

    Each per-rank, replica or shard tensor is re-split, summed or averaged, as its `resize` field
    specifies.

    `only` restricts the result to one placement, and `part` to one component.
    """
    tables = [files.tensor_metadata(old) for old in range(old_size)]
    result = {}
    for key in dict.fromkeys(key for table in tables for key in table):
        entries = {old: table[key] for old, table in enumerate(tables) if key in table}
        entry = next(iter(entries.values()))
        if entry["resize"] == "reset" or entry["placement"] == "pieces":
            continue
        if (only and entry["placement"] != only) or (part and not key.startswith(f"{part}/")):
            continue
        if entry["placement"] == "shard":
            tensor = _resplit_shards(files, key, entries, rank, size)
        else:
            tensor = _sum_or_mean_saved_ranks(files, key, entries, len(tables), rank, size)
        result[key] = Placed(tensor, entry["placement"], entry["resize"], owner=entry.get("owner"))
    return result


def _resplit_shards(
    files: CheckpointReader, key: str, entries: dict[int, Any], rank: int, size: int
) -> torch.Tensor:
    """Read this rank's shard of a flat vector from a checkpoint of a different world size.

    It is concatenated from the saved shards that overlap it.
    """
    lengths = {old: int(entry["shape"][0]) for old, entry in entries.items()}
    start, end = shard_bounds(sum(lengths.values()), rank, size)
    pieces = []
    offset = 0
    for old, length in lengths.items():
        first, last = max(start - offset, 0), min(end - offset, length)
        if first < last:
            pieces.append(files.read_tensor(old, key)[first:last])
        offset += length
    if pieces:
        return torch.cat(pieces)
    dtype = next(iter(entries.values()))["dtype"]
    return torch.empty(0, dtype=getattr(torch, dtype))


def _sum_or_mean_saved_ranks(
    files: CheckpointReader, key: str, entries: dict[int, Any], old_size: int, rank: int, size: int
) -> torch.Tensor:
    """Combine the per-rank values of a checkpointed tensor for a new world size.

    The result is either the mean over all ranks that saved it, or the sum over those whose rank
    modulo the new world size is this rank.
    """
    entry = next(iter(entries.values()))
    shapes = {(tuple(other["shape"]), other["dtype"]) for other in entries.values()}
    mean = entry["resize"] == "mean"
    if len(shapes) > 1 or (mean and len(entries) < old_size):
        raise DataError(
            f"{files.folder}: {key} differs in shape between the {old_size} ranks that wrote it, "
            f"so it has no {entry['resize']}. Resume at {old_size} ranks"
        )
    dtype: torch.dtype = getattr(torch, entry["dtype"])
    total_dtype = torch.float64 if dtype.is_floating_point else dtype
    total_dtype = torch.complex128 if dtype.is_complex else total_dtype
    writers = [old for old, e in entries.items() if e.get("owner", old) == old]
    sources = [old for old in writers if mean or old % size == rank]
    if len(sources) == 1 and not mean:
        return files.read_tensor(sources[0], key)
    total = torch.zeros(entry["shape"], dtype=total_dtype, device="cpu")
    for old in sources:
        for block, values in iter_blocks(total.view(-1), files.read_tensor(old, key).view(-1)):
            block += values  # by blocks, since torch makes a float64 copy of the values
    for (block,) in iter_blocks(total.view(-1)) if mean else ():
        block.copy_(block / len(sources))
    return total.to(dtype)
