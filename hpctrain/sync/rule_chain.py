"""Run all configured synchronization rules at each training step, innermost scope first.

A rule is the method of one `[[sync]]` section, and a round is one synchronization by it. Rules
earlier in the list are called inner, and later ones outer. Multi-leader SGD, for example, is an
inner rule for each node's leader and an outer rule for the global leader.

`RuleChain._run_rules_in_phase` is the loop over the rules. `rule.py` explains why a rule restarts
when a script sets weights itself, as with `load_state_dict`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace

from hpctrain.errors import ConfigError
from hpctrain.migrations.components import add_rule_layout, drop_ignored_buffers
from hpctrain.state import State
from hpctrain.sync.average import LocalSgdRule
from hpctrain.sync.config import RuleTable
from hpctrain.sync.optimizer_guard import OptimizerGuard
from hpctrain.sync.orthogonal import OrthogonalOuterRule
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.payload_shard import PayloadShard, WholePayload
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import PeriodicRule, Phase, Rule, ShardedRule, TrainingStepInfo
from hpctrain.sync.weight_watcher import WeightWatcher

_MAX_RESTARTS = 10
"""Warn once a script has overwritten parameters in this many consecutive rounds."""

# This checkpoint key must not change, so that earlier checkpoints still load.
_ROUND_METRICS_KEY = "tally"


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
        """Start the rule's next round from the parameters set by an outer rule. Collective."""
        if isinstance(self.rule, PeriodicRule):
            view = self.view
            params_range = view.locate(slice(0, self.payload.n_params))
            self.rule.restart_round_from(view.read()[params_range])


class RuleChain:
    """Runs all configured parameter synchronization methods at each training step.

    The methods (rules), such as local SGD or gossip, run in configuration order. The list may be
    empty.

    Attributes:
        guard: Keeps the optimizers' master weights from undoing a round.
    """

    def __init__(self, rules: Sequence[NamedSyncRule], guard: OptimizerGuard | None = None) -> None:
        self._rules = list(rules)
        self.guard = guard or OptimizerGuard([])
        for named in rules:
            named.payload.before_access = self._before_access
        self._restarts_in_a_row = [0] * len(rules)
        self.watcher: WeightWatcher | None = None
        """Detects parameters that a script overwrites; None if detection is not needed."""
        self.borrow_parameters: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns the context in which rules may access a script's parameters."""
        self._phase_exit: ExitStack | None = None
        """Exit stack that closes when the current phase (before or after the update) ends.

        It is None outside a phase, and after `_borrow_once` has run in this phase.
        """
        self.after_outermost_round: Callable[[ReplicaGroup, int], None] | None = None
        """Called with the last rule's group and the step, after each round of that rule."""

    @property
    def keeps_weights(self) -> bool:
        """True if a rule keeps a copy of the weights that must follow the model. Local."""
        rules = (named.rule for named in self._rules)
        return any(isinstance(rule, PeriodicRule) and rule.keeps_weights for rule in rules)

    @property
    def sync_rule_names(self) -> list[str]:
        """Names of the configured synchronization methods, each its index and its kind. Local."""
        return [named.name for named in self._rules]

    @property
    def kernel_failures(self) -> list[str]:
        """Why rules do without their fused kernels, for the run's summary. Local."""
        rules = [named.rule for named in self._rules if isinstance(named.rule, LocalSgdRule)]
        return sorted({rule.kernel_failure for rule in rules} - {""})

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
        if not self._rules:
            return None
        outermost = self._rules[-1].rule
        if not outermost.members.everyone:  # its leader would be a local one
            return None
        metrics = outermost.metrics_to_log()
        if "leader" not in metrics:  # another method, or no election yet
            return None
        return int(metrics["leader"])

    @property
    def recovers_non_finite_params(self) -> bool:
        """True if a synchronization method can repair a replica with inf or NaN weights. Local."""
        return any(named.rule.recovers_non_finite_params for named in self._rules)

    def resolve(self, configs: Sequence[RuleTable]) -> list[RuleTable]:
        """Return the rules' sections with the automatic settings that they use here. Local."""
        resolved: list[RuleTable] = []
        for config, named in zip(configs, self._rules, strict=True):
            # A resume may have switched this method from "scheduled" to "fixed".
            if isinstance(named.rule, OrthogonalOuterRule):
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
        if self._rules:
            with self._running_phase():
                self._run_rules_in_phase("before_update", at)

    def after_optimizer_step(self, at: TrainingStepInfo) -> None:
        """Run the parameter synchronization that is due after the optimizer step. Collective."""
        self.guard.after_step()
        if self._rules:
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
        warnings = []
        for named in self._rules:
            text = named.rule.warning_to_log()
            if text:
                warnings.append(f"{named.name}: {text}")
        for named, restarts in zip(self._rules, self._restarts_in_a_row, strict=True):
            if restarts >= _MAX_RESTARTS:
                warnings.append(
                    f"{named.name}: the script has set parameters in each of the last {restarts} "
                    "rounds, so they are averaged plainly, without compression or an outer "
                    "optimizer. If these changes are training updates, make them in an "
                    "optimizer's step()"
                )
        return warnings

    def state(self) -> State:
        """Return the state of all parameter synchronization methods to save in a checkpoint.

        Call it after `finish_pending`. Local.
        """
        parts = {}
        for named in self._rules:
            part = named.rule.state()
            part.counters["layout"] = named.rule.members.layout
            # A resumed run logs the last round's metrics until its next round.
            part.counters[_ROUND_METRICS_KEY] = json.dumps(named.rule.metrics_to_log())
            parts[named.name] = part
        return State.nested(parts)

    def load_state(self, state: State) -> None:
        """Restore all parameter synchronization methods from a checkpoint. Collective.

        Their state is adapted if the assignment of ranks to replicas has changed.

        Raises:
            ConfigError: the checkpoint was written with different rules.
        """
        for named in self._rules:
            rule = named.rule
            saved = add_rule_layout(state.below(named.name), rule.members.layout, rule.members.size)

            # Restore the metrics only if the replicas are unchanged, because values such as the
            # leader's index refer to the saved replicas.
            same_layout = saved.counters["layout"] == rule.members.layout
            if isinstance(rule, PeriodicRule) and same_layout:
                metrics = json.loads(str(saved.counters.get(_ROUND_METRICS_KEY, "{}")))
                rule.restore_round_metrics(metrics)

            stored = rule.members.adopt(saved)
            stored = drop_ignored_buffers(stored, named.payload.list_parts())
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
                # With a single replica, the rule did not keep its copy of the weights up to date.
                mean_N = named.view.read().clone()
                named.view.mean(mean_N)
                rule.restart_parameters(mean_N, slice(0, len(mean_N)))

    @contextmanager
    def _running_phase(self) -> Iterator[None]:
        """Run one phase's rules; `borrow_parameters` is entered only if a rule needs access."""
        with ExitStack() as self._phase_exit, self.guard.running_rules():
            try:
                yield
            finally:
                self._phase_exit = None

    def _borrow_once(self) -> None:
        """Detect overwritten weights, and enter `borrow_parameters` until the phase ends."""
        phase_exit = self._phase_exit
        if phase_exit is None:  # outside a phase, or borrowed already
            return
        self._phase_exit = None
        if self.watcher:
            phase_exit.enter_context(self.watcher.synchronizing())
        phase_exit.enter_context(self.borrow_parameters())

    def _before_access(self) -> None:
        """Prepare the parameters whenever a rule is about to read or write them."""
        self._borrow_once()
        self.guard.before_access()

    def _restart_set_parameters(self, position: int, *, in_round: bool) -> None:
        """Update a rule's copy of the weights where the script has overwritten parameters.

        If any parameter was overwritten, the payload's buffers and momentum count as overwritten
        too. The rule's history of these ranges is cleared. In a round, the model's values in these
        ranges are first replaced by their average over the replicas.

        Collective over the rule's group in a round, and otherwise over the replica.
        """
        named = self._rules[position]
        rule = named.rule
        if self.watcher is None:
            return
        if not (isinstance(rule, PeriodicRule) and rule.keeps_weights):
            return  # it has no copy of the weights that could be outdated
        # Update the rule's copy of the weights just before the rule uses it: at every step if the
        # rule pulls between rounds, and otherwise in its rounds.
        restarts_in_round = not rule.pulls_between_rounds
        if in_round != restarts_in_round:
            return

        # There is one flag per parameter tensor, which counts as set if any rank has set it.
        self._borrow_once()
        flags_T = self.watcher.take_flags(position)
        if in_round:
            rule.members.max(flags_T)
            if flags_T.any():
                self._restarts_in_a_row[position] += 1
            else:
                self._restarts_in_a_row[position] = 0
        else:
            rule.members.inside.allreduce(flags_T, "max")
        if not flags_T.any():
            return

        view = named.view
        named.payload.average_buffers()
        vector_N = view.read()
        was_set_T = (flags_T > 0.0).tolist()
        # `rest=True` counts the buffers and the momentum as set too.
        for where, was_set in named.payload.split_by_value(was_set_T, rest=True):
            if not was_set:
                continue
            in_view = view.locate(where)
            if in_round:  # the replicas may have set different values
                view.mean(vector_N[in_view])
            rule.restart_parameters(vector_N, in_view)
        view.write(vector_N)

    def _run_rules_in_phase(self, phase: Phase, at: TrainingStepInfo) -> None:
        """Run the synchronization methods that act before, or after, the optimizer step.

        Each method whose `phase` matches is told about the step, and synchronizes the replicas'
        parameters if that is due.
        """
        inner_rules_to_restart: list[NamedSyncRule] = []
        for position, named in enumerate(self._rules):
            rule = named.rule
            if rule.phase != phase:
                continue
            self._restart_set_parameters(position, in_round=False)
            rule.observe(at)

            # A rule that sends changes, such as DiLoCo, also runs before every outer round, so that
            # the outer rule finds the replicas of each inner group equal, and leaves them equal.
            outer_rules = []
            if named.restarts_after_outer:
                outer_rules = self._rules[position + 1 :]
            if rule.due(at) or any(outer.rule.due(at) for outer in outer_rules):
                self._borrow_once()
                self._restart_set_parameters(position, in_round=True)
                named.run_round(at)
                # Inner rules must not mistake this round's change for progress of their replica.
                for inner in inner_rules_to_restart:
                    inner.restart_round()
                if self.after_outermost_round and named is self._rules[-1]:
                    self.after_outermost_round(rule.members, at.step)
            if outer_rules:
                inner_rules_to_restart.append(named)
