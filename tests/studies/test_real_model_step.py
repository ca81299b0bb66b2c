"""The jobs and the arithmetic of the benchmark that times steps of real models."""

from __future__ import annotations

import pytest

from benchmarks.speed import real_model_step as benchmark
from benchmarks.speed.real_model_step import CASES


def test_cases_with_the_same_layout_share_the_plain_loop():
    jobs = benchmark.jobs_by_layout(CASES)[CASES["distilgpt2"].layout]
    ways = [job.way for job in jobs if job.model == "distilgpt2"]
    assert ways == [*benchmark.WITH_PEERS, "many", "int4", "script"]


@pytest.mark.parametrize("name", CASES)
def test_only_the_trainer_starts_without_the_allocators_variables(name):
    args = benchmark.parse_arguments(["--set", "lr.base=0.5"])
    for job in CASES[name].jobs:
        command = benchmark.rank_command(job, "node1", args)
        is_trainer = job.way in ("full", "dense", "many", "int4")
        assert ("MALLOC_MMAP_MAX_=0" in command) != is_trainer
        assert ("lr.base=0.5" in command) == is_trainer


def test_a_way_has_the_median_step_and_the_highest_peak_of_its_jobs():
    plain, full = CASES["resnet50-1x2"].jobs
    measured = {
        plain: [{"step_s": 2.0, "peak_mib": 1}],
        full: [{"step_s": step, "peak_mib": peak} for step, peak in ((9, 5), (3, 6), (2, 7))],
    }
    figures = benchmark.summarize(CASES["resnet50-1x2"], measured)["full"]
    assert (figures["step_s"], figures["peak_mib"], figures["over_plain"]) == (3, 7, 1.5)


def test_an_unknown_way_is_refused():
    with pytest.raises(SystemExit):
        benchmark.parse_arguments(["--ways", "plain/lr.base=0.5"])
