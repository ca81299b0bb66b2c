"""What follows an attempt, as the one function that SLURM and PBS share decides it."""

from dataclasses import replace

import pytest

from hpctrain.launch.restart.decision import Attempt, Limits, choose_nodes, decide
from hpctrain.launch.restart.history import History
from hpctrain.transport.failure_detection.failure_reports import FailureReport

NODES = ["n1", "n2", "n3", "n4"]
LIMITS = Limits(
    nodes=4, min_nodes=4, max_attempts=20, max_failures=2, retry_errors=True, min_time_s=300
)
BUG = FailureReport("error", 70, "n2", 40, "KeyError in train.py:7")
GPU = FailureReport("device", 71, "n2.site.example", 40, "RuntimeError in train.py:9")
DISK = FailureReport("io", 71, "n2", None, "OSError in data.py:3")


class Job:
    """Asks as a job script does, and remembers what it was told."""

    def __init__(self, **limits):
        self.limits = replace(LIMITS, **limits)
        self.history, self.number, self.pauses = History(), 0, []
        self.active = NODES[: self.limits.nodes]

    def fail(self, *reports, healthy=NODES, **facts):
        self.number += 1
        code = reports[0].exit_code if reports else 137
        attempt = replace(Attempt(self.number, code, NODES, self.active, 3600), **facts)
        attempt = replace(attempt, reports=reports)
        self.last = decide(attempt, self.limits, self.history)
        if self.last.action == "probe":
            self.pauses.append(self.last.pause_s)
            self.last = decide(replace(attempt, healthy_nodes=healthy), self.limits, self.history)
        self.history = self.last.history
        if self.last.action == "restart":
            self.active = self.last.nodes
        return self.last.action


def test_an_exception_is_permanent_when_it_comes_back_at_the_same_step():
    job = Job()
    assert job.fail(BUG) == "restart"
    assert job.fail(checkpoint="step-30") == "restart", "another fault comes in between"
    assert job.fail(replace(BUG, host="n3"), checkpoint="step-39") == "exit"
    assert job.last.exit_code == 70
    assert "KeyError in train.py:7 after step 40" in job.last.reason


@pytest.mark.parametrize("change", [{"step": 41}, {"origin": "KeyError in train.py:8"}])
def test_other_exceptions_are_retried_up_to_max_failures(change):
    job = Job()
    reports = BUG, replace(BUG, **change), replace(BUG, step=3)
    assert [job.fail(report) for report in reports] == ["restart", "restart", "exit"]


@pytest.mark.parametrize(
    "report",
    [
        replace(BUG, step=None),
        FailureReport("permanent", 70, "n1", 5, "NonFinite in train_step.py:1"),
        FailureReport("permanent", 71, "n1", 5, "SystemExit"),
        FailureReport("exit", 0, "n1"),
    ],
)
def test_what_is_known_to_be_permanent_is_never_retried(report):
    assert Job().fail(report, launcher_code=1, has_trained=True) == "exit"


def test_an_exception_after_the_last_step_fails_the_job_although_the_run_is_complete():
    job = Job()
    assert job.fail(replace(BUG, step=None), wrote_status=True, run_code=0) == "exit"
    assert job.last.exit_code == 70


def test_an_exception_at_the_start_is_retried_if_one_node_fails_the_probe():
    early, job = replace(BUG, step=None), Job()
    assert job.fail(early, healthy=["n1", "n3", "n4"]) == "requeue"
    assert job.last.nodes == ["n2"]
    assert Job().fail(early, healthy=[]) == "exit", "as with a torch that was built without CUDA"


def test_a_wrappers_earlier_program_does_not_make_a_crash_permanent():
    assert Job().fail(FailureReport("exit", 0, "n1"), launcher_code=139) == "restart"


def test_pauses_grow_and_the_defaults_outlast_a_minute():
    job = Job(max_failures=6)
    assert [job.fail(DISK) for _ in range(7)] == ["restart"] * 6 + ["exit"]
    assert job.pauses == [0, 60, 120, 240, 480, 600]
    assert job.history.node_failures == {}


@pytest.mark.parametrize("code", [1, 2, 126, 127])
def test_a_program_that_cannot_be_read_after_an_io_error_is_retried(code):
    job = Job()
    assert [job.fail(DISK), job.fail(launcher_code=code)] == ["restart", "restart"]
    assert Job().fail(launcher_code=code) == "exit"


def test_the_option_switches_off_only_the_retries_of_exceptions():
    assert {Job(retry_errors=False).fail(report) for report in (BUG, GPU, DISK)} == {"exit"}
    assert Job(retry_errors=False).fail() == "restart"


def test_a_spare_replaces_a_failed_gpu_at_once():
    job = Job(nodes=3, min_nodes=3)
    assert (job.fail(GPU), job.active) == ("restart", ["n1", "n3", "n4"])


@pytest.mark.parametrize(
    ("min_nodes", "action", "nodes"), [(3, "restart", ["n1", "n3", "n4"]), (4, "requeue", ["n2"])]
)
def test_a_node_that_fails_twice_is_left_out(min_nodes, action, nodes):
    job = Job(min_nodes=min_nodes)
    assert (job.fail(GPU, replace(BUG, host="n1")), job.active) == ("restart", NODES)
    assert (job.fail(GPU), job.last.nodes) == (action, nodes)
    assert not any(job.pauses)
    next_job = choose_nodes(NODES, job.limits, job.history.node_failures)
    assert ("n2" in next_job) == (min_nodes == 4), "if it gets the same nodes"


def test_a_node_that_could_not_be_avoided_does_not_cost_the_allocation_again():
    job = Job()
    job.history = History(node_failures={"n2": 2})
    assert job.fail() == "restart"


def test_gpu_errors_on_most_nodes_blame_none():
    job = Job()
    job.fail(*(replace(GPU, host=node) for node in NODES[:3]))
    assert job.history.node_failures == {}


@pytest.mark.parametrize(
    ("facts", "action"),
    [
        ({"time_left_s": 301}, "restart"),
        ({"time_left_s": 300}, "requeue"),
        ({"time_left_s": -50}, "restart"),
        ({"interruption": "time-limit"}, "requeue"),
        ({"interruption": "preempted"}, "requeue"),
        ({"interruption": "canceled"}, "exit"),
        ({"stopped_by_user": True}, "exit"),
        ({"number": 20}, "exit"),
        ({"healthy": NODES[1:]}, "requeue"),
    ],
)
def test_the_job_returns_to_the_queue_only_for_lack_of_nodes_or_time(facts, action):
    assert Job().fail(**facts) == action
