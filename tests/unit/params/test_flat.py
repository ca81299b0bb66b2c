"""The flat vectors stay the module's parameters and gradients, whatever happens to them."""

import copy
from functools import partialmethod

import numpy as np
import pytest
import torch
from torch import nn
from torch._dynamo.backends.common import aot_autograd
from torch._functorch.aot_autograd import make_boxed_func
from torch._inductor.utils import tensor_is_aligned

from hpctrain.builders.models import build_module
from hpctrain.builders.optimizer import build_optimizer
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models import Gpt, Resnet20
from hpctrain.models.compile_and_recompute import compile_layers
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.params import flat as flat_model
from hpctrain.params.flat import FlatModel
from hpctrain.transport.threads import RankError, run_threads


def small(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def resnet(norm="batch"):
    return build_module(Resnet20(norm=norm), Spec("classification", (3, 8, 8), "float32", 4))


def is_one_vector(flat):
    """Every parameter and gradient is the right piece of the flat vectors' memory."""
    size = flat.params_P.element_size()
    return all(
        p.data_ptr() == flat.params_P.data_ptr() + where.start * size
        and p.grad.data_ptr() == flat.grads_P.data_ptr() + where.start * size
        for p, where in zip(flat.parameters, flat.slices, strict=True)
    )


def test_wrapping_keeps_values_order_and_names():
    module = small()
    before = {name: p.detach().clone() for name, p in module.named_parameters()}
    flat = FlatModel(module)
    assert flat.names == list(before) == [name for name, _ in module.named_parameters()]
    for name, view in zip(flat.names, flat.views(flat.params_P), strict=True):
        assert torch.equal(view, before[name])
    assert flat.n_params == flat.params_P.numel() == flat.grads_P.numel() == 34
    assert [s.stop - s.start for s in flat.slices] == [12, 4, 4, 4, 8, 2]
    assert flat.slices[0].start == 0
    assert is_one_vector(flat)


def test_views_survive_backward_zero_grad_and_steps():
    flat = FlatModel(small())
    optimiser = build_optimizer(AdamW(), flat)
    reference = small()
    x = torch.randn(5, 3)
    for _ in range(3):
        flat.zero_grad()
        assert flat.grads_P.abs().sum() == 0
        flat.module(x).square().sum().backward()
        assert is_one_vector(flat)
        if torch.equal(flat.views(flat.params_P)[0], reference[0].weight):
            reference(x).square().sum().backward()
            expected = torch.cat([p.grad.flatten() for p in reference.parameters()])
            torch.testing.assert_close(flat.grads_P, expected)
        optimiser.step(0.01)
        assert is_one_vector(flat)
    assert not torch.equal(flat.views(flat.params_P)[0], reference[0].weight)


def test_backward_passes_add_up():
    flat, x = FlatModel(small().eval()), torch.randn(6, 3)
    flat.module(x).square().sum().backward()
    total = flat.grads_P.clone()
    flat.zero_grad()
    for part in x.split([1, 2, 3]):
        flat.module(part).square().sum().backward()
    torch.testing.assert_close(flat.grads_P, total)
    assert flat.grad_norm() == pytest.approx(float(total.norm()))


def test_channels_last_gradients_arrive_in_parameter_layout():
    flat, reference = FlatModel(resnet()), resnet()
    reference.load_state_dict(flat.module.state_dict())
    x = torch.randn(4, 3, 8, 8)
    flat.module(x).square().sum().backward()
    reference(x).square().sum().backward()
    expected = torch.cat([p.grad.flatten() for p in reference.parameters()])
    torch.testing.assert_close(flat.grads_P, expected)
    assert is_one_vector(flat)


def test_reassigned_gradients_are_copied_back():
    flat, x = FlatModel(small()), torch.randn(5, 3)
    flat.module.zero_grad(set_to_none=True)
    assert not any(flat.owns_gradient(p) for p in flat.parameters)
    flat.module(x).square().sum().backward()
    strays = [p.grad for p in flat.parameters]
    for p in flat.parameters:
        flat.adopt_gradient(p)
    assert is_one_vector(flat)
    assert all(flat.owns_gradient(p) for p in flat.parameters)
    assert torch.equal(flat.grads_P, torch.cat([g.flatten() for g in strays]))
    flat.parameters[1].grad = None
    saved = flat.grads_P.clone()
    flat.attach_gradients()
    assert is_one_vector(flat)
    assert torch.equal(flat.grads_P, saved)


def test_a_tied_parameter_counts_once():
    module = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    module[1].weight = module[0].weight
    flat, x = FlatModel(module), torch.randn(3, 4)
    assert (flat.names, flat.n_params) == (["0.weight"], 16)
    module(x).sum().backward()
    assert module[1].weight.data_ptr() == flat.params_P.data_ptr()
    assert flat.grads_P.abs().sum() > 0
    gpt = FlatModel(build_module(Gpt(d_model=8, n_head=2), Spec("language", (4,), "int64", 9)))
    assert [name for name, shape in zip(gpt.names, gpt.shapes, strict=True) if shape[0] == 9] == [
        "token.weight"
    ]


def test_unsuitable_modules_are_refused():
    with pytest.raises(ConfigError, match="no trainable"):
        FlatModel(nn.ReLU())
    with pytest.raises(ConfigError, match="float16"):
        FlatModel(small().half())
    mixed = small()
    mixed[3].double()
    with pytest.raises(ConfigError, match=r'"0.weight" is torch.float32.*"3.weight"'):
        FlatModel(mixed)
    mixed = small()
    mixed[3].to("meta")
    with pytest.raises(ConfigError, match="on meta"):
        FlatModel(mixed)


def test_frozen_parameters_are_left_alone_but_stored():
    module = small()
    module[0].requires_grad_(False)
    frozen = module[0].weight.data_ptr()
    flat = FlatModel(module)
    assert flat.names[0] == "1.weight"
    assert module[0].weight.data_ptr() == frozen
    assert module[0].weight.grad is None
    assert "param.0.weight" in flat.state().tensors


def test_train_keeps_submodules_that_were_in_eval_mode():
    model = small()
    model[0].eval()
    flat = FlatModel(model)
    flat.module.eval()
    flat.train()
    assert (model.training, model[0].training, model[1].training) == (True, False, True)
    ready = FlatModel(small().eval())  # as from_pretrained leaves it
    ready.train()
    assert all(part.training for part in ready.module.modules())


class Compiled(nn.Module):
    """Imitates the wrapper that torch.compile returns, without the compiler."""

    def __init__(self, module):
        super().__init__()
        self._orig_mod = module


def test_a_compiled_module_keeps_the_names_of_the_plain_one():
    plain, wrapped = FlatModel(small()), FlatModel(Compiled(small(seed=1)))
    assert wrapped.names == plain.names
    wrapped.load_state(plain.state())
    assert torch.equal(wrapped.params_P, plain.params_P)
    assert wrapped.state().tensors.keys() == plain.state().tensors.keys()


def trained(seed):
    flat = FlatModel(small(seed))
    flat.module(torch.randn(8, 3))
    return flat


class Scaled(nn.Module):
    """A layer with a learnt number, behind which nothing begins at a multiple of 16 bytes."""

    def __init__(self):
        super().__init__()
        self.linear, self.act = nn.Linear(8, 8), nn.PReLU()

    def forward(self, x):
        return x + self.act(self.linear(x))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # which Dynamo looks at
def test_code_compiled_for_one_layer_is_correct_for_all(monkeypatch):
    """A GPU gets faster code for parameters that appear to be aligned."""
    torch.manual_seed(0)
    plain, x = nn.Sequential(*(Scaled() for _ in range(3))), torch.randn(5, 8)
    module, aligned = copy.deepcopy(plain), []
    expected = FlatModel(plain)
    monkeypatch.setattr(flat_model, "_has_unaligned_gpu_params", lambda *_: True)
    flat = FlatModel(module)

    def inspect_graph(graph, inputs):
        parameters = [t for t in inputs if tuple(t.shape) in [(8, 8), (8,), (1,)]]
        aligned.extend(map(tensor_is_aligned, parameters))
        return make_boxed_func(graph.forward)

    backend = aot_autograd(fw_compiler=inspect_graph, bw_compiler=inspect_graph)
    monkeypatch.setattr(nn.Module, "compile", partialmethod(nn.Module.compile, backend=backend))
    compile_layers(module)
    for model in (expected, flat):
        optimiser = build_optimizer(Sgd(), model)
        for _ in range(2):
            model.zero_grad()
            model.module(x).square().sum().backward()
            optimiser.step(0.01)
    assert aligned
    assert not any(aligned)
    assert is_one_vector(flat)
    torch.testing.assert_close(flat.params_P, expected.params_P)


def test_state_round_trips_bitwise():
    flat, other = trained(0), trained(1)
    stored = flat.state()
    placements = {name: (p.placement, p.resize) for name, p in stored.tensors.items()}
    assert placements["param.0.weight"] == ("replicated", "keep")
    assert placements["buffer.1.running_mean"] == ("per_rank", "mean")
    assert placements["buffer.1.num_batches_tracked"] == ("per_rank", "mean")
    assert len(placements) == 6 + 3
    addresses = [p.data_ptr() for p in other.parameters]
    other.load_state(stored)
    assert addresses == [p.data_ptr() for p in other.parameters]
    assert is_one_vector(other)
    for name, placed in other.state().tensors.items():
        assert torch.equal(placed.tensor, stored.tensors[name].tensor)
        assert placed.tensor.data_ptr() != stored.tensors[name].tensor.data_ptr()


def test_buffers_that_are_not_persistent_are_not_stored():
    module = small()
    module.register_buffer("table", torch.ones(3), persistent=False)
    assert set(FlatModel(module).buffers) == {
        "1.running_mean",
        "1.running_var",
        "1.num_batches_tracked",
    }


def test_a_state_of_another_model_is_refused():
    stored = trained(0).state()
    wider = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 2))
    with pytest.raises(ConfigError, match=r"shape \(4, 3\) in the stored state and \(5, 3\)"):
        FlatModel(wider).load_state(stored)
    with pytest.raises(ConfigError, match="missing.*4.weight"):
        FlatModel(nn.Sequential(*small(), nn.Linear(2, 2))).load_state(stored)


def test_a_buffer_with_overlapping_elements_is_reported():
    model = nn.Linear(2, 1)
    model.register_buffer("scale", torch.ones(1).expand(3))
    with pytest.raises(RankError, match="the buffer scale: .*clone"):
        run_threads(1, lambda comm: FlatModel(model).broadcast(comm))


def test_broadcast_takes_every_parameter_and_buffer():
    source, target = trained(0), trained(1)
    run_threads(2, lambda comm: (source, target)[comm.rank].broadcast(comm))
    assert torch.equal(source.params_P, trained(0).params_P)
    assert np.array_equal(source.params_P.numpy(), target.params_P.numpy())
    for local, its in zip(target.module.buffers(), source.module.buffers(), strict=True):
        assert torch.equal(local, its)
    assert is_one_vector(target)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda model: model.append(nn.Linear(2, 7)),
            r'trainable parameters: rank 0 has no more where rank 2 has "1.weight" \(7, 2\)',
        ),
        (
            lambda model: model[0].weight.requires_grad_(False),
            r'rank 0 has "0.weight" \(2, 3\) torch.float32 where rank 2 has "0.bias" \(2,\)',
        ),
        (
            lambda model: model.register_buffer("seen", torch.zeros(4)),
            r'or buffers: rank 0 has no more where rank 2 has "seen" \(4,\)',
        ),
    ],
)
def test_models_that_differ_between_ranks_are_refused_on_all(change, message):
    def rank_program(comm):
        model = nn.Sequential(nn.Linear(3, 2))
        if comm.rank == 2:
            change(model)
        with pytest.raises(ConfigError, match=message):
            FlatModel(model).broadcast(comm)

    run_threads(3, rank_program)


def test_reassigned_parameter_data_is_copied_back():
    class Unit(nn.Linear):
        def forward(self, x):
            self.weight.data = self.weight.data / self.weight.data.norm()
            return super().forward(x)

    torch.manual_seed(0)
    flat, x = FlatModel(nn.Sequential(Unit(3, 3), Unit(3, 3))), torch.randn(5, 3)
    reference = copy.deepcopy(flat.module)
    optimiser, alone = build_optimizer(Sgd(), flat), torch.optim.SGD(reference.parameters(), lr=0.1)
    for _ in range(3):
        flat.zero_grad()
        alone.zero_grad()
        for module in (flat.module, reference):
            module(x).square().sum().backward()
        optimiser.step(0.1)
        alone.step()
    assert is_one_vector(flat)
    for local, right in zip(flat.parameters, reference.parameters(), strict=True):
        torch.testing.assert_close(local, right)
    first, second = flat.module[0].weight, flat.module[1].weight
    values = first.detach().clone(), second.detach().clone()
    first.data, second.data = second.data, first.data
    assert is_one_vector(flat)
    assert torch.equal(first, values[1])
    assert torch.equal(second, values[0])
    second.data = second.data.double()
    with pytest.raises(ConfigError, match=r'"1.weight" was .*float32 .*float64 on cpu now'):
        flat.adopt_parameters()


@pytest.mark.parametrize("differs", [False, True])
def test_large_weights_cross_the_network_only_if_some_rank_differs(differs, monkeypatch):
    monkeypatch.setattr("hpctrain.params.rank_consistency_check._MIN_HASHED_BYTES", 4096)

    def program(comm):
        model = nn.Linear(64, 64, bias=False)
        nn.init.ones_(model.weight)
        if differs and comm.rank == 2:
            model.weight.data[-1, -1] = 2.0
        sizes, broadcast = [], comm.broadcast

        def counted(buffer, *args, **keywords):
            sizes.append(buffer.nbytes)
            broadcast(buffer, *args, **keywords)

        comm.broadcast = counted
        FlatModel(model).broadcast(comm)
        return model.weight.nbytes in sizes, bool((model.weight == 1).all())

    assert run_threads(3, program, node_of=[0, 1, 2]) == [(differs, True)] * 3
