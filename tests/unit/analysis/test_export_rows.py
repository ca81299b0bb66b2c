"""`hpctrain.read` and the files of `hpctrain report`: plain rows of one run or of many."""

from __future__ import annotations

import csv
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

import hpctrain
from hpctrain.analysis.report.run_comparison import build_comparison_table, format_text_table
from hpctrain.analysis.report.run_history import load_run_histories
from hpctrain.cli.main import app, run_command_line
from hpctrain.errors import UsageError
from hpctrain.runs.find_runs import unique_run_names
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from tests.support.stored_runs import all_stored_runs


def configured(folder: Path, *, base: float = 0.1, attempt: int = 1, last: int = 20) -> Path:
    """Ten more steps up to `last`, with an evaluation after them."""
    folder.mkdir(parents=True, exist_ok=True)
    config = folder / "config.toml"
    if attempt > 1:
        config.rename(folder / f"config.attempt-{attempt - 1}.toml")
    config.write_text(f'name = "x"\n[model]\nkind = "mlp"\nwidths = [4]\n[lr]\nbase = {base}\n')
    (folder / "env.json").write_text(json.dumps({"ranks": 2}))
    with MetricsWriter(folder / "metrics.jsonl", attempt=attempt, step=last - 10) as recorder:
        for step in range(last - 9, last + 1):
            at = {"samples": 8 * step, "epoch": step / 10}
            recorder.write("step", step, **at, loss=float(step), lr=base, step_s=0.5)
        recorder.write("eval", last, **at, loss=1 / last, metrics={"f1": last / 100})
    return folder


def script(folder: Path, *arguments: str) -> Path:
    """Write the run folder of a custom training loop that logged three steps."""
    folder.mkdir(parents=True)
    env = {"command": ["train.py", *arguments], "ranks": 2}
    (folder / "env.json").write_text(json.dumps(env))
    with MetricsWriter(folder / "metrics.jsonl") as recorder:
        for step in (10, 20, 30):
            recorder.write("step", step, loss=1 / step, step_s=0.5, metrics={"f1": step / 100})
    return folder


def test_a_row_for_each_evaluation_with_the_settings_that_differ(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    configured(configured(Path("runs/a"), last=10), attempt=2)
    configured(Path("runs/b"), base=0.3, last=10)
    Path("runs/a.job").mkdir()
    rows = hpctrain.read("runs/*")
    assert rows == hpctrain.read("runs") == hpctrain.read([Path("runs/a"), "runs/b"])
    assert [(row["run"], row["lr.base"], row["step"]) for row in rows] == [
        ("a", 0.1, 10),
        ("a", 0.1, 20),
        ("b", 0.3, 10),
    ]
    assert rows[1] == {
        "run": "a", "lr.base": 0.1, "step": 20, "epoch": 2.0, "samples": 160, "seconds": 10.0,
        "lr": 0.1, "training_loss": 15.5, "held_out_loss": 0.05, "f1": 0.2,
    }  # fmt: skip
    steps = hpctrain.read("runs/b", each="step")
    assert [row["training_loss"] for row in steps] == list(range(1, 11))
    assert [row["held_out_loss"] for row in steps] == [None] * 9 + [0.1]
    assert "lr.base" not in steps[0]


def test_a_row_shows_the_setting_in_force_at_its_step(tmp_path):
    run = configured(configured(tmp_path / "a", last=10), base=0.01, attempt=2)
    assert [row["lr.base"] for row in hpctrain.read(run)] == [0.1, 0.01]
    heads, (row,) = build_comparison_table(load_run_histories([run]))
    assert dict(zip(heads, row, strict=True))["lr.base"] == "0.1 -> 0.01"


def test_scripts_are_distinguished_by_their_options(tmp_path):
    secret = ["--api-key", "s1"]
    script(tmp_path / "a", "--lr", "0.1", "--fast", *secret)
    script(tmp_path / "b", "--lr=0.2", "data", "--api-key", "s2")
    rows = hpctrain.read(tmp_path)
    assert len(rows) == 6
    assert rows[0] == {
        "run": "a", "--lr": 0.1, "--fast": True, "argument 1": None, "step": 10, "seconds": 5.0,
        "training_loss": 0.1, "f1": 0.1,
    }  # fmt: skip
    assert rows[5]["argument 1"] == "data"


def test_a_script_gets_one_row_per_validation(tmp_path):
    """No row lacks the metric, since pandas would draw a gap there."""
    (tmp_path / "a").mkdir()
    with MetricsWriter(tmp_path / "a/metrics.jsonl") as recorder:
        for step in range(1, 7):
            custom = {"norm": float(step)} | ({"f1": step / 10} if step % 3 == 0 else {})
            recorder.write("step", step, loss=float(step), step_s=0.5, metrics=custom)
    rows = hpctrain.read(tmp_path / "a")
    assert rows == [
        {"run": "a", "step": 3, "seconds": 1.5, "training_loss": 2.0, "norm": 2.0, "f1": 0.3},
        {"run": "a", "step": 6, "seconds": 3.0, "training_loss": 5.0, "norm": 5.0, "f1": 0.6},
    ]
    assert len(hpctrain.read(tmp_path, each="step")) == 6


@pytest.mark.slow
def test_every_stored_run_of_a_release_can_be_read():
    rows = hpctrain.read(all_stored_runs())
    runs = {row["run"] for row in rows}
    files = list(all_stored_runs().rglob("metrics.jsonl"))
    names = unique_run_names([file.parent for file in files])
    records = {name: file.read_text() for name, file in zip(names, files, strict=True)}
    assert runs == {name for name, text in records.items() if re.search('"(step|eval)", "', text)}
    assert all(row["training_loss"] or row["held_out_loss"] for row in rows)
    assert {row["exchange.kind"] for row in rows} >= {"dense", "topk", "delayed"}


def test_runs_with_equal_names_get_distinct_labels(tmp_path):
    runs = [tmp_path / name for name in ("x/my-001", "y/my-001", "y/z")]
    assert unique_run_names(runs) == ["x/my-001", "y/my-001", "z"]


def test_a_wrong_path_lists_nearby_runs_and_a_wrong_row_kind_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (configured(Path("runs/a")) / "status.json").touch()
    for path, message in (("runs/b*", "does not exist; runs nearby: runs/a"), ("x", "runs/a")):
        with pytest.raises(UsageError, match=message):
            hpctrain.read(path)
    with pytest.raises(UsageError, match="write evaluation or step"):
        hpctrain.read("runs/*", each="epoch")


def test_report_exports_the_same_rows_as_read(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    runs = [str(configured(Path("runs") / name, base=base)) for name, base in (("a", 1), ("b", 2))]
    Path("runs/new").mkdir()
    rows = hpctrain.read("runs")
    assert run_command_line(["report", *runs, "runs/new", "--json"]) == 0
    captured = capsys.readouterr()
    assert (json.loads(captured.out), captured.err) == (
        rows,
        "hpctrain: no readable metrics yet: runs/new\n",
    )
    for name in ("x.csv", "x.json"):
        done = CliRunner().invoke(app, ["report", "runs", "--out", name])
        assert "rows  x" in done.output
    assert json.loads(Path("x.json").read_text()) == rows
    with open("x.csv", newline="") as file:
        texts = list(csv.DictReader(file))
    assert texts == [{key: str(value) for key, value in row.items()} for row in rows]
    done = CliRunner().invoke(app, ["report", "runs", "--out", "x.txt"])
    assert "in .html (a page), .csv or .json (rows)" in str(done.exception)
    assert not list(Path("runs").rglob("report.html"))


def test_reading_a_run_imports_no_user_module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("of_a_stranger.py").write_text("raise SystemExit('loaded')")
    for table in ("exchange", "batch"):
        run = configured(tmp_path / table)
        (run / "config.toml").write_text(f'seed = 1\n[{table}]\nkind = "of_a_stranger:Own"\n')
    rows = hpctrain.read(tmp_path)
    assert [row["exchange.kind"] for row in rows] == [None, "of_a_stranger:Own"]


@pytest.mark.cold
@pytest.mark.slow
def test_reading_loads_no_torch(tmp_path):
    code = "import sys, hpctrain; hpctrain.read(sys.argv[1]); sys.exit('torch' in sys.modules)"
    run = configured(tmp_path / "a")
    assert subprocess.run([sys.executable, "-c", code, str(run)], timeout=60).returncode == 0


def test_a_table_fits_the_terminal(tmp_path):
    runs = [configured(tmp_path / f"run-of-a-sweep-{n:02}", base=n + 1) for n in range(12)]
    heads, rows = build_comparison_table(load_run_histories(runs))
    for width in (60, 80, 160):
        lines = format_text_table(heads, rows, width).splitlines()
        assert max(map(len, lines)) <= width
        assert any("run-of-a-sweep-07" in line for line in lines)
        common = "last loss 0.05, best loss 0.05, last f1 0.2, highest f1 0.2, training 10 s"
        assert f"all runs: {common}, steps 20, samples 160" in " ".join(lines)


def test_runs_are_compared_by_a_custom_metric(tmp_path):
    histories = load_run_histories([script(tmp_path / name) for name in ("a", "b")])
    heads, rows = build_comparison_table(histories, "f1")
    assert (heads[-3], rows[0][-3]) == ("steps to f1 0.3", "30")
    heads, rows = build_comparison_table(histories, "-f1")
    assert (heads[-3], rows[0][-3]) == ("steps to f1 0.1", "10")
    with pytest.raises(UsageError, match="--by f2: there is no such metric; these runs have f1"):
        build_comparison_table(histories, "f2")
