"""A run's rules as one: every step passes through all of them, innermost scope first."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

from hpctrain.errors import ConfigError
from hpctrain.state import State
from hpctrain.sync.payload import TravellingVector
from hpctrain.sync.rule import PeriodicRule, Phase, Rule, StepInfo

Value = TypeVar("Value")


@dataclass(frozen=True)
class NamedRule:
    """A rule at work."""

    name: str
    """Of its numbers in metrics.jsonl and its part of a checkpoint: place in the list, and kind."""
    rule: Rule
    payload: TravellingVector


class Rules:
    """All rules of a run, in the order of the configuration; may be none."""

    def __init__(self, running: Sequence[NamedRule]) -> None:
        self._running = list(running)

    @property
    def names(self) -> list[str]:
        """Place and kind of each. Local."""
        return [running.name for running in self._running]

    @property
    def groups(self) -> list[tuple[int, ...]]:
        """Each rank's group number under each rule. Local."""
        return [running.rule.members.group_of for running in self._running]

    @property
    def leader(self) -> int | None:
        """The replica that leads all, where the last rule is a leader's. Local."""
        if not self._running or not self._running[-1].rule.members.everyone:
            return None
        tally = self._running[-1].rule.tally()
        return int(tally["leader"]) if "leader" in tally else None

    @property
    def mends(self) -> bool:
        """Whether a replica whose parameters are not finite is brought back. Local."""
        return any(running.rule.mends for running in self._running)

    def before_update(self, at: StepInfo) -> None:
        """Collective. The rules that act on the parameters where the gradient was taken."""
        self._run("before_update", at)

    def after_update(self, at: StepInfo) -> None:
        """Collective. The rules that act on what the optimiser left."""
        self._run("after_update", at)

    def finish_pending(self) -> None:
        """Collective. Nothing is under way afterwards."""
        for running in self._running:
            running.rule.finish_pending()

    def tally(self) -> dict[str, float]:
        """Local. Numbers of all rules for metrics.jsonl."""
        return {
            f"{running.name}.{name}": value
            for running in self._running
            for name, value in running.rule.tally().items()
        }

    def remarks(self) -> list[str]:
        """Local. Warnings for people."""
        return [f"{r.name}: {text}" for r in self._running if (text := r.rule.remark())]

    def state(self) -> State:
        """Local, after `finish_pending`."""
        parts = {}
        for running in self._running:
            parts[running.name] = part = running.rule.state()
            part.counters["layout"] = running.rule.members.layout
            part.counters["tally"] = json.dumps(running.rule.tally())
        return State.nested(parts)

    def load_state(self, state: State) -> None:
        """Collective.

        Raises:
            ConfigError: the state is of other rules.
        """
        for running in self._running:
            rule = running.rule
            before = state.below(running.name)
            if isinstance(rule, PeriodicRule) and before.counters.get("layout") == (
                rule.members.layout
            ):
                rule.recall(json.loads(str(before.counters.get("tally", "{}"))))
            stored = rule.members.adopt(before)
            try:
                rule.load_state(stored)
            except (KeyError, RuntimeError) as error:  # no such tensor, or one of another shape
                raise ConfigError(
                    f'the checkpoint does not hold what the [[sync]] rule "{running.name}" '
                    "remembers. Resume with the [[sync]] tables the run was started with"
                ) from error

    def _run(self, phase: Phase, at: StepInfo) -> None:
        for running in self._running:
            rule = running.rule
            if rule.phase == phase:
                rule.observe(at)
                if rule.due(at):
                    rule.meet(at, running.payload.pack())
                    running.payload.unpack()
