"""Checks that several synchronization rules can be nested, innermost first.

An inner rule with a center (`qsparse`, or `average` with an outer optimizer) sends the parameter
change since its last round. It would mistake the changes of an outer rule for training progress,
so its center is reset after each outer round. That is only correct if the outer rule leaves all
replicas of an inner group with identical parameters.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from hpctrain.errors import ConfigError
from hpctrain.sync.config import Average, FedAware, Leader, Qsparse, RuleTable

if TYPE_CHECKING:
    from hpctrain.exchange.config import ExchangeConfig


def check_rule_order(rules: Sequence[RuleTable]) -> None:
    """Check that each inner rule with a center is followed only by suitable outer rules.

    Raises:
        ValueError: the rules cannot be nested in this order; the message says what is allowed.
    """
    for position, inner in enumerate(rules[:-1]):
        if not inner.counts_from_start:
            continue
        problem = (
            "the [[sync]] rules cannot run in this order: "
            f'the rule "{inner.kind}" uses the change since its round began'
        )
        if not isinstance(inner, Average | Qsparse):
            raise ValueError(
                f"{problem}, and would mistake the updates of later rules for its replicas' "
                "progress: put it last"
            )
        for outer in rules[position + 1 :]:
            if not _keeps_equal_replicas_equal(outer):
                raise ValueError(
                    f'{problem}, and the rule "{outer.kind}" after it would move its replicas '
                    'apart between rounds: put it last, or follow it by "average", "qsparse", '
                    '"fedaware", or "leader" without drip and asynchronous'
                )


def check_groups_nested(rules: Sequence[RuleTable], groups: Sequence[Sequence[int]]) -> None:
    """Check that no outer rule splits a group of an inner rule that has a center.

    Args:
        rules: The rules, innermost first.
        groups: For every rule, the group index of each rank.

    Raises:
        ConfigError: an outer rule's scope splits such a group.
    """
    for position, (inner, inner_groups) in enumerate(zip(rules, groups, strict=True)):
        later = zip(rules[position + 1 :], groups[position + 1 :], strict=True)
        if not inner.counts_from_start:
            continue
        for outer, outer_groups in later:
            # An inner group that is split appears in several of these pairs.
            pairs = set(zip(inner_groups, outer_groups, strict=True))
            if len(pairs) > len(set(inner_groups)):
                raise ConfigError(
                    f'the rule "{outer.kind}" with scope = "{outer.scope}" splits the groups of '
                    f'the rule "{inner.kind}" with scope = "{inner.scope}" before it. List the '
                    'narrowest scope first, or give the later rule scope = "world"'
                )


def scopes_in_use(methods: Iterable[ExchangeConfig | RuleTable]) -> set[str]:
    """Return the names of the groups of ranks within which these methods communicate."""
    scopes: set[str] = set()
    for method in methods:
        scopes.add(method.scope)
        if method.sums_inside_groups:
            scopes.add("group")
    return scopes


def _keeps_equal_replicas_equal(rule: RuleTable) -> bool:
    """Return True if the rule acts only in blocking rounds, and keeps equal replicas equal."""
    if isinstance(rule, Leader):
        return not (rule.drip or rule.asynchronous)
    return isinstance(rule, Average | FedAware | Qsparse)
