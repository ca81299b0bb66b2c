"""The 24 jobs follow a fixed plan, prove their faults, and their page quotes their records."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import Future

import pytest

from benchmarks.faults import two_faults
from benchmarks.faults.harness import plan, readme_script, runner
from benchmarks.faults.harness.fault_injection import INTERRUPTIONS
from benchmarks.faults.harness.results_file import read_results
from benchmarks.faults.two_faults import PLAN
from benchmarks.faults.two_faults_report import RESULTS_FILE, format_summary, format_table
from tests.cluster.cluster import ROOT, ClusterError

PAGE = ROOT / "docs/benchmarks/fault-injection.md"
FAULT = {"kind": "GPU error", "step": 60, "struck": True, "resumed": True}
GOOD = {
    "job": 1, "scheduler": "SLURM", "faults": [FAULT, FAULT], "attempts": 3, "requeues": 0,
    "unattended": True, "identical": True,
}  # fmt: skip


def test_the_plan_is_fixed_and_has_every_kind_as_often_as_the_page_says():
    jobs = plan.draw_plan()
    assert jobs == list(PLAN.values())
    assert Counter(job.scheduler for job in jobs) == {"SLURM": 20, "OpenPBS": 4}
    assert PLAN[plan.PICTURED_JOB].kinds == {46: "time limit", 86: "node lost"}
    counts = Counter(kind for job in jobs for kind in job.kinds.values())
    assert counts.total() == 48
    for kind in INTERRUPTIONS:
        assert counts[kind] >= 2
        assert f"| {kind} | {counts[kind]} |" in PAGE.read_text()


def test_the_edits_of_both_faults_fit_the_readme_script():
    for job in PLAN.values():
        compile(readme_script.edited_example(*job.combine_needs().edits), "train.py", "exec")


@pytest.mark.parametrize(
    ("attempts", "reached_at", "log", "expected"),
    [
        ([(21, 59), (55, 100)], 1.5, "raised a GPU error", (True, True)),
        ([(21, 59), (55, 100)], 1.5, "raised an I/O error", (False, True)),
        ([(21, 59), (1, 100)], 1.5, "raised a GPU error", (True, False)),
        ([(21, 59), (21, 100)], 1.5, "raised a GPU error", (True, False)),
        ([(21, 59)], 1.5, "raised a GPU error", (True, False)),
        ([(21, 100)], 1.5, "raised a GPU error", (False, False)),
        ([(21, 30)], None, "", (False, False)),
    ],
)
def test_logs_and_step_reports_show_whether_a_fault_struck_and_the_job_resumed(
    attempts, reached_at, log, expected
):
    job = plan.PlannedJob(1, "SLURM", {20: "preempted", 60: "GPU error"})
    reports = [
        {"step": step, "started": started}
        for started, (first, last) in enumerate([(1, 20), *attempts])
        for step in range(first, last + 1)
    ]
    trace = two_faults.trace_fault(job, 60, reached_at, reports, log)
    assert (trace["struck"], trace["resumed"]) == expected


@pytest.mark.parametrize(
    ("change", "missed"),
    [
        ({}, []),
        ({"faults": [FAULT, FAULT | {"struck": False}]}, ["both faults"]),
        ({"faults": [FAULT, FAULT | {"resumed": False}]}, ["both resumes"]),
        ({"unattended": False}, ["completion"]),
        ({"identical": False}, ["identical weights"]),
    ],
)
def test_the_targets_that_a_job_misses_are_listed(change, missed):
    assert two_faults.missed_targets(GOOD | change) == missed


def test_a_trial_that_could_not_be_made_is_listed_and_not_counted(monkeypatch, tmp_path):
    def refuse(*args, **kwargs):
        raise ClusterError("the cluster did not start")

    monkeypatch.setattr(runner, "new_folder", lambda name: tmp_path)
    monkeypatch.setattr(runner, "new_trial", refuse)
    result = two_faults.measure(1, Future())
    assert "a valid trial" in format_table([result])
    assert format_summary([result, GOOD]) == format_summary([GOOD])


def test_a_repeated_job_does_not_hide_the_failed_one():
    summary = format_summary([GOOD | {"identical": False}, GOOD])
    assert "| SLURM | 2 | 4 | 4 | 6 | 0 | 2 | 1 |" in summary


def test_the_page_has_the_stored_results_of_all_jobs():
    results = read_results(RESULTS_FILE)
    assert {result["job"] for result in results if "error" not in result} == set(PLAN)
    assert format_summary(results) in PAGE.read_text()
    commits = sorted({result["commit"] for result in results if "error" not in result})
    assert f"| Two faults | {', '.join(commits)} |" in PAGE.read_text()
