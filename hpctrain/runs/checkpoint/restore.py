"""From a verified checkpoint back to states, at the same or at another number of ranks."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import ConfigError, DataError
from hpctrain.runs.checkpoint.manifest import STATE
from hpctrain.runs.checkpoint.snapshot import decode
from hpctrain.runs.checkpoint.tensor_reader import Files, read_json
from hpctrain.runs.io_timeout import told
from hpctrain.state import (
    CONTENT,
    EXTRA,
    OWN,
    OWN_LAYOUT,
    PER_RANK,
    Counter,
    Pieces,
    Placed,
    Span,
    State,
    plain_name,
    shard_bounds,
)


@told("reading the checkpoint")
def load(
    folder: Path,
    rank: int,
    size: int,
    own: dict[str, State] | None = None,
    lazy: Collection[str] = (),
) -> dict[str, State]:
    """The states of all parts for `rank` of `size` ranks. Local: every rank reads for itself.

    `own` are the parts as they start afresh: which pieces of flat vectors this rank has now, and in
    the counters of "replicas" which ranks hold equal parameters.

    `folder` is a checkpoint that rank 0 has verified (`manifest.latest`). At the number of ranks
    that wrote it every tensor comes back bitwise equal; at another number, by its resize rule
    (hpctrain/state.py). Sums and means over old ranks are taken in rank order, floats in float64
    and rounded once. Tensors are fresh host memory, in no way tied to the files. Those of the parts
    in `lazy` are read only when they are used (`files.Stored`).

    Raises:
        DataError: the old ranks' tensors do not fit together; names the tensor.
        ConfigError: it holds less than this hpctrain needs, or more than it knows, or state that is
            sharded over another number of ranks.
        NewerFormat: a newer hpctrain wrote it.
    """
    state, files = read_json(folder / STATE), Files(folder, lazy)
    same = size == state["size"]
    parts = {part: _replicated(files, part, c, same) for part, c in state["parts"].items()}
    if not same:
        _require_resizable(folder, parts, state["size"], size)
    own = own or {}
    if missing := sorted(own.keys() - parts.keys()):
        raise ConfigError(
            f"{folder}: holds no state of {', '.join(missing)}: the run had none then, or an "
            "earlier hpctrain wrote it. Continue with what it was written with, or start "
            "a new run"
        )
    if own and (unknown := sorted(parts.keys() - own.keys())):
        raise ConfigError(
            f"{folder}: holds a state of {', '.join(unknown)}, which this run does not have: "
            "continue with the configuration that it was written with, or with a newer hpctrain"
        )
    before, now = (held.get("replicas", State()).counters for held in (parts, own))
    if size != state["size"]:
        found = _resized(files, state["size"], rank, size)
    else:
        found = _same_size(files, rank, size, same_replicas=now == before)
    found |= _repieced(files, state["size"], rank, own, _count(now) / _count(before))
    for key, placed in found.items():
        part, name = key.split("/", 1)
        parts.setdefault(part, State()).tensors[name] = placed
    return {part: _with_plain_names(_with_own(state)) for part, state in parts.items()}


def _require_resizable(folder: Path, parts: Mapping[str, State], before: int, now: int) -> None:
    for part, state in parts.items():
        if name := state.counters.get(PER_RANK):
            raise ConfigError(
                f"{folder}: {before} ranks wrote it and {now} have started, but each rank has its "
                f"own state in {part} (tensor {name} differs), as with FSDP1, experts, ZeRO or an "
                f"optimizer that divides its work. hpctrain cannot redistribute such state: resume "
                f"with {before} ranks"
            )


def _with_own(state: State) -> State:
    """Put what this rank had other than rank 0 in its place; see `comparison.py`."""
    own, counters = state.below(OWN).tensors, state.counters
    tensors = {n: placed for n, placed in state.tensors.items() if not n.startswith(f"{OWN}.")}
    names: Collection[str] = tensors
    if layout := own.pop(OWN_LAYOUT.removeprefix(f"{OWN}."), None):
        content = json.loads(layout.tensor.numpy().tobytes())
        counters, names = content["counters"], set(content["tensors"])
    elif text := own.pop("text", None):  # as releases up to 0.2.0 wrote it
        counters, names = {CONTENT: text.tensor.numpy().tobytes().decode()}, ()
    kept = {n: one for n, one in tensors.items() if n in names or one.placement != "replicated"}
    return State(kept | own, counters)


def load_counters(folder: Path) -> dict[str, State]:
    """The counters alone, by part. Local; `folder` as for `load`.

    Raises:
        NewerFormat: a newer hpctrain wrote it.
    """
    parts = read_json(folder / STATE)["parts"]
    decoded = {part: {n: decode(v) for n, v in c["counters"].items()} for part, c in parts.items()}
    return {part: State(counters=counters) for part, counters in decoded.items()}


def load_part(folder: Path, part: str) -> State:
    """One part alone, as a single rank would take it: the mean where replicas differ. Local.

    `folder` as for `load`. Nothing else of the checkpoint is read.

    Raises:
        DataError: it has no such part, or the old ranks' tensors do not fit together.
        NewerFormat: a newer hpctrain wrote it.
    """
    written = read_json(folder / STATE)
    if part not in written["parts"]:
        raise DataError(f"{folder / STATE}: has no part {part!r}: {', '.join(written['parts'])}")
    files = Files(folder)
    state = _replicated(files, part, written["parts"][part], same_size=written["size"] == 1)
    for key, placed in _resized(files, written["size"], 0, 1, part=part).items():
        state.tensors[key.split("/", 1)[1]] = placed
    for name, shape in state.counters.items():
        if name.startswith("shape."):  # a parameter that lay over the ranks
            key = f"param.{name.removeprefix('shape.')}"
            if f"{part}/{key}" not in files.table(0):
                continue  # a replicated DTensor or a buffer
            entry = files.table(0)[f"{part}/{key}"]
            lengths = [int(length) for length in str(shape).split()]
            pieces = Pieces(0, 1, (Span.whole(0, math.prod(lengths)),))
            own = Placed(torch.empty(0), "pieces", entry["resize"], pieces)
            whole = _assembled(files, f"{part}/{key}", written["size"], 0, own, 1.0)
            assert whole is not None
            whole = whole.to(getattr(torch, entry["dtype"]))
            state.tensors[key] = Placed(whole.reshape(lengths))
    return _with_plain_names(state)


def load_model(folder: Path) -> State:
    """The model as the run measured it: with averaged weights, if it had them. Local.

    Of a loop of one's own with several models it is their `nn.ModuleList`. `folder` and errors as
    for `load_part`.
    """
    parts = read_json(folder / STATE)["parts"]
    own = [part for part in parts if part.startswith("model.")]
    if len(own) > 1:
        whole = State()
        for part in own:
            state, number = load_part(folder, part), part.removeprefix("model.")
            for name, placed in state.tensors.items():
                kind, _, inner = name.partition(".")
                if kind != EXTRA:
                    whole.tensors[f"{kind}.{number}.{inner}"] = placed
        return whole
    state = load_part(folder, own[0] if own else "model")
    if "average" in parts:
        state.tensors |= load_part(folder, "average").tensors
    return state


def _with_plain_names(state: State) -> State:
    """Earlier releases kept the names that wrappers such as torch.compile give to tensors.

    The keys inside a packed `state_dict()` stay, since `load_state_dict()` expects them.
    """
    packed = (CONTENT, EXTRA)
    counters = {
        plain_name(name): plain_name(value) if type(value) is str and name not in packed else value
        for name, value in state.counters.items()
    }
    return State({plain_name(name): placed for name, placed in state.tensors.items()}, counters)


def _replicated(files: Files, part: str, content: dict[str, Any], same_size: bool) -> State:
    """What rank 0 wrote of a part: its counters, and the tensors equal on all ranks."""
    state = State(counters={name: decode(v) for name, v in content["counters"].items()})
    for name, entry in content["tensors"].items():
        if entry["placement"] == "replicated" and (same_size or entry["resize"] == "keep"):
            state.tensors[name] = files.placed(None, f"{part}/{name}", entry)
    return state


def _same_size(files: Files, rank: int, size: int, *, same_replicas: bool) -> dict[str, Placed]:
    found = {}
    for key, entry in files.table(rank).items():
        if entry["placement"] == "pieces" or (entry.get("owner") is not None and not same_replicas):
            continue
        found[key] = files.placed(entry.get("owner", rank), key, entry)
    if not same_replicas:
        found |= _resized(files, size, rank, size, only="replica")
    return found


def _count(replicas: Mapping[str, Counter]) -> int:
    """How many replicas there are, by the counters of "replicas"; 1 where there are none."""
    return len(set(str(replicas.get("of_rank", "0")).split()))


def _repieced(
    files: Files, old_size: int, rank: int, own: dict[str, State], share: float
) -> dict[str, Placed]:
    """The pieces this rank has now, of the sum of the old parties that come to its party.

    `share` are new replicas over old ones: what waits in a replica is an update of its own
    parameters, and these start at the old replicas' mean.
    """
    result = {}
    for part, state in own.items():
        for name, placed in state.tensors.items():
            if placed.pieces is not None:
                key = f"{part}/{name}"
                entry = files.table(rank).get(key, {}) if rank < old_size else {}
                if placed.resize == "keep" and pieces_of(entry) == placed.pieces:
                    result[key] = files.placed(rank, key, entry, placed.pieces)
                    continue
                tensor = _assembled(files, key, old_size, rank, placed, share)
                if tensor is not None:
                    tensor = tensor.to(placed.tensor.dtype)
                    result[key] = Placed(tensor, "pieces", placed.resize, placed.pieces)
    return result


def _assembled(
    files: Files,
    key: str,
    old_size: int,
    rank: int,
    own: Placed,
    share: float,
) -> torch.Tensor | None:
    pieces = own.pieces
    assert pieces is not None
    if own.resize != "sum":
        share = 1.0
    # Other ranks' files only where they are needed: 500 ranks would open 250,000.
    if share == 1.0 and rank < old_size and pieces_of(files.table(rank).get(key, {})) == pieces:
        return files.read(rank, key)
    old = [pieces_of(files.table(writer).get(key, {})) for writer in range(old_size)]
    if not any(old):
        return None
    length = max(
        (span.stop for held in (*old, pieces) if held is not None for span in held.spans),
        default=0,
    )
    total = torch.zeros(length, dtype=torch.float64, device="cpu")
    parties = next(held.parties for held in old if held)
    for writer, held in enumerate(old):
        if held is None:
            continue
        if own.resize == "sum" and held.party % pieces.parties != pieces.party:
            continue
        if own.resize == "keep" and held.party != pieces.party % parties:
            continue
        values = files.read(writer, key)
        at = 0
        for span in held.spans:
            where = span.indices()
            total[where] += values[at : at + len(where)]
            at += len(where)
    total *= 1 / parties if own.resize == "mean" else share
    kept = len(pieces.spans) - pieces.spare
    parts = [total[span.indices()] for span in pieces.spans[:kept]]
    parts += [torch.zeros(len(span.indices()), device="cpu") for span in pieces.spans[kept:]]
    return torch.cat([torch.empty(0, device="cpu"), *parts])


def pieces_of(entry: dict[str, Any]) -> Pieces | None:
    """The pieces that a checkpoint's table tells of a tensor; None for one placed otherwise."""
    if entry.get("placement") != "pieces":
        return None
    held = entry["pieces"]
    spans = tuple(Span(**span) for span in held["spans"])
    return Pieces(held["party"], held["parties"], spans, held["spare"])


def _resized(
    files: Files,
    old_size: int,
    rank: int,
    size: int,
    only: str | None = None,
    part: str | None = None,
) -> dict[str, Placed]:
    tables = [files.table(old) for old in range(old_size)]
    keys = dict.fromkeys(key for table in tables for key in table)
    result = {}
    for key in keys:
        entries = {old: table[key] for old, table in enumerate(tables) if key in table}
        entry = next(iter(entries.values()))
        if entry["resize"] == "reset" or entry["placement"] == "pieces":
            continue
        if only is not None and entry["placement"] != only:
            continue
        if part is not None and not key.startswith(f"{part}/"):
            continue
        if entry["placement"] == "shard":
            tensor = _recut(files, key, entries, rank, size)
        else:
            tensor = _combined(files, key, entries, len(tables), rank, size)
        result[key] = Placed(tensor, entry["placement"], entry["resize"], owner=entry.get("owner"))
    return result


def _recut(files: Files, key: str, entries: dict[int, Any], rank: int, size: int) -> torch.Tensor:
    lengths = {old: int(entry["shape"][0]) for old, entry in entries.items()}
    start, end = shard_bounds(sum(lengths.values()), rank, size)
    pieces = []
    offset = 0
    for old, length in lengths.items():
        first, last = max(start - offset, 0), min(end - offset, length)
        if first < last:
            pieces.append(files.read(old, key)[first:last])
        offset += length
    if pieces:
        return torch.cat(pieces)
    dtype = next(iter(entries.values()))["dtype"]
    return torch.empty(0, dtype=getattr(torch, dtype))


def _combined(
    files: Files, key: str, entries: dict[int, Any], old_size: int, rank: int, size: int
) -> torch.Tensor:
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
    sources = [
        old
        for old, held in entries.items()
        if held.get("owner", old) == old and (mean or old % size == rank)
    ]
    if len(sources) == 1 and not mean:
        return files.read(sources[0], key)
    total = torch.zeros(entry["shape"], dtype=total_dtype, device="cpu")
    for old in sources:
        total += files.read(old, key)
    return (total / len(sources) if mean else total).to(dtype)
