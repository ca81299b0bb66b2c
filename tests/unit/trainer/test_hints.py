"""What a user is told, before and after a run, instead of having to read the manual."""

from __future__ import annotations

import shutil

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import hpctrain
from hpctrain.cli.main import app
from hpctrain.config.loader import load_config
from hpctrain.custom_loop.replicas import synchronizer as replica_sync
from hpctrain.errors import ConfigError, DataError
from hpctrain.exchange import Topk
from hpctrain.launch import torch_distributed_env
from hpctrain.launch.site_profile import load_site_profile
from hpctrain.runs.nested_runs import choose_training_folder, find_current_training
from hpctrain.runs.status_text import format_status
from hpctrain.sync import FedAware
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.cluster.cluster import ROOT
from tests.support.stored_runs import stored_path

DIGITS = str(ROOT / "configs/digits.toml")


def invoke(*argv):
    return CliRunner().invoke(app, argv, catch_exceptions=False).stdout


def test_check_opens_arrays_and_says_what_it_has_not_checked(tmp_path):
    np.savez(tmp_path / "a.npz", f=np.zeros((4, 2)))
    data = f'data={{kind="arrays", inputs="{tmp_path}/a.npz:F", targets="{tmp_path}/a.npz:f"}}'
    with pytest.raises(DataError, match='no array "F"'):
        invoke("check", "--set", data)
    text = invoke("check", "--set", 'model={kind="pde:Unet"}')
    assert "not checked: pde:Unet; `hpctrain train --dry-run`" in text


def test_a_dry_sweep_lists_its_runs_and_writes_nothing(tmp_path):
    text = invoke("sweep", DIGITS, "--seeds", "1,2", "--out", str(tmp_path / "a"), "--dry-run")
    assert [line.rpartition(": ")[2] for line in text.splitlines()] == ["seed=1", "seed=2"]
    assert not any(tmp_path.iterdir())


def test_common_mistakes_get_their_remedy(tmp_path):
    with pytest.raises(ConfigError, match='With wire_dtype = "int4"'):
        load_config(None, ["exchange.kind=int4"])
    with pytest.raises(ConfigError, match='did you mean "diversity"'):
        load_config(None, ["batch.kind=adaptive"])
    (tmp_path / "site.toml").write_text('title = "mine"')
    with pytest.raises(ConfigError, match="key scheduler is missing"):
        load_site_profile(str(tmp_path / "site.toml"))


def test_poor_settings_get_a_warning_that_names_a_better_one():
    assert "alpha = 1" in FedAware().caution("iid")
    assert not FedAware(alpha=1.0).caution("iid")
    shapes = [torch.Size([512, 512])]
    assert "leave out tune" in Topk(tune={}).caution(shapes)
    assert not Topk().caution(shapes)


def test_a_script_gets_the_warning_of_fedaware_too(monkeypatch):
    monkeypatch.setattr(replica_sync, "warn_user", (warnings := []).append)

    def script(comm):
        model = torch.nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hpctrain.reconcile(model, optimizer, [FedAware()], comm=comm).join()

    run_threads(2, script)
    assert ["alpha = 1" in text for text in warnings] == [True]


def test_restarts_are_counted_as_job_scripts_count_attempts(monkeypatch):
    monkeypatch.setenv("HPCTRAIN_ATTEMPT", "2")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "3")
    assert torch_distributed_env._count_restarts() == 4


def test_qsgd_follows_the_seed_also_after_a_resume():
    settings = ["seed=5", 'exchange={kind="quantize", scheme="qsgd", bits=4}']
    loaded = load_config(None, [*settings, "record.progress=none"])

    def seeds(comm):
        options = TrainCommandOptions(dry_run=True)
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            exchange = trainer.ctx.exchange
            exchange.load_state(exchange.state())
            return exchange._seed

    assert run_threads(2, seeds) == [5, 5]


def test_a_run_that_was_killed_after_its_checkpoint_says_so(tmp_path, monkeypatch):
    run = shutil.copytree(stored_path("0.3.0/full"), tmp_path / "run")
    text = (run / "status.json").read_text()
    (run / "status.json").write_text(text.replace('"stopped"', '"running"'))
    monkeypatch.setattr("hpctrain.runs.status_text.is_running", lambda _: False)
    assert "interrupted, saved at step 19" in format_status(run)


def test_a_script_that_skips_its_finished_trainings_finds_their_folders(tmp_path):
    assert (
        choose_training_folder(tmp_path, "a", None) == find_current_training(tmp_path) == tmp_path
    )
    assert choose_training_folder(tmp_path, "b", "a") == tmp_path / "training-b"
    assert choose_training_folder(tmp_path, "c", None) == tmp_path / "training-c"
    assert choose_training_folder(tmp_path, "a", None) == tmp_path
    assert find_current_training(tmp_path) == tmp_path / "training-c"
