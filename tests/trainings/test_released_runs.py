"""Runs that the released commits left half way resume with today's code.

`make.py.txt` in tests/released, and in its folders of the later commits, made them.
"""

from __future__ import annotations

import csv
import json
import re
import runpy
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.research.analysis.critical_batch_result import CriticalBatchOptions
from hpctrain.research.analysis.critical_batch_search import find_critical_batch
from hpctrain.research.analysis.gradient_diversity import measure_gradient_diversity
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released.arithmetic import rounds_alike
from tests.released.array_file import write_array_file, write_netcdf_file
from tests.released.first_step import TOPK_RUNS, assert_same_first_step, record_first_step
from tests.support.recorded import lines, losses
from tests.support.stored_runs import RELEASED, stored_path

EXPECTED = json.loads((RELEASED / "0.1.0/expected.json").read_text())
RUNS = EXPECTED["runs"]
LATER = RELEASED / "0.1.0-3dc830d"
LATER_EXPECTED = json.loads((LATER / "expected.json").read_text())
LATER_RUNS = LATER_EXPECTED["runs"]
V020 = RELEASED / "0.2.0"
V020_EXPECTED = json.loads((V020 / "expected.json").read_text())
V030 = RELEASED / "0.3.0"
V030_EXPECTED = json.loads((V030 / "expected.json").read_text())
V040 = RELEASED / "0.4.0"
V040_EXPECTED = json.loads((V040 / "expected.json").read_text())
V050 = RELEASED / "0.5.0"
V050_EXPECTED = json.loads((V050 / "expected.json").read_text())
V060 = RELEASED / "0.6.0"
V060_EXPECTED = json.loads((V060 / "expected.json").read_text())
V070 = RELEASED / "0.7.0"
V070_EXPECTED = json.loads((V070 / "expected.json").read_text())
V080 = RELEASED / "0.8.0"
V080_EXPECTED = json.loads((V080 / "expected.json").read_text())
V090 = RELEASED / "0.9.0"
V090_EXPECTED = json.loads((V090 / "expected.json").read_text())
V0100 = RELEASED / "0.10.0"
V0100_EXPECTED = json.loads((V0100 / "expected.json").read_text())
WITH_REPLICAS = (
    (V030, V030_EXPECTED),
    (V040, V040_EXPECTED),
    (V050, V050_EXPECTED),
    (V060, V060_EXPECTED),
    (V070, V070_EXPECTED),
    (V080, V080_EXPECTED),
    (V090, V090_EXPECTED),
    (V0100, V0100_EXPECTED),
)
RELEASE_OF = {
    f"{folder.name}/{name}": release
    for folder, release in WITH_REPLICAS
    for name in release["runs"]
}
"""The release that wrote each run with several replicas or nodes."""
STOPPED_AT = {
    f"{folder.name}/{name}": run["stopped"]
    for folder, expected in ((V020, V020_EXPECTED), *WITH_REPLICAS)
    for name, run in (expected["runs"] | expected.get("scripts", {})).items()
}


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


@pytest.mark.parametrize("name", [name for name in RUNS if f"0.1.0/{name}" not in TOPK_RUNS])
def test_at_the_same_world_size_losses_match_the_uninterrupted_run(name, run):
    expected = RUNS[name]["losses"]["2"]
    result = resume(run, 2)
    assert {key: result[key] for key in expected} == near(expected, double="dense" in name)


@pytest.mark.parametrize(
    "name", [name for name in LATER_RUNS if f"{LATER.name}/{name}" not in TOPK_RUNS]
)
def test_runs_of_commit_3dc830d_resume_as_if_never_stopped(name, tmp_path):
    run = shutil.copytree(stored_path(LATER.name) / name, tmp_path / "run")
    expected = LATER_RUNS[name]["losses"]
    result = resume(run, 2)
    same = rounds_alike(LATER_EXPECTED)
    assert {key: result[key] for key in expected} == (expected if same else near(expected))


@pytest.mark.parametrize("name", V020_EXPECTED["runs"])
def test_a_run_of_0_2_0_resumes_with_the_losses_of_an_uninterrupted_run(name, tmp_path):
    run = shutil.copytree(stored_path("0.2.0") / name, tmp_path / "run")
    stopped, expected = (V020_EXPECTED["runs"][name][key] for key in ("stopped", "losses"))
    result = resume(run, 2)
    same = rounds_alike(V020_EXPECTED)
    assert {key: result[key] for key in expected} == (expected if same else near(expected))
    steps = [line["step"] for line in lines(run) if line["attempt"] == 2]
    assert min(steps) > stopped, "the run started over instead of resuming"


@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        *((name, []) for name in RELEASE_OF if name not in TOPK_RUNS),
        ("0.3.0/sparseloco", ['sync=[{kind="sparseloco"}]']),
        ("0.3.0/diloco", ['sync=[{kind="diloco", every=8}]']),
    ],
)
@pytest.mark.usefixtures("array_file")
def test_replicas_resume_with_the_losses_that_their_release_gave(name, overrides, tmp_path):
    """Those are the losses of an uninterrupted run, except after a compact checkpoint."""
    release = RELEASE_OF[name]
    run = shutil.copytree(stored_path(name), tmp_path / "run")
    released = release["runs"][Path(name).name]
    expected = released["losses"]
    result = resume(run, released["ranks"], released.get("per_node", 2), overrides)
    same = rounds_alike(release)
    assert {key: result[key] for key in expected} == (expected if same else near(expected))
    steps = [line["step"] for line in lines(run) if line["attempt"] == 2]
    assert min(steps) > released["stopped"], "the run started over instead of resuming"


@pytest.mark.parametrize("name", TOPK_RUNS)
def test_a_topk_run_restores_its_state_and_takes_the_same_first_step(name, tmp_path):
    run = shutil.copytree(stored_path(name), tmp_path / "run")
    with record_first_step() as recording:
        resume(run, *TOPK_RUNS[name])
    assert_same_first_step(recording, name)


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


def test_custom_functions_make_data_model_and_batch_policy(tmp_path, monkeypatch):
    shutil.copytree(
        RELEASED / "programs",
        tmp_path / "programs",
        copy_function=lambda text, path: shutil.copy(text, path.removesuffix(".txt")),
    )
    monkeypatch.chdir(tmp_path / "programs")
    config = load_config("own.toml")
    run_threads(
        2,
        lambda comm: run_training(
            ProcessGroupInfo(comm), config, TrainCommandOptions(out=Path("run"))
        ),
    )
    assert "asked 3 times" in Path("run/batch_plan.jsonl").read_text()


def test_a_released_program_predicts():
    given = {"run": stored_path("0.4.0/table"), "table": stored_path("0.4.0/predictions/new.csv")}
    rows = runpy.run_path(str(RELEASED / "programs/predicted.py.txt"), given)["rows"]
    table = csv.DictReader(given["table"].read_text("utf-8").splitlines())
    assert [row["material"] for row in rows] == [row["material"] for row in table]
