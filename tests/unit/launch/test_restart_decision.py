"""What follows an attempt, as the one function that SLURM and PBS share decides it."""

from dataclasses import replace

import pytest

from hpctrain.launch.restart.decision import (
    Attempt,
    Limits,
    choose_nodes,
    decide,
    has_hit_time_limit,
)
from hpctrain.launch.restart.history import History
from hpctrain.transport.failure_detection.failure_reports import FailureReport

NODES = ["n1", "n2", "n3", "n4"]
LIMITS = Limits(
    nodes=4, min_nodes=4, max_attempts=20, max_failures=2, retry_errors=True, min_time_s=300
)
BUG = FailureReport("error", 70, "n2", 40, "KeyError in train.py:7")
GPU = FailureReport("device", 71, "n2.site.example", 40, "RuntimeError in train.py:9")
KERNEL = FailureReport("gpu", 70, "n2", 40, "AcceleratorError in linear.py:1")
CALL = FailureReport("call", 70, "n2", 40, "AcceleratorError in graphs.py:1")
DISK = FailureReport("io", 71, "n2", None, "OSError in data.py:3")
NAN = FailureReport("nan", 70, "n1", 40, "NonFinite in checkpointer.py:1")
MEMORY = FailureReport("memory", 70, "n2", 40, "OutOfMemoryError in linear.py:1")
CRASH = FailureReport("crash", 0, "n2", None, "a rank on n2 crashed")
STALL = FailureReport("lost", 71, "n1", None, "no rank has shown life")
STOP = {"launcher_code": 75, "shows_progress": True}


class Job:
    """Asks as a job script does, and remembers what it was told."""

    def __init__(self, **limits):
        self.limits = replace(LIMITS, **limits)
        self.history, self.number, self.pauses = History(), 0, []
        self.active = NODES[: self.limits.nodes]

    def fail(self, *reports, healthy=NODES, saved=0, **facts):
        self.number += 1
        code = reports[0].exit_code if reports else 137
        attempt = replace(Attempt(self.number, code, NODES, self.active, 3600), **facts)
        attempt = replace(attempt, reports=reports, checkpoint_step=saved, progress=saved)
        self.last = decide(attempt, self.limits, self.history)
        if self.last.action == "probe":
            self.pauses.append(self.last.pause_s)
            self.last = decide(replace(attempt, healthy_nodes=healthy), self.limits, self.history)
        self.history = self.last.history
        if self.last.action == "restart":
            self.active = self.last.nodes
        return self.last.action


def test_an_exception_that_recurs_at_the_same_step_ends_the_job():
    job = Job()
    assert job.fail(BUG) == "restart"
    assert job.fail(saved=30) == "restart", "another fault comes in between"
    assert job.fail(replace(BUG, host="n3"), saved=39) == "exit"
    assert job.last.exit_code == 70
    assert "KeyError in train.py:7 recurred after step 40" in job.last.reason


@pytest.mark.parametrize("step", [None, 0, 40])
@pytest.mark.parametrize("run_code", [None, 70])
@pytest.mark.parametrize("keeps_code", [True, False])
def test_an_exception_after_the_kill_at_the_time_limit_does_not_end_the_job(
    step, run_code, keeps_code
):
    broken_pipe = FailureReport("error", 70, "n1", step, "BrokenPipeError in errors.py:236")
    facts = {"run_code": run_code, "wrote_status": True, "launcher_keeps_code": keeps_code}
    job = Job(retry_errors=False)
    assert job.fail(broken_pipe, launcher_code=137, interruption="time-limit", **facts) == "requeue"
    assert job.last.exit_code == 137


def test_an_exception_before_the_first_step_ends_the_job_also_at_its_time_limit():
    assert Job().fail(replace(BUG, step=0), interruption="time-limit") == "exit"


def test_progress_does_not_lift_the_limit_on_all_attempts():
    job = Job(counts_all_attempts=False, max_total=200)
    actions = [job.fail(saved=step, **STOP) for step in range(1, 201)]
    assert actions == ["requeue"] * 199 + ["exit"]


def test_other_exceptions_are_retried_up_to_max_failures():
    job = Job()
    reports = [replace(BUG, origin=f"KeyError in train.py:{line}") for line in range(3)]
    assert [job.fail(report) for report in reports] == ["restart", "restart", "exit"]


@pytest.mark.parametrize("report", [BUG, NAN, MEMORY])
def test_an_error_is_retried_until_it_recurs_without_progress(report):
    job = Job(counts_all_attempts=False)
    for saved in range(100, 2600, 100):
        assert job.fail(replace(report, step=saved + 10), saved=saved) == "restart"
    assert job.fail(replace(report, step=2520), saved=2500) == "exit"
    assert "recurred" in job.last.reason


def test_a_divergence_is_retried_once_regardless_of_checkpoint_timing():
    job = Job()
    assert job.fail(NAN, saved=30) == "restart"
    assert job.fail(replace(NAN, step=44), saved=34) == "exit"
    assert "inf or NaN recurred" in job.last.reason


def test_repeated_out_of_memory_ends_the_job_unless_the_node_was_unhealthy():
    job, early = Job(nodes=3, min_nodes=3), replace(MEMORY, step=None)
    assert job.fail(early, healthy=["n1", "n3", "n4"]) == "restart"
    assert "n2" not in job.active
    assert [job.fail(early), job.fail(early)] == ["restart", "exit"]
    assert "out-of-memory error recurred" in job.last.reason


def test_an_exception_at_the_start_is_retried_only_in_a_run_that_has_trained():
    job, early = Job(), replace(BUG, step=None)
    assert [job.fail(early, has_trained=True) for _ in range(3)] == ["restart", "restart", "exit"]
    assert job.pauses == [0, 60]
    assert Job().fail(early) == Job().fail(replace(BUG, step=0)) == "exit"


@pytest.mark.parametrize(
    ("counts_all", "facts", "n_requeues"),
    [
        (False, {}, 25),
        (True, {}, 19),
        (False, {"has_open_end": True}, 19),
        (False, {"has_open_end": True, "interruption": "preempted"}, 25),
    ],
)
def test_stops_with_progress_count_only_with_an_explicit_limit_or_an_open_end(
    counts_all, facts, n_requeues
):
    job = Job(counts_all_attempts=counts_all)
    actions = [job.fail(saved=step, **STOP, **facts) for step in range(1, 26)]
    assert actions == ["requeue"] * n_requeues + ["exit"] * (25 - n_requeues)


@pytest.mark.parametrize(
    ("code", "facts", "expected"),
    [
        (75, {}, True),
        (137, {"interruption": "time-limit"}, True),
        (0, {"interruption": "time-limit"}, False),
        (75, {"interruption": "preempted"}, False),
        (75, {"stopped_by_user": True}, False),
        (137, {}, False),
    ],
)
def test_a_time_limit_is_distinguished_from_other_endings(code, facts, expected):
    assert has_hit_time_limit(Attempt(1, code, NODES, NODES, 3600, **facts), code) == expected


def test_two_time_limits_in_a_row_without_progress_end_the_job():
    job = Job()
    actions = [job.fail(saved=step, **STOP) for step in (5, 5, 9, 7, 9)]
    assert actions == ["requeue"] * 4 + ["exit"]
    assert "longer --time" in job.last.reason


@pytest.mark.parametrize("facts", [{"interruption": "preempted"}, {"shows_progress": False}])
def test_a_preempted_job_or_one_that_reports_no_progress_requeues_until_the_attempt_limit(facts):
    job = Job(counts_all_attempts=False)
    assert [job.fail(**STOP | facts) for _ in range(20)] == ["requeue"] * 19 + ["exit"]


def test_a_run_that_cannot_resume_on_fewer_nodes_returns_to_the_queue():
    job = Job(min_nodes=3)
    refusal = FailureReport("permanent", 2, "n1", None, "UsageError in resharding.py:1")
    assert job.fail(healthy=NODES[:3], saved=9) == "restart"
    assert (job.fail(refusal, saved=9), job.last.nodes) == ("requeue", ["n4"])
    assert job.history.needs_all_nodes
    job.active = NODES
    assert job.fail(refusal, saved=9) == "exit"


def test_a_refusal_of_fewer_nodes_at_the_first_batch_returns_to_the_queue_too():
    job = Job(min_nodes=3)
    refusal = FailureReport("permanent", 78, "n1", 9, "ConfigError in rank_offsets.py:1")
    assert job.fail(healthy=NODES[:3], saved=9) == "restart"
    assert job.fail(refusal, saved=9, needs_all_nodes=True) == "requeue"


def test_a_crash_counts_against_its_node_unless_another_failure_explains_it():
    job = Job(nodes=3, min_nodes=3, retry_errors=False)
    assert (job.fail(CRASH, launcher_code=134), job.active) == ("restart", ["n1", "n3", "n4"])
    most = [replace(CRASH, host=node) for node in NODES[:3]]
    for reports in ([BUG, CRASH], [STALL, CRASH], most):
        job = Job()
        assert job.fail(*reports, launcher_code=134) == "restart"
        assert job.history.node_failures == {}


def test_the_second_unexplained_loss_without_progress_tries_other_nodes():
    job = Job()
    assert [job.fail() for _ in range(3)] == ["restart", "requeue", "exit"]
    job = Job()
    assert [job.fail(STALL) for _ in range(3)] == ["restart", "restart", "exit"]


@pytest.mark.parametrize(
    "report",
    [
        FailureReport("permanent", 78, "n1", None, "ConfigError in loader.py:1"),
        FailureReport("permanent", 71, "n1", 5, "SystemExit"),
        FailureReport("exit", 0, "n1"),
    ],
)
def test_a_known_permanent_error_is_never_retried(report):
    assert Job().fail(report, launcher_code=1, has_trained=True) == "exit"


def test_an_exception_after_the_last_step_fails_the_job_although_the_run_is_complete():
    job = Job()
    late = replace(BUG, step=None, is_after_loop=True)
    facts = {"wrote_status": True, "run_code": 0, "has_trained": True}
    assert job.fail(late, **facts) == "restart"
    assert job.fail(replace(late, origin="NameError in train.py:5"), **facts) == "exit"
    assert job.last.exit_code == 70


def test_an_exception_at_the_start_is_retried_if_one_node_fails_the_probe():
    early, job = replace(BUG, step=None), Job()
    assert job.fail(early, healthy=["n1", "n3", "n4"]) == "requeue"
    assert job.last.nodes == ["n2"]
    assert Job().fail(early, healthy=[]) == "exit", "as with a torch that was built without CUDA"


def test_a_crash_is_retried_even_if_an_earlier_program_of_the_wrapper_exited_cleanly():
    assert Job().fail(FailureReport("exit", 0, "n1"), launcher_code=139) == "restart"


def test_the_pause_between_retries_doubles_up_to_ten_minutes():
    job = Job(max_failures=6)
    assert [job.fail(DISK) for _ in range(7)] == ["restart"] * 6 + ["exit"]
    assert job.pauses == [0, 60, 120, 240, 480, 600]
    assert job.history.node_failures == {}


@pytest.mark.parametrize("code", [1, 2, 126, 127])
def test_a_program_that_cannot_be_read_after_an_io_error_is_retried(code):
    job = Job()
    assert [job.fail(DISK), job.fail(launcher_code=code)] == ["restart", "restart"]
    assert Job().fail(launcher_code=code) == "exit"


def test_retry_errors_off_disables_only_the_retries_of_exceptions():
    assert {Job(retry_errors=False).fail(report) for report in (BUG, GPU, DISK, NAN, MEMORY)} == {
        "exit"
    }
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


def test_a_bad_node_that_was_allocated_again_causes_no_second_requeue():
    job = Job()
    job.history = History(node_failures={"n2": 2})
    assert job.fail() == "restart"


def test_gpu_errors_on_most_nodes_blame_no_node():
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


@pytest.mark.parametrize(("first", "second"), [(40, 40), (40, 41), (0, 0), (None, None)])
@pytest.mark.parametrize("nodes", [1, 3, 4])
def test_a_failed_kernel_that_recurs_in_its_step_is_the_programs(first, second, nodes):
    job = Job(nodes=nodes, min_nodes=nodes)
    kernel = replace(KERNEL, host="n1")
    assert (job.fail(replace(kernel, step=first)), job.active) == ("restart", NODES[:nodes])
    assert job.fail(replace(kernel, step=second, origin="RuntimeError in rnn.py:2")) == "exit"
    assert (job.last.exit_code, job.history.node_failures) == (70, {})
    assert "recurred" in job.last.reason
    assert "token id" in job.last.reason


@pytest.mark.parametrize("n_passed_probes", [0, 1])
def test_a_failed_kernel_excludes_a_node_that_fails_the_probe(n_passed_probes):
    job = Job()
    for _ in range(n_passed_probes):
        assert job.fail(KERNEL) == "restart"
    assert (job.fail(KERNEL, healthy=["n1", "n3", "n4"]), job.last.nodes) == ("requeue", ["n2"])


@pytest.mark.parametrize(("step", "saved"), [(12, 0), (900, 800)])
def test_a_node_whose_kernels_fail_in_different_steps_is_excluded(step, saved):
    job = Job()
    assert job.fail(KERNEL) == "restart"
    assert (job.fail(replace(KERNEL, step=step), saved=saved), job.last.nodes) == (
        "requeue",
        ["n2"],
    )


def test_kernels_that_fail_on_different_nodes_exclude_none():
    job = Job()
    assert job.fail(KERNEL) == job.fail(replace(KERNEL, host="n3", step=90), saved=80) == "restart"
    assert job.history.node_failures == {}


@pytest.mark.parametrize(
    ("reports", "code"),
    [
        ([FailureReport("later", 69, "n1", None, "MixedGpusError in device_setup.py:1")], 69),
        ([FailureReport("later", 73, "n1", 40, "WriteError in checkpointer.py:1")], 73),
        ([], 73),  # there was no room for a report
    ],
)
def test_mixed_gpus_and_a_full_disk_return_to_the_queue_up_to_max_failures(reports, code):
    facts = {"launcher_code": code, "has_trained": True}
    job = Job()
    actions = [job.fail(*reports, saved=saved, **facts) for saved in (0, 0, 9, 9, 9)]
    assert actions == ["requeue"] * 4 + ["exit"]
    assert (job.last.exit_code, job.history.node_failures) == (code, {})
    assert Job(retry_errors=False).fail(*reports, **facts) == "exit"


def test_a_folder_that_cannot_be_written_for_another_reason_ends_the_job():
    refusal = FailureReport("permanent", 73, "n1", None, "WriteError in run_folder.py:1")
    assert Job().fail(refusal, has_trained=True) == Job().fail(launcher_code=73) == "exit"


@pytest.mark.parametrize("nodes", [1, 4])
@pytest.mark.parametrize("step", [None, 40])
def test_a_refused_cuda_call_that_recurs_ends_the_job_on_its_nodes(nodes, step):
    job = Job(nodes=nodes, min_nodes=nodes)
    report = replace(CALL, host="n1", step=step)
    assert job.fail(report) == "restart"
    assert job.fail(report) == "exit"
    assert "a refused CUDA call recurred" in job.last.reason
    assert not job.history.node_failures


def test_refused_cuda_calls_in_different_steps_do_not_count_against_a_healthy_node():
    job = Job()
    for saved in (0, 100, 200):
        assert job.fail(replace(CALL, step=saved + 40), saved=saved) == "restart"
    assert not job.history.node_failures


@pytest.mark.parametrize("nodes", [1, 4])
def test_a_refused_cuda_call_excludes_a_node_that_fails_its_probe(nodes):
    job = Job(nodes=nodes, min_nodes=nodes)
    report = replace(CALL, host="n1", step=None)
    assert job.fail(report, healthy=NODES[1:], allocated_nodes=NODES[:nodes]) == "requeue"
    assert job.last.nodes == ["n1"]
