"""`train.precision = "auto"`: what it chooses, and that a run keeps the choice."""

from __future__ import annotations

import math
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.trainer_builder import ProcessGroupInfo
from hpctrain.transport.threads import run_threads
from tests.support.device_training import TREE, train
from tests.support.fake_gpu import one_gpu

TF32 = set()
"""Whether the passes have allowed TF32 in matrix products, and in convolutions."""


class Watched(nn.Module):
    def __init__(self, spec):
        super().__init__()
        self.is_text = spec.task == "language"
        self.layer = nn.Linear(1 if self.is_text else math.prod(spec.input_shape), spec.n_outputs)

    def forward(self, inputs):
        if self.training:
            TF32.add((torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32))
        features = inputs[..., None] if self.is_text else inputs.flatten(1)
        return self.layer(features.to(self.layer.weight.dtype))


def tokens():
    ids = torch.arange(64).reshape(16, 4) % 5
    samples = torch.utils.data.TensorDataset(ids, ids)
    return samples, samples


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text("to be or not to be " * 20)
    file = str(tmp_path / "text.txt")
    return {"kind": "text", "train": file, "test": file, "context": 8}


def configure(data, **keys):
    TF32.clear()
    sections = {"data": data, "model": {"kind": f"{__name__}:Watched"}, "lr": {"base": 1e-4}}
    sections |= {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 1}]}
    keys = {"steps": 1, "device": "auto", "share_gpus": True} | keys
    return TREE | sections | {"batch": {"batch_global": 8}, "train": keys}


def saved(folder):
    return load_config(folder / "config.toml").run.train


@pytest.mark.parametrize(
    ("data", "keys", "chosen", "tf32", "summary"),
    [
        (None, {}, "bfloat16", (True, True), "float32, mixed precision in bfloat16"),
        (None, {"precision": "float32"}, None, (False, False), "float32\n"),
        (None, {"chosen_precision": "float32"}, "bfloat16", (True, True), "in bfloat16"),
        (None, {"dtype": "float64"}, "pytorch", (False, True), "PyTorch's default precision"),
        ({"kind": "digits"}, {}, "pytorch", (False, True), "PyTorch's default precision"),
    ],
    ids=["text", "strict", "a copied configuration", "float64", "other data"],
)
def test_the_choice_on_a_gpu(
    data, keys, chosen, tf32, summary, text, tmp_path, monkeypatch, capsys
):
    tree = configure(data or text, **keys) | {"record": {"progress": "plain"}}
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)
    with one_gpu(monkeypatch) as gpu:
        train(tree, tmp_path / "run")
    assert saved(tmp_path / "run").chosen_precision == chosen
    assert bool(gpu.autocasts) == (chosen == "bfloat16")
    assert tf32 in TF32
    assert summary in "".join(capsys.readouterr())


PRETRAINED = {"kind": "transformers:AutoModel.from_pretrained"}


@pytest.mark.parametrize(
    ("tables", "task", "problem_type", "dtype", "chosen"),
    [
        ({"data": {"kind": "cifar-binary"}}, "classification", "", torch.float32, "bfloat16"),
        ({"data": {"kind": "cifar-binary"}}, "classification", "", torch.complex64, "pytorch"),
        ({"model": PRETRAINED}, "own", "", torch.float32, "bfloat16"),
        ({"model": PRETRAINED}, "own", "regression", torch.float32, "pytorch"),
        ({"model": PRETRAINED}, "regression", "", torch.float32, "pytorch"),
    ],
)
def test_images_and_pretrained_models(tables, task, problem_type, dtype, chosen, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 0))
    run = load_config_from_dict(TREE | tables).run
    data = SimpleNamespace(spec=Spec(task, (1,), "float32", 2, problem_type=problem_type))
    on_gpu = SimpleNamespace(device=torch.device("cuda"))
    flat = SimpleNamespace(module=nn.Linear(1, 2, dtype=dtype), params_P=on_gpu)
    choices = run_threads(1, lambda comm: trainer_builder._choose_precision(run, data, flat, comm))
    assert choices == [chosen]


def test_one_old_gpu_decides_for_all_ranks(text, tmp_path, monkeypatch):
    def capability(_):
        return (7, 0) if threading.current_thread().name == "rank-1" else (9, 0)

    with one_gpu(monkeypatch) as gpu, monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "get_device_capability", capability)
        train(configure(text), tmp_path / "run")
    assert (saved(tmp_path / "run").chosen_precision, gpu.autocasts) == ("pytorch", 0)


@pytest.mark.parametrize("keys", [{"precision": "float32"}, {}], ids=["as stored", "auto"])
def test_a_run_in_float32_stays_so_on_a_gpu(keys, text, tmp_path, monkeypatch):
    train(configure(text, **keys), tmp_path / "run")
    with one_gpu(monkeypatch) as gpu:
        train(configure(text, steps=2), tmp_path / "run", resume="auto")
    assert not gpu.autocasts
    assert saved(tmp_path / "run").precision_on("cuda") == "float32"


def test_a_run_in_bfloat16_uses_float32_only_on_cpus(text, tmp_path, monkeypatch):
    folder = tmp_path / "run"
    with one_gpu(monkeypatch):
        train(configure(text), folder)
    loaded = load_config(folder / "config.toml", ["sync=[]", "exchange={kind='dense'}"])
    run_threads(1, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), folder))
    train(configure(text, steps=2), folder, resume="auto")
    assert (False, False) in TF32
    with one_gpu(monkeypatch) as gpu:
        train(configure(text, steps=3), folder, resume="auto")
    assert gpu.autocasts


def test_predict_uses_the_runs_precision_only_on_a_gpu(tmp_path, monkeypatch):
    data = {"kind": f"{__name__}:tokens", "task": "language", "n_outputs": 5}
    np.save(tmp_path / "new.npy", np.ones((3, 4), np.int64))
    with one_gpu(monkeypatch):
        train(configure(data), tmp_path / "run")
    on_cpu = hpctrain.predict(tmp_path / "run", tmp_path / "new.npy")
    with one_gpu(monkeypatch) as gpu, monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: True)
        on_gpu = hpctrain.predict(tmp_path / "run", tmp_path / "new.npy")
    assert gpu.autocasts
    np.testing.assert_array_equal(on_gpu, on_cpu)
