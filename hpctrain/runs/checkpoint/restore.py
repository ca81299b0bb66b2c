"""Loads component states from a verified checkpoint, resharding them if the world size changed."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import ConfigError, DataError
from hpctrain.migrations.checkpoint import (
    CONTENT_TENSOR,
    describe_sharded_exchanges,
    make_rank_layout,
    strip_wrappers,
    upgrade_checkpoint,
)
from hpctrain.runs.checkpoint.manifest import STATE_FILE
from hpctrain.runs.checkpoint.resharding import Resharder
from hpctrain.runs.checkpoint.shared_reads import SharedReads
from hpctrain.runs.checkpoint.snapshot import scalar_from_json
from hpctrain.runs.checkpoint.tensor_reader import (
    CheckpointReader,
    KeptBytes,
    LazyCheckpointTensor,
    dtype_of,
    read_checkpoint_index,
)
from hpctrain.runs.checkpoint.writers import digest
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.state import (
    EXTRA,
    FROM_RANK_0,
    LOCAL,
    LOCAL_LAYOUT,
    PER_RANK,
    Counter,
    FlatVectorLayout,
    Placed,
    State,
    StridedRange,
)
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class _SavedTensor:
    """A tensor that this rank takes from a checkpoint as it was saved."""

    key: str
    entry: dict[str, Any]
    writer: int | None
    """The rank whose file holds it, or None for the file of replicated tensors."""
    pieces: FlatVectorLayout | None = None

    @property
    def sharing_label(self) -> str:
        """A label that groups tensors needed by the same ranks, or "" for an unshared tensor."""
        placement = self.entry["placement"]
        is_shared = placement == "replicated" or "owner" in self.entry
        return f"{self.key.partition('/')[0]}/{placement}" if is_shared else ""


@warn_if_slow("reading the checkpoint")
def load_checkpoint_states(
    folder: Path,
    rank: int,
    size: int,
    initial: dict[str, State] | None = None,
    lazy: Collection[str] = (),
    comm: Communicator | None = None,
    kept: KeptBytes | None = None,
) -> dict[str, State]:
    """Load this rank's training state (model, optimizer and so on) from a checkpoint.

    With `comm` this is collective: each byte is read by one rank, and reaches the others through a
    broadcast or an all-reduce. Without it, this rank reads all that it needs.

    At the world size that wrote the checkpoint, every tensor is restored bitwise identical. At
    another one, each tensor follows its resize rule (`resharding.py`). Tensors are returned in new
    host memory that is not tied to the files.

    Args:
        folder: A verified checkpoint (`manifest.find_latest_checkpoint`).
        rank: This rank.
        size: The current world size.
        initial: The components' states before the resume. They give the pieces of flat vectors that
            this rank holds now and, in the counters of "replicas", which ranks form a replica.
        lazy: The components whose tensors are read only on use (`LazyCheckpointTensor`). With
            `comm`, all ranks must use them in the same order.
        comm: All ranks.
        kept: The tensors that the verification has read already.

    Raises:
        DataError: The old ranks' tensors are inconsistent. The message names the tensor.
        ConfigError: The checkpoint lacks a component of this run, has an unknown one, or holds
            state that is sharded over another number of ranks.
        NewerFormatError: A newer hpctrain wrote the checkpoint.
    """
    index = read_checkpoint_index(folder / STATE_FILE)
    initial = initial or {}
    parts = _read_counters(index)
    same_size = size == index["size"]
    if not same_size:
        _check_resizable(folder, parts, index["size"], size)
    _check_same_components(folder, parts, initial)
    old_replicas = parts.get("replicas", State()).counters
    new_replicas = initial.get("replicas", State()).counters
    files = CheckpointReader(folder, kept)
    shared = SharedReads(comm)
    ratio = _count_replicas(new_replicas) / _count_replicas(old_replicas)
    from_rank_0 = {part for part, state in initial.items() if FROM_RANK_0 in state.counters}
    resharder = Resharder(
        files, shared, index["size"], rank, size, ratio, new_replicas != old_replicas, from_rank_0
    )
    own = files.tensor_metadata(rank) if rank < index["size"] else {}
    saved = _replicated_tensors(index, same_size=same_size)
    if same_size:
        # Pieces are handled below, and so are the tensors of replicas that have been regrouped.
        skipped = ("pieces",) if new_replicas == old_replicas else ("pieces", "replica")
        for key, entry in own.items():
            if entry["placement"] not in skipped:
                saved[key] = _SavedTensor(key, entry, entry.get("owner", rank))
    targets = {}
    for part, state in initial.items():
        for name, placed in state.tensors.items():
            key = f"{part}/{name}"
            entry = own.get(key, {})
            if resharder.fits_as_saved(entry, placed):
                saved[key] = _SavedTensor(key, entry, entry.get("owner", rank), placed.pieces)
            elif placed.pieces is not None:
                targets[key] = placed
    layouts = _apply_rank_overrides(files, saved, parts)
    tensors = _load_as_saved(files, shared, saved, layouts, lazy)
    # Lazy reads are collective, so exclude components whose tensor names may differ by rank.
    uneven = shared.merge(dict.fromkeys(layouts))
    resharder = replace(resharder, lazy=set(lazy) - uneven.keys())
    if not same_size or new_replicas != old_replicas:
        tensors |= resharder.load_tensors(only="replica" if same_size else "")
    tensors |= resharder.load_flat_vectors(targets)
    for key, placed in tensors.items():
        part, name = key.split("/", 1)
        parts.setdefault(part, State()).tensors[name] = placed
    parts = {part: strip_wrappers(state) for part, state in parts.items()}
    return upgrade_checkpoint(parts, index["format"])


def _check_same_components(folder: Path, saved: Collection[str], now: Collection[str]) -> None:
    """Raise `ConfigError` if the saved components differ from `now`, unless `now` is empty."""
    if missing := sorted(set(now) - set(saved)):
        raise ConfigError(
            f"{folder}: holds no state of {', '.join(missing)}, which this run needs. Resume with "
            "the configuration and the hpctrain release that wrote the checkpoint, or start "
            "a new run"
        )
    if now and (unknown := sorted(set(saved) - set(now))):
        raise ConfigError(
            f"{folder}: holds a state of {', '.join(unknown)}, which this run does not have: "
            "continue with the configuration that it was written with, or with a newer hpctrain"
        )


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


def _replicated_tensors(index: dict[str, Any], *, same_size: bool) -> dict[str, _SavedTensor]:
    """Return the tensors that all ranks share, by key, from a checkpoint's state.json."""
    return {
        f"{part}/{name}": _SavedTensor(f"{part}/{name}", entry, entry.get("owner"))
        for part, content in index["parts"].items()
        for name, entry in content["tensors"].items()
        if entry["placement"] == "replicated" and (same_size or entry["resize"] == "keep")
    }


def _apply_rank_overrides(
    files: CheckpointReader, saved: dict[str, _SavedTensor], parts: Mapping[str, State]
) -> dict[str, str]:
    """Replace rank 0's tensors and counters with those that this rank saved itself, in place.

    `rank_consistency_check.py` describes how they are stored.

    Returns:
        The text of this rank's own layout, for the components in which it has one.
    """
    layouts = {}
    for part, state in parts.items():
        prefix = f"{part}/{LOCAL}."
        own = {k.removeprefix(prefix): saved.pop(k) for k in list(saved) if k.startswith(prefix)}
        layout = own.pop(LOCAL_LAYOUT.removeprefix(f"{LOCAL}."), None)
        stored = layout or own.pop(CONTENT_TENSOR, None)
        if stored:
            text = files.read(stored.writer, stored.key, stored.entry).numpy().tobytes().decode()
            content: Any = json.loads(text) if layout else make_rank_layout(text)
            state.counters = content["counters"]
            layouts[part] = text
            # Drop those of rank 0's tensors that this rank did not have.
            kept = {f"{part}/{name}" for name in content["tensors"]}
            for key in [k for k in saved if k.startswith(f"{part}/") and k not in kept]:
                if saved[key].entry["placement"] == "replicated":
                    del saved[key]
        saved |= {f"{part}/{name}": tensor for name, tensor in own.items()}
    return layouts


def _load_as_saved(
    files: CheckpointReader,
    shared: SharedReads,
    saved: Mapping[str, _SavedTensor],
    layouts: Mapping[str, str],
    lazy: Collection[str],
) -> dict[str, Placed]:
    """Load tensors unchanged. The ranks that need the same ones of a component read them once."""
    # Ranks share a read if they have the same layout, and need the same keys from the same files.
    wanted: dict[str, list[object]] = {}
    for key, tensor in saved.items():
        if label := tensor.sharing_label:
            if label not in wanted:
                part = key.partition("/")[0]
                wanted[label] = [layouts.get(part)]
            wanted[label].append((key, tensor.writer))
    sharers = shared.ranks_that_agree({label: digest(keys) for label, keys in wanted.items()})
    reads = {}
    for key, tensor in saved.items():
        entry = tensor.entry
        reads[key] = partial(files.read, tensor.writer, tensor.key, entry)
        if among := sharers.get(tensor.sharing_label):
            like = entry["shape"], dtype_of(entry)
            reads[key] = partial(shared.read_once, key, reads[key], like, among, tensor.writer or 0)
    # The keys are sorted, because all ranks must read their shared tensors in the same order.
    values = {key: reads[key]() for key in sorted(saved) if key.partition("/")[0] not in lazy}
    loaded: dict[str, Placed] = {}
    for key, tensor in saved.items():
        entry = tensor.entry
        if key in values:
            loaded[key] = Placed(values[key], entry["placement"], entry["resize"], tensor.pieces)
        else:
            loaded[key] = LazyCheckpointTensor(reads[key], entry, tensor.pieces)
    return loaded


def load_checkpoint_scalars(folder: Path) -> dict[str, State]:
    """Load a checkpoint's scalar values, such as the step count, without reading tensors. Local.

    The checkpoint must be verified. The result has one `State` per component.

    Raises:
        NewerFormatError: A newer hpctrain wrote the checkpoint.
    """
    index = read_checkpoint_index(folder / STATE_FILE)
    parts = _read_counters(index)
    return upgrade_checkpoint(parts, index["format"])


def read_state_version(folder: Path) -> int:
    """Return the format version of a verified checkpoint's state.json. Local."""
    return int(read_checkpoint_index(folder / STATE_FILE)["format"])


def _read_counters(index: dict[str, Any]) -> dict[str, State]:
    """Return the components of a checkpoint's state.json, without their tensors."""
    describe_sharded_exchanges(index)
    return {p: State(counters=_decode_json_scalars(c)) for p, c in index["parts"].items()}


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
        raise DataError(
            f"{folder / STATE_FILE}: has no part {part!r}; it has only {', '.join(index['parts'])}"
        )
    files = CheckpointReader(folder)
    prefix = f"{part}/"
    counters = _decode_json_scalars(index["parts"][part])
    saved = _replicated_tensors(index, same_size=index["size"] == 1)
    saved = {key: tensor for key, tensor in saved.items() if key.startswith(prefix)}
    resharder = Resharder(files, SharedReads(None), index["size"], rank=0, size=1)
    tensors = _load_as_saved(files, resharder.shared, saved, layouts={}, lazy=())
    tensors |= resharder.load_tensors(part=prefix)
    for name, shape in counters.items():
        key = f"{prefix}param.{name.removeprefix('shape.')}"
        # A parameter that was sharded over the ranks, and not a replicated DTensor or a buffer.
        if name.startswith("shape.") and key in files.tensor_metadata(0):
            lengths = [int(length) for length in str(shape).split()]
            whole_vector = StridedRange.contiguous(0, math.prod(lengths))
            pieces = FlatVectorLayout(party=0, parties=1, spans=(whole_vector,))
            target = Placed(torch.empty(0), "pieces", "keep", pieces)
            full = resharder.load_flat_vectors({key: target})[key].tensor
            tensors[key] = Placed(full.reshape(lengths))
    state = State({key.removeprefix(prefix): placed for key, placed in tensors.items()}, counters)
    return strip_wrappers(state)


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
            state = load_unsharded_component(folder, part)
            number = part.removeprefix("model.")
            for name, placed in state.tensors.items():
                kind, _, inner = name.partition(".")
                if kind != EXTRA:
                    merged.tensors[f"{kind}.{number}.{inner}"] = placed
        return merged
    state = load_unsharded_component(folder, models[0] if models else "model")
    if "average" in parts:
        state.tensors |= load_unsharded_component(folder, "average").tensors
    return state


def _count_replicas(replicas: Mapping[str, Counter]) -> int:
    """Return the number of independently updated model copies (replicas); 1 by default.

    `replicas` holds the checkpoint counters that list the replica of each rank.
    """
    return len(set(str(replicas.get("of_rank", "0")).split()))
