"""`hpctrain status` without a run: one line for each."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpctrain.cli.main import app, run_command_line
from hpctrain.errors import UsageError
from hpctrain.runs.status import RunStatus


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    """No scheduler but one that a test writes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))


def scheduler(**commands: str) -> None:
    Path("bin").mkdir()
    for name, response in commands.items():
        Path("bin", name).write_text(f"#!/bin/sh\n{response}\n")
        Path("bin", name).chmod(0o755)


def run(name: str, hours: float = 0.0, **keys: object) -> Path:
    folder = Path("runs", name)
    folder.mkdir(parents=True)
    fields = {"state": "complete", "step": 4000, "samples": 400, "epoch": 1.0, "attempt": 1}
    fields |= {"exit_code": None, "pid": os.getpid(), "pid_start": None, "host": "elsewhere"}
    status = RunStatus(**fields | {"job_id": None, "updated_s": time.time() - 3600 * hours} | keys)
    (folder / "status.json").write_text(status.to_json())
    result = [{"kind": "eval", "step": 9, "loss": 0.5}, {"kind": "step", "step": 10, "loss": 0.25}]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in result))
    return folder


def listed(capsys, *argv: str) -> list[list[str]]:
    assert run_command_line(["status", *argv]) == 0
    lines = capsys.readouterr().out.splitlines()
    return [[*(cells := line.split())[:4], " ".join(cells[4:])] for line in lines]


def test_status_lists_only_runs_and_the_newest_first(capsys):
    run("old", 50)
    run("cv/1", 3)
    run("new", 2.2, state="running")
    Path("runs/old/status.json").parent.joinpath("checkpoints/step-1").mkdir(parents=True)
    Path("runs/notes").mkdir()
    Path("runs/notes/a.txt").touch()
    Path("runs/plan.toml").touch()
    lines = listed(capsys)
    assert lines == [
        ["state", "step", "loss", "validation", "job updated run"],
        ["silent", "4,000", "0.25", "0.5", "- 2 h ago runs/new"],
        ["complete", "4,000", "0.25", "0.5", "- 3 h ago runs/cv/1"],
        ["complete", "4,000", "0.25", "0.5", "- 2 days ago runs/old"],
    ]
    assert listed(capsys, "runs/cv")[1][-1].endswith("runs/cv/1")
    assert run_command_line(["status", "runs/old"]) == 0
    assert "checkpoint  none" in capsys.readouterr().out


@pytest.mark.parametrize("which", ["slurm", "pbs"])
def test_listing_shows_the_queue_state(which, capsys):
    if which == "slurm":
        response = "echo 7 RUNNING a; echo 8 PENDING b; echo 9 PENDING c d; echo 10 PENDING else"
        scheduler(squeue=response)
    else:
        jobs = {"7": ("a", "R"), "8": ("b", "Q"), "9": ("c d", "H"), "10": ("else", "Q")}
        for number, (name, state) in jobs.items():
            fields = {"Jobs": {number: {"Job_Name": name, "job_state": state}}}
            Path(f"{number}.json").write_text(json.dumps(fields))
        scheduler(
            qselect="echo 7; echo 8; echo 9; echo 10", qstat='read -r line <"$4.json"; echo "$line"'
        )
    run("a", 3, state="running", job_id="7")
    run("b", 4, state="running", job_id="8")
    run("gone", 5, state="running", job_id="6")
    Path("runs/c d.job").mkdir()
    result = {line[-1].partition("runs/")[2]: (line[0], line[-1]) for line in listed(capsys)[1:]}
    assert {name: state for name, (state, _) in result.items()} == {
        "c d": "waiting",
        "a": "running",
        "b": "killed",
        "gone": "silent",
    }
    assert "8 waits" in result["b"][1]


def test_a_running_job_is_listed_before_its_run_folder_exists(capsys):
    scheduler(squeue="echo 7 RUNNING new; echo 8 RUNNING seeds")
    run("seeds/seed-1", 3, state="running", job_id="8")
    for name in ("new", "seeds"):
        Path(f"runs/{name}.job").mkdir()
    result = {line[-1].partition("runs/")[2]: line[0] for line in listed(capsys)[1:]}
    assert result == {"new": "running", "seeds/seed-1": "running"}


def test_status_without_any_run_raises_a_usage_error():
    with pytest.raises(UsageError, match="runs: does not exist"):
        CliRunner().invoke(app, ["status"], catch_exceptions=False)
    Path("runs").mkdir()
    with pytest.raises(UsageError, match="no runs are nearby"):
        CliRunner().invoke(app, ["status"], catch_exceptions=False)
