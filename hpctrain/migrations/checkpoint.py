"""Brings a checkpoint into today's form as it is read (`runs/checkpoint/restore.py`).

The forms that only a live object can recognize are in `components.py` and `scripts.py`.
"""

from __future__ import annotations

import json
from typing import Any

from hpctrain.migrations.training_rules import allow_adam_rule
from hpctrain.state import (
    CONTENT,
    EXTRA,
    JUDGES_SHARDS,
    SHARDS,
    Counter,
    Placed,
    State,
    strip_wrapper_prefixes,
)

CONTENT_TENSOR = "text"
"""Up to 0.2.0, a rank saved its packed `state_dict()` under this name, and saved no layout."""


def upgrade_checkpoint(parts: dict[str, State], version: int) -> dict[str, State]:
    """Bring the components of a checkpoint, with or without tensors, into today's form in place.

    `version` is that of its state.json.
    """
    _upgrade_clock(parts.get("clock", State()))
    _upgrade_loop_position(parts)
    allow_adam_rule(parts, version)
    return parts


def describe_sharded_exchanges(index: dict[str, Any]) -> None:
    """Add to a state.json what the exchange of a sharded model lacked up to 0.13.0, in place.

    That is the number of shards. Top-k also took each shard for a whole parameter, and such a run
    must continue to do so, because the layout of its residuals and bases follows from that.
    """
    for name, part in index["parts"].items():
        kind, _, number = name.partition(".")
        counters = part["counters"]
        if kind != "exchange" or not number or SHARDS in counters:
            continue
        tensors = index["parts"][f"model.{number}"]["tensors"].values()
        if pieces := next((entry["pieces"] for entry in tensors if entry.get("pieces")), None):
            counters[SHARDS] = index["size"] // pieces["parties"]
            if "gives" in counters:
                counters[JUDGES_SHARDS] = True


def _upgrade_clock(clock: State) -> None:
    """Release 0.1.0 did not sum the ranks' samples, so they are counted from here on."""
    if own := clock.tensors.pop("own", None):
        steps = own.tensor[:1]
        clock.tensors["own_steps"] = Placed(steps)
        clock.tensors["own_samples"] = Placed(steps.new_zeros(1))
        clock.counters["samples_before"] = clock.counters["samples"]


def _upgrade_loop_position(parts: dict[str, State]) -> None:
    """At first a script had a single loop, and its loaders did not count passes per iteration."""
    loop = parts.get("loop", State()).counters
    if "position" not in loop or "numbers" in loop:
        return
    done = loop.pop("position") or 0
    loop.update(numbers=str(done or ""), done=done)
    for part in parts.values():
        packed = str(part.counters.get(CONTENT))
        if packed.startswith('{"dict": [["passes", '):  # a loader
            entries = dict(json.loads(packed)["dict"])
            entries["done"] = 0 if done else entries["passes"]
            part.counters[CONTENT] = json.dumps({"dict": list(entries.items())})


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
