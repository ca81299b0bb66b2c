"""A recorded batch plan is replayed exactly, and an invalid plan is rejected."""

from __future__ import annotations

import json

import pytest

from hpctrain.batch import Goodput, Replay
from hpctrain.builders.batch import build_policy
from hpctrain.errors import ConfigError
from tests.support.batch_inputs import make_inputs, make_noise, make_times, restore_policy


def wide(**keys):
    return Goodput(batch_global=128, batch_min=8, batch_max=4096, **keys)


def plan_of(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return Replay(plan=str(path), batch_global=128)


def test_replay_follows_recorded_decisions_exactly(tmp_path):
    policy, lines, replayed, samples = build_policy(wide()), [], [], 0
    for step in range(300):
        b_s = 40.0 * 1.05 ** (step % 150)
        decision = policy.decide(
            make_inputs(
                step,
                samples=samples,
                noise=make_noise(b_s) if step else None,
                times=make_times(300),
            )
        )
        gain = 1.0 + decision.batch_global / 7.0
        if decision.reason or step == 0:
            lines.append(
                {"samples": samples, "batch_global": decision.batch_global, "lr_gain": gain}
                | {"reason": decision.reason, "facts": decision.facts}
            )
        replayed.append((samples, decision.batch_global, gain))
        samples += decision.batch_global
    assert len({batch for _, batch, _ in replayed}) > 3
    (tmp_path / "run").mkdir()
    plan_of(tmp_path / "run" / "batch_plan.jsonl", lines)
    table = Replay(plan=str(tmp_path / "run"), batch_global=128)
    replay = build_policy(table)
    for step, (samples, batch, gain) in enumerate(replayed):
        if step == 150:
            replay = restore_policy(table, replay)
        decision = replay.decide(make_inputs(step, samples=samples))
        assert (decision.batch_global, decision.gain) == (batch, gain)
        recorded = [line for line in lines if line["samples"] == samples]
        assert bool(decision.reason) == bool(recorded)
        if recorded and recorded[0]["reason"]:
            assert decision.reason == recorded[0]["reason"]


GOOD = {"samples": 0, "batch_global": 128, "lr_gain": 1.0}


@pytest.mark.parametrize(
    ("lines", "parts"),
    [
        ([], ["is empty", "sample 0"]),
        ([GOOD | {"samples": 5}], ["starts at sample 5"]),
        ([GOOD, GOOD], [":2", "samples = 0 after 0", "must increase"]),
        (
            [GOOD | {"batch_global": 64}],
            ["starts with batch_global = 64", "set batch.batch_global"],
        ),
        ([GOOD | {"batch_global": 0}], [":1", "batch_global", "greater than or equal to 1"]),
        ([GOOD | {"samples": "0"}], [":1", "samples", "integer"]),
        ([GOOD | {"lr_gain": 0.0}], [":1", "lr_gain", "greater than 0"]),
        ([{"samples": 0}], [":1", "batch_global", "required"]),
        ([GOOD, [1]], [":2"]),
    ],
)
def test_an_invalid_plan_is_rejected_with_its_line_number(tmp_path, lines, parts):
    table = plan_of(tmp_path / "plan.jsonl", lines)
    with pytest.raises(ConfigError) as caught:
        build_policy(table)
    for part in [str(tmp_path / "plan.jsonl"), *parts]:
        assert part in str(caught.value), str(caught.value)


def test_a_missing_plan_is_reported(tmp_path):
    with pytest.raises(ConfigError, match="cannot be read"):
        build_policy(Replay(plan=str(tmp_path)))
