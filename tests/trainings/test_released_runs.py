"""Runs that the released commits left half way open whole, and finish under today's training rules.

`make.py.txt` in tests/released, and in its folders of the later commits, made them.
"""

from __future__ import annotations

import csv
import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import hpctrain
from hpctrain.analysis.critical_batch_result import CriticalBatchOptions
from hpctrain.analysis.critical_batch_search import find_critical_batch
from hpctrain.analysis.gradient_diversity import measure_gradient_diversity
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.config_base import Evaluate
from hpctrain.research.exchange.quantize import QuantizeExchange
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released.arithmetic import rounds_alike
from tests.released.array_file import write_array_file, write_netcdf_file
from tests.released.first_step import TOPK_RUNS, assert_same_first_step, record_first_step
from tests.released.restored import NOTICE, assert_restored, record_restored
from tests.support.recorded import lines, losses
from tests.support.stored_runs import RELEASED, stored_path

RELEASES = {
    path.parent.name: json.loads(path.read_text())
    for path in sorted(RELEASED.glob("*/expected.json"))
    # The runs of these releases resume bitwise, and have test files of their own.
    if path.parent.name not in ("0.11.0", "0.12.0", "0.13.0")
}
RUNS = RELEASES["0.1.0"]["runs"]
ALL_RUNS = {
    f"{release}/{name}": run
    for release, expected in RELEASES.items()
    for name, run in expected["runs"].items()
}
STOPPED_AT = {
    f"{release}/{name}": run["stopped"]
    for release, expected in RELEASES.items()
    for name, run in (expected["runs"] | expected.get("scripts", {})).items()
    if not release.startswith("0.1.0")
}
OTHER_STEPS = {
    "0.1.0/dense-sgd": "its schedule counts the short last batch of an epoch",
    "0.1.0-3dc830d/topk-adamw": "it gets the rule for Adam",
    "0.6.0/topk-groups": "it gets slice leaders",
    "0.6.0/full": "it gets slice leaders",
    "0.7.0/topk-adamw-gradient": "it gets the rule for Adam",
}
"""The runs whose steps today's rules change, and why."""


@pytest.fixture
def run(name: str, tmp_path: Path) -> Path:
    """A copy of the kept run folder."""
    return shutil.copytree(stored_path("0.1.0") / name, tmp_path / "run")


@pytest.fixture
def array_file(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The data of a run on array files. That of 0.7.0 must go on ignoring their `scale_factor`."""
    if name == "0.7.0/arrays":
        pytest.importorskip("h5py")
        write_array_file(tmp_path)
    elif name in ("0.8.0/netcdf-forecast", "0.9.0/forecast-history"):
        pytest.importorskip("xarray")
        pytest.importorskip("netCDF4")
        write_netcdf_file(tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def rounding_seed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """QSGD rounded with the seed 0 in 0.1.0, and a resume would take the run's own seed."""
    if name == "0.1.0-3dc830d/quantise":
        always_zero = property(lambda self: 0, lambda self, seed: None)
        monkeypatch.setattr(QuantizeExchange, "_seed", always_zero, raising=False)


@pytest.fixture
def whole_validation_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """These releases did not shrink the default batch, and other batches round the loss anew."""
    monkeypatch.setattr(Evaluate, "has_default_batch", False)


def resume(
    run: Path, size: int, per_node: int = 1, overrides: Sequence[str] = ()
) -> dict[str, float]:
    """Train to the end, and return the losses by "step 12" and, held out, "eval 13"."""
    config = load_config(run / "config.toml", overrides)
    outcomes = run_threads(
        size,
        lambda comm: run_training(
            ProcessGroupInfo(comm), config, TrainCommandOptions(out=run, resume="auto")
        ),
        node_of=[rank // per_node for rank in range(size)],
    )
    assert all(outcome.complete for outcome in outcomes)
    result = [*lines(run), *lines(run, "eval")]
    return {f"{line['kind']} {line['step']}": line["loss"] for line in result}


def near(expected: dict[Any, float], *, double: bool = False) -> Any:
    """Compare with a tolerance for the rounding of other CPUs and torch versions."""
    return pytest.approx(expected, rel=1e-9 if double else 1e-3, abs=0)


def count_ranks(name: str) -> tuple[int, int]:
    """Return the number of ranks that wrote a run, in all and per node."""
    if name in TOPK_RUNS:
        return TOPK_RUNS[name]
    released = ALL_RUNS[name]
    return (released["ranks"], released.get("per_node", 2)) if "ranks" in released else (2, 1)


@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        *(pytest.param(name, [], id=name) for name in ALL_RUNS),
        ("0.3.0/sparseloco", ['sync=[{kind="sparseloco"}]']),
        ("0.3.0/diloco", ['sync=[{kind="diloco", every=8}]']),
    ],
)
@pytest.mark.usefixtures("array_file", "rounding_seed", "whole_validation_batch")
def test_a_run_restores_its_tensors_and_position_and_finishes(name, overrides, tmp_path, capsys):
    run = shutil.copytree(stored_path(name), tmp_path / "run")
    with record_restored() as restored, record_first_step() as first_step:
        result = resume(run, *count_ranks(name), overrides)
    assert_restored(restored, name)
    assert capsys.readouterr().err.count(NOTICE) == 1
    steps = [line["step"] for line in lines(run) if line["attempt"] == 2]
    assert min(steps) > ALL_RUNS[name]["stopped"], "the run started over instead of resuming"

    # Where no rule has changed, the later steps show that all other state is restored too.
    if name in OTHER_STEPS:
        return
    if name in TOPK_RUNS:
        assert_same_first_step(first_step, name)
        return
    release = name.partition("/")[0]
    expected = ALL_RUNS[name]["losses"]
    if release == "0.1.0":
        expected = expected["2"]  # by the number of ranks
        assert {key: result[key] for key in expected} == near(expected, double="dense" in name)
    else:
        same = rounds_alike(RELEASES[release])
        assert {key: result[key] for key in expected} == (expected if same else near(expected))


def test_a_run_gets_the_rule_for_adam_and_is_told_of_it_only_once(tmp_path, capsys):
    run = shutil.copytree(stored_path("0.7.0/topk-adamw-gradient"), tmp_path / "run")
    resume(run, 2)
    assert NOTICE in capsys.readouterr().err
    with record_restored() as restored:
        resume(run, 2, overrides=["train.steps=200"])
    assert NOTICE not in capsys.readouterr().err
    assert restored[0]["tensors"]["exchange/mean_squares"].any()


@pytest.mark.parametrize(("name", "stopped"), STOPPED_AT.items())
@pytest.mark.usefixtures("array_file")
def test_status_and_export_read_a_folder_of_a_release(name, stopped, tmp_path, capsys):
    run = shutil.copytree(stored_path(name), tmp_path / "run")
    assert run_command_line(["status", str(run)]) == 0
    assert re.search(rf"stopped \(attempt 1\).*step-{stopped:08d}", capsys.readouterr().out, re.S)
    assert run_command_line(["export", str(run)]) == 0, capsys.readouterr()
    assert (run / "model.safetensors").is_file()


def test_a_table_run_reads_its_training_file_with_the_same_encoding(tmp_path, monkeypatch):
    """The table has codes such as 01, which the release read as numbers or as categories."""
    monkeypatch.chdir(stored_path("0.4.0/predictions"))
    config, run = load_config(stored_path("0.4.0/table") / "config.toml"), tmp_path / "run"
    run_threads(
        1, lambda comm: run_training(ProcessGroupInfo(comm), config, TrainCommandOptions(out=run))
    )
    assert losses(run)
    assert losses(run) == near(losses(stored_path("0.4.0/table")))


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("name", ["dense-sgd", "dense-adamw"])
def test_dense_losses_are_the_same_at_any_number_of_ranks(name, size, run):
    expected = RUNS[name]["losses"][str(size)]
    result = resume(run, size)
    if f"0.1.0/{name}" in OTHER_STEPS:
        expected = {"step 11": expected["step 11"]}  # the first loss precedes any update
    assert {key: result[key] for key in expected} == pytest.approx(expected, rel=1e-9, abs=0)


@pytest.mark.parametrize("name", [name for name in RUNS if not name.startswith("dense")])
def test_runs_of_other_methods_than_dense_resume_on_another_number_of_ranks(name, run):
    expected = RUNS[name]["losses"]["2"]
    result = resume(run, 3)
    last = list(expected)[-1]
    assert result[last] == pytest.approx(expected[last], rel=0.05), "a fresh start is further off"


@pytest.mark.parametrize("name", RUNS)
def test_commands_read_the_folder(name, run, capsys):
    stopped = f"step-{RUNS[name]['stopped']:08d}"
    for argv, expected in {
        ("status",): rf"stopped \(attempt 1\).*{stopped}.*exit code +75",
        ("logs", "--rank", "1"): "rank 1 of 2 on node1",
        ("check",): f"good .{name}:",
        ("config",): f'name = "{name}"',
    }.items():
        path = run / "config.toml" if argv[0] in ("check", "config") else run
        assert run_command_line([argv[0], str(path), *argv[1:]]) == 0
        assert re.search(expected, capsys.readouterr().out, re.DOTALL)


@pytest.mark.parametrize("name", RUNS)
def test_gradient_diversity_at_the_checkpoint_matches_the_released_value(name, run):
    config = load_config(run / "config.toml")
    (result,) = run_threads(
        1, lambda comm: measure_gradient_diversity(config, ProcessGroupInfo(comm), checkpoint=run)
    )
    assert result.diversity.b_s == pytest.approx(RUNS[name]["b_s"], rel=1e-4)


def test_calibration_starts_from_the_checkpoint(tmp_path):
    run = shutil.copytree(stored_path("0.1.0/dense-adamw"), tmp_path / "run")
    config, request = (
        load_config(run / "config.toml"),
        CriticalBatchOptions(max_multiple=2, samples=96),
    )
    (result,) = run_threads(
        1, lambda comm: find_critical_batch(ProcessGroupInfo(comm), config, run, request, print)
    )
    expected = [RUNS["dense-adamw"]["losses"]["2"][f"step {step}"] for step in range(11, 15)]
    assert result.branches[0].losses[:4] == pytest.approx(expected, rel=1e-9, abs=0)


def test_released_batch_plans_are_replayed(tmp_path):
    released = stored_path("0.1.0/goodput")
    batch = ["batch.kind=replay", "batch.batch_global=16", f"batch.plan={released}"]
    config = load_config(released / "config.toml", [*batch, "train.steps=32"])
    run = tmp_path / "run"
    run_threads(
        2,
        lambda comm: run_training(ProcessGroupInfo(comm), config, TrainCommandOptions(out=run)),
        node_of=range(2),
    )
    assert losses(run) == near(losses(released))
    assert len(losses(run)) == 32


def test_a_table_run_predicts_and_loads():
    run, file = stored_path("0.4.0/table"), stored_path("0.4.0/predictions/new.csv")
    rows = hpctrain.predict(run, file, weights="last", keep=["material"], check=True)
    hpctrain.load(run, check=False)
    table = csv.DictReader(file.read_text("utf-8").splitlines())
    assert [row["material"] for row in rows] == [row["material"] for row in table]
