"""Everything that a script passes to `track` is restored after a stop."""

from __future__ import annotations

import json
import random
import threading
from collections import deque
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from hpctrain.custom_loop.resume.state_adapters import DictAsStateful, StateDictCheckpointer
from hpctrain.errors import ConfigError
from hpctrain.params import checksum
from hpctrain.params.module_state import get_module_state, load_module_state
from hpctrain.runs.checkpoint import manifest, tensor_reader
from hpctrain.runs.checkpoint.snapshot import CheckpointHostBuffers
from hpctrain.runs.model_export import export_model
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.state import Placed, State
from hpctrain.transport.threads import RankError, run_threads
from tests.support.configured_resume import configured
from tests.support.fake_gpu import GPU, one_gpu
from tests.support.resuming import Script, assert_exact, mlp, run

pytestmark = pytest.mark.slow


def exact(make, folder, ranks=1, **options):
    run_threads(ranks, lambda comm: assert_exact(make, comm, folder, **options))
    assert not read_resume_warnings(folder / "stopped")


def newest(folder):
    return manifest.find_latest_checkpoint(folder / "checkpoints").path


class Ramp(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x * self.calls / 12

    def get_extra_state(self):
        return {"calls": self.calls, "dtype": torch.float32}

    def set_extra_state(self, state):
        self.calls = state["calls"]


class Queue(nn.Module):
    def __init__(self, first):
        super().__init__()
        self.register_buffer("history", first)

    def forward(self, x):
        self.history = x.detach() if self.history is None else torch.cat([self.history, x.detach()])
        return x + self.history.mean()


class Observer(nn.Module):
    """Its buffer takes its shape in the first pass, and its load hook resizes it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.zeros(1))

    def forward(self, x):
        self.peak = torch.maximum(self.peak, x.detach().abs().amax(0))
        return x / self.peak

    def _load_from_state_dict(self, state, prefix, *args):
        self.peak.resize_(state[prefix + "peak"].shape)
        super()._load_from_state_dict(state, prefix, *args)


def with_hooks():
    """Hooks add an entry, and round the weights that they hand out."""
    net = mlp()
    net.gain = 1.0

    def fade(module, inputs, outputs):
        module.gain *= 0.9
        return outputs * module.gain

    def save(module, state, prefix, _):
        state.update({name: value.half() for name, value in state.items()}, gain=module.gain)

    net.register_forward_hook(fade)
    net._register_state_dict_hook(save)
    net._register_load_state_dict_pre_hook(lambda state, *_: setattr(net, "gain", state["gain"]))
    return net


def lazy():
    torch.manual_seed(0)
    return mlp().append(nn.LazyLinear(4))


MODELS = {
    "extra state": lambda: mlp().append(Ramp()),
    "buffer that is None": lambda: mlp().append(Queue(None)),
    "empty buffer": lambda: mlp().append(Queue(torch.empty(0))),
    "buffer of a late shape": lambda: mlp().append(Observer()),
    "activation checkpointing": lambda: mlp().append(checkpoint_wrapper(nn.BatchNorm1d(4))),
    "hooks": with_hooks,
    "lazy module": lazy,
}


@pytest.mark.parametrize("name", MODELS)
def test_all_model_state_is_restored(name, tmp_path):
    exact(lambda: Script(MODELS[name]()), tmp_path)


LOCAL = threading.local()
"""Thread-local values that a rank shares with its configured model function."""


def ramped(spec):
    LOCAL.ramp = Ramp()
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), LOCAL.ramp)


def test_a_configured_run_saves_extra_state_too(tmp_path):
    def train(comm, steps):
        configured(comm, ramped, steps, tmp_path / "run")
        return LOCAL.ramp.calls

    first = run_threads(1, lambda comm: train(comm, 30))[0]
    assert run_threads(1, lambda comm: train(comm, 31))[0] > first


def test_an_export_has_unwrapped_names_and_includes_extra_state(tmp_path):
    class Counting(Ramp):
        def get_extra_state(self):
            return torch.tensor(self.calls)

    net = mlp().append(checkpoint_wrapper(nn.BatchNorm1d(4))).append(Counting())
    run_threads(1, lambda comm: run(Script(net), comm, tmp_path / "run"))
    export_model(newest(tmp_path / "run"), tmp_path / "model.safetensors")
    exported = load_file(tmp_path / "model.safetensors")
    assert (exported.keys(), exported["4._extra_state"]) == (net.state_dict().keys(), 12)


def test_every_checkpoint_has_a_format_number_that_release_0_11_refuses(tmp_path):
    for name, net in (("plain", mlp()), ("extra", mlp().append(Ramp()))):
        run_threads(1, lambda comm, n=name, net=net: run(Script(net), comm, tmp_path / n))
    states = [newest(tmp_path / name) / "state.json" for name in ("plain", "extra")]
    assert [json.loads(state.read_text())["format"] for state in states] == [6, 6]


def test_unsupported_extra_state_causes_a_warning(tmp_path):
    class Odd(Ramp):
        def get_extra_state(self):
            return {"calls": self.calls, "odd": object()}

    run_threads(1, lambda comm: assert_exact(lambda: Script(mlp().append(Odd())), comm, tmp_path))
    ((category, text),) = read_resume_warnings(tmp_path / "stopped")
    assert category == "state"
    assert "['3._extra_state']['odd'] is a builtins.object" in text


def test_an_old_checkpoint_with_the_ddp_module_prefix_loads():
    old, net = get_module_state(nn.ModuleDict({"module": mlp()})), mlp()
    nn.init.zeros_(net[0].weight)
    load_module_state(net, old)
    assert torch.equal(net[0].weight, mlp()[0].weight)


class Unfreezes(Script):
    def __init__(self, adds_group):
        net = mlp()
        net[0].requires_grad_(False)
        trained = net[2] if adds_group else net
        super().__init__(net, torch.optim.AdamW(trained.parameters(), lr=0.05))
        self.adds_group = adds_group

    def begin_epoch(self, epoch):
        if epoch == 1:
            self.model[0].requires_grad_(True)
            if self.adds_group:
                self.optimizer.add_param_group({"params": self.model[0].parameters(), "lr": 0.01})


@pytest.mark.cross_product
@pytest.mark.parametrize("stop_at", [6, 10])
@pytest.mark.parametrize("adds_group", [False, True])
def test_a_loop_that_unfreezes_layers_resumes_exactly(adds_group, stop_at, tmp_path):
    exact(lambda: Unfreezes(adds_group), tmp_path, stop_at=stop_at)


def test_an_optimizer_parameter_outside_any_module_is_restored(tmp_path):
    class Tempered(Script):
        def __init__(self):
            net, self.temperature = mlp(), nn.Parameter(torch.ones(()))
            super().__init__(net, torch.optim.AdamW([*net.parameters(), self.temperature], lr=0.05))

        def loss(self, inputs):
            return super().loss(inputs * self.temperature)

    exact(Tempered, tmp_path)


def test_float32_optimizer_state_of_a_bfloat16_model_is_restored(tmp_path):
    class Master(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for p in self.param_groups[0]["params"]:
                master = self.state[p].setdefault("master", p.float())
                p.copy_(master.sub_(p.grad, alpha=0.01))

    class Half(Script):
        def __init__(self):
            net = mlp().bfloat16()
            super().__init__(net, Master(net.parameters(), {}))

        def loss(self, inputs):
            return super().loss(inputs.bfloat16())

    exact(Half, tmp_path)


def test_a_non_optimizer_is_rejected(tmp_path):
    with pytest.raises(RankError, match="the optimizer is a str. Give track a torch.optim"):
        run_threads(1, lambda comm: run(Script(optimizer="adam"), comm, tmp_path))


def test_the_sparse_momentum_of_an_embedding_is_restored(tmp_path):
    class Embeds(Script):
        def __init__(self):
            table = nn.Embedding.from_pretrained(mlp()[0].weight.data, freeze=False, sparse=True)
            super().__init__(table, torch.optim.SGD(table.parameters(), lr=0.1, momentum=0.9))

        def loss(self, inputs):
            return self.model(inputs.argmax(1)).square().mean()

    exact(Embeds, tmp_path)


def test_generators_dataclasses_and_nested_schedulers_are_restored(tmp_path):
    @dataclass
    class Progress:
        recent: deque

    class Warmup(torch.optim.lr_scheduler.LRScheduler):
        def __init__(self, optimizer, then):
            self.then, self.shape = then, lambda step: step / 4
            super().__init__(optimizer)

        def get_lr(self):
            if self.last_epoch > 3:
                self.then.step()
                return self.then.get_last_lr()
            return [lr * self.shape(self.last_epoch + 1) for lr in self.base_lrs]

    class WithObjects(Script):
        def __init__(self):
            super().__init__()
            self.given = {
                "schedule": Warmup(
                    self.optimizer, torch.optim.lr_scheduler.StepLR(self.optimizer, 3)
                ),
                "a": torch.Generator().manual_seed(1),
                "b": np.random.default_rng(1),
                "c": np.random.RandomState(1),
                "d": random.Random(1),
                "progress": Progress(deque(maxlen=3)),
            }

        def batch(self, inputs, step):
            schedule, a, b, c, d, progress = self.given.values()
            progress.recent.append(b.random() + c.rand() + d.random())
            super().batch(inputs * torch.rand((), generator=a) + sum(progress.recent), step)
            schedule.step()

    exact(WithObjects, tmp_path)


def test_the_first_job_warns_of_an_object_that_a_resume_cannot_create(tmp_path):
    class Keeps(Script):
        def begin_epoch(self, epoch):
            if epoch:  # in the first step, the script would be refused
                self.given["held"]["best"] = nn.Conv1d(1, 1, 1)  # no copy of the model

    run_threads(1, lambda comm: run(Keeps(given={"held": {}}), comm, tmp_path))
    ((_, text),) = read_resume_warnings(tmp_path)
    assert "held" in text
    assert "keep its state_dict() in its place" in text


def test_the_grad_scaler_inside_accelerates_optimizer_is_restored(tmp_path):
    class Accelerated(torch.optim.AdamW):
        gradient_state = True

    class Scales(Script):
        def __init__(self):
            net = mlp()
            super().__init__(net, Accelerated(net.parameters()))
            self.optimizer.scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=2)

        def batch(self, inputs, step):
            self.optimizer.zero_grad()
            self.optimizer.scaler.scale(self.loss(inputs)).backward()
            self.optimizer.scaler.step(self.optimizer)
            self.optimizer.scaler.update()

        def result(self):
            return [self.optimizer.scaler.get_scale()]

    exact(Scales, tmp_path)


def test_ranks_with_different_models_resume(tmp_path):
    """Rank 1 has other values, as with experts, and a further layer, as in a pipeline."""

    def make(comm):
        return Script(mlp().append(nn.LayerNorm(4)) if comm.rank else mlp())

    run_threads(2, lambda comm: assert_exact(lambda: make(comm), comm, tmp_path))
    with pytest.raises(RankError, match="each rank has its own state.*resume with 2 ranks"):
        run_threads(1, lambda comm: run(make(comm), comm, tmp_path / "stopped"))


def test_another_world_size_resumes_with_the_ema_of_rank_0(tmp_path):
    def script(comm):
        net, average = mlp().requires_grad_(False), mlp()
        average[0].bias.data.fill_(comm.rank + 1)
        idle = Script(net, torch.optim.SGD(net.parameters()), {"ema": average})
        idle.batch = lambda *_: None
        return idle

    run_threads(2, lambda comm: run(script(comm), comm, tmp_path, 2))

    def resume(comm):
        run(resumed := script(comm), comm, tmp_path)
        return resumed.given["ema"][0].bias[0].item()

    assert run_threads(3, resume) == [1.0] * 3


def test_an_object_that_only_one_rank_tracks_is_refused(tmp_path):
    def start(comm):
        run(Script(given={} if comm.rank else {"ema": mlp()}), comm, tmp_path)

    with pytest.raises(RankError, match=r"rank 0 gives track \['ema', 'loader'\], and rank 1"):
        run_threads(2, start)


def test_only_what_differs_is_stored_per_rank(tmp_path):
    def make():
        net = mlp()
        net[0].requires_grad_(False)
        return Script(net, torch.optim.SGD(net.parameters(), lr=0.1))

    run_threads(2, lambda comm: run(make(), comm, tmp_path))
    stored = load_file(newest(tmp_path) / "rank-00001.safetensors")
    assert {key for key in stored if key.startswith("model.0/")} == {
        "model.0/own.param.2.weight",
        "model.0/own.param.2.bias",
    }


def drifting(spec):
    def drift(net, inputs):
        net[1].bias.data[0] += getattr(LOCAL, "rank", 0) == 1

    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    net.register_forward_pre_hook(drift)
    return net


def test_a_configured_run_names_the_rank_whose_parameters_differ(tmp_path, capsys):
    def train(comm):
        LOCAL.rank = comm.rank
        configured(comm, drifting, 2, tmp_path / "run")

    run_threads(3, train)
    stderr = capsys.readouterr().err
    assert "the parameters of rank 1 (" in stderr
    assert "differ from those of rank 0 (1.bias)" in stderr


def test_an_error_while_loading_shows_its_cause(tmp_path):
    class Broken(DictAsStateful):
        def load_state_dict(self, state):
            raise KeyError("no such vocabulary")

    def start(comm):
        return run(Script(given={"words": Broken({})}), comm, tmp_path, 2)

    run_threads(1, start)
    with pytest.raises(RankError, match="words could not be restored: KeyError.*vocab") as caught:
        run_threads(1, start)
    assert isinstance(caught.value.__cause__, ConfigError)
    assert "changed" not in str(caught.value)


def test_a_resume_holds_no_second_copy_of_the_state_in_memory(tmp_path, monkeypatch):
    run_threads(1, lambda comm: run(Script(), comm, tmp_path, 6))
    read, real = [], tensor_reader.CheckpointReader._read_from_file

    def noting(self, rank, key, *rest):
        tensor = real(self, rank, key, *rest)
        if key.startswith(("model.", "optimizer.")):
            read.append(torch.multiprocessing.reductions.StorageWeakRef(tensor.untyped_storage()))
        alive.append(sum(not item.expired() for item in read))
        return tensor

    alive, script = [], Script()
    monkeypatch.setattr(tensor_reader.CheckpointReader, "_read_from_file", noting)
    run_threads(1, lambda comm: run(script, comm, tmp_path))
    n_state = sum(len(state) for state in script.optimizer.state.values())
    assert n_state <= max(alive) <= n_state + 1


def test_tensors_added_to_an_object_are_restored_on_the_gpu(monkeypatch):
    def program(comm):
        state = StateDictCheckpointer(
            "held", DictAsStateful({"a": torch.ones(2).to(GPU), "b": torch.ones(2)})
        ).state()
        stored = {name: Placed(item.tensor.cpu()) for name, item in state.tensors.items()}
        entries = {}
        StateDictCheckpointer("held", DictAsStateful(entries), gpu=GPU).load_state(
            State(stored, state.counters)
        )
        return entries["a"].is_cuda, entries["b"].is_cuda

    with one_gpu(monkeypatch):
        assert run_threads(1, program) == [(True, False)]


def test_a_snapshot_is_in_host_memory_under_another_default_device():
    parts = {"model": State({"w": Placed(torch.ones(3))})}
    with torch.device("meta"):
        snapshot = CheckpointHostBuffers(0, 1).take_snapshot(1, parts)
    assert snapshot.replicated["model/w"].tolist() == [1.0] * 3


def test_a_checkpoint_uses_the_models_gpu_rather_than_the_current_one(tmp_path, monkeypatch):
    """That GPU's generator is saved and its stream is synchronized, without set_device."""
    devices = []

    def program(comm):
        script = Script(mlp().to(GPU))
        script.loss = lambda inputs: script.model(inputs.to(GPU)).sum()
        run(script, comm, tmp_path, epochs=1)

    with one_gpu(monkeypatch), monkeypatch.context() as patch:
        real = torch.cuda.get_rng_state
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "get_rng_state", lambda d: devices.append(d) or real())
        wait = torch.cuda.synchronize
        patch.setattr(torch.cuda, "synchronize", lambda d: devices.append(d) or wait(d))
        run_threads(1, program)
    assert set(devices) == {GPU}


def gpu_checksum(tensor):
    return checksum._checksum_on_gpu(tensor.contiguous().view(-1).view(torch.uint8)).tolist()


@pytest.mark.parametrize("of", [lambda t: checksum.checksum_each_tensor([t]), gpu_checksum])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64])
def test_a_checksum_notices_order_sign_and_single_entries(of, dtype):
    values = (torch.randn(64, 130) * 100).to(dtype)
    changed = [values.clone() for _ in range(2)]
    changed[0][0, 0] += 64
    changed[1][-1, -1] += 64
    others = [-values, values.flip(0), values.roll(1, 1), *changed]
    assert len({str(of(item)) for item in [values, *others]}) == 6
    assert of(values) == of(values.t().contiguous().t())
    assert of(values.view(-1)[1:]) == of(values.view(-1)[1:].clone())
