"""Recognizes the runs that began under training rules which have changed since.

Up to 0.11.0, a run kept the rules of its first release, and its counters said which those were.
A run that 0.11.0 has resumed thus still shows its age. Today's checkpoints lack these counters too,
and have the counter `training_rules` in their place.
"""

from __future__ import annotations

from collections.abc import Mapping

from hpctrain.state import Counter, State

TRAINING_RULES: dict[str, Counter] = {"training_rules": 1}
"""What every checkpoint adds to its component "random". Raise the number when a rule changes."""


def has_earlier_rules(parts: Mapping[str, State]) -> bool:
    """Return True if the run that wrote this checkpoint may have followed other rules."""
    if number := parts.get("random", State()).counters.get("training_rules"):
        return number != TRAINING_RULES["training_rules"]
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


def allow_adam_rule(parts: Mapping[str, State]) -> None:
    """Let top-k use the rule for Adam in a run that may be older than that rule, in place.

    Without the counter, top-k would take it that the run has had to do without the rule.
    """
    if not has_earlier_rules(parts):
        return
    for name, state in parts.items():
        is_topk = name.partition(".")[0] == "exchange" and "gives" in state.counters
        if is_topk:
            state.counters["rule"] = "adam"
