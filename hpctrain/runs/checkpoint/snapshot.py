"""Copies one rank's part of a checkpoint to host memory, and writes that snapshot to files."""

from __future__ import annotations

import json
import math
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

from hpctrain.params.vector_ops import empty_vector
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.checkpoint.manifest import REPLICATED_FILE, STATE_FILE, STATE_VERSION, VERSION
from hpctrain.runs.checkpoint.tensor_writer import write_safetensors
from hpctrain.state import Counter, Placed, State
from hpctrain.transport.pinned_memory import lasting_host_buffer

_SUMMABLE = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int32, torch.int64)


@dataclass(frozen=True)
class TensorMetadata:
    """One tensor's metadata in a checkpoint's JSON index. `shape` is that on the writing rank.

    The field names are keys in checkpoint files.
    """

    placement: str
    resize: str
    dtype: str
    shape: list[int]
    pieces: dict[str, Any] | None = None
    """The tensor's `FlatVectorLayout` as a JSON dictionary."""
    owner: int | None = None
    """The rank whose file holds a tensor that several ranks share."""


@dataclass(frozen=True)
class CheckpointSnapshot:
    """The tensors and counters that one rank writes to a checkpoint, copied to host memory.

    Nothing in it aliases memory that training uses.
    """

    step: int
    rank: int
    size: int
    replicated: dict[str, torch.Tensor]
    """The replicated tensors by "part/name". Only rank 0 has any, and none with an owner."""
    local: dict[str, torch.Tensor]
    """This rank's per_rank, shard and pieces tensors, and the shared tensors that it owns."""
    entries: dict[str, TensorMetadata]
    counters: dict[str, dict[str, Counter]]

    @property
    def nbytes(self) -> int:
        """The total size in bytes of the tensors that this rank writes to the checkpoint."""
        tensors = [*self.replicated.values(), *self.local.values()]
        return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


class CheckpointHostBuffers:
    """Reusable host buffers into which a rank copies its tensors for asynchronous checkpointing.

    This costs the rank one copy of the tensors that it writes, while it trains. Allocating for
    every checkpoint would make the stall many times longer (160 MB on CPU: 0.43 s against 0.008 s,
    mostly spent by the system clearing pages) and rule out pinned copies on CUDA.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self._buffers: dict[str, torch.Tensor] = {}

    def take_snapshot(self, step: int, parts: dict[str, State]) -> CheckpointSnapshot:
        """Copy this rank's checkpoint data to host memory, to be written in the background.

        The buffers of the previous snapshot are overwritten.

        Args:
            step: The step after which the state was taken.
            parts: The states by component name.

        Raises:
            ValueError: A name, placement, resize rule or counter cannot be stored.
        """
        snapshot = CheckpointSnapshot(
            step, self.rank, self.size, replicated={}, local={}, entries={}, counters={}
        )
        gpus = self._copy_states_to_host(snapshot, parts)
        saved = snapshot.replicated | snapshot.local
        self._buffers = {key: buffer for key, buffer in self._buffers.items() if key in saved}
        for gpu in gpus:
            torch.cuda.synchronize(gpu)
        return snapshot

    def _copy_states_to_host(
        self, snapshot: CheckpointSnapshot, parts: dict[str, State]
    ) -> set[torch.device]:
        """Copy the components' tensors and scalars into the host-memory snapshot of a checkpoint.

        GPU copies are non-blocking, so the GPUs that the caller must synchronize are returned.
        """
        gpus = set()
        for part, state in parts.items():
            if "/" in part:
                raise ValueError(f'"{part}": the name of a part must not contain "/"')
            snapshot.counters[part] = dict(state.counters)
            for name, placed in state.tensors.items():
                key = f"{part}/{name}"
                check_tensor_reshardable(key, placed)
                tensor = placed.tensor
                is_replicated = placed.placement == "replicated"
                # Rank 0 lists every replicated tensor, even if another rank writes it.
                if is_replicated and self.rank not in (0, placed.owner):
                    continue
                dtype = str(tensor.dtype).removeprefix("torch.")
                pieces = None if placed.pieces is None else asdict(placed.pieces)
                snapshot.entries[key] = TensorMetadata(
                    placed.placement, placed.resize, dtype, list(tensor.shape), pieces, placed.owner
                )
                if placed.owner in (None, self.rank):
                    in_replicated_file = is_replicated and placed.owner is None
                    copies = snapshot.replicated if in_replicated_file else snapshot.local
                    copies[key] = self._copy_to_host(key, placed)
                    if tensor.is_cuda:
                        gpus.add(tensor.device)
        return gpus

    def _copy_to_host(self, key: str, placed: Placed) -> torch.Tensor:
        tensor = placed.tensor
        if placed.is_copy and tensor.is_cpu:
            return tensor
        buffer = self._buffers.get(key)
        if buffer is None or buffer.shape != tensor.shape or buffer.dtype != tensor.dtype:
            buffer = self._buffers[key] = _allocate_host_buffer(tensor)
        return buffer.copy_(tensor.detach(), non_blocking=tensor.is_cuda)


def _allocate_host_buffer(tensor: torch.Tensor) -> torch.Tensor:
    """Return contiguous host memory for a copy of `tensor`, pinned if that is on a GPU."""
    if tensor.is_cpu and tensor.is_floating_point():
        return empty_vector(tensor.numel(), tensor.dtype, tensor.device).view(tensor.shape)
    # Pinning memory opens a context on the current GPU, which the script may not have set.
    with torch.cuda.device(tensor.device) if tensor.is_cuda else nullcontext():
        return lasting_host_buffer(tensor.shape, tensor.dtype, tensor.device)


def check_tensor_reshardable(key: str, placed: Placed) -> None:
    """Check that a checkpoint tensor could be restored at another world size as declared.

    For example, a shard must be 1-D, and a tensor to be summed over ranks needs a suitable dtype.

    Raises:
        ValueError: The message names the tensor and what is allowed.
    """
    tensor = placed.tensor
    if placed.placement in ("replicated", "shard") and placed.resize not in ("keep", "reset"):
        raise ValueError(
            f"{key}: the resize rule of a {placed.placement} tensor takes keep or reset; "
            f"got {placed.resize}"
        )
    if placed.placement == "shard" and tensor.dim() != 1:
        raise ValueError(f"{key}: a shard is a 1-D piece of a flat vector; got {tensor.dim()}-D")
    if placed.resize == "sum" and tensor.dtype not in _SUMMABLE:
        raise ValueError(
            f'{key}: has resize="sum", but a sum needs a float or a 32/64-bit int; '
            f"got {tensor.dtype}"
        )
    is_scalar = tensor.dim() == 0  # such as a count of steps
    has_mean = tensor.is_floating_point() or tensor.is_complex() or is_scalar
    if placed.resize == "mean" and not has_mean:
        raise ValueError(
            f'{key}: has resize="mean", but a mean needs floating-point numbers or a scalar; '
            f"got {tensor.dtype}"
        )


def write_snapshot(snapshot: CheckpointSnapshot, folder: Path) -> None:
    """Write and fsync this rank's checkpoint files in the temporary `folder`.

    `rank-XXXXX.json` is written last, and holds the sizes and hashes of the other files.

    Raises:
        OSError: The disk is full or the folder is not writable.
    """
    folder.mkdir(parents=True, exist_ok=True)
    stem = manifest.rank_file_stem(snapshot.rank)
    files = {}
    if snapshot.rank == 0:
        write_atomic(folder / STATE_FILE, _encode_state_json(snapshot))
        files[STATE_FILE] = manifest.hash_file(folder / STATE_FILE)
    if snapshot.replicated:
        files[REPLICATED_FILE] = write_safetensors(folder / REPLICATED_FILE, snapshot.replicated)
    if snapshot.local:
        name = f"{stem}.safetensors"
        files[name] = write_safetensors(folder / name, snapshot.local)
    entries = {
        key: _tensor_metadata_to_dict(entry)
        for key, entry in snapshot.entries.items()
        if entry.placement != "replicated"
    }
    header = {"format": VERSION, "rank": snapshot.rank, "step": snapshot.step}
    content = {**header, "files": files, "tensors": entries}
    write_atomic(folder / f"{stem}.json", json.dumps(content, indent=1).encode())


def _encode_state_json(snapshot: CheckpointSnapshot) -> bytes:
    """Serialize a checkpoint's state.json: step, world size, scalars and tensor metadata."""
    parts: dict[str, Any] = {}
    for part, counters in snapshot.counters.items():
        encoded = {name: scalar_to_json(f"{part}/{name}", v) for name, v in counters.items()}
        parts[part] = {"counters": encoded, "tensors": {}}
    for key, entry in snapshot.entries.items():
        part, name = key.split("/", 1)
        parts[part]["tensors"][name] = _tensor_metadata_to_dict(entry)
    content = {
        "format": STATE_VERSION,
        "step": snapshot.step,
        "size": snapshot.size,
        "parts": parts,
    }
    return json.dumps(content, indent=1, allow_nan=False).encode()


def _tensor_metadata_to_dict(entry: TensorMetadata) -> dict[str, Any]:
    return {name: value for name, value in asdict(entry).items() if value is not None}


def scalar_to_json(key: str, value: Counter) -> Any:
    """Convert a checkpoint scalar to a JSON value that preserves its type, inf and NaN.

    Raises:
        ValueError: The value is not an int, float, str, bool or None.
    """
    if type(value) not in (int, float, str, bool, type(None)):
        allowed = "a checkpoint can store only int, float, str, bool and None"
        raise ValueError(f"counter {key}: got a {type(value).__name__}, but {allowed}")
    if isinstance(value, float) and not math.isfinite(value):
        return {"float": str(value)}
    return value


def scalar_from_json(value: Any) -> Counter:
    """Convert a checkpoint scalar from JSON back to Python, restoring inf and NaN."""
    return float(value["float"]) if isinstance(value, dict) else value
