"""A user-defined batch policy, from the configuration to a run."""

from __future__ import annotations

import sys
import types

import pytest
from pydantic import TypeAdapter

from hpctrain.batch import BatchConfig, Decision, PolicyInputs
from hpctrain.builders.batch import build_policy
from hpctrain.clock import TrainingClock
from hpctrain.errors import ConfigError
from hpctrain.state import State
from tests.support.batch_controller import FakeNoiseMonitor, make_controller
from tests.support.batch_training import TREE, plan, train
from tests.support.recorded import lines


class Doubling:
    """Doubles the batch every `every` steps."""

    def __init__(self, table, every: int = 3, reason: str = "it was time") -> None:
        self.start, self.every, self.reason = table.batch_global, every, reason
        self.saw: list[PolicyInputs] = []

    def decide(self, observed: PolicyInputs) -> Decision:
        self.saw.append(observed)
        return Decision(self.start * 2 ** (observed.step // self.every), reason=self.reason)

    def state(self) -> State:
        return State()

    def load_state(self, state: State) -> None:
        pass


@pytest.fixture(autouse=True)
def module(monkeypatch) -> None:
    created = types.ModuleType("users_policies")
    vars(created).update({"doubling": Doubling, "number": lambda table: 3})
    monkeypatch.setitem(sys.modules, "users_policies", created)


def table(name: str, **keys):
    keys = {"kind": f"users_policies:{name}", "batch_global": 24, "batch_max": 100} | keys
    return TypeAdapter(BatchConfig).validate_python(keys)


def test_a_custom_policy_is_clamped_and_its_decisions_are_logged(tmp_path):
    batch = {"kind": "users_policies:doubling", "batch_global": 24, "batch_max": 100}
    batch |= {"args": {"every": 20}, "check_every": 10}
    train(TREE | {"batch": batch}, 3, tmp_path / "run")
    steps = [line for line in lines(tmp_path / "run") if line["kind"] == "step"]
    result = {line["step"]: line["batch_global"] for line in steps}
    assert (result[20], result[21], result[41]) == (24, 48, 96)
    assert plan(tmp_path / "run")[-1]["reason"] == "it was time"
    assert build_policy(table("doubling", args={"every": 1})).decide(
        PolicyInputs(9, 0, 0.0, 10, 1)
    ) == Decision(100, reason="it was time")


@pytest.mark.parametrize(
    ("reason", "reasons"),
    [("", ["24 to start with", "", "24 -> 48"]), ("it was time", ["it was time"] * 3)],
)
def test_decisions_needed_for_a_replay_are_always_logged(reason, reasons):
    policy = table("doubling", args={"every": 2, "reason": reason}, goes_by=[])
    measured, clock = FakeNoiseMonitor(), TrainingClock(10_000, 100_000, None)
    measured.form = "pieces"
    created, result = make_controller(policy, measured), []
    for _ in range(3):
        result.append(created.next_batch_size(clock).decision)
        clock.count_step(24, 6)
    assert [decision.reason for decision in result] == reasons
    assert [decision.facts for decision in result] == [{"splits": True}, {}, {}]


def test_a_custom_policy_receives_its_inputs():
    assert table("doubling").needs == {"noise", "times"}
    assert table("doubling", goes_by=["oracle"]).needs == {"oracle"}
    with pytest.raises(ValueError, match='"off"'):
        table("doubling", measure="off")


@pytest.mark.parametrize(
    ("name", "keys", "wrong"),
    [
        ("absent", {}, "has no attribute 'absent'"),
        ("doubling", {"args": {"often": 3}}, r"\[batch.args\] must match"),
        ("number", {}, r"returned int without decide, state, load_state; it must return"),
    ],
)
def test_invalid_custom_policies_are_rejected(name, keys, wrong):
    with pytest.raises(ConfigError, match=wrong):
        build_policy(table(name, **keys))
