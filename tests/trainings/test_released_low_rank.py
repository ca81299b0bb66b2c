"""Runs that 0.12.0 stopped resume: top-k's low-rank part, a text table, and unseeded scripts.

`make.py.txt` in the release's folder made them. The DDP script's run is resumed in
`faults/test_released_scripts.py`.
"""

from __future__ import annotations

import json
import runpy
import shutil
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest
import torch

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.custom_loop.resume.loop_checkpoints import LoopCheckpoints
from hpctrain.errors import DataMismatchError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import gpu_assignment
from hpctrain.transport.threads import RankError, run_threads
from tests.released import first_step
from tests.released.arithmetic import hash_weights, rounds_alike
from tests.released.restored import NOTICE, assert_restored, assert_topk_restored, record_restored
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.recorded import losses
from tests.support.stored_runs import RELEASED, stored_path

RELEASE = "0.12.0"
EXPECTED = json.loads((RELEASED / RELEASE / "expected.json").read_text())
STORED = EXPECTED["runs"] | EXPECTED["scripts"]
LORA = pytest.param("text-table-lora", marks=pytest.mark.frameworks("transformers", "peft"))


@pytest.fixture
def run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A copy of the stored run, in a working directory that has copies of its inputs."""
    work = shutil.copytree(stored_path(RELEASE) / "inputs", tmp_path / "work")
    monkeypatch.chdir(work)
    # A script's run refuses a launch with other arguments, such as those of pytest.
    monkeypatch.setattr(sys, "argv", ["loops.py"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "loops.py"])
    monkeypatch.setattr("os.fsync", lambda _: None)
    yield shutil.copytree(stored_path(RELEASE) / name, work / "run")
    sys.modules.pop("loops", None)


@pytest.fixture
def device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The test's device. With "cuda", every rank has a simulated GPU of its own, and NCCL."""
    if request.param == "cpu":
        yield "cpu"
        return
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        monkeypatch.setattr(gpu_assignment, "assign_gpus_to_ranks", lambda seen, _: [0] * len(seen))
        yield "cuda"


def on_stored_nodes(name, program):
    nodes = STORED[name]["nodes"]
    return run_threads(len(nodes), program, node_of=nodes, only_waits=True)


def resume_configured(name, run, file, device="cpu"):
    """Finish a configured run, and return the losses of its resumed steps."""
    path = Path(f"{name}.toml") if file == "original" else run / "config.toml"
    config = load_config(path, [f"train.device={device}"])
    options = TrainCommandOptions(out=run, resume="auto")
    outcomes = on_stored_nodes(
        name, lambda comm: run_training(ProcessGroupInfo(comm), config, options)
    )
    assert all(outcome.complete for outcome in outcomes)
    return [loss for step, loss in losses(run).items() if step > STORED[name]["stopped"]]


def resume_script(name, run, function, **arguments):
    """Finish a script's run, and return each rank's losses."""
    train = runpy.run_path("loops.py")[function]
    return on_stored_nodes(name, lambda comm: train(comm, run, **arguments))


def assert_same_course(found, expected):
    """Compare losses on any device. The first two follow from the checkpoint and one exchange."""
    assert found[:2] == pytest.approx(expected[:2], rel=1e-3)
    assert found == pytest.approx(expected, rel=5e-2)


@pytest.mark.parametrize(
    ("file", "device"),
    [("original", "cpu"), ("stored", "cpu"), ("original", "cuda")],
    indirect=["device"],
)
@pytest.mark.parametrize("name", ["low-rank", "low-rank-leaders"])
def test_a_configured_run_keeps_its_residuals_and_bases(name, file, device, run, capsys):
    with record_restored() as restored, first_step.record_first_step() as recording:
        found = resume_configured(name, run, file, device)
    assert_topk_restored(restored, f"{RELEASE}/{name}")
    first_step.assert_bases_move_alike(recording, f"{RELEASE}/{name}")
    assert NOTICE not in capsys.readouterr().err
    assert_same_course(found, STORED[name]["losses"])
    if device == "cpu" and rounds_alike(EXPECTED):
        assert found == STORED[name]["losses"]
        assert hash_weights(run) == STORED[name]["weights"]


@pytest.mark.parametrize("device", ["cpu", "cuda"], indirect=True)
@pytest.mark.parametrize("name", ["attach-low-rank"])
def test_a_script_keeps_its_residuals_and_bases(name, device, run, capsys):
    with record_restored() as restored, first_step.record_first_script_step() as recording:
        found = resume_script(name, run, "train_attached", device=device)
    assert_topk_restored(restored, f"{RELEASE}/{name}")
    first_step.assert_bases_move_alike(recording, f"{RELEASE}/{name}")
    assert NOTICE not in capsys.readouterr().err
    assert_same_course(found[0], STORED[name]["losses"][0])
    if device == "cpu" and rounds_alike(EXPECTED):
        assert found == STORED[name]["losses"]


@pytest.mark.parametrize("file", ["original", "stored"])
@pytest.mark.parametrize("name", [LORA])
def test_a_text_table_with_lora_resumes_exactly(name, file, run, capsys):
    with record_restored() as restored:
        found = resume_configured(name, run, file)
    assert_restored(restored, f"{RELEASE}/{name}")
    assert NOTICE not in capsys.readouterr().err
    assert found == pytest.approx(STORED[name]["losses"], rel=1e-3)
    same_libraries = all(version(item) == used for item, used in EXPECTED["libraries"].items())
    if same_libraries and rounds_alike(EXPECTED):
        assert found == STORED[name]["losses"]
        assert hash_weights(run) == STORED[name]["weights"]


@pytest.mark.parametrize("name", ["unseeded"])
def test_an_unseeded_script_continues_with_its_stored_order_and_noise(name, run, capsys):
    with record_restored() as restored:
        found = resume_script(name, run, "train_unseeded")
    assert_restored(restored, f"{RELEASE}/{name}")
    assert NOTICE not in capsys.readouterr().err
    torch.testing.assert_close(found, STORED[name]["losses"], rtol=1e-4, atol=0)
    if rounds_alike(EXPECTED):
        assert found == STORED[name]["losses"]


@pytest.mark.parametrize("name", ["unseeded-split"])
def test_a_new_launch_of_an_unseeded_split_is_refused(name, run):
    with pytest.raises(RankError) as refused:
        resume_script(name, run, "train_unseeded", splits=True)
    assert isinstance(refused.value.__cause__, DataMismatchError)


@pytest.mark.parametrize("name", ["unseeded-split"])
def test_a_restart_of_an_unseeded_split_gets_its_samples_back(name, run, monkeypatch):
    resume, share = LoopCheckpoints.resume, hpctrain.share
    subsets = []

    def note_and_share(loader, comm):
        subsets.append(loader.dataset)
        return share(loader, comm=comm)

    monkeypatch.setattr(hpctrain, "share", note_and_share)
    monkeypatch.setattr(
        LoopCheckpoints, "resume", lambda loop, kept, **_: resume(loop, kept, is_restart=True)
    )
    with record_restored() as restored:
        (found,) = resume_script(name, run, "train_unseeded", splits=True)
    assert_restored(restored, f"{RELEASE}/{name}")
    assert len(found) == 16 - STORED[name]["stopped"]
    assert sorted(subsets[0].indices) == STORED[name]["samples"]


@pytest.mark.parametrize("name", [LORA if name == "text-table-lora" else name for name in STORED])
def test_a_stopped_run_is_exported(name, run, capsys):
    assert run_command_line(["export", str(run)]) == 0, capsys.readouterr()
    assert (run / "model.safetensors").is_file()
