"""A configured run trains complex parameters and keeps complex buffers, as plain torch does."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.builders.optimizer import build_optimizer
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.loss import per_sample_loss
from hpctrain.models.warm_start import load_initial_weights
from hpctrain.noise.grad_norms import GradNormMeter
from hpctrain.noise.optimizer_metric import OptimizerMetric
from hpctrain.params.flat import FlatModel
from hpctrain.research.noise.per_sample_gradients import PerSample
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.fake_gpu import one_gpu

SAMPLES = 16
STEPS = 8
LR = 0.02
TORCH_ADAM = {"optimiser": {"kind": "torch.optim:Adam"}}
ADAMW = {"kind": "adamw", "weight_decay": 0.0, "betas": [0.9, 0.999]}
REPLICAS = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 3}]}
TOPK = {"exchange": {"kind": "topk", "density": 0.5, "dense_below": 20, "hierarchy": False}}


def draw(*shape, dtype=torch.cfloat):
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(sum(shape)))


def waves():
    inputs = draw(SAMPLES, 5)
    return (TensorDataset(inputs, 1j * inputs.roll(1, 1)),) * 2


class Mixed(nn.Module):
    """Has an odd number of real elements first, a conjugate view, and a running statistic."""

    def __init__(self, spec=None):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(5))
        self.weight = nn.Parameter(draw(5, 5) / 3)
        self.bias = nn.Parameter(draw(5))
        self.register_buffer("phase", draw(1, 5).sgn().conj())
        self.register_buffer("mean", torch.zeros(5, dtype=torch.cfloat))

    def per_sample_loss(self, inputs, targets):
        if self.training:
            self.mean.lerp_(inputs.mean(0), 0.5)
        outputs = inputs @ self.weight.conj() * self.phase * self.gain + self.bias
        return (outputs - targets).abs().square().sum(1)


def configure(tables, steps=STEPS):
    tree = {
        "data": {"kind": waves},
        "model": {"kind": Mixed},
        "optimiser": {"kind": "sgd", "momentum": 0.5},
        "lr": {"base": LR},
        "batch": {"batch_global": SAMPLES},
        "evaluate": {"every_epochs": 0, "keep_best": "loss"},
        "record": {"progress": "none"},
    } | tables
    return load_config_from_dict(tree | {"train": tree.get("train", {}) | {"steps": steps}})


def on_ranks(ranks, function, *args):
    return run_threads(ranks, lambda c: function(ProcessGroupInfo(c), *args), only_waits=True)[0]


def train(folder, tables, steps=STEPS, ranks=2):
    """Train or resume, and return the exported model and its validation loss."""
    options = TrainCommandOptions(out=folder, resume="auto")
    outcome = on_ranks(ranks, run_training, configure(tables, steps), options)
    return load_file(folder / "model.safetensors"), outcome.results["loss"]


def loss_of(model):
    return model.per_sample_loss(*waves()[0].tensors).mean()


def plain_torch(*, adam=False):
    model = Mixed()
    params = model.parameters()
    optimizer = torch.optim.Adam(params, LR) if adam else torch.optim.SGD(params, LR, 0.5)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss_of(model).backward()
        model.weight.grad = model.weight.grad.resolve_conj()
        optimizer.step()
    return dict(model.state_dict())


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"optimiser": ADAMW},
        {"optimiser": ADAMW | {"sharded": True}},
        TORCH_ADAM,
        REPLICAS | {"sync": [{"kind": "average", "every": 1}]},
    ],
)
def test_complex_weights_match_plain_torch_after_a_change_of_world_size(tables, tmp_path):
    train(tmp_path, tables, steps=3, ranks=4)
    torch.testing.assert_close(train(tmp_path, tables)[0], plain_torch(adam="optimiser" in tables))


def test_complex_weights_match_plain_torch_on_a_gpu(tmp_path, monkeypatch):
    with one_gpu(monkeypatch):
        weights, _ = train(tmp_path, {"train": {"device": "cuda"}}, ranks=1)
    torch.testing.assert_close(weights, plain_torch())


CASES = {
    "ema": {"train": {"average": 0.9}},
    "complex128": TORCH_ADAM | {"train": {"average": 0.9, "dtype": "float64"}},
    "replicas": REPLICAS | TORCH_ADAM,
    "qsparse": REPLICAS | {"sync": [{"kind": "qsparse", "every": 3}]},
    "topk": TOPK,
    "topk after adamw": {
        "exchange": TOPK["exchange"] | {"gives": "update"},
        "optimiser": {"kind": "adamw"},
    },
    "topk with adamw": TOPK | {"optimiser": {"kind": "adamw"}},
    "int4": {"exchange": {"wire_dtype": "int4"}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 2, "matrix_rank": 1}},
}


@pytest.mark.parametrize("case", CASES)
def test_a_run_resumes_exactly_and_exports_the_model_that_it_evaluated(case, tmp_path):
    tables = CASES[case]
    expected, loss = train(tmp_path / "whole", tables)
    train(tmp_path / "parts", tables, steps=3)
    torch.testing.assert_close(train(tmp_path / "parts", tables)[0], expected, rtol=0, atol=0)
    torch.testing.assert_close(load_file(tmp_path / "whole/best.safetensors"), expected)
    model = Mixed()
    model.phase = model.phase.resolve_conj()
    assert loss < loss_of(model)
    assert "5 of 5" in load_initial_weights(model, tmp_path / "whole/model.safetensors")
    assert loss_of(model).item() == pytest.approx(loss, rel=1e-5)
    again = on_ranks(2, lambda w: evaluate_checkpoint(configure(tables), w, tmp_path / "whole"))
    assert again.results["loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize(
    "tables",
    [
        {"optimiser": {"kind": "adamw", "group": [{"kind": "muon", "match": ["weight"]}]}},
        {"optimiser": {"kind": "torch.optim:Adam", "args": {"fused": True}}},
        {"regulariser": [{"kind": "spectral", "strength": 0.1}]},
        {"regulariser": [{"kind": "wasserstein", "strength": 0.1}]},
    ],
)
def test_a_method_for_real_parameters_names_the_complex_one(tables, tmp_path):
    with pytest.raises(RankError, match='only real parameters, and "weight" is'):
        train(tmp_path, tables, ranks=1)


def test_a_complex_parameter_that_cannot_be_aligned_is_refused():
    model = nn.ParameterDict({"large": torch.ones(3, 3), "small": draw(2)})
    with pytest.raises(ConfigError, match=r'"small".*dense_below'):
        FlatModel(model, lambda shape: len(shape) < 2, allows_complex=True)


def test_a_checkpoint_without_imaginary_parts_is_refused():
    flat = FlatModel(nn.Linear(2, 2, dtype=torch.cfloat), allows_complex=True)
    with pytest.raises(ConfigError, match="must be trained again"):
        flat.load_state(FlatModel(nn.Linear(2, 2)).state())


def test_a_built_in_loss_does_not_discard_imaginary_parts():
    spec = Spec("regression", (2,), "complex64", 2)
    with pytest.raises(ConfigError, match=r"complex.*per_sample_loss"):
        per_sample_loss(nn.Linear(2, 2, dtype=torch.cfloat), spec, draw(3, 2), torch.ones(3, 2))


def test_per_sample_gradients_count_both_parts():
    model = Mixed().eval()
    inputs, targets = waves()[0][:1]
    per_sample = PerSample(model, Mixed.per_sample_loss)
    model.per_sample_loss(inputs, targets).backward()
    expected = [p.grad.abs().square().sum().item() for p in model.parameters()]
    (gradients,) = per_sample.chunks(inputs, targets)
    assert gradients.squares()[0].tolist() == pytest.approx(expected)
    assert per_sample.sizes == [5, 50, 10]


def test_gradient_noise_in_adams_metric_counts_both_parts():
    flat = FlatModel(Mixed(), allows_complex=True)
    optimizer = build_optimizer(configure(TORCH_ADAM).run.optimiser, flat)
    loss_of(flat.module).backward()
    optimizer.step(0.0)
    flat.zero_grad()
    meter = GradNormMeter(flat, OptimizerMetric(flat, optimizer.second_moment))
    meter.install_backward_hooks(1, pieces=True)
    meter.begin_micro_batch(1)
    loss_of(flat.module).backward()
    whole, pieces = meter.remove_hooks_and_get_norms().tolist()
    assert whole == pytest.approx(pieces)
    assert 0.8 * flat.n_params < whole <= flat.n_params, "each element above the floor gives 1"
