"""The tutorials work when their commands are copied in order, and print what the pages show.

tests/cluster/test_tutorial_jobs.py runs the commands that need SLURM. Here they are dry runs.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import tutorial_pages as pages
from tests.support.job_output import without_slow_ranks
from tests.support.recorded import lines


@pytest.fixture
def follow(run_ranks, tmp_path):
    """`follow(page)` does what a reader does, in tmp_path, and returns all output."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])

    def run(command):
        if command.startswith("mpirun "):
            _, flag, ranks, *argv = (x for x in shlex.split(command) if x != "--oversubscribe")
            assert flag == "-n"
            assert int(ranks) <= 2 or "--oversubscribe" in command, "fails on two cores"
            return run_ranks(int(ranks), "-m", *argv, cwd=tmp_path)
        return subprocess.run(
            ["bash", "-c", command],
            cwd=tmp_path,
            env=os.environ | {"PATH": path},
            capture_output=True,
            text=True,
        )

    def as_dry_runs(commands):
        start = "hpctrain submit"
        return [line.replace(start, f"{start} --dry-run") for line in commands if start in line]

    def follow_page(page):
        pages.save_files(page, tmp_path)
        transcript = ""
        for step in pages.read_steps(page):
            if step.needs == "downloads":  # test_readme.py runs these commands with a mirror
                continue
            output, code = "", 0
            commands = as_dry_runs(step.commands) if step.needs else step.commands
            for command in commands:
                ended = run(command.replace("$?", str(code)))
                output, code = output + ended.stderr + ended.stdout, ended.returncode
                assert code == 0 or f"exit code {code}\n" in step.shown, (command, output)
                assert "hpctrain: warning" not in without_slow_ranks(output), (command, output)
                assert "caution" not in output, (command, output)
            if not step.needs:
                pages.assert_output_matches(step, output)
            transcript += output
        return transcript

    return follow_page


def test_the_quickstart_trains_stops_and_resumes_as_its_page_shows(follow, tmp_path):
    transcript = follow(pages.QUICKSTART)
    assert lines(tmp_path / "runs/digits-001", "eval")[-1]["accuracy"] > 0.97
    assert lines(tmp_path / "runs/short", "eval")[-1]["step"] == 230
    for text in ("exit code 75\n", "after step 125\n", "exit code 0\n"):
        assert text in transcript


@pytest.mark.release
def test_topk_leaders_and_the_adaptive_batch_size_all_take_effect(follow, tmp_path):
    follow(pages.METHODS)
    runs = [tmp_path / "runs" / name for name in ("dense", "topk", "leaders", "adaptive")]
    assert min(lines(run, "eval")[-1]["accuracy"] for run in runs) > 0.97
    dense, topk, leaders, adaptive = (lines(run, "totals")[-1] for run in runs)
    assert topk["bytes_sent_intra"] < dense["bytes_sent_intra"] / 10
    assert leaders["bytes_sent_intra"] >= topk["bytes_sent_intra"]
    assert 0 < leaders["bytes_between_groups"] < leaders["bytes_sent_intra"] / 3
    assert adaptive["samples"] == dense["samples"]
    assert adaptive["step"] < dense["step"]
    plan = (runs[3] / "batch_plan.jsonl").read_text().splitlines()
    assert json.loads(plan[-1])["batch_global"] > 32


@pytest.mark.parametrize("output", ["loss 1\n", "step 2\nloss 1\n", "loss 1\nsteps 2\n"])
def test_missing_reordered_and_reworded_lines_are_noticed(output):
    step = pages.Step("", ["command"], "loss 0.5\n...\nstep 1,000\n")
    pages.assert_output_matches(step, "loss  2e-05\nother\nstep 7\n")
    with pytest.raises(AssertionError, match="did not print"):
        pages.assert_output_matches(step, output)
