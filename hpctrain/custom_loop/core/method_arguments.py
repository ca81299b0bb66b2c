"""Checks the arguments with which a script chooses methods: `exchange`, `sync`, `batch` and others.

`track` saves every other keyword argument in checkpoints. A script may use these names for its own
objects too, so a value that can be saved is treated as such an object.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import TypeAdapter

from hpctrain.batch import BatchConfig
from hpctrain.config_base import Table, TopologyConfig
from hpctrain.errors import HpctrainError, UsageError, warn_user
from hpctrain.exchange.config import ExchangeConfig, ExchangeSettings, TopkSettings
from hpctrain.sync import RuleTable, SyncConfig
from hpctrain.sync.config import expand_preset
from hpctrain.sync.rule_order import check_rule_order, scopes_in_use
from hpctrain.transport.network_hierarchy import check_rank_groups_config

RankGroups = str | list[list[int]]
"""The groups that scope "group" refers to, as in `topology.groups`."""

NORM_WITH_SCALER = (
    "reads the gradient's norm, which a GradScaler changes. Train in bfloat16, which needs no "
    "scaler, or choose another rule"
)
_EXAMPLES = {
    "exchange": 'Dense(wire_dtype="int4") from hpctrain.exchange',
    "sync": "[Average(every=8)] from hpctrain.sync",
    "batch": "Diversity(batch_max=2048) from hpctrain.batch",
    "groups": '"auto", "nodes:2", "switch" or [[0, 1], [2, 3]]',
}


def separate_saved_objects(objects: dict[str, Any], **arguments: Any) -> dict[str, Any]:
    """Move arguments that are objects with a state into `objects`, and return the others.

    Arguments that are None are left out of both.
    """
    methods = {}
    for name, value in arguments.items():
        # A class or a plain value cannot be restored in place, so it must be meant as a method.
        is_plain = type(value) in (bool, int, float, str, list, tuple)
        if is_plain or isinstance(value, (Table, type)):
            methods[name] = value
        elif value is not None:
            objects[name] = value
            if isinstance(value, dict) and "kind" in value and name in _EXAMPLES:
                warn_user(
                    f"warning: track saves the dictionary {name}=... in checkpoints, and takes no "
                    f"method from it. To choose one, give {name}={_EXAMPLES[name]}"
                )
    return methods


def refuse_method_dictionaries(objects: Mapping[str, Any]) -> None:
    """Refuse a dictionary that spells out a method, since the script would train without it."""
    sections: dict[str, Any] = {
        "exchange": ExchangeConfig,
        "sync": SyncConfig,
        "batch": BatchConfig,
    }
    for name, section in sections.items():
        value = objects.get(name)
        # A kind that is no plain word names the user's class, which validating would import.
        if not isinstance(value, dict) or not str(value.get("kind", "")).isidentifier():
            continue
        try:
            TypeAdapter(section).validate_python(value)
        except (ValueError, HpctrainError):
            continue
        raise UsageError(
            f'{name}= is a dictionary with kind "{value["kind"]}", which would only be saved in '
            f"checkpoints. To train with a method, give an object: {name}={_EXAMPLES[name]}. To "
            "save the dictionary, pass it under another name"
        )


def check_no_ddp_methods(objects: dict[str, Any]) -> None:
    """Refuse an exchange or rules among the objects that a handle's `track` is to save."""
    for name in objects.keys() & {"exchange", "sync", "groups"}:
        if isinstance(objects[name], (Table, list, str)):
            raise UsageError(
                f"{name}= is for a script with DDP: hpctrain.track(model, optimizer, {name}=...). "
                "Without DDP, use hpctrain.attach(model, optimizer, exchange=...) or "
                "hpctrain.reconcile(model, optimizer, rules, groups=...)"
            )


def check_argument_type(name: str, value: Any, kind: type) -> None:
    """Raise `UsageError` with an example unless a method's argument is a `kind`."""
    if not isinstance(value, kind):
        given = f"the class {value.__name__}" if isinstance(value, type) else f"{value!r:.60}"
        raise UsageError(f"{name}= got {given}. Give it an object such as {_EXAMPLES[name]}")


def check_rules(rules: Any) -> tuple[RuleTable, ...]:
    """Return a rule or a list of rules as a tuple, if they can run in a script.

    Raises:
        UsageError: One is no rule, has a key that only `hpctrain train` supports, or is out of
            order.
    """
    listed = tuple(rules) if isinstance(rules, (list, tuple)) else (rules,)
    for rule in listed:
        check_argument_type("sync", rule, RuleTable)
        _check_rule_keys(rule)
    try:
        check_rule_order(listed)
    except ValueError as error:
        raise UsageError(str(error)) from None
    return tuple(map(expand_preset, listed))


def check_groups(groups: Any, methods: Sequence[ExchangeConfig | RuleTable]) -> RankGroups:
    """Return the groups of ranks, by default the nodes.

    Raises:
        UsageError: They have another type, or none of the `methods` uses groups.
    """
    if groups is None:
        return "node"
    try:
        checked = TopologyConfig(groups=groups).groups
    except ValueError:
        raise UsageError(f"groups= got {groups!r:.60}. Give it {_EXAMPLES['groups']}") from None
    has_topk = any(isinstance(method, TopkSettings) for method in methods)
    if not has_topk and "group" not in scopes_in_use(methods):
        raise UsageError(
            f'groups={groups!r} has no effect unless a rule or the exchange has wire_dtype="int4" '
            'or scope="group", or the exchange is Topk()'
        )
    if isinstance(checked, str):
        check_rank_groups_config(checked, [method.scope for method in methods])
    return checked


def list_ineffective_rules(
    rules: Sequence[RuleTable], replica_of: Sequence[int], by_rule: Sequence[Sequence[int]]
) -> Iterator[str]:
    """Yield a warning for each rule whose groups have only one replica each.

    Args:
        rules: The script's rules.
        replica_of: Each rank's replica number.
        by_rule: Each rank's group number under each rule.
    """
    for rule, group_of in zip(rules, by_rule, strict=True):
        memberships = set(zip(replica_of, group_of, strict=True))
        has_one_replica_per_group = len(memberships) == len(set(group_of))
        if has_one_replica_per_group:
            yield (
                f'{type(rule).__name__}(scope="{rule.scope}") does nothing here: each of its '
                'groups has one replica. Widen the scope, as with scope="group" and '
                'groups="nodes:2"'
            )


@dataclass(frozen=True)
class DdpMethods:
    """The methods with which hpctrain replaces the all-reduce of a script's DDP wrapper."""

    exchange: Any
    """A configuration from `hpctrain.exchange`, or None for the default."""
    rules: tuple[RuleTable, ...]
    groups: RankGroups

    def check_scaler(self, scaler: object | None) -> None:
        """Raise `UsageError` if a rule cannot run beside the script's `GradScaler`."""
        for rule in self.rules:
            if scaler is not None and rule.reads_gradient_norm:
                raise UsageError(f"{type(rule).__name__}(...) {NORM_WITH_SCALER}")

    @classmethod
    def from_arguments(
        cls, exchange: Any = None, sync: Any = (), groups: Any = None
    ) -> DdpMethods | None:
        """Check the arguments of `track`; return None if they leave DDP as it is.

        Raises:
            UsageError: An argument has a wrong type, or cannot be used in a script.
        """
        rules = check_rules(sync)
        methods: list[ExchangeConfig | RuleTable] = [*rules]
        if exchange is not None:
            check_argument_type("exchange", exchange, ExchangeSettings)
            methods.append(exchange)
            if exchange.scope != "world" and not rules:
                raise UsageError(
                    f"this exchange sums gradients only within a {exchange.scope}, so replicas "
                    f"would drift apart. Add sync={_EXAMPLES['sync']}"
                )
        checked = check_groups(groups, methods)
        return cls(exchange, rules, checked) if methods else None


def _check_rule_keys(rule: RuleTable) -> None:
    """Refuse rule settings that only the built-in trainer supports, such as epoch schedules."""
    problem = ""
    if rule.own_pace:
        problem = (
            "unit and asynchronous: ranks synchronize after a fixed number of optimizer steps. "
            "Leave both arguments out"
        )
    elif rule.schedule:
        problem = "schedule, which counts epochs: give `every`"
    elif rule.momentum != "keep":
        problem = 'momentum: the optimizer state belongs to the script; use "keep"'
    elif rule.probe_samples_wanted:
        problem = 'score = "probe", which needs the training set: use "train_loss"'
    if problem:
        raise UsageError(f"in a script, {type(rule).__name__}(...) does not take {problem}")
