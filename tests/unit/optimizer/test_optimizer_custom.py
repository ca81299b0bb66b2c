"""User-defined optimizers with state outside `state[parameter]`, and Muon groups."""

from __future__ import annotations

import shutil

import pytest
import torch
from pydantic import TypeAdapter
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.optimizer import CustomOptimizer, OptimizerConfig
from hpctrain.optimizer.muon import (
    _DAMPED_COEFFICIENTS,
    MuonOptimizer,
    _newton_schulz,
    apply_muon_update,
)
from hpctrain.params.flat import FlatModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads


class Slowing(torch.optim.Optimizer):
    """Keeps counters in its groups, like apex's FusedAdam and Prodigy, and outside like MADGRAD."""

    def __init__(self, params, lr=1.0, decay=0.0):
        assert lr > 0.0, "as lion_pytorch has it"
        super().__init__(params, {"lr": lr, "decay": decay, "longest": 0.0})

    @torch.no_grad()
    def step(self, closure=None):
        self.state["all"] = self.state.get("all", torch.zeros(1)) + 1
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            rate = group["lr"] / (group["count"] + float(self.state["all"]))
            for parameter in group["params"]:
                group["longest"] = max(group["longest"], float(parameter.grad.norm()))
                parameter.mul_(1 - group["decay"]).sub_(parameter.grad / group["longest"] * rate)


MUON = {
    "kind": "torch.optim:Muon",
    "match": ["0.weight", "2.weight"],
    "lr_scale": 5.0,
    "args": {"momentum": 0.9},
}


def train(folder, steps, ranks=2, apart=True, **table):
    tree = {
        "data": {"kind": "digits"}, "lr": {"base": 0.5},
        "model": {"kind": "logistic"} if apart else {"kind": "mlp", "widths": [24, 16, 12]},
        "batch": {"batch_global": 64}, "train": {"steps": steps, "dtype": "float64"},
        "optimiser": {"kind": f"{__name__}:Slowing"} | table, "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
        "exchange": {"kind": "none" if apart else "dense"},
        "sync": [{"kind": "average", "every": 4}] * apart,
    }  # fmt: skip
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder, resume="auto")
    return run_threads(ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[
        0
    ].results


@pytest.mark.slow
def test_a_custom_optimizer_keeps_its_counters_across_a_resume(tmp_path):
    uninterrupted = train(tmp_path / "whole", 12)
    train(tmp_path / "parts", 6)
    assert train(tmp_path / "parts", 12) == uninterrupted


def test_a_changed_setting_overrides_the_saved_one_on_resume():
    def build(**table):
        torch.manual_seed(0)
        flat = FlatModel(nn.Linear(2, 1))
        return flat, build_optimizer(CustomOptimizer(kind=f"{__name__}:Slowing", **table), flat)

    def step(flat, optimiser):
        flat.grads_P.fill_(1.0)
        optimiser.step(0.0)
        return flat.params_P.clone()

    before = build(args={"decay": 0.5}, group=[{"match": ["bias"]}])
    step(*before)
    flat, optimiser = build(args={"decay": 0.25}, group=[{"match": ["bias"]}])
    expected = 0.75 * flat.params_P
    optimiser.load_state(before[1].state())
    assert torch.equal(step(flat, optimiser), expected)


def test_the_state_of_another_optimiser_is_refused():
    def build(name):
        flat = FlatModel(nn.Linear(2, 1))
        flat.grads_P.fill_(1.0)
        return build_optimizer(CustomOptimizer(kind=f"torch.optim:{name}"), flat)

    before, after = build("Adam"), build("RMSprop")
    before.step(0.1)
    after.load_state(before.state())
    with pytest.raises(ConfigError, match="has no 'square_avg', so it is another optimizer's"):
        after.step(0.1)


def test_a_reset_restarts_the_counters_of_a_custom_optimizer():
    torch.manual_seed(0)
    flat = FlatModel(nn.Linear(2, 1))
    optimiser = build_optimizer(CustomOptimizer(kind=f"{__name__}:Slowing"), flat)
    moved = []
    for _ in range(2):
        before = flat.params_P.clone()
        flat.grads_P.fill_(1.0)
        optimiser.step(0.1)
        moved.append(flat.params_P - before)
        optimiser.reset()
    torch.testing.assert_close(*moved)


@pytest.mark.parametrize(
    ("table", "atol"),
    [({"kind": "torch.optim:AdamW", "args": {"weight_decay": 0.0}}, 0.0),
     ({"kind": "adamw", "weight_decay": 0.0}, 1e-5)],
)  # fmt: skip
def test_muon_and_adamw_groups_match_torch(table, atol, torchs_muon):
    def model():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 3))

    flat, reference = FlatModel(model()), model()
    config = TypeAdapter(OptimizerConfig).validate_python(table | {"group": [MUON]})
    optimiser = build_optimizer(config, flat)
    muon = torchs_muon([reference[0].weight, reference[2].weight], momentum=0.9)
    adamw = torch.optim.AdamW(
        [reference[0].bias, reference[2].bias, *reference[3].parameters()], weight_decay=0.0
    )
    for step in range(5):
        inputs, lr = torch.randn(4, 6, generator=torch.Generator().manual_seed(step)), 0.1 / 2**step
        flat.zero_grad()
        reference.zero_grad()
        for module in (flat.module, reference):
            module(inputs).square().sum().backward()
        optimiser.step(lr)
        muon.param_groups[0]["lr"], adamw.param_groups[0]["lr"] = 5.0 * lr, lr
        muon.step()
        adamw.step()
    for ours, theirs in zip(flat.parameters, reference.parameters(), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=0, atol=atol)


def orthogonal(matrix):
    result = torch.zeros_like(matrix)
    apply_muon_update(result, matrix, beta=1.0, alpha=1.0)
    return result


def skip_without_torch_muon():
    if not hasattr(torch.optim, "Muon"):
        pytest.skip("torch.optim.Muon needs torch 2.9")


@pytest.fixture
def torchs_muon(monkeypatch):
    """Patch torch's Muon to orthogonalize like ours; it normally runs five bfloat16 steps."""
    skip_without_torch_muon()
    monkeypatch.setattr(
        torch.optim._muon, "_zeropower_via_newtonschulz", lambda matrix, *_: orthogonal(matrix)
    )
    return torch.optim.Muon


@pytest.mark.parametrize(("m", "n"), [(6, 4), (5, 9)])
@pytest.mark.parametrize("size", [1e-6, 1e6])
def test_an_orthogonal_update_keeps_singular_vectors_and_has_values_near_1(m, n, size):
    matrix = torch.randn(m, n, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    left, _, right = torch.linalg.svd(matrix, full_matrices=False)
    result = left.T @ orthogonal(size * matrix) @ right.T
    values = result.diagonal()
    torch.testing.assert_close(result, torch.diag(values))
    assert 0.3 < values.min() < values.max() < 1.7


@pytest.mark.parametrize("smallest", [1.0, 0.1, 0.003])
def test_the_bfloat16_iteration_gives_the_same_result(smallest, monkeypatch):
    """The GPU path matches a damped CPU path, also for a matrix with one large singular value."""
    monkeypatch.setattr("hpctrain.optimizer.muon._COEFFICIENTS", _DAMPED_COEFFICIENTS)
    random = torch.Generator().manual_seed(0)
    left, _ = torch.linalg.qr(torch.randn(64, 64, generator=random))
    right, _ = torch.linalg.qr(torch.randn(96, 64, generator=random))
    values = torch.full((64,), smallest)
    values[0] = 1.0
    matrix = left @ torch.diag(values) @ right.T
    result = torch.linalg.svdvals(_newton_schulz(matrix.bfloat16()).float())
    expected = torch.linalg.svdvals(orthogonal(matrix))
    assert result.max() < 1.8
    assert result.median() == pytest.approx(expected.median().item(), rel=0.1)


def test_the_bfloat16_iteration_does_not_overshoot():
    random = torch.Generator().manual_seed(0)
    for _ in range(40):
        row_sizes = torch.randn(32, 1, generator=random).exp()
        matrix = torch.randn(32, 96, generator=random) * row_sizes
        assert torch.linalg.svdvals(_newton_schulz(matrix.bfloat16()).float()).max() < 1.8


@pytest.mark.parametrize("nesterov", [True, False])
def test_muon_matches_torch_except_for_its_iteration(nesterov, torchs_muon):
    torch.manual_seed(0)
    flat, reference = FlatModel(nn.Linear(8, 4, bias=False)), nn.Linear(8, 4, bias=False)
    reference.weight.data.copy_(flat.params_P.view(4, 8))
    keys = {"momentum": 0.8, "nesterov": nesterov, "weight_decay": 0.3}
    muon = MuonOptimizer(flat, [0], lr_scale=0.5, **keys)
    theirs = torchs_muon(reference.parameters(), lr=0.1, adjust_lr_fn="match_rms_adamw", **keys)
    for _ in range(4):
        reference.weight.grad = torch.randn(4, 8)
        flat.grads_P.copy_(reference.weight.grad.flatten())
        muon.step(0.2)
        theirs.step()
    torch.testing.assert_close(flat.params_P.view(4, 8), reference.weight.data, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_distributed_muon_matches_a_single_rank(tmp_path, monkeypatch):
    both = {"kind": "adamw", "apart": False}
    both["group"] = [{"kind": "muon", "match": ["hidden*.weight"]}]
    shared = train(tmp_path / "shared", 6, ranks=3, **both)
    monkeypatch.setattr(MuonOptimizer, "distribute_work", lambda self, comm: None)
    assert train(tmp_path / "alone", 6, ranks=3, **both) == shared


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "muon"), [("adamw", "muon"), ("adamw", MUON["kind"]), ("torch.optim:AdamW", "muon")]
)
def test_muon_and_adamw_resume(tmp_path, kind, muon):
    if muon == MUON["kind"]:
        skip_without_torch_muon()
    group = {"kind": muon, "match": ["hidden*.weight"]}
    both = {"kind": kind, "apart": False, "group": [group]}
    uninterrupted = train(tmp_path / "whole", 12, **both)
    train(tmp_path / "parts", 6, **both)
    shutil.copytree(tmp_path / "parts", tmp_path / "alone")
    assert train(tmp_path / "parts", 12, **both) == uninterrupted
    assert train(tmp_path / "alone", 12, ranks=1, **both) == pytest.approx(uninterrupted, rel=1e-4)
    for group in ([], [{"kind": "torch.optim:SGD", "match": ["hidden*.weight"]}]):
        with pytest.raises(RankError, match="stored optimizer state"):
            train(tmp_path / "parts", 18, **both | {"group": group})


@pytest.mark.parametrize(
    ("match", "named"), [("*.weight", "2.weight"), ("1.*", "1.bias"), ("0.weight", "0.weight")]
)
def test_muon_takes_hidden_matrices_only(match, named):
    skip_without_torch_muon()
    flat = FlatModel(nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 4), nn.LayerNorm(4)))
    table = CustomOptimizer(kind="torch.optim:AdamW", group=[MUON | {"match": [match]}])
    with pytest.raises(ConfigError, match=rf"matrices of hidden layers.* {named}"):
        build_optimizer(table, flat)
