"""No command replaces an input, a file of a run, or a user's file under a default name."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.runs.run_folder import RunFolder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.file_tree import describe_tree

pytestmark = pytest.mark.slow

TABLE = "x,kind,y\n" + "".join(f"{n},{'Oak' if n % 2 else 'Ash'},{n / 3}\n" for n in range(32))


def train(data: dict, out: str) -> None:
    tree = {
        "data": data,
        "model": {"kind": "mlp", "widths": [4]},
        "lr": {"base": 0.01},
        "batch": {"batch_global": 8},
        "train": {"epochs": 1, "device": "cpu"},
        "evaluate": {"keep_best": "loss"},
        "record": {"progress": "none"},
    }
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(Path(out), "never")
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        for name in ("train.csv", "test.csv", "new.csv"):
            Path(name).write_text(TABLE)
        for name in ("x1", "x2", "y1", "y2", "new"):
            np.save(name, np.linspace(0, 1, 16).reshape(8, 2))
        train({"kind": "table", "train": "train.csv", "test": "test.csv", "targets": "y"}, "runs/a")
        train(
            {"kind": "arrays", "inputs": "x*.npy", "targets": "y*.npy", "test_fraction": 0.25},
            "runs/b",
        )
    return folder


@pytest.fixture(autouse=True)
def project(trained, tmp_path, monkeypatch):
    """A copy of the trained project, in which runs/script lacks a configuration."""
    folder = shutil.copytree(trained, tmp_path / "project")
    monkeypatch.chdir(folder)
    shutil.copytree("runs/a", "runs/script")
    for name in ("config.toml", "model.safetensors"):
        Path("runs/script", name).unlink()
    return folder


def run(command: str) -> int:
    return run_command_line(command.split())


def test_files_that_must_stay_are_refused(project, monkeypatch):
    Path("link.csv").symlink_to("train.csv")
    Path("hard.csv").hardlink_to("test.csv")
    Path("status.json").symlink_to("runs/b/status.json")
    Path("elsewhere").mkdir()
    for name in ("predictions.csv", "my.toml", "runs/a/report.html", "runs/a/calibration.json"):
        Path(name).write_text("the user's")
    save_file({"own": torch.ones(1)}, "runs/script/model.safetensors", {"format": "pt"})
    [checkpoint] = Path("runs/a/checkpoints").iterdir()
    before = describe_tree(project)
    for command in (
        "predict runs/a new.csv --out train.csv",
        "predict runs/a new.csv --out runs/../test.csv",
        "predict runs/a new.csv --out link.csv",
        "predict runs/a new.csv --out ./new.csv",
        "predict runs/a new.csv",
        "predict runs/b new.npy --out y2.npy",
        "predict runs/b n*.npy --out new.npy",
        "report runs/b runs/a --out hard.csv",
        "report runs/script --out train.csv",
        "report runs/a --out status.json",
        "report runs/a --out runs/a/env.json",
        f"report runs/a --out {checkpoint}/state.json",
        "report runs/a",
        "export runs/a train.csv",
        "export runs/a my.toml",
        "export runs/a runs/a/config.toml",
        "export runs/a runs/a/metrics.jsonl",
        "export runs/a runs/a/best.safetensors",
        "export runs/a runs/b/model.safetensors",
        f"export {checkpoint} runs/a/model.safetensors",
        "export runs/script",
        "diversity --checkpoint runs/a --json train.csv",
        "diversity --checkpoint runs/a --json runs/a/status.json",
        "calibrate runs/a",
    ):
        assert run(command) == 2, command
    monkeypatch.chdir("elsewhere")
    assert run("report ../runs/a --out ../train.csv") == 2
    assert describe_tree(project) == before


def test_a_users_file_that_resembles_an_output_stays(project):
    Path("predictions.csv").write_text("row,y,comment\n0,1.5,checked by hand\n")
    Path("trials.csv").write_text("run,step,dose\n1,1,0.5\n")
    Path("runs/script/epoch-3").mkdir()
    save_file({"own": torch.ones(1)}, "runs/script/epoch-3/model.safetensors", {"format": "pt"})
    before = describe_tree(project)
    assert run("predict runs/a new.csv") == 2
    assert run("report runs/script --out trials.csv") == 2
    assert run("export runs/script runs/script/epoch-3/model.safetensors") == 2
    assert describe_tree(project) == before


def test_every_output_can_be_written_again():
    Path("old.csv").write_text("a file that the user gives up")
    for command in 2 * (
        "predict runs/a new.csv",
        "predict runs/a new.csv --keep x --out runs/a/predicted.csv",
        "predict runs/a new.csv --out old.csv",
        "predict runs/b new.npy --out runs/b/predicted.npy",
        "predict runs/b new.npy --out runs/b/predicted.nc",
        "report runs/a",
        "report runs/script --out rows.csv",
        "report runs/script --each run --out rows.json",
        "report runs/script --each run --out runs.csv",
        "predict runs/b new.npy --out runs/b/predicted.csv",
        "export runs/a",
        "export runs/a runs/a/copy.safetensors",
        "export runs/script",
        "export runs/script weights",
    ):
        assert run(command) == 0, command


def test_predictions_of_another_target_are_replaced():
    Path("predictions.csv").write_text("row,price\n0,1.5\n")
    assert run("predict runs/a new.csv") == 0
    assert "price" not in Path("predictions.csv").read_text()


def test_a_private_report_stays_private():
    assert run("report runs/a --out rows.csv") == 0
    Path("rows.csv").chmod(0o600)
    assert run("report runs/a --out rows.csv") == 0
    assert Path("rows.csv").stat().st_mode & 0o777 == 0o600


def test_an_older_checkpoint_is_never_taken_for_the_final_model(capsys):
    final = {name: torch.zeros_like(t) for name, t in load_file("runs/a/model.safetensors").items()}
    save_file(final, "runs/a/model.safetensors")
    for name in ("a", "script"):  # as if the last checkpoint had failed
        RunFolder(Path("runs", name)).write_final_status("complete", 50, 400, 12.5, 0)
    assert run("export runs/a") == 0
    assert "after step 50" in capsys.readouterr().out
    torch.testing.assert_close(load_file("runs/a/model.safetensors"), final)
    assert run("export runs/script") == 65
    [checkpoint] = Path("runs/script/checkpoints").iterdir()
    assert run(f"export {checkpoint}") == 0
    Path("runs/a/model.safetensors").unlink()
    assert run("predict runs/a new.csv") == 65


@pytest.mark.parametrize(("kind", "code"), [("Oak", 0), ("Elm", 0), ("Oaks", 0), ("oak", 65)])
def test_a_category_in_another_spelling_is_refused_and_a_new_one_is_not(kind, code):
    Path("new.csv").write_text(f"x,kind\n1,Ash\n2,{kind}\n")
    assert run("predict runs/a new.csv") == code
