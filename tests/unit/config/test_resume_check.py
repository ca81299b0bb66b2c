"""Relaunching an existing run with other settings: changes are reported, or refused if complete."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpctrain.analysis.report.html_page import render_html_report
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.cli.main import app
from hpctrain.config.loader import load_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import UsageError
from hpctrain.runs import status_text
from hpctrain.runs.status import read_status
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import write_mnist

SMALL = ["model.kind=mlp", "model.widths=[4]", "train.steps=2", "record.progress=none"]


def train(folder: Path, *settings: str) -> int:
    loaded = load_config(None, [*SMALL, *settings])
    options = TrainCommandOptions(out=folder, resume="auto")
    return run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[
        0
    ].step


def test_a_run_found_by_resume_auto_keeps_its_saved_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number, settings in enumerate(([*SMALL, "lr.base=0.01", "train.steps=300"], []), start=1):
        options = TrainCommandOptions(resume="auto", walltime_s=0.001)
        run_threads(
            1,
            lambda comm, s=settings, o=options: run_training(
                ProcessGroupInfo(comm), load_config(None, s), o
            ),
        )
        saved = load_config("runs/digits-001/config.toml").run
        assert (saved.lr.base, saved.model.kind, saved.train.steps) == (0.01, "mlp", 300)
        assert read_status(Path("runs/digits-001")).attempt == number


def test_a_run_saves_the_mean_and_std_of_its_images(tmp_path, monkeypatch):
    """`hpctrain evaluate` needs them to normalize other images in the same way."""
    images = write_mnist(tmp_path)["train-images-idx3-ubyte"]
    keys = ["data.kind=idx", f"data.root={tmp_path}"]
    assert train(tmp_path / "run", *keys) == 2
    result = load_config(tmp_path / "run/config.toml").run.data
    assert [*result.mean, *result.std] == pytest.approx([images.mean() / 255, images.std() / 255])
    assert train(tmp_path / "run", *keys) == 2, "the same settings"


def test_a_relaunch_that_takes_no_step_changes_no_file(tmp_path):
    run = tmp_path / "run"
    assert train(run, "train.steps=3") == 3

    def files():
        result = [path for path in run.rglob("*") if path.is_file() and path.parent.name != "logs"]
        return {path: path.read_bytes() for path in result if "claims" not in path.parts}

    written = files()
    for length in ("train.steps=2", "train.steps=3"):
        assert train(run, length) == 3
        assert files() == written
        with pytest.raises(Exception, match=r"is complete, .* lr.base = 0.1, not 0.5"):
            train(run, "lr.base=0.5", length)
    status = run / "status.json"
    status.write_text(status.read_text().replace('"complete"', '"stopped"'))
    with pytest.raises(Exception, match=r"lr.base = 0.1, not 0.5"):
        train(run, "lr.base=0.5", "train.steps=2")
    assert (run / "config.toml").read_bytes() == written[run / "config.toml"]


@pytest.mark.slow
def test_changed_settings_are_reported_from_their_first_step_on(tmp_path, capsys):
    run = tmp_path / "run"
    train(run, "data.prefetch=0")
    train(run, "train.steps=4", "lr.base=0.05", "record.every_steps=1", "record.progress=plain")
    argv = "lr.base 0.1 -> 0.05, train.steps 2 -> 4 from step 3"
    assert argv in capsys.readouterr().out
    assert f"changed      {argv}\n" in status_text.format_status(run)
    assert argv in status_text.tail_log(run)
    history = load_run_history(run)
    assert history.changes == [(3, argv)]
    assert history.setting_change_positions("samples") == [3 * 64]
    assert f"dotted line: {argv.replace('>', '&gt;')}" in render_html_report([history], [""])

    # What was trained since the checkpoint is lost, and with it the change.
    shutil.rmtree(run / "checkpoints/step-00000004")
    train(run, "train.steps=5", "lr.base=0.1")
    assert [text for _, text in load_run_history(run).changes] == ["train.steps 2 -> 5 from step 3"]


@pytest.mark.slow
def test_a_complete_run_refuses_other_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = Path("runs/digits")
    assert train(run) == 2
    written = (run / "config.toml").read_text()
    with pytest.raises(Exception, match="lr.base = 0.1, not 0.01") as refused:
        train(run, "lr.base=0.01")
    assert isinstance(refused.value.__cause__, UsageError)
    assert (run / "config.toml").read_text() == written
    assert train(run, "record.every_steps=7", "data.prefetch=0") == 2, "the same model"
    assert train(run, "lr.base=0.01", "train.steps=3") == 3, "a longer run resumes"

    monkeypatch.setenv("PATH", str(tmp_path))  # no scheduler of this place is asked
    argv = ["submit", "--scheduler=slurm", "--dry-run", *(f"--set={text}" for text in SMALL[:2])]
    for folder, seeds in (("digits", []), ("digits-seed-0", ["--seeds=0"])):
        run = run.rename(run.with_name(folder))
        done = CliRunner().invoke(app, [*argv, "--set=train.steps=3", "--set=lr.base=0.3", *seeds])
        with pytest.raises(UsageError, match="Give another folder"):
            raise done.exception

    Path("digits.toml").write_text(config_to_toml(load_config(None, SMALL).run))
    started = []
    monkeypatch.setattr(
        "hpctrain.launch.sweep._run_forwarding_signals",
        lambda argv, variables: started.append(argv[-2]) or 0,
    )
    for steps, count in ((3, 1), (9, 2)):
        extra = [f"--set=train.steps={steps}", "--set=lr.base=0.01"]
        done = CliRunner().invoke(app, ["sweep", "digits.toml", "--seeds=0,1", *extra])
        assert (done.exit_code, len(started)) == (0, count), "complete, but not of that length"
        started.clear()
