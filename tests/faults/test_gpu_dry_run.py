"""`make gpu` without a GPU: every part runs, small and on the CPU."""

import json
import subprocess
import sys

import pytest

from benchmarks.gpu import runner
from benchmarks.gpu.bench import Options
from benchmarks.gpu.parts import CHECKS, TIMINGS
from tests.faults.conftest import ROOT

FAULTY_WORKER = """
import os
from benchmarks.gpu import bench, worker

def fail_on_rank_one(part):
    if part.comm.rank == 1:
        raise ValueError("broken")

worker.CHECKS["raises"] = bench.Part(fail_on_rank_one)
worker.CHECKS["dies"] = bench.Part(lambda _: os._exit(3))
worker.CHECKS["wrong"] = bench.Part(lambda part: part.record_result("", 1, "WRONG", good=False))
worker.CHECKS["works"] = bench.Part(lambda part: part.record_result("", 2, "ok"))
worker.main()
"""


def read_results(folder):
    lines = map(json.loads, (folder / "gpu.jsonl").read_text().splitlines())
    return {line["name"]: line for line in lines}


def run_tiny(folder, *parts):
    options = ["--tiny", "--profile", "--seconds", "3000", "--out", str(folder)]
    command = [sys.executable, "-m", "benchmarks.gpu", *parts, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    return done


def test_a_part_of_each_main_kind_runs_in_tiny_mode(tmp_path):
    checks = ["full-low-rank", "script-int4", "config-topk", "loop-ddp", "case-peak-script"]
    timings = ["exchange-124m-4x4-topk", "step-124m-ddp-track"]
    run_tiny(tmp_path, *checks, *timings)
    results = read_results(tmp_path)
    assert {name.partition(":")[0] for name in results} == {"machine", *checks, *timings}
    assert all(results[name]["text"].startswith("ok") for name in checks)


@pytest.mark.release
def test_the_gpu_benchmark_passes_all_checks_in_tiny_mode(tmp_path):
    done = run_tiny(tmp_path)
    results = read_results(tmp_path)
    assert {name.partition(":")[0] for name in results} == {"machine", *CHECKS, *TIMINGS}
    assert all(results[name]["text"].startswith("ok") for name in CHECKS)
    full = [result["value"] for name, result in results.items() if name.startswith("full-")]
    assert [resumed == whole for _, whole, resumed in full] == [True] * 6
    rows = [result["value"] for name, result in results.items() if name.startswith("methods")]
    assert [row[-1][:2] for row in rows[2:]] == ["ok"] * 12
    assert "left out" not in done.stdout
    assert "| 1.3b | the PowerSGD hook adds |" in done.stdout


def test_a_failing_part_does_not_stop_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "WORKER", [sys.executable, "-c", FAULTY_WORKER])
    parts = dict.fromkeys(["raises", "dies", "wrong", "works"], CHECKS["loop-ddp"])
    report = runner.Report(tmp_path)
    runner.run_parts(parts, Options(tiny=True), report, seconds=3000, jobs=2)
    assert sorted(report.failures) == ["dies", "raises", "wrong"]
    results = read_results(tmp_path)
    assert "ValueError: broken" in results["raises"]["text"]
    assert results["works"]["value"] == 2


def test_a_part_for_which_no_time_is_left_is_named(tmp_path):
    report = runner.Report(tmp_path)
    runner.run_parts(CHECKS, Options(tiny=True), report, seconds=0, jobs=1)
    assert report.left_out == list(CHECKS)
