"""Runs with a node-hour budget end when it is spent, with the learning rate decayed."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest

from hpctrain.batch.budget_lr_schedule import NodeHourBudgetLrSchedule
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control import stop_request
from hpctrain.errors import ConfigError
from hpctrain.runs.node_hours import (
    ALLOCATION_ENV,
    JobNodeUsage,
    NodeHourMeter,
    current_job_node_usage,
    read_used_node_seconds,
    sum_node_seconds,
)
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.node_hour_budget import NodeHourBudget
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines

HOUR_S = 3600.0
BUDGET_S = 200 * HOUR_S


def simulate_run(seed, batch=512):
    """Simulate a run on a cluster; return the budget fraction used, last LR factor and jobs.

    Each job has another number of nodes, another speed that drifts, hiccups, a start-up, a time
    limit, and an hour at which it is killed. Each saves every 10 minutes, and evaluates.
    """
    rng = np.random.default_rng(seed)
    sample_s, every = rng.uniform(0.1, 1.0), int(rng.integers(50, 500)) * batch
    saved, starts, now_s, samples = {}, [], 0.0, 0
    while len(starts) < 99:
        nodes = int(rng.integers(1, 17))
        speed_s = sample_s * np.exp(rng.normal(0, 0.15)) * (1 + 0.02 * nodes) / nodes
        limit_s, killed_s = rng.choice([4, 12, 24]) * HOUR_S, rng.exponential(15 * HOUR_S)
        evaluation_s = rng.uniform(5, 120)
        step_S = speed_s * batch * np.exp(rng.normal(0, 0.01, 20_000).cumsum() / 10)
        step_S += 300 * rng.random(len(step_S)) * (rng.random(len(step_S)) < 0.001)
        job = JobNodeUsage(str(len(starts)), nodes, now_s, now_s)
        used_s = sum_node_seconds(starts)
        spending = NodeHourBudgetLrSchedule(BUDGET_S, 0.2, 0.0)
        spending.load_checkpoint_counters(saved)
        at_s = saved_s = rng.uniform(30, 600)
        done = stops = False
        current = samples
        for step_s in step_S:
            spending.update_lr_decay_plan(current, batch, used_s + nodes * at_s)
            height = spending.segment.lr_factor_at(current, 0.0)
            current, at_s = current + batch, at_s + step_s
            done = current >= (spending.segment.end or np.inf)
            stops = at_s > limit_s - 300
            if done or at_s > killed_s:
                break
            if current % every == 0:
                spending.mark_evaluation_start(current)
                at_s += evaluation_s
            if stops or at_s > saved_s + 600:
                saved, samples, saved_s = spending.checkpoint_counters(), current, at_s
            if stops:
                break
        at_s += 60 + evaluation_s if done else 30 * stops
        starts.append(replace(job, seen_s=now_s + at_s))
        if done:
            return sum_node_seconds(starts) / BUDGET_S, height, len(starts)
        now_s += at_s + rng.uniform(0, 24 * HOUR_S)  # in the queue
    raise AssertionError("never ends")


@pytest.mark.slow
def test_runs_end_with_their_budget_whatever_happens_to_their_jobs():
    runs = [simulate_run(seed) for seed in range(50)]
    good = [abs(part - 1) < 0.02 and height < 0.02 for part, height, _ in runs]
    assert sum(good) >= 48, runs
    assert sum(jobs for *_, jobs in runs) > 150, "most of them in several jobs"


def tables(**overrides):
    return {
        "data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.1},
        "evaluate": {"every_epochs": 5}, "record": {"progress": "none", "every_steps": 1},
        "train": {"budget": "0.025 node-hours"},
    } | overrides  # fmt: skip


@pytest.fixture
def train(monkeypatch):
    """Trains on a simulated clock: a job begins after 5 s, and a step takes one."""
    decide, jobs = NodeHourBudget.update_lr_schedule, []

    def decide_later(self, following, clock):
        self.seconds = getattr(self, "seconds", 0) + 1
        clock.seconds = float(self.seconds)
        return decide(self, following, clock)

    def poll(self, save_s, late=0):
        self.polls = getattr(self, "polls", 0) + 1
        return stop_request.USR1 if self.polls == jobs[-1] else stop_request.NONE

    monkeypatch.setattr(NodeHourBudget, "update_lr_schedule", decide_later)
    monkeypatch.setattr(
        NodeHourMeter, "total_node_seconds", lambda _: sum(jobs[:-1]) + 5.0 * len(jobs)
    )
    monkeypatch.setattr(stop_request.StopRequestWatcher, "poll_stop_reason", poll)

    def train(folder, tree, steps=0):
        """One job, which is told to stop after so many steps."""
        jobs.append(steps)
        options, loaded = (
            TrainCommandOptions(out=folder, resume="auto"),
            load_config_from_dict(tree),
        )
        outcomes = run_threads(
            2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
        )
        jobs[-1] = outcomes[0].step - sum(jobs[:-1])
        return outcomes[0]

    return train


def lrs(folder):
    return [line["lr"] for line in lines(folder) if line["kind"] == "step"]


@pytest.mark.slow
def test_a_run_continues_until_its_budget_is_used_and_can_be_replayed(tmp_path, train):
    run, again, model = tmp_path / "run", tmp_path / "again", "model.safetensors"
    assert not train(run, tables(), 25).complete
    assert not train(run, tables(), 42).complete, "while the learning rate decays"
    outcome = train(run, tables())
    assert outcome.complete
    assert outcome.step == pytest.approx(90 - 3 * 5, abs=2)
    rates = lrs(run)
    assert rates[:60] == 60 * [0.1]
    assert rates[60:] == sorted(rates[60:], reverse=True)
    assert rates[-1] < 0.015
    assert train(run, tables()).step == outcome.step, "nothing is left"

    replay = {"kind": "replay", "plan": str(run), "batch_global": 128}
    assert not train(again, tables(batch=replay), 68).complete
    assert train(again, tables(batch=replay)).step == outcome.step
    assert lrs(again) == rates
    assert (again / model).read_bytes() == (run / model).read_bytes()


@pytest.mark.slow
def test_a_complete_run_resumes_with_a_larger_budget(tmp_path, train):
    first = train(tmp_path, tables())
    second = train(tmp_path, tables(train={"budget": "0.05 node-hours"}))
    assert second.step == pytest.approx(2 * first.step, abs=2)
    rates = lrs(tmp_path)
    assert rates[first.step - 1] < 0.015
    assert rates[first.step] == 0.1
    assert rates[-1] < 0.015


@pytest.mark.parametrize(
    ("tree", "parts"),
    [
        ({"train": {"budget": "200 GPU-hours"}}, ["train", '"200 node-hours"', "nodes"]),
        ({"train": {"budget": 200}}, ["train", '"200 node-hours"']),
        ({"train": {"budget": "0 node-hours"}}, ['"200 node-hours"']),
        ({"train": {"budget": "2 node-hours", "steps": 3}}, ["exactly one", "steps and budget"]),
        ({"lr": {"base": 1.0, "schedule": "cosine"}}, ["cosine", "train.budget", '= "wsd"']),
    ],
)
def test_settings_incompatible_with_a_budget_are_rejected(tree, parts):
    with pytest.raises(ConfigError) as caught:
        load_config_from_dict(tables(**tree))
    for part in parts:
        assert part in str(caught.value)


def test_jobs_are_charged_from_their_start_to_their_last_heartbeat():
    first = JobNodeUsage("7", 4, 1000.0, 1600.0)
    assert sum_node_seconds([first]) == 4 * 600
    again = replace(first, began_s=1001.0, seen_s=2000.0)  # in the same allocation
    assert sum_node_seconds([again, first]) == 4 * 1000
    requeued = replace(first, nodes=2, began_s=9000.0, seen_s=9100.0)
    assert sum_node_seconds([first, again, requeued]) == 4 * 1000 + 2 * 100
    assert sum_node_seconds([replace(first, job=""), replace(requeued, job="")]) == 2600


def test_a_job_script_passes_on_what_the_job_costs():
    job = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2"}
    environment = current_job_node_usage(50.0, 2, job | {ALLOCATION_ENV: "7 3 20"})
    assert (environment.job, environment.nodes, environment.began_s) == ("7", 3, 20.0)
    for other in ("", "6 3 20", "7 x 20", "7 3"):  # such as that of a job around this one
        result = current_job_node_usage(50.0, 2, job | {ALLOCATION_ENV: other})
        assert (result.job, result.nodes, result.began_s) == ("7", 2, 50.0)
    assert current_job_node_usage(50.0, 2, {}).job == ""


def test_a_damaged_node_hours_file_is_ignored(tmp_path):
    for number, text in enumerate(("{", "[]", '{"job": "7"}', json.dumps({"format": 1}))):
        claim = tmp_path / "claims" / f"{number:08}"
        claim.mkdir(parents=True)
        (claim / "node_hours.json").write_text(text)
    assert read_used_node_seconds(tmp_path) == 0
