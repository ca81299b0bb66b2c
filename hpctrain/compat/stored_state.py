"""Translates the state in checkpoints of earlier releases into its current form.

`upgrade_checkpoint` does so when a checkpoint is read. A form that can be recognized only with the
live model or optimizer has its own function, which that component calls when it loads its state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import Any

import torch
from torch import nn

from hpctrain.state import CONTENT, EXTRA, Counter, Placed, State, strip_wrapper_prefixes

CONTENT_TENSOR = "text"
"""Up to 0.2.0, a rank saved its packed `state_dict()` under this name, and saved no layout."""


def upgrade_checkpoint(parts: dict[str, State]) -> dict[str, State]:
    """Bring the clock and a script's loop position into their current form, in place."""
    clock = parts.get("clock", State())
    if own := clock.tensors.pop("own", None):  # Release 0.1.0 did not sum the ranks' samples.
        steps = own.tensor[:1]
        clock.tensors["own_steps"] = Placed(steps)
        clock.tensors["own_samples"] = Placed(torch.zeros_like(steps))
        clock.counters["samples_before"] = clock.counters["samples"]
    loop = parts.get("loop", State()).counters
    if "position" in loop and "numbers" not in loop:  # At first, a script had a single loop.
        done = loop.pop("position") or 0
        loop.update(numbers=str(done or ""), done=done, infers_passes=True)
    return parts


def make_rank_layout(content: str) -> dict[str, Any]:
    """Return the layout of a rank that has saved only `CONTENT_TENSOR`."""
    return {"counters": {CONTENT: content}, "tensors": []}


def strip_wrappers(state: State) -> State:
    """Remove wrapper prefixes, such as torch.compile's "_orig_mod.", from checkpointed names.

    Earlier releases saved the names with these prefixes.

    The keys inside a packed `state_dict()` stay, since `load_state_dict()` expects them.
    """
    packed = (CONTENT, EXTRA)
    counters: dict[str, Counter] = {}
    for name, value in state.counters.items():
        if type(value) is str and name not in packed:
            counters[strip_wrapper_prefixes(name)] = strip_wrapper_prefixes(value)
        else:
            counters[strip_wrapper_prefixes(name)] = value
    tensors = {strip_wrapper_prefixes(name): placed for name, placed in state.tensors.items()}
    return State(tensors, counters)


def read_params_and_buffers(module: nn.Module, state: State) -> dict[str, Placed]:
    """Return the parameters and buffers of a saved state, without DDP's "module." prefix.

    Release 0.2.0 kept that prefix if DDP was inside `torch.compile`.
    """
    stored = {n: t for n, t in state.tensors.items() if n.startswith(("param.", "buffer."))}
    if not hasattr(module, "module") and all(n.split(".")[1] == "module" for n in stored):
        return {name.replace(".module.", ".", 1): placed for name, placed in stored.items()}
    return stored


def read_update_counts(state: State) -> list[float]:
    """Return an optimizer's updates and samples. Release 0.1.0 saved rank 0's as counters."""
    if counts := state.tensors.get("counts"):
        return counts.tensor.tolist()
    return [float(state.counters.get(name) or 0) for name in ("steps", "samples")]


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
