"""Old forms of the state of a model, an optimizer or a synchronization rule.

They can be recognized only with the live object, so it calls these functions as it loads its state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.state import Placed, State, strip_wrapper_prefixes
from hpctrain.torch_compat import CHECKPOINT_WRAPPER_CHILD


def read_params_and_buffers(module: nn.Module, state: State) -> dict[str, Placed]:
    """Return the parameters and buffers of a saved state, without DDP's "module." prefix.

    Release 0.2.0 kept that prefix if DDP was inside `torch.compile`.
    """
    stored = {n: t for n, t in state.tensors.items() if n.startswith(("param.", "buffer."))}
    if not hasattr(module, "module") and all(n.split(".")[1] == "module" for n in stored):
        return {name.replace(".module.", ".", 1): placed for name, placed in stored.items()}
    return stored


def list_unsaved_buffers(module: nn.Module) -> set[str]:
    """Return the buffers ("buffer.NAME") that a module's saved state may lack.

    Release 0.2.0 did not save those inside the wrapper of activation checkpointing.
    """
    wrapped = (name for name, _ in module.named_buffers() if f"{CHECKPOINT_WRAPPER_CHILD}." in name)
    return {f"buffer.{strip_wrapper_prefixes(name)}" for name in wrapped}


def check_imaginary_parts(name: str, live: Tensor, saved: Tensor) -> None:
    """Raise `ConfigError` if a complex tensor was saved without its imaginary parts."""
    if live.dtype == torch.complex64 and not saved.is_complex():
        raise ConfigError(
            f"{name} is complex in the model and real in the stored state. Up to release "
            "0.3.0, configured runs lost imaginary parts; such a run must be trained again"
        )


def read_update_counts(state: State) -> list[float]:
    """Return an optimizer's updates and samples. Release 0.1.0 saved rank 0's as counters."""
    if counts := state.tensors.get("counts"):
        return counts.tensor.tolist()
    return [float(state.counters.get(name) or 0) for name in ("steps", "samples")]


def add_rule_layout(state: State, layout: str, n_replicas: int) -> State:
    """Return a rule's state with its assignment of ranks to replicas, which 0.1.0 did not save.

    `layout` and `n_replicas` describe the rule's present group.
    """
    placements = {placed.placement for placed in state.tensors.values()}
    if n_replicas > 1 and placements == {"replicated"}:  # only a single replica saved it so
        layout = "0/0"
    return State(state.tensors, {"layout": layout, **state.counters})


def read_rule_shard(saved: Placed, length: int, where: slice) -> Tensor:
    """Return the shard `where` of a rule's vector. Up to 0.3.0, all `length` values were saved."""
    return saved.tensor[where] if saved.shape == (length,) else saved.tensor


def drop_ignored_buffers(state: State, parts: Sequence[tuple[int, bool]]) -> State:
    """Remove the buffers that DDP ignores from the payloads that a rule of 0.3.0 has saved.

    `parts` has the size of each part of such a payload, and whether to keep it.
    """
    sizes, kept = zip(*parts, strict=True)
    tensors = dict(state.tensors)
    for name, placed in state.tensors.items():
        if not all(kept) and placed.shape == (sum(sizes),):
            vector_N = torch.cat(list(compress(placed.tensor.split(sizes), kept)))
            tensors[name] = replace(placed, tensor=vector_N)
    return State(tensors, state.counters)
