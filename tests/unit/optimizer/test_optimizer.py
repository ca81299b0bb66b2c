"""Updates equal plain torch.optim on separate parameters; state continues bitwise."""

import subprocess
import sys

import pytest
import torch
from pydantic import TypeAdapter, ValidationError
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.errors import ConfigError
from hpctrain.optimizer import AdamW, OptimizerConfig, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.state import State

TABLES = TypeAdapter(OptimizerConfig)
X = torch.randn(16, 5, generator=torch.Generator().manual_seed(2))
RATES = [0.0, 0.1, 0.02, 0.3, 0.1, 0.05]


def make(dtype=torch.float64, seed=0):
    torch.manual_seed(seed)
    layers = [nn.Linear(5, 7), nn.LayerNorm(7), nn.Tanh(), nn.Linear(7, 7), nn.Linear(7, 3)]
    return nn.Sequential(*layers).to(dtype)


def loss_of(module, step):
    return (module(X.to(module[0].weight.dtype)) - step).square().mean()


def train(config, rates, *, dtype=torch.float64, start=0, flat=None, optimiser=None):
    flat = flat or FlatModel(make(dtype))
    optimiser = optimiser or build_optimizer(config, flat)
    for step, lr in enumerate(rates, start=start):
        flat.zero_grad()
        loss_of(flat.module, step).backward()
        optimiser.step(lr)
    return flat, optimiser


def decay_groups(module, weight_decay):
    """Return torch parameter groups in which only parameters of 2 or more dimensions decay."""
    return [
        {"params": [p for p in module.parameters() if p.ndim >= 2], "weight_decay": weight_decay},
        {"params": [p for p in module.parameters() if p.ndim < 2], "weight_decay": 0.0},
    ]


PAIRS = [
    (Sgd(), lambda m: torch.optim.SGD(m.parameters(), foreach=False)),
    (Sgd(weight_decay=0.1), lambda m: torch.optim.SGD(m.parameters(), weight_decay=0.1)),
    (Sgd(momentum=0.9), lambda m: torch.optim.SGD(m.parameters(), momentum=0.9)),
    (
        Sgd(momentum=0.8, nesterov=True, weight_decay=0.01),
        lambda m: torch.optim.SGD(m.parameters(), momentum=0.8, nesterov=True, weight_decay=0.01),
    ),
    (AdamW(weight_decay=0.0), lambda m: torch.optim.AdamW(m.parameters(), weight_decay=0.0)),
    (
        AdamW(betas=[0.8, 0.95], eps=1e-3, weight_decay=0.5),
        lambda m: torch.optim.AdamW(decay_groups(m, 0.5), betas=(0.8, 0.95), eps=1e-3),
    ),
]


@pytest.mark.parametrize(("config", "plain"), PAIRS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_each_optimizer_matches_plain_torch(config, plain, dtype):
    flat, _ = train(config, RATES, dtype=dtype)
    module = make(dtype)
    reference = plain(module)
    for step, lr in enumerate(RATES):
        reference.zero_grad()
        loss_of(module, step).backward()
        for group in reference.param_groups:
            group["lr"] = lr
        reference.step()
    expected = torch.cat([p.detach().flatten() for p in module.parameters()])
    tolerance = 1e-12 if dtype == torch.float64 else 2e-5
    torch.testing.assert_close(flat.params_P, expected, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(("config", "plain"), [pair for pair in PAIRS if isinstance(pair[0], Sgd)])
def test_unused_parameters_stay_unchanged_as_in_plain_torch(config, plain):
    """The last layer is left out of the first steps; torch sees no gradient there."""
    late, steps = [6, 7], (2, 2, 8, 8)

    def loss(module, step):
        return (module if step > 2 else module[:-1])(X.double()).square().mean()

    flat, module = FlatModel(make()), make()
    optimiser, reference = build_optimizer(config, flat), plain(module)
    for step in steps:
        for item in (flat, reference):
            item.zero_grad()
        loss(flat.module, step).backward()
        optimiser.step(0.1, unreached=late if step == 2 else ())
        loss(module, step).backward()
        for group in reference.param_groups:
            group["lr"] = 0.1
        reference.step()
    expected = torch.cat([p.detach().flatten() for p in module.parameters()])
    torch.testing.assert_close(flat.params_P, expected, rtol=1e-12, atol=1e-12)


def test_momentum_equals_the_written_recursion():
    flat = FlatModel(make())
    w, v = flat.params_P.clone(), torch.zeros(flat.n_params, dtype=torch.float64)
    optimiser = build_optimizer(Sgd(momentum=0.9, nesterov=True, weight_decay=0.1), flat)
    for step, lr in enumerate(RATES):
        flat.zero_grad()
        loss_of(flat.module, step).backward()
        g = flat.grads_P + 0.1 * w
        v = 0.9 * v + g
        w = w - lr * (g + 0.9 * v)
        optimiser.step(lr)
        torch.testing.assert_close(flat.params_P, w, rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(optimiser.vectors["momentum_buffer"], v)


BATCHES = [32, 32, 512, 64, 8, 128]


def test_momentum_with_a_half_life_equals_the_written_recursion():
    flat = FlatModel(make())
    w, v = flat.params_P.clone(), torch.zeros(flat.n_params, dtype=torch.float64)
    optimiser = build_optimizer(Sgd(momentum=0.9, nesterov=True, half_life_batch=64), flat)
    for step, (lr, batch) in enumerate(zip(RATES, BATCHES, strict=True)):
        flat.zero_grad()
        loss_of(flat.module, step).backward()
        momentum = 0.9 ** (batch / 64)
        v = momentum * v + flat.grads_P
        w = w - lr * (flat.grads_P + momentum * v)
        optimiser.step(lr, batch)
        torch.testing.assert_close(flat.params_P, w, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_adamw_with_a_half_life_equals_the_written_recursion(dtype):
    """m and v are divided by the sums of the weights that their recursions give the gradients."""
    flat = FlatModel(make(dtype))
    decays_P = torch.cat(
        [torch.full((p.numel(),), float(p.ndim >= 2)) for p in flat.module.parameters()]
    )
    w = flat.params_P.double()
    m, v, weight_m, weight_v = torch.zeros_like(w), torch.zeros_like(w), 0.0, 0.0
    optimiser = build_optimizer(
        AdamW(betas=[0.9, 0.99], weight_decay=0.1, half_life_batch=64), flat
    )
    for step, (lr, batch) in enumerate(zip(RATES, BATCHES, strict=True)):
        flat.zero_grad()
        loss_of(flat.module, step).backward()
        g, b1, b2 = flat.grads_P.double(), 0.9, 0.99 ** (batch / 64)
        m, weight_m = b1 * m + (1 - b1) * g, b1 * weight_m + (1 - b1)
        v, weight_v = b2 * v + (1 - b2) * g**2, b2 * weight_v + (1 - b2)
        w = w - lr * 0.1 * decays_P * w
        w = w - lr * (m / weight_m) / ((v / weight_v).sqrt() + 1e-8)
        optimiser.step(lr, batch)
        tolerance = 1e-8 if dtype == torch.float64 else 2e-4  # torch counts t in float32
        torch.testing.assert_close(flat.params_P.double(), w, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(
    ("config", "plain"),
    [
        (Sgd(momentum=0.9, half_life_batch=64), Sgd(momentum=0.9)),
        (AdamW(half_life_batch=64), AdamW()),
    ],
)
def test_a_half_life_has_no_effect_at_its_reference_batch_size(config, plain):
    flat = FlatModel(make())
    optimiser = build_optimizer(config, flat)
    for step, lr in enumerate(RATES):
        flat.zero_grad()
        loss_of(flat.module, step).backward()
        optimiser.step(lr, 64)
    assert torch.equal(flat.params_P, train(plain, RATES)[0].params_P)
    with pytest.raises(ValueError, match="batch size of every update"):
        optimiser.step(0.1)


@pytest.mark.parametrize(
    "config", [Sgd(momentum=0.9, half_life_batch=64), AdamW(half_life_batch=64, weight_decay=0.1)]
)
def test_a_half_life_resumes_bitwise(config):
    def run(flat, optimiser, steps):
        for step in steps:
            flat.zero_grad()
            loss_of(flat.module, step).backward()
            optimiser.step(RATES[step], BATCHES[step])
        return flat, optimiser

    whole_flat = FlatModel(make())
    run(whole_flat, build_optimizer(config, whole_flat), range(6))
    half_flat = FlatModel(make())
    half = run(half_flat, build_optimizer(config, half_flat), range(3))[1]
    fresh_flat = FlatModel(make(seed=9))
    fresh = build_optimizer(config, fresh_flat)
    fresh_flat.load_state(half_flat.state())
    fresh.load_state(half.state())
    run(fresh_flat, fresh, range(3, 6))
    assert torch.equal(fresh_flat.params_P, whole_flat.params_P)


def test_adamw_resumes_from_release_0_1_and_with_a_new_half_life():
    """Earlier updates count as if they had used the reference batch size."""
    stored = train(AdamW(), RATES)[1].state()
    released = State(stored.tensors | {}, {"steps": len(RATES)})
    del released.tensors["counts"]
    for state in (stored, released):
        optimiser = build_optimizer(AdamW(half_life_batch=64), FlatModel(make()))
        optimiser.load_state(state)
        counts = optimiser.state().tensors["counts"].tensor
        assert counts.tolist() == [len(RATES), 64 * len(RATES)]


def test_a_zero_learning_rate_changes_only_the_state():
    flat = FlatModel(make())
    before = flat.params_P.clone()
    _, optimiser = train(AdamW(), [0.0], flat=flat)
    assert torch.equal(flat.params_P, before)
    assert optimiser.vectors["exp_avg"].abs().sum() > 0


@pytest.mark.slow
@pytest.mark.parametrize("config", [config for config, _ in PAIRS])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("stop", [0, 3])
def test_a_loaded_state_continues_bitwise(config, dtype, stop):
    uninterrupted, whole_optimiser = train(config, RATES, dtype=dtype)
    half, half_optimiser = train(config, RATES[:stop], dtype=dtype)
    fresh = FlatModel(make(dtype, seed=9))
    fresh_optimiser = build_optimizer(config, fresh)
    fresh.load_state(half.state())
    fresh_optimiser.load_state(half_optimiser.state())
    train(config, RATES[stop:], start=stop, flat=fresh, optimiser=fresh_optimiser)
    assert torch.equal(fresh.params_P, uninterrupted.params_P)
    ours, theirs = fresh_optimiser.state().tensors, whole_optimiser.state().tensors
    assert ours.keys() == theirs.keys()
    for name, placed in ours.items():
        assert torch.equal(placed.tensor, theirs[name].tensor)


def test_state_is_named_by_parameter_and_replicated():
    flat, optimiser = train(AdamW(), RATES)
    state = optimiser.state()
    assert state.tensors["counts"].tensor.tolist() == [len(RATES), 0]
    assert set(state.tensors) - {"counts"} == {
        f"{vector}.{name}" for vector in ("exp_avg", "exp_avg_sq") for name in flat.names
    }
    assert state.tensors["exp_avg.0.weight"].tensor.shape == (7, 5)
    assert {(p.placement, p.resize) for p in state.tensors.values()} == {("replicated", "keep")}
    assert train(Sgd(), RATES)[1].state().tensors == {}


def test_a_state_of_another_optimiser_is_refused():
    _, sgd = train(Sgd(momentum=0.9), RATES)
    flat = FlatModel(make())
    with pytest.raises(ConfigError, match="does not belong"):
        build_optimizer(AdamW(), flat).load_state(sgd.state())


@pytest.mark.parametrize("table", [Sgd, AdamW])
def test_clipping_equals_torch(table):
    reference, flat = make(), FlatModel(make())
    loss_of(reference, 3).backward()
    norm = float(nn.utils.clip_grad_norm_(reference.parameters(), 0.5))
    assert norm > 0.5
    loss_of(flat.module, 3).backward()
    assert build_optimizer(table(clip_norm=0.5), flat).step(0.1) == pytest.approx(norm)
    expected = torch.cat([p.grad.flatten() for p in reference.parameters()])
    torch.testing.assert_close(flat.grads_P, expected, rtol=1e-5, atol=0)


def test_small_gradients_are_not_clipped_and_no_norm_is_returned_without_clipping():
    flat = FlatModel(make())
    loss_of(flat.module, 3).backward()
    before = flat.grads_P.clone()
    assert build_optimizer(Sgd(clip_norm=1e6), flat).step(0.1) == pytest.approx(
        float(before.norm())
    )
    assert torch.equal(flat.grads_P, before)
    assert build_optimizer(Sgd(), flat).step(0.1) is None


@pytest.mark.parametrize(
    "table",
    [
        {"kind": "sgd", "nesterov": True},
        {"kind": "sgd", "momentum": 1.0},
        {"kind": "sgd", "half_life_batch": 64},
        {"kind": "adamw", "half_life_batch": 0},
        {"kind": "sgd", "betas": [0.9, 0.99]},
        {"kind": "adamw", "betas": [0.9]},
        {"kind": "adamw", "betas": [0.9, 1.0]},
        {"kind": "adamw", "clip_norm": 0.0},
        {"kind": "adamw", "momentum": 0.9},
        {"kind": "adam"},
        {"kind": "torch.optim:Adam", "args": {"lr": 0.1}},
        {"kind": "torch.optim:Adam", "sharded": True},
        {"kind": "adamw", "sharded": True, "group": [{"kind": "muon", "match": ["*"]}]},
        {"kind": "adamw", "group": [{"match": ["*"]}]},
        {"kind": "adamw", "group": [{"kind": "a:b", "match": ["*"], "args": {"lr": 0.1}}]},
    ],
)
def test_invalid_optimizer_settings_are_refused(table):
    with pytest.raises(ValidationError):
        TABLES.validate_python(table)


def test_a_table_without_kind_is_sgd():
    assert TABLES.validate_python({"momentum": 0.5}) == Sgd(momentum=0.5)


@pytest.mark.parametrize(
    ("table", "batch"),
    [
        ({"kind": "sgd", "momentum": 0.9}, None),
        ({"kind": "adamw"}, None),
        ({"kind": "adamw", "half_life_batch": 8}, 16),
        ({"kind": "torch.optim:RMSprop"}, None),
    ],
)
def test_a_reset_optimizer_updates_like_a_new_one(table, batch):
    """AdamW's bias correction must restart too, or its next steps are up to six times too long."""
    moved = []
    for before in (5, 0):
        flat = FlatModel(make())
        optimiser = build_optimizer(TABLES.validate_python(table), flat)
        for _ in range(before):
            flat.grads_P.fill_(0.3)
            optimiser.step(0.0, batch)
        if before:
            optimiser.reset()
        flat.grads_P.copy_(torch.linspace(-1.0, 1.0, flat.n_params))
        optimiser.step(0.1, batch)
        moved.append(flat.params_P.clone())
    assert torch.equal(*moved)


@pytest.mark.cold
@pytest.mark.slow
def test_torchs_compiler_is_not_imported():
    """Each rank would read some hundred files more at start."""
    code = """
import sys
import torch
from hpctrain.params.flat import FlatModel
from hpctrain.builders.optimizer import build_optimizer
from hpctrain.optimizer import AdamW, Sgd
for table in (Sgd(momentum=0.9), AdamW()):
    build_optimizer(table, FlatModel(torch.nn.Linear(3, 2))).step(0.1)
sys.exit("torch._dynamo" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def small_steps(flat):
    """Two groups, as TOML has them."""
    table = {
        "kind": "torch.optim:RMSprop",
        "args": {"momentum": 0.5},
        "clip_norm": 1e9,
        "group": [{"match": ["*.bias", "1.*"], "lr_scale": 0.5, "args": {"alpha": 0.9}}],
    }
    return build_optimizer(TABLES.validate_python(table), flat)


def test_a_torch_optimizer_with_parameter_groups_resumes_and_matches_plain_torch():
    module = make()
    small = [p for n, p in module.named_parameters() if n.endswith("bias") or n.startswith("1.")]
    large = [p for p in module.parameters() if all(p is not s for s in small)]
    peer = torch.optim.RMSprop([{"params": small, "alpha": 0.9}, {"params": large}], momentum=0.5)
    for step, lr in enumerate(RATES):
        peer.param_groups[0]["lr"], peer.param_groups[1]["lr"] = lr / 2, lr
        peer.zero_grad()
        loss_of(module, step).backward()
        peer.step()

    flat = FlatModel(make())
    flat, first = train(None, RATES[:3], flat=flat, optimiser=small_steps(flat))
    again = FlatModel(make())
    again.load_state(flat.state())
    second = small_steps(again)
    second.load_state(first.state())
    train(None, RATES[3:], start=3, flat=again, optimiser=second)
    for reference, expected in zip(again.parameters, module.parameters(), strict=True):
        torch.testing.assert_close(reference, expected, rtol=1e-13, atol=1e-13)


@pytest.mark.parametrize(
    ("table", "wrong"),
    [
        ({"kind": "torch.optim:LBFGS"}, "computes the loss itself"),
        ({"kind": "torch.optim:Nothing"}, "has no attribute"),
        ({"kind": "torch.optim:SGD", "args": {"speed": 3}}, "unexpected keyword argument"),
        ({"kind": "torch.optim:SGD", "group": [{"match": ["head.*"]}]}, "fits none"),
    ],
)
def test_invalid_settings_of_a_torch_optimizer_are_refused(table, wrong):
    with pytest.raises(ConfigError, match=wrong):
        build_optimizer(TABLES.validate_python(table), FlatModel(make()))
