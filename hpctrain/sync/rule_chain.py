"""Run all configured synchronization rules at each training step, innermost scope first."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace

from hpctrain.compat.renamed_methods import alias_renamed_methods
from hpctrain.errors import ConfigError
from hpctrain.state import State
from hpctrain.sync.config import RuleTable
from hpctrain.sync.optimizer_guard import OptimizerGuard
from hpctrain.sync.orthogonal import OrthogonalOuterRule
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.payload_shard import PayloadShard, WholePayload
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import PeriodicRule, Phase, Rule, ShardedRule, TrainingStepInfo
from hpctrain.sync.weight_watcher import WeightWatcher

_MAX_RESTARTS = 10
"""Consecutive rounds with set parameters after which the user is warned."""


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
    build: Callable[[], Rule] | None = None
    """Creates the rule again, from the model's present weights. Collective."""

    def __post_init__(self) -> None:
        alias_renamed_methods(self.rule)

    @property
    def view(self) -> PayloadShard | WholePayload:
        """The payload in the form in which the rule keeps its state."""
        if isinstance(self.rule, ShardedRule):
            return self.rule.shard
        return WholePayload(self.payload, self.rule.members)

    def run_round(self, at: TrainingStepInfo) -> None:
        """Run one synchronization round on the model. Collective over the rule's group."""
        rule = self.rule
        # A user's subclass that overrides `run_sync_round` expects the whole vector.
        if (
            isinstance(rule, ShardedRule)
            and type(rule).run_sync_round is ShardedRule.run_sync_round
        ):
            self.payload.average_buffers()
            rule.run_sharded_round(at)
            self.payload.end_round()
        else:
            rule.run_sync_round(at, self.payload.pack())
            self.payload.unpack()

    def restart_round(self) -> None:
        """Start the rule's next round from what an outer rule has set. Collective."""
        if isinstance(self.rule, PeriodicRule):
            view = self.view
            self.rule.restart_round_from(view.read()[view.locate(slice(0, self.payload.n_params))])


class RuleChain:
    """Runs all configured parameter synchronization methods at each training step.

    The methods (rules), such as local SGD or gossip, run in configuration order. The list may be
    empty.

    Attributes:
        guard: Makes the rounds survive the steps of the optimizers that are added to it.
    """

    def __init__(self, rules: Sequence[NamedSyncRule], guard: OptimizerGuard | None = None) -> None:
        self._rules = list(rules)
        self.guard = guard or OptimizerGuard([])
        for named in rules:
            named.payload.before_access = self._before_access
        self._restarts_in_a_row = [0] * len(rules)
        self.watcher: WeightWatcher | None = None
        """Reports the parameters that a script has set; None if there is no need to know."""
        self.borrow_parameters: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns the context in which rules may access a script's parameters."""
        self._phase_exit: ExitStack | None = None
        """Closes with the running phase; None outside one, and once it has borrowed."""
        self.after_outermost_round: Callable[[ReplicaGroup, int], None] | None = None
        """Called with the last rule's group and the step, after each round of that rule."""

    @property
    def keeps_weights(self) -> bool:
        """True if a rule keeps a copy of the weights that must follow the model. Local."""
        return any(isinstance(n.rule, PeriodicRule) and n.rule.keeps_weights for n in self._rules)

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
        metrics = self._rules[-1].rule.metrics_to_log()
        return int(metrics["leader"]) if "leader" in metrics else None

    @property
    def recovers_non_finite_params(self) -> bool:
        """True if a synchronization method can repair a replica with inf or NaN weights. Local."""
        return any(named.rule.recovers_non_finite_params for named in self._rules)

    def resolve(self, configs: Sequence[RuleTable]) -> list[RuleTable]:
        """Return the rules' sections with the automatic settings that they use here. Local."""
        resolved: list[RuleTable] = []
        for config, named in zip(configs, self._rules, strict=True):
            if isinstance(named.rule, OrthogonalOuterRule):  # a checkpoint may have chosen its rule
                resolved.append(named.rule.settings)
            else:
                resolved.append(config.for_replicas(named.rule.members.size))
        return resolved

    def rebuild(self) -> None:
        """Create all rules again from the model, which must be equal on all ranks. Collective."""
        for position, named in enumerate(self._rules):
            assert named.build is not None
            self._rules[position] = replace(named, rule=named.build())

    def before_optimizer_step(self, at: TrainingStepInfo) -> None:
        """Run the parameter synchronization due between backward and the optimizer step.

        Collective.
        """
        with self._running_phase():
            self._run_rules_in_phase("before_update", at)

    def after_optimizer_step(self, at: TrainingStepInfo) -> None:
        """Run the parameter synchronization that is due after the optimizer step. Collective."""
        self.guard.after_step()
        with self._running_phase():
            self._run_rules_in_phase("after_update", at)

    def finish_pending(self) -> None:
        """Complete the in-flight communication of all synchronization methods. Collective."""
        with self.guard.running_rules():
            for named in self._rules:
                named.rule.finish_pending()

    def collect_metrics(self) -> dict[str, float]:
        """Return the metrics of all synchronization methods, to log in metrics.jsonl. Local.

        Each key is prefixed with the name of its method.
        """
        return {
            f"{named.name}.{name}": value
            for named in self._rules
            for name, value in named.rule.metrics_to_log().items()
        }

    def collect_warnings(self) -> list[str]:
        """Return the warnings of all synchronization methods, prefixed with their names. Local."""
        warnings = [f"{r.name}: {text}" for r in self._rules if (text := r.rule.warning_to_log())]
        return warnings + [
            f"{named.name}: the script has set parameters in each of the last {restarts} rounds, "
            "so they are averaged plainly, without compression or an outer optimizer. If these "
            "changes are training updates, make them in an optimizer's step()"
            for named, restarts in zip(self._rules, self._restarts_in_a_row, strict=True)
            if restarts >= _MAX_RESTARTS
        ]

    def state(self) -> State:
        """Return the state of all parameter synchronization methods to save in a checkpoint.

        Call it after `finish_pending`. Local.
        """
        parts = {}
        for named in self._rules:
            parts[named.name] = part = named.rule.state()
            part.counters["layout"] = named.rule.members.layout
            if named.rule.members.shards is not named.rule.members.inside:
                part.counters["sums_over_shards"] = True
            part.counters["tally"] = json.dumps(named.rule.metrics_to_log())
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
            if saved.counters and not saved.counters.get("sums_over_shards"):
                rule.members.shards = rule.members.inside  # as FSDP runs of release 0.3.0 did
            same_layout = saved.counters.get("layout") == rule.members.layout
            if isinstance(rule, PeriodicRule) and same_layout:
                rule.restore_round_metrics(json.loads(str(saved.counters.get("tally", "{}"))))
            stored = named.payload.drop_ignored_buffers(rule.members.adopt(saved))
            try:
                rule.load_state(stored)
            except (KeyError, RuntimeError) as error:  # no such tensor, or one of another shape
                raise ConfigError(
                    f'the checkpoint does not hold the state of the [[sync]] rule "{named.name}". '
                    "Resume with the [[sync]] tables the run was started with"
                ) from error
            if (
                isinstance(rule, PeriodicRule)
                and rule.is_idle_alone
                and rule.members.was_alone(saved)
            ):
                mean_N = named.view.read().clone()
                named.view.mean(mean_N)
                rule.restart_parameters(mean_N, slice(0, len(mean_N)))

    @contextmanager
    def _running_phase(self) -> Iterator[None]:
        """Let the rules of a `with` block borrow the parameters, at no cost unless one does."""
        with ExitStack() as self._phase_exit, self.guard.running_rules():
            try:
                yield
            finally:
                self._phase_exit = None

    def _borrow_once(self) -> None:
        """Look for set weights, and give the parameters to the rules until the phase ends."""
        phase_exit, self._phase_exit = self._phase_exit, None
        if phase_exit is not None:
            if self.watcher:
                phase_exit.enter_context(self.watcher.synchronizing())
            phase_exit.enter_context(self.borrow_parameters())

    def _before_access(self) -> None:
        self._borrow_once()
        self.guard.before_access()

    def _restart_set_parameters(self, position: int, *, in_round: bool) -> None:
        """Restart a rule from the parameters that the script has set, and from the buffers.

        Collective over the rule's group in a round, and otherwise over the replica.
        """
        rule = self._rules[position].rule
        payload = self._rules[position].payload
        if self.watcher is None or not (isinstance(rule, PeriodicRule) and rule.keeps_weights):
            return
        if in_round == rule.pulls_between_rounds:
            return
        self._borrow_once()
        flags_T = self.watcher.take_flags(position)
        if in_round:
            rule.members.max(flags_T)
            restarts = self._restarts_in_a_row[position]
            self._restarts_in_a_row[position] = restarts + 1 if flags_T.any() else 0
        else:
            rule.members.inside.allreduce(flags_T, "max")
        if not flags_T.any():
            return
        view = self._rules[position].view
        payload.average_buffers()
        vector_N = view.read()
        for where, was_set in payload.split_by_value((flags_T > 0.0).tolist(), rest=True):
            if was_set:
                if in_round:
                    view.mean(vector_N[view.locate(where)])
                rule.restart_parameters(vector_N, view.locate(where))
        view.write(vector_N)

    def _run_rules_in_phase(self, phase: Phase, at: TrainingStepInfo) -> None:
        """Run the synchronization methods that act before, or after, the optimizer step.

        Each method whose `phase` matches is told about the step, and synchronizes the replicas'
        parameters if that is due.
        """
        restarting: list[NamedSyncRule] = []
        for position, named in enumerate(self._rules):
            rule = named.rule
            if rule.phase != phase:
                continue
            self._restart_set_parameters(position, in_round=False)
            rule.observe(at)
            # An inner rule's round comes before every outer one, so that the outer rule finds the
            # replicas of each inner group equal, and leaves them equal.
            outer = self._rules[position + 1 :] if named.restarts_after_outer else []
            if rule.due(at) or any(other.rule.due(at) for other in outer):
                self._borrow_once()
                self._restart_set_parameters(position, in_round=True)
                named.run_round(at)
                for inner in restarting:
                    inner.restart_round()
                if self.after_outermost_round and named is self._rules[-1]:
                    self.after_outermost_round(rule.members, at.step)
            if outer:
                restarting.append(named)
