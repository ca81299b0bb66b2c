"""Recognizes the runs that began under training rules which have changed since.

Up to 0.11.0, a run kept the rules of its first release, and its counters said which those were.
A run that 0.11.0 has resumed thus still shows its age. Later checkpoints lack these counters, and
the version of their state.json tells the rules.
"""

from __future__ import annotations

from collections.abc import Mapping

from hpctrain.state import Counter, State

_LAST_VERSION_WITH_COUNTERS = 5
_FIRST_VERSION_OF_RULES = 6
"""When a training rule changes, raise `manifest.STATE_VERSION`, and this number to that one."""


def has_earlier_rules(parts: Mapping[str, State], version: int) -> bool:
    """Return True if a checkpoint with this version of state.json may follow other rules."""
    if version > _LAST_VERSION_WITH_COUNTERS:
        return version < _FIRST_VERSION_OF_RULES
    if "loop" not in parts:
        # A configured run has this counter only if it began with 0.11.0.
        return "order" in parts and "takes_single_samples" not in parts["order"].counters
    if "random.marks" not in parts:  # a script of 0.7.0 or earlier
        return True
    return any(_method_has_earlier_rule(name, state.counters) for name, state in parts.items())


def _method_has_earlier_rule(name: str, counters: Mapping[str, Counter]) -> bool:
    """Return True if one component of a script's checkpoint shows an earlier rule."""
    if name.startswith("exchange."):
        # Version 3 came with 0.7.0, after the changes to clipping, rounding and top-k's routes.
        has_earlier_buckets = counters.get("bucket_version") != 3
        # Up to 0.9.0, the rule for Adam missed some lookup tables, or all of them.
        misses_tables = counters.get("rule") == "adam" and not counters.get("finds_rare_inputs")
        return has_earlier_buckets or misses_tables
    if name.startswith("rounds."):
        # Up to 0.3.0, rounds counted only the given optimizers, and summed over no FSDP shards.
        return not counters.get("all_optimizers")
    if name.startswith("measurement.") and counters.get("policy.kind") == "diversity":
        # Up to 0.9.0, the batch followed every estimate upward at once, and never down.
        return not counters.get("policy.policy.limits_growth")
    return False


def describe_gained_router_loss(counters: Mapping[str, Counter]) -> list[str]:
    """Return the notice for a run that adds a router's loss, if its checkpoint did not.

    Up to 0.12.0, pairs of inputs and targets lacked that loss. The version of state.json has not
    risen for it, because all other runs have kept their rules.
    """
    if counters.get("router_loss"):
        return []
    return [
        "this run began without the load-balancing loss of the model's routers, and continues "
        "under today's training rules, which add it"
    ]


def allow_adam_rule(parts: Mapping[str, State], version: int) -> None:
    """Let top-k use the rule for Adam in a run that may be older than that rule, in place.

    Without the counter, top-k would take it that the run has had to do without the rule.
    """
    if version > _LAST_VERSION_WITH_COUNTERS or not has_earlier_rules(parts, version):
        return
    for name, state in parts.items():
        is_topk = name.partition(".")[0] == "exchange" and "gives" in state.counters
        if is_topk:
            state.counters["rule"] = "adam"
