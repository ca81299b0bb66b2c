"""Runs that left top-k with AdamW at the defaults of 0.10.0 keep those defaults when they resume.

The defaults were a density of 1%, block16 indices, float16 values and no dense first steps. The
runs began on eight nodes, and stopped so early that a warm-up would not be over.
"""

from __future__ import annotations

import json
import runpy
import shutil
from pathlib import Path

import pytest

from hpctrain.config.loader import load_config
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released import first_step
from tests.released.restored import assert_restored, record_restored
from tests.support.recorded import lines
from tests.support.stored_runs import RELEASED, stored_path

RELEASE = RELEASED / "0.10.0"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
CONFIGURED = "topk-adamw-defaults"
SCRIPT = "attach-topk-adamw-defaults"
STEPS = 24
on_each_layout = pytest.mark.parametrize(("nodes", "per_node"), [(8, 1), (4, 1), (4, 2)])


def assert_sends_as_released(run: Path, name: str, nodes: int, per_node: int) -> None:
    """The logged density includes the biases, which are dense. The bytes show the encoding."""
    stopped = (EXPECTED["runs"] | EXPECTED["scripts"])[name]["stopped"]
    resumed = [line for line in lines(run) if line["attempt"] == 2]
    assert resumed[0]["step"] > stopped, "the run started over instead of resuming"
    assert resumed[-1]["step"] == STEPS
    expected = EXPECTED["sent"][name][f"{nodes} nodes of {per_node}"]
    for line in resumed:
        assert {key: line[key] for key in expected} == pytest.approx(expected), line["step"]


@on_each_layout
@pytest.mark.parametrize("file", ["original", "stored"])
def test_a_configured_run_keeps_the_defaults(file, nodes, per_node, tmp_path):
    run = shutil.copytree(stored_path(RELEASE.name) / CONFIGURED, tmp_path / "run")
    path = RELEASE / f"{CONFIGURED}.toml" if file == "original" else run / "config.toml"
    config, options = load_config(path), TrainCommandOptions(out=run, resume="auto")
    with first_step.record_first_step() as recording:
        outcomes = run_threads(
            nodes * per_node,
            lambda comm: run_training(ProcessGroupInfo(comm), config, options),
            node_of=[rank // per_node for rank in range(nodes * per_node)],
        )
    assert all(outcome.complete for outcome in outcomes)
    assert_sends_as_released(run, CONFIGURED, nodes, per_node)
    if nodes == 8:
        first_step.assert_same_first_step(recording, f"{RELEASE.name}/{CONFIGURED}")


@on_each_layout
def test_a_script_keeps_the_defaults(nodes, per_node, tmp_path):
    run = shutil.copytree(stored_path(RELEASE.name) / SCRIPT, tmp_path / "run")
    train = runpy.run_path(str(RELEASE / "script.py.txt"))["train"]
    with record_restored() as restored, first_step.record_first_script_step() as recording:
        run_threads(
            nodes * per_node,
            lambda comm: train(comm, run),
            node_of=[rank // per_node for rank in range(nodes * per_node)],
        )
    status = json.loads((run / "status.json").read_text())
    assert (status["state"], status["attempt"]) == ("complete", 2)
    assert_sends_as_released(run, SCRIPT, nodes, per_node)
    if nodes == 8:
        assert_restored(restored, f"{RELEASE.name}/{SCRIPT}")
        first_step.assert_same_first_step(recording, f"{RELEASE.name}/{SCRIPT}")
