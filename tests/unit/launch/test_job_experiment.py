"""`hpctrain submit` gives each experiment its own run, and refuses another experiment's."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpctrain.cli.main import app
from hpctrain.errors import UsageError
from hpctrain.launch import job_experiment
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.submit import store_job
from hpctrain.launch.submit_options import SubmitRequest
from hpctrain.runs.experiment import matching
from hpctrain.runs.experiment.launch_record import describe_launch
from hpctrain.runs.experiment.source_files import read_source_files
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.schedulers.pbs import PbsScheduler

DIGITS = Path(__file__).resolve().parents[3] / "configs" / "digits.toml"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hpctrain.launch.job_request.fit_job_to_mpi", lambda *pair, **_: pair)
    monkeypatch.setattr(matching, "_continued_runs", set())


def submit(program="", **options):
    request = SubmitRequest(
        program=tuple(program.split()), scheduler="pbs", freeze=False, **options
    )
    site, job = build_job_from_request(request)
    job_experiment.record_submitted_launch(request, store_job(job, site))
    return job


@pytest.mark.parametrize("program", ["python train.py", "bash train.sh", "python -m my.train"])
def test_queued_experiments_get_their_own_runs_and_find_them_again(program, capsys):
    first, second, third = (submit(f"{program} --fold {fold}").out for fold in range(3))
    assert (second, third) == (f"{first}-2", f"{first}-3")
    assert f"HPCTRAIN_CONTINUE={first} " in capsys.readouterr().err
    assert submit(f"{program} --fold 1", time="2h").out == second
    assert submit(f"{program} --fold=0").out == first


def test_the_option_reaches_the_job(monkeypatch):
    submit("train.py --epochs 1")
    Path("runs/train").mkdir()
    monkeypatch.setenv("HPCTRAIN_CONTINUE", "runs/train")
    job = submit("train.py --epochs 2")
    assert (job.out, job.environment) == ("runs/train", {"HPCTRAIN_CONTINUE": "runs/train"})
    with pytest.raises(UsageError, match="unset the variable"):
        submit("other.py")


def test_a_named_run_of_another_experiment_is_refused_at_the_submission(monkeypatch):
    submit("train.py --typo", name="a")
    submit("train.py --fold 0", name="a")  # nothing was trained yet
    RunFolder(Path("runs/a")).write_startup_files(None, {"command": ["train.py", "--fold", "0"]})
    monkeypatch.setattr(job_experiment, "has_checkpoint", lambda _: True)
    with pytest.raises(UsageError, match="HPCTRAIN_CONTINUE=runs/a "):
        submit("train.py --fold 1", name="a")
    submit("python -u train.py --fold 0", out=Path("runs/a"), job_options={"nodes": 2})
    submit("train.py --fold 1", name="a", env=["HPCTRAIN_CONTINUE=runs/a"])


def write_script(dropout):
    Path("train.py").write_text(f"import hpctrain\nhpctrain.track(dropout={dropout})")


@pytest.mark.parametrize("program", ["python train.py", "./train.sh"])
def test_an_edit_is_refused_at_the_submission_unless_a_way_is_chosen(program, monkeypatch):
    write_script(0)
    submit(program)
    launch = describe_launch([], read_source_files("train.py", []))
    RunFolder(Path("runs/train")).write_startup_files(None, {"launch": launch.model_dump()})
    monkeypatch.setattr(job_experiment, "has_checkpoint", lambda run: run.name == "train")
    assert submit(program).out == "runs/train"
    write_script(0.5)
    with pytest.raises(UsageError, match=r"train\.py .*CONTINUE=runs/train .*NEW_AFTER_EDIT=1"):
        submit(program)
    with pytest.raises(UsageError, match="another --name or --out"):
        submit(program, name="train")
    assert submit(program, env=["HPCTRAIN_CONTINUE=runs/train"]).out == "runs/train"
    monkeypatch.setenv("HPCTRAIN_NEW_AFTER_EDIT", "1")
    assert [submit(program).out for _ in range(2)] == ["runs/train-2"] * 2


def test_before_the_training_an_edit_is_refused_only_while_the_job_is_queued(monkeypatch):
    for dropout in ("typo", 0):
        write_script(dropout)
        assert submit("train.py").out == "runs/train"
    monkeypatch.setattr(PbsScheduler, "describe_job", lambda *_, **__: "7.s Q")
    assert submit("train.py").out == "runs/train"
    write_script(0.5)
    with pytest.raises(UsageError, match=r"train\.py changed"):
        submit("train.py")


@pytest.fixture
def files():
    """Two configuration files that have one name and different seeds."""
    files = [Path(folder, "config.toml") for folder in "ab"]
    for seed, file in enumerate(files):
        file.parent.mkdir()
        file.write_text(f'base = "{DIGITS}"\nname = "config"\nseed = {seed}')
    return files


def test_two_configuration_files_of_one_name_get_two_runs(files):
    assert [submit(config=file).out for file in files] == ["runs/config", "runs/config-2"]
    files[0].write_text(files[0].read_text().replace("seed = 0", "seed = 7"))
    assert submit(config=files[0], set=["lr.base=0.3"]).out == "runs/config"


def test_a_submission_without_a_file_keeps_the_runs_experiment(files):
    submit(config=files[0])
    RunFolder(Path("runs/config")).write_startup_files(files[0].read_text(), {})
    submit(out=Path("runs/config"))
    assert submit(config=files[1]).out == "runs/config-2"


def test_a_named_array_of_another_file_is_refused(files, monkeypatch):
    grid = {"grid": ["lr.base=0.1,0.2"], "name": "a"}
    submit(config=files[0], **grid)
    trained = Path("runs/a-base-0.2")
    trained.mkdir()
    monkeypatch.setattr(job_experiment, "has_checkpoint", lambda run: run == trained)
    submit(config=files[0], **grid)
    with pytest.raises(UsageError, match="HPCTRAIN_CONTINUE=runs/a "):
        submit(config=files[1], **grid)
    submit(config=files[1], env=["HPCTRAIN_CONTINUE=runs/a"], **grid)


def test_a_sweep_continues_no_run_of_another_file(files, monkeypatch):
    prefixes = []

    def run_sweep(config, variants, out, **_):
        prefixes.append(str(out))
        return 0, []

    def sweep(file, *options):
        return CliRunner().invoke(app, ["sweep", str(file), "--grid=lr.base=0.1,0.2", *options])

    monkeypatch.setattr("hpctrain.launch.sweep.run_sweep", run_sweep)
    monkeypatch.setattr(job_experiment, "has_checkpoint", lambda _: True)
    for file in (*files, *files):
        sweep(file)
    assert prefixes == ["runs/config", "runs/config-2"] * 2
    assert sweep(files[0], "--out=elsewhere/a").exit_code == 0
    assert "HPCTRAIN_CONTINUE=elsewhere/a " in str(sweep(files[1], "--out=elsewhere/a").exception)
    monkeypatch.setenv("HPCTRAIN_CONTINUE", "runs/config")
    sweep(files[1])
    assert prefixes[-1] == "runs/config"
