"""The example `full` trains on several layouts, and changes no stored run's methods unasked."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpctrain.cli.main import app, run_command_line
from hpctrain.config.example_configs import EXAMPLES_DIR, render_example_config
from hpctrain.config.loader import load_config
from hpctrain.config.resume_check import merge_with_saved_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import ConfigError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.full_run import few_steps
from tests.support.job_fakes import FakePrograms
from tests.support.recorded import losses
from tests.support.stored_runs import stored_path

FULL = EXAMPLES_DIR / "full.toml"


def train(config, run, nodes, per_node):
    options = TrainCommandOptions(out=run, resume="auto")
    outcomes = run_threads(
        nodes * per_node,
        lambda comm: run_training(ProcessGroupInfo(comm), config, options),
        node_of=[rank // per_node for rank in range(nodes * per_node)],
    )
    assert all(outcome.complete for outcome in outcomes)
    assert losses(run)
    assert all(map(math.isfinite, losses(run).values()))


@pytest.mark.parametrize(
    ("nodes", "per_node", "overrides"), [(4, 1, []), (5, 2, ["batch.batch_max=640"])]
)
def test_the_example_trains_on_other_layouts(nodes, per_node, overrides, tmp_path):
    train(load_config(FULL, [*overrides, *few_steps(tmp_path)]), tmp_path / "run", nodes, per_node)


def test_the_submit_command_queues_a_configuration_that_trains(tmp_path, monkeypatch):
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("sbatch", "#!/bin/sh\necho 7\n")
    monkeypatch.setenv("PATH", str(fakes.bin), prepend=":")
    monkeypatch.chdir(tmp_path)
    Path("full.toml").write_text(render_example_config("full"))
    command = "submit full.toml --scheduler slurm --nodes 4 --ranks-per-node 2 --time 30m"
    assert run_command_line(command.split()) == 0
    queued = load_config("runs/full.job/config-001.toml", few_steps(tmp_path))
    train(queued, tmp_path / "run", 4, 2)


def test_the_example_takes_a_batch_below_its_micro_batch():
    assert (
        load_config(FULL, ["batch.batch_global=32", "batch.batch_max=64"]).run.batch.largest == 64
    )


def test_replicas_without_a_rule_are_refused_with_the_way_to_resume():
    with pytest.raises(ConfigError, match=r"no \[\[sync\]\] rule.* hpctrain train --resume RUN"):
        load_config(FULL, ["exchange.scope=size:2"])


@pytest.mark.parametrize(("release", "nodes"), [("0.5.0", 2), ("0.6.0", 4)])
def test_a_stored_run_refuses_the_example_and_resumes_with_its_own_file(release, nodes, tmp_path):
    run = shutil.copytree(stored_path(release) / "full", tmp_path / "run")
    stored = (run / "config.toml").read_bytes()
    refusal = f"would change the methods .* -> none.*hpctrain train --resume {run}"
    with pytest.raises(Exception, match=refusal):
        train(load_config(FULL), run, nodes, 2)
    assert (run / "config.toml").read_bytes() == stored

    train(load_config(None), run, nodes, 2)
    assert load_config(run / "config.toml").run.sync[0].kind == "leader"
    assert (run / "config.toml").read_bytes() != stored
    with pytest.raises(ConfigError, match=refusal):
        merge_with_saved_config(load_config(FULL, ["train.epochs=99"]), run)


def test_submit_refuses_the_example_for_a_stored_run_before_it_queues(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(stored_path("0.6.0/full"), "runs/full")
    done = CliRunner().invoke(app, ["submit", str(FULL), "--scheduler=slurm", "--dry-run"])
    assert "hpctrain train --resume" in str(done.exception)


@pytest.mark.parametrize(
    ("release", "overrides", "is_refused"),
    [
        ("0.9.0", [], True),
        ("0.9.0", ["exchange.kind=dense"], True),
        ("0.9.0", ["batch.micro_batch=128"], False),
        ("0.9.0", ["batch.kind=fixed"], False),
        ("0.10.0", [], False),
        ("0.11.0", [], False),
    ],
)
def test_only_an_unasked_change_of_an_early_run_is_refused(
    release, overrides, is_refused, tmp_path
):
    saved = config_to_toml(load_config(FULL, ["batch.micro_batch=32"]).run)
    (tmp_path / "config.toml").write_text(f"# hpctrain {release}, format 1\n{saved}")
    requested = load_config(FULL, overrides)
    if is_refused:
        with pytest.raises(ConfigError, match="batch.micro_batch 32 -> 128"):
            merge_with_saved_config(requested, tmp_path)
    else:
        assert merge_with_saved_config(requested, tmp_path).run == requested.run
