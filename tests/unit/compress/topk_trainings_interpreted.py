"""Runs on the simulated GPU train and resume with top-k's Triton kernels.

`test_topk_fused.py` runs this file in Triton's interpreter.
"""

from __future__ import annotations

import shutil

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.gpu import comparison, full_example
from benchmarks.gpu.bench import Options
from hpctrain.compress.topk.fused import check
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import gpu_assignment, threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from tests.support.device_training import TREE
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.recorded import losses
from tests.support.trained import assert_equal_checkpoints, checkpoint

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, in masked lanes
NODES = [0, 1, 2]
STEPS = 5
ADAMW = TREE | {
    "model": {"kind": "mlp", "widths": [160]},
    "optimiser": {"kind": "adamw"},
    "lr": {"base": 0.003},
    "topology": {"groups": "size:2"},
    "train": {"steps": STEPS, "device": "cuda"},
    "checkpoint": {"every_steps": STEPS - 1},
}


def train(folder, **keys):
    exchange = {"kind": "topk", "dense_steps": 1, "dense_below": 1000, **keys}
    loaded = load_config_from_dict(ADAMW | {"exchange": exchange})
    options = TrainCommandOptions(out=folder, resume="auto")

    def program(comm):
        return run_training(ProcessGroupInfo(comm), loaded, options)

    run_threads(len(NODES), program, node_of=NODES)
    return folder


def without_last_step(finished, folder):
    shutil.copytree(finished, folder, symlinks=True)
    shutil.rmtree(checkpoint(folder, STEPS))
    (folder / "status.json").unlink()
    return folder


def test_all_of_adams_defaults_train_as_with_torch_and_resume(monkeypatch, tmp_path):
    monkeypatch.setattr(check, "compare_with_reference", lambda *_: "")  # it has its own test
    with one_gpu(monkeypatch, interprets=True):
        with_nccl(monkeypatch)
        fused = train(tmp_path / "fused")
        reference = train(tmp_path / "reference", gpu_kernel="torch")
        resumed = train(without_last_step(fused, tmp_path / "resumed"))
        changed = train(without_last_step(fused, tmp_path / "changed"), gpu_kernel="torch")

    for words in ("selected with triton", "low-rank part", "slice leaders", "log4"):
        assert words in (fused / "env.json").read_text()
    assert losses(fused) == pytest.approx(losses(reference), rel=1e-3)
    assert_equal_checkpoints(fused, resumed, STEPS)
    own, other = (
        load_file(checkpoint(f, STEPS) / "replicated.safetensors") for f in (fused, changed)
    )
    weights = [key for key in own if key.startswith("model/")]
    differences = torch.cat([(own[key] - other[key]).flatten() for key in weights])
    # Rounding can swap two entries at the selection's threshold. One then waits in the residual.
    assert (differences.abs() > 1e-6).sum() <= 0.001 * len(differences)


@pytest.mark.release
@pytest.mark.parametrize("name", ["full-sgd", "full-low-rank"])
def test_the_job_with_all_four_methods_stops_and_resumes(name, monkeypatch, tmp_path):
    """It is `configs/full.toml` on three simulated nodes, as `make gpu` trains it."""

    def run(train, folder, *, on_cpu=False):
        settings = full_example.CASES[name].settings(Options(), on_cpu=on_cpu)
        settings += full_example.TINY
        return run_threads(4, lambda comm: train(comm, settings, folder), only_waits=True)[0]

    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    monkeypatch.setattr(check, "compare_with_reference", lambda *_: "")  # it has its own test
    on_cpu = run(full_example.train, tmp_path / "cpu", on_cpu=True)
    with one_gpu(monkeypatch, interprets=True):
        with_nccl(monkeypatch)
        monkeypatch.setattr(gpu_assignment, "assign_gpus_to_ranks", lambda seen, _: [0] * len(seen))
        whole = run(full_example.train, tmp_path / "whole")
        resumed = run(full_example.stop_and_resume, tmp_path / "resumed")

    words = ["slice leaders in groups", "NCCL"]
    assert list(comparison.find_missing_features(resumed.folder, Options(), words)) == []
    assert list(comparison.find_other_bits(whole, resumed)) == []
    assert resumed.loss == pytest.approx(on_cpu.loss, rel=1e-3)
