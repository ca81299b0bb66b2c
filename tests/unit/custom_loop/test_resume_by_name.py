"""A resume matches state to parameters by name, or refuses where the state has no names."""

from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.exchange import Dense, Topk
from hpctrain.sync import Average, DiLoCo
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.resuming import Script, run


class Net(nn.Module):
    """Two layers of equal shape, which are defined in the given order."""

    def __init__(self, order="ab", width=4):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        layers = {name: nn.Linear(width, width) for name in "ab"}
        for parameter in (p for layer in layers.values() for p in layer.parameters()):
            parameter.data.normal_(0, 0.3, generator=generator)
        for name in order:
            self.add_module(name, layers[name])

    def forward(self, x):
        return self.b(self.a(x.flatten(1)).tanh())


class Named(Script):
    def result(self):
        return {name: p.tolist() for name, p in self.model.named_parameters()}


def stop_and_reorder(make, folder):
    """Return the results of an uninterrupted run, and of one that resumes in the other order."""

    def program(comm):
        straight = run(make("ab"), comm, folder / "straight")
        assert isinstance(run(make("ab"), comm, folder / "stopped", 6), int)
        return straight, run(make("ba"), comm, folder / "stopped")

    try:
        return run_threads(1, program)[0]
    except RankError as error:
        raise error.__cause__ from None


def swapped_layers(order):
    return Named(Net(order))


def swapped_in_the_optimizer(order):
    net = Net()
    parameters = [p for name in order for p in getattr(net, name).parameters()]
    return Named(net, torch.optim.AdamW(parameters, 0.05))


def a_group_for_each(order):
    """As detectron2 builds them: only the biases have no weight decay."""
    net = Net(order)
    groups = [{"params": [p], "weight_decay": 0.1 * (p.dim() > 1)} for p in net.parameters()]
    return Named(net, torch.optim.AdamW(groups, 0.05))


def with_a_temperature(order):
    """A parameter outside the model changes its place too."""
    net, temperature = Net(), nn.Parameter(torch.ones(()))
    parameters = [temperature, *net.parameters()][:: 1 if order == "ab" else -1]
    script = Named(net, torch.optim.AdamW(parameters, 0.05))
    script.loss = lambda inputs: (net(inputs) * temperature - inputs.flip(1)).square().mean()
    return script


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [swapped_layers, swapped_in_the_optimizer, a_group_for_each, with_a_temperature]
)
def test_reordered_parameters_get_their_own_optimizer_state_back(make, tmp_path):
    straight, resumed = stop_and_reorder(make, tmp_path)
    assert resumed == straight


def groups_with_other_rates(order):
    net = Net()
    rates = {"a": 0.05, "b": 0.01}
    groups = [{"params": getattr(net, name).parameters(), "lr": rates[name]} for name in order]
    return Named(net, torch.optim.AdamW(groups))


def another_layer(order):
    net = Net()
    return Named(net, torch.optim.AdamW(getattr(net, order[0]).parameters(), 0.05))


def a_list_of_averages(order):
    net = Net(order)
    return Named(net, given={"ema": {"shadow": [p.detach().clone() for p in net.parameters()]}})


class StateInAList(torch.optim.SGD):
    def state_dict(self):
        return super().state_dict() | {"slow": [p.detach() for p in self.param_groups[0]["params"]]}


def an_optimizer_with_a_list(order):
    net = Net(order)
    return Named(net, StateInAList(net.parameters(), 0.05))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "message"),
    [
        (groups_with_other_rates, "its groups are in another order"),
        (another_layer, "it trained a.weight, and now trains another"),
        (a_list_of_averages, "b.weight now comes before a.weight, and ema keeps its state by pos"),
        (an_optimizer_with_a_list, "StateInAList keeps state that cannot be matched by name"),
    ],
)
def test_reordered_parameters_are_refused_if_optimizer_state_has_no_names(make, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        stop_and_reorder(make, tmp_path)


def train_with_method(comm, method, order, steps, out):
    net = Net(order)
    optimizer = torch.optim.AdamW(net.parameters(), 0.05)
    begin = hpctrain.reconcile if isinstance(method, (Average, DiLoCo)) else hpctrain.attach
    with begin(net, optimizer, method, comm=comm.duplicate()) as handle:
        handle.track(out=out)
        for step in handle.steps(steps):
            optimizer.zero_grad()
            net(torch.full((2, 4), 1.0 + step + comm.rank)).square().mean().backward()
            optimizer.step()
    return {name: p.tolist() for name, p in net.named_parameters()}


def resume_in_another_order(method, folder):
    def program(comm):
        train_with_method(comm, method, "ab", 4, folder / "stopped")
        resumed = train_with_method(comm, method, "ba", 8, folder / "stopped")
        return resumed, train_with_method(comm, method, "ab", 8, folder / "straight")

    return run_threads(2, program, node_of=[0, 1])[0]


@pytest.mark.slow
@pytest.mark.parametrize("method", [Dense(), Average(every=2)], ids=["dense", "average"])
def test_a_method_without_flat_state_resumes_with_reordered_layers(method, tmp_path):
    resumed, straight = resume_in_another_order(method, tmp_path)
    assert resumed == straight


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", [Topk(gives="gradient", dense_below=0), DiLoCo(every=2)], ids=["topk", "diloco"]
)
def test_a_method_with_flat_state_refuses_reordered_layers(method, tmp_path):
    with pytest.raises(RankError, match="by position. Define the layers in the earlier order"):
        resume_in_another_order(method, tmp_path)


ORDER = ["ab"]


def configured_model(spec):
    return Net(ORDER[0], width=64)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tables",
    [
        {"exchange": {"kind": "topk", "density": 0.1}},
        {"exchange": {"kind": "none"}, "sync": [{"kind": "diloco", "every": 2}]},
        {"optimizer": {"kind": "adamw", "sharded": True}},
    ],
    ids=["topk", "diloco", "sharded"],
)
def test_a_configured_run_resumes_exactly_with_reordered_layers(tables, tmp_path):
    def train(order, steps, out):
        ORDER[0] = order
        tree = {
            "data": {"kind": "synthetic", "features": 64, "outputs": 64, "n_train": 256},
            "model": {"kind": f"{__name__}:configured_model"},
            "lr": {"base": 0.01, "schedule": "constant"},
            "train": {"steps": steps},
        }
        loaded = load_config_from_dict(tree | tables)
        options = TrainCommandOptions(out=out, resume="auto")
        run_threads(
            2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=[0, 1]
        )
        return {name: t.tolist() for name, t in load_file(out / "model.safetensors").items()}

    train("ab", 4, tmp_path / "stopped")
    assert train("ba", 8, tmp_path / "stopped") == train("ab", 8, tmp_path / "straight")


def test_a_checkpoint_without_names_is_loaded_by_position(tmp_path):
    def program(comm):
        straight = run(Named(Net()), comm, tmp_path / "straight")
        with pytest.MonkeyPatch.context() as patch:  # as releases up to 0.4.0 wrote it
            patch.setattr("hpctrain.custom_loop.resume.optimizer_state.NAMES_KEY", "unread")
            run(Named(Net()), comm, tmp_path / "stopped", 6)
        (index,) = (tmp_path / "stopped").glob("checkpoints/*/state.json")
        assert "names" not in json.loads(index.read_text())["parts"]["optimizer.0"]["counters"]
        assert run(Named(Net()), comm, tmp_path / "stopped") == straight

    run_threads(1, program)


class Shadow:
    """An average that is not a module, as those of timm and torch-ema once were."""

    def __init__(self, net):
        self.weights = {name: value.clone() for name, value in net.state_dict().items()}

    def update_parameters(self, net):
        for name, value in net.state_dict().items():
            self.weights[name] = self.weights[name] + value

    def state_dict(self):
        return self.weights

    def load_state_dict(self, state):
        self.weights = dict(state)


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["module", "object"])
@pytest.mark.parametrize(
    ("method", "compact", "ranks"),
    [(Average(every=2), True, 2), (Average(every=2), False, 3), (Dense(), False, 1)],
    ids=["compact", "other replicas", "other ranks"],
)
def test_a_weight_average_that_only_rank_0_updates_is_restored_unchanged(
    kind, method, compact, ranks, tmp_path
):
    def train(comm):
        net = nn.Sequential(Net(), nn.BatchNorm1d(4))
        optimizer = torch.optim.SGD(net.parameters(), 0.05)
        as_module = torch.optim.swa_utils.AveragedModel(net, use_buffers=True)
        average = as_module if kind == "module" else Shadow(net)
        begin = hpctrain.reconcile if isinstance(method, Average) else hpctrain.attach
        with begin(net, optimizer, method, comm=comm.duplicate()) as handle:
            handle.track(out=tmp_path / "run", average=average, compact=compact)
            for _ in handle.steps(4):
                optimizer.zero_grad()
                net(torch.randn(3, 4) + comm.rank).sin().mean().backward()
                optimizer.step()
                if comm.rank == 0:
                    average.update_parameters(net)
        return {name: value.tolist() for name, value in average.state_dict().items()}

    saved, idle = run_threads(2, train, node_of=[0, 1])
    assert saved != idle
    assert run_threads(ranks, train, node_of=range(ranks))[0] == saved
