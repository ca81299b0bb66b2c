"""Run all configured synchronization rules at each training step, innermost scope first."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

from hpctrain.errors import ConfigError
from hpctrain.state import State
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.rule import PeriodicRule, Phase, Rule, TrainingStepInfo


@dataclass(frozen=True)
class NamedSyncRule:
    """A parameter synchronization method, with its name and the packer of the tensors it sends."""

    name: str
    """Prefix of the rule's metrics and checkpoint keys: its index in the list and its kind."""
    rule: Rule
    payload: FlatParameterPacker
    restarts_after_outer: bool = False
    """True if the rule measures the parameter change since its last round, and so must be told of
    the changes that the rules after it make (`RuleTable.counts_from_start`).
    """


class RuleChain:
    """Runs all configured parameter synchronization methods at each training step.

    The methods (rules), such as local SGD or gossip, run in configuration order. The list may be
    empty.
    """

    def __init__(self, rules: Sequence[NamedSyncRule]) -> None:
        self._rules = list(rules)

    @property
    def sync_rule_names(self) -> list[str]:
        """Names of the configured synchronization methods, each its index and its kind. Local."""
        return [named.name for named in self._rules]

    @property
    def sync_group_indices(self) -> list[tuple[int, ...]]:
        """For each synchronization method, the index of the group that each rank is in. Local.

        Only the replicas within one group synchronize their parameters with each other.
        """
        return [named.rule.members.group_of for named in self._rules]

    @property
    def leader_replica(self) -> int | None:
        """Index of the replica that Leader SGD last elected as the best of all, or None. Local.

        It is None unless the last configured method elects a leader among all ranks.
        """
        if not self._rules or not self._rules[-1].rule.members.everyone:
            return None
        metrics = self._rules[-1].rule.tally()
        return int(metrics["leader"]) if "leader" in metrics else None

    @property
    def recovers_non_finite_params(self) -> bool:
        """True if a synchronization method can repair a replica with inf or NaN weights. Local."""
        return any(named.rule.mends for named in self._rules)

    def before_optimizer_step(self, at: TrainingStepInfo) -> None:
        """Run the parameter synchronization due between backward and the optimizer step.

        Collective.
        """
        self._run_rules_in_phase("before_update", at)

    def after_optimizer_step(self, at: TrainingStepInfo) -> None:
        """Run the parameter synchronization that is due after the optimizer step. Collective."""
        self._run_rules_in_phase("after_update", at)

    def finish_pending(self) -> None:
        """Complete the in-flight communication of all synchronization methods. Collective."""
        for named in self._rules:
            named.rule.finish_pending()

    def collect_metrics(self) -> dict[str, float]:
        """Return the metrics of all synchronization methods, to log in metrics.jsonl. Local.

        Each key is prefixed with the name of its method.
        """
        return {
            f"{named.name}.{name}": value
            for named in self._rules
            for name, value in named.rule.tally().items()
        }

    def collect_warnings(self) -> list[str]:
        """Return the warnings of all synchronization methods, prefixed with their names. Local."""
        return [f"{r.name}: {text}" for r in self._rules if (text := r.rule.remark())]

    def state(self) -> State:
        """Return the state of all parameter synchronization methods to save in a checkpoint.

        Call it after `finish_pending`. Local.
        """
        parts = {}
        for named in self._rules:
            parts[named.name] = part = named.rule.state()
            part.counters["layout"] = named.rule.members.layout
            part.counters["tally"] = json.dumps(named.rule.tally())
        return State.nested(parts)

    def load_state(self, state: State) -> None:
        """Restore all parameter synchronization methods from a checkpoint. Collective.

        Their state is adapted if the assignment of ranks to replicas has changed.

        Raises:
            ConfigError: the checkpoint was written with different rules.
        """
        for named in self._rules:
            rule = named.rule
            saved = state.below(named.name)
            same_layout = saved.counters.get("layout") == rule.members.layout
            if isinstance(rule, PeriodicRule) and same_layout:
                rule.recall(json.loads(str(saved.counters.get("tally", "{}"))))
            stored = rule.members.adopt(saved)
            try:
                rule.load_state(stored)
            except (KeyError, RuntimeError) as error:  # no such tensor, or one of another shape
                raise ConfigError(
                    f'the checkpoint does not hold the state of the [[sync]] rule "{named.name}". '
                    "Resume with the [[sync]] tables the run was started with"
                ) from error

    def _run_rules_in_phase(self, phase: Phase, at: TrainingStepInfo) -> None:
        """Run the synchronization methods that act before, or after, the optimizer step.

        Each method whose `phase` matches is told about the step, and synchronizes the replicas'
        parameters if that is due.
        """
        restarting: list[PeriodicRule] = []
        for position, named in enumerate(self._rules):
            rule = named.rule
            if rule.phase != phase:
                continue
            rule.observe(at)
            # An inner rule's round comes before every outer one, so that the outer rule finds the
            # replicas of each inner group equal, and leaves them equal.
            outer = self._rules[position + 1 :] if named.restarts_after_outer else []
            if rule.due(at) or any(other.rule.due(at) for other in outer):
                vector_N = named.payload.pack()
                rule.meet(at, vector_N)
                for inner in restarting:
                    inner.restart_round_from(vector_N[: named.payload.n_params])
                named.payload.unpack()
            if outer and isinstance(rule, PeriodicRule):
                restarting.append(rule)
