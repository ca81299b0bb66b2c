"""The example `full` has had other methods. Its released commands and runs keep working."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.compat.replaced_example import replaced_example_warning
from hpctrain.config.example_configs import EXAMPLES_DIR, render_example_config
from hpctrain.config.loader import load_config
from hpctrain.config.resume_check import is_run_complete
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released.arithmetic import rounds_alike
from tests.released.first_step import TOPK_RUNS, assert_same_first_step, record_first_step
from tests.support.full_run import few_steps
from tests.support.job_fakes import FakePrograms
from tests.support.recorded import lines, losses
from tests.support.stored_runs import RELEASED, stored_path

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
    ("nodes", "per_node", "overrides"),
    [
        (1, 8, ["exchange.scope=size:2", "topology.groups=size:4"]),
        (1, 4, ["exchange.scope=size:2"]),
        (4, 1, []),
        (5, 2, ["batch.batch_max=640"]),
    ],
)
def test_settings_recommended_by_released_manuals_still_train(nodes, per_node, overrides, tmp_path):
    train(load_config(FULL, [*overrides, *few_steps(tmp_path)]), tmp_path / "run", nodes, per_node)


def test_the_released_submit_command_queues_a_configuration_that_trains(tmp_path, monkeypatch):
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("sbatch", "#!/bin/sh\necho 7\n")
    monkeypatch.setenv("PATH", str(fakes.bin), prepend=":")
    monkeypatch.chdir(tmp_path)
    Path("full.toml").write_text(render_example_config("full"))
    command = "submit full.toml --scheduler slurm --nodes 4 --ranks-per-node 2 --time 30m"
    assert run_command_line(command.split()) == 0
    queued = load_config("runs/full.job/config-001.toml", few_steps(tmp_path))
    train(queued, tmp_path / "run", 4, 2)


@pytest.mark.parametrize(
    ("name", "released"), [("full-qsparse", "full"), ("full-leader", "full-0.6.0")]
)
def test_earlier_versions_of_the_full_example_exist_under_new_names(name, released):
    kept = load_config(EXAMPLES_DIR / f"{name}.toml", ["name=full"])
    overrides = ["name=full", "batch.micro_batch=32"]
    assert kept.run == load_config(RELEASED / f"configs/{released}.toml", overrides).run


@pytest.mark.parametrize("overrides", [[], ["exchange.scope=size:2"]])
def test_a_run_of_the_file_without_micro_batch_resumes(
    overrides: list[str], tmp_path: Path
) -> None:
    released = RELEASED / "configs/full-0.7.0.toml"
    run = tmp_path / "run"
    settings = [*overrides, *few_steps(tmp_path), "name=full"]
    assert load_config(released, settings).run.batch.micro_batch is None
    for epochs, file in enumerate([released, released, FULL], start=1):
        train(load_config(file, [*settings, f"train.epochs={epochs}"]), run, 4, 2)
    assert [line["attempt"] for line in lines(run, "step")] == [1, 2, 3]
    assert load_config(run / "config.toml").run.batch.micro_batch == (32 if overrides else 128)


def test_a_run_of_the_file_with_smaller_micro_batches_keeps_them(tmp_path, capfd):
    released = RELEASED / "configs/full-0.9.0.toml"
    settings = [*few_steps(tmp_path), "name=full"]
    run = tmp_path / "run"
    train(load_config(released, [*settings, "train.epochs=1"]), run, 1, 2)
    _, _, stored = (run / "config.toml").read_text().partition("\n")
    (run / "config.toml").write_text(f"# hpctrain 0.9.0, format 1\n{stored}")
    train(load_config(FULL, [*settings, "train.epochs=2"]), run, 1, 2)
    assert [line["passes"] for line in lines(run, "step")] == [2, 2]
    assert capfd.readouterr().err.count("keeps batch.micro_batch = 32") == 1
    assert is_run_complete(run, load_config(FULL, [*settings, "train.epochs=2"]))

    train(load_config(FULL, [*settings, "train.epochs=3", "batch.micro_batch=128"]), run, 1, 2)
    assert lines(run, "step")[-1]["passes"] == 1


def test_the_example_still_takes_a_batch_below_its_micro_batch():
    assert (
        load_config(FULL, ["batch.batch_global=32", "batch.batch_max=64"]).run.batch.largest == 64
    )


@pytest.mark.parametrize(("release", "nodes"), [("0.5.0", 2), ("0.6.0", 4)])
def test_a_released_run_keeps_its_methods_when_it_is_given_the_new_file(
    release, nodes, tmp_path, capfd
):
    run = shutil.copytree(stored_path(release) / "full", tmp_path / "run")
    expected = json.loads((RELEASED / release / "expected.json").read_text())
    released = expected["runs"]["full"]
    with record_first_step() as recording:
        train(load_config(FULL, released["overrides"]), run, nodes, 2)
    assert capfd.readouterr().err.count(f"ignores {FULL}") == 1
    resumed = [line for line in lines(run, "eval") if line["attempt"] == 2]
    actual = {f"eval {line['step']}": line["loss"] for line in resumed}
    if f"{release}/full" in TOPK_RUNS:
        assert_same_first_step(recording, f"{release}/full")
    else:
        tolerance = 0 if rounds_alike(expected) else 1e-3
        assert actual == pytest.approx(released["losses"], rel=tolerance, abs=0)

    # Today's code has now rewritten config.toml. The methods still stay, and --set still counts.
    train(load_config(FULL, ["train.epochs=17"]), run, nodes, 2)
    stored = load_config(run / "config.toml").run
    assert (stored.train.epochs, stored.sync[0].kind) == (17, "leader")


@pytest.mark.parametrize(
    ("run", "example", "overrides", "keeps"),
    [
        ("0.3.0/full", "full", [], True),
        ("0.5.0/full", "full", ["name=mine", "batch.kind=fixed"], True),
        ("0.5.0/full", "full-qsparse", [], False),
        ("0.5.0/full", "full-leader", [], True),
        ("0.6.0/full", "full", ["topology.groups=size:2"], True),
        ("0.6.0/full", "full-leader", [], False),
        ("0.6.0/full", "full-leader", ["sync=[]", "exchange.scope=world"], False),
        ("0.5.0/full", "flagship", [], False),
        ("0.5.0/ortholoco", "full", [], False),
    ],
)
def test_only_a_run_of_an_earlier_full_example_ignores_the_new_file(run, example, overrides, keeps):
    requested = load_config(EXAMPLES_DIR / f"{example}.toml", overrides)
    assert bool(replaced_example_warning(stored_path(run), requested)) is keeps
