"""`track(..., batch=, diversity=)` in scripts with DDP, FSDP and `attach`."""

from __future__ import annotations

import math
import time
from dataclasses import replace
from functools import cache
from itertools import chain, groupby
from statistics import median

import pytest
import torch
from torch import nn
from torch.func import functional_call, grad, vmap
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR, StepLR
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.batch import DiveBatch, Diversity, Fixed, Goodput, NormTest, Replay, Seesaw
from hpctrain.batch.diversity_policy import DiversityPolicy
from hpctrain.batch.step_time_model import StepTimeEstimator
from hpctrain.errors import UsageError
from hpctrain.exchange import Dense
from hpctrain.noise import noise_history
from hpctrain.runs.status_text import format_status
from hpctrain.sync import Average
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Net, Script, dataset, step_lines, vector
from tests.support.batch_inputs import make_noise, make_times

pytestmark = pytest.mark.slow

world, folder = ddp_scripts.world, ddp_scripts.folder


def decay(batches):
    return 1.0 - batches / 25


def plan_of(world, out):
    return ddp_scripts.read_lines(world, out / "batch_plan.jsonl")


@pytest.mark.ranks(2)
@pytest.mark.parametrize("entry", ["ddp", "attach", "weighted"])
@pytest.mark.parametrize("steps_with_update", [False, True])
def test_a_growing_batch_equals_one_process(world, folder, entry, steps_with_update):
    """Four updates of 8 samples, two of 16 and four of 32, wherever the scheduler is stepped."""
    data, reference = dataset(), Net()
    optimizer, start = torch.optim.SGD(reference.parameters(), lr=0.0), 0
    for size in [8] * 4 + [16] * 2 + [32] * 4:
        x, y = data[start : (start := start + size)]
        optimizer.param_groups[0]["lr"] = 0.02 * math.sqrt(size / 8) * decay(start // 8 - 1)
        optimizer.zero_grad()
        (reference(x) - y).square().mean().backward()
        optimizer.step()

    model = DistributedDataParallel(Net()) if entry == "ddp" else Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    schedule, per_epoch = LambdaLR(optimizer, decay), StepLR(optimizer, 1, 1.0)
    given = {"batch": Replay(plan=[[0, 8], [32, 16], [64, 32]]), "lr_scaling": "sqrt"}
    given |= {"out": folder, "schedule": schedule, "per_epoch": per_epoch}
    if entry == "ddp":
        loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
        track = hpctrain.track(model, optimizer, loader=loader, **given)
    else:
        loader, track = hpctrain.share(DataLoader(data, 8)), hpctrain.attach(model, optimizer)
        track.track(loader=loader, **given)
    with track:
        for x, y in loader:
            loss = (model(x) - y).square().mean()
            track.backward(loss, len(x)) if entry == "weighted" else loss.backward()
            if is_due := track.update_due():
                optimizer.step()
                optimizer.zero_grad()
            if is_due or not steps_with_update:
                schedule.step()
    torch.testing.assert_close(vector(model), vector(reference), atol=1e-6, rtol=0)
    assert per_epoch.last_epoch == 0
    assert [line["batch_global"] for line in plan_of(world, folder)] == [8, 16, 32]
    last = step_lines(world, folder)[-1]
    assert (last["batch_global"], last["passes"]) == (32, 4)
    assert last["lr"] == pytest.approx(0.04 * decay(23))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("validates", [False, True])
def test_all_samples_have_the_same_weight_and_the_last_ones_are_applied(world, folder, validates):
    """Two epochs have batches of 8, 8 and 4 samples, and an update takes four batches."""
    data, reference = dataset(20), Net()
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for rows in ([*range(20), *range(8)], [*range(8, 20)]):
        x, y = data[rows]
        optimizer.zero_grad()
        ((reference(x) - y).square().mean(1).sum() / 32).backward()
        optimizer.step()

    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
    policy = Fixed(batch_global=32)
    loaders = {"loader": loader} | ({"validation": DataLoader(dataset(5), 4)} if validates else {})
    with hpctrain.track(model, optimizer, **loaders, batch=policy, out=folder) as track:
        for _ in track.epochs(2):
            for x, y in loader:
                (model(x) - y).square().mean().backward()
                if track.update_due():
                    optimizer.step()
                    optimizer.zero_grad()
            list(loaders.get("validation", ()))
    torch.testing.assert_close(vector(model), vector(reference), atol=1e-6, rtol=0)


@pytest.mark.ranks(1)
def test_batches_of_several_loaders_are_weighted_by_their_sample_counts(world, folder):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loaders = {"first": DataLoader(dataset(6), 4), "second": DataLoader(dataset(5), 4)}
    policy, samples = Fixed(batch_global=16), []
    with hpctrain.track(model, optimizer, **loaders, batch=policy, out=folder) as track:
        for x, _ in chain(*loaders.values()):
            model(x)[:, 0].mean().backward()
            samples.append(16 * model.head.bias.grad[0].item())
            if track.update_due():
                optimizer.step()
                optimizer.zero_grad()
    assert samples == [4, 6, 10, 11]


@pytest.mark.ranks(1)
@pytest.mark.parametrize("change", ["unfrozen", "unfrozen and added", "created"])
@pytest.mark.parametrize("at_step", [3, 4, 5])
def test_a_parameter_may_begin_to_train_in_any_pass_of_an_update(world, folder, change, at_step):
    model = Net()
    model.codes = nn.Parameter(torch.ones(2, dtype=torch.int8), requires_grad=False)
    shift = nn.Parameter(torch.zeros(()), requires_grad=False)
    if change != "created":
        model.shift = shift
    optimizer = torch.optim.SGD((model if change == "unfrozen" else model.head).parameters(), 0.1)
    policy = Fixed(batch_global=12, micro_batch=4)
    with hpctrain.track(model, optimizer, batch=policy, out=folder) as track:
        for step in track.steps(9):
            if step == at_step:
                assert not shift.requires_grad
                shift.requires_grad_(True)
                if change != "unfrozen":
                    optimizer.add_param_group({"params": [shift]})
            (model(torch.ones(4, 12)).mean() + shift).backward()
            if track.update_due():
                optimizer.step()
                optimizer.zero_grad()
    assert shift.item() == pytest.approx(-0.1 * (9 - at_step) / 3)


@pytest.mark.ci_ranks(2)
@pytest.mark.ranks(1, 2, 4)
def test_a_measured_batch_size_resumes_with_the_same_bits(world, folder):
    policy = NormTest(batch_max=256, eta=0.3, measure="on", metric="optimizer", check_every=2)
    methods = {"batch": policy} | ({"exchange": Dense(wire_dtype="int4")} if world.size > 1 else {})
    epochs = 3 * world.size
    if world.size == 4:
        methods |= {"exchange": Dense(scope="size:2", wire_dtype="int4"), "sync": Average(every=4)}
    script = Script(methods, epochs=epochs, overflows=(9,), clip=1.0)
    script.assert_resumes_exactly(world, folder, stop_at=85)
    sizes = [line["batch_global"] for line in plan_of(world, folder / "whole")]
    assert sizes[0] == 4 * world.size < max(sizes)
    assert all(size % sizes[0] == 0 for size in sizes)


@pytest.mark.ci_ranks(2)
@pytest.mark.ranks(1, 2)
def test_the_diversity_policy_resumes_bitwise(world, folder):
    script = Script({"batch": Diversity(batch_max=16, delta=1.0)}, epochs=4 * world.size)
    script.assert_resumes_exactly(world, folder, stop_at=85)
    assert plan_of(world, folder / "whole")[-1]["batch_global"] > 4 * world.size


@pytest.mark.ranks(2)
def test_a_scripts_loader_scheduler_and_resume_follow_a_shrinking_batch(world, folder, monkeypatch):
    """The diversity is high for 12 updates, and then far below the initial batch of 8."""
    choose = DiversityPolicy.choose_batch_size

    def with_falling_diversity(policy, seen):
        return choose(policy, replace(seen, noise=make_noise(1e4 if seen.step <= 12 else 1.1)))

    def train(out, stop_at=None):
        model = DistributedDataParallel(Net())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        schedule = LambdaLR(optimizer, lambda batches: 1 - batches / 60)
        loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
        policy = Diversity(batch_max=64, check_every=1)
        given = {"loader": loader, "schedule": schedule, "comm": world.duplicate()}
        with hpctrain.track(model, optimizer, batch=policy, out=out, **given) as track:
            for x, y in loader:
                seen.append(x)
                (model(x) - y).square().mean().backward()
                if track.update_due():
                    optimizer.step()
                    optimizer.zero_grad()
                    schedule.step()
                if len(seen) == stop_at:
                    ddp_scripts.request_stop(track)
        assert schedule.last_epoch == 48
        return vector(model)

    monkeypatch.setattr(DiversityPolicy, "choose_batch_size", with_falling_diversity)
    data, seen = dataset(384), []
    whole = train(folder / "whole")
    sizes = [line["batch_global"] for line in plan_of(world, folder / "whole")]
    assert [size for size, _ in groupby(sizes)] == [8, 16, 24, 32, 40, 8]
    assert step_lines(world, folder / "whole")[-1]["lr"] == pytest.approx(0.02 * (1 - 47 / 60))

    seen.clear()
    with pytest.raises(SystemExit):
        train(folder / "resumed", stop_at=15)
    assert torch.equal(train(folder / "resumed"), whole)
    assert torch.equal(torch.cat(seen), data.tensors[0][world.rank :: 2])


@pytest.mark.ranks(1)
@pytest.mark.parametrize("policy", [Diversity, Goodput])
def test_the_diversity_policy_obeys_the_batch_bound_and_goodput_warns_above_it(
    world, folder, policy, monkeypatch, capfd
):
    """A diversity of 56 permits 19 samples, which is nearer to five passes than to four."""
    monkeypatch.setattr(noise_history.NoiseAverage, "estimate", lambda _: make_noise(56.0))
    monkeypatch.setattr(StepTimeEstimator, "step_times", make_times(5000.0))
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    batch = policy(
        batch_max=64, micro_batch=4, **({"check_every": 2} if policy is Diversity else {})
    )
    with hpctrain.track(model, optimizer, batch=batch, out=folder) as track:
        for _ in track.steps(130):
            model(torch.ones(4, 12)).square().mean().backward()
            if track.update_due():
                optimizer.step()
                optimizer.zero_grad()
    messages = capfd.readouterr().err
    assert messages.count("above the 19 that") == (policy is Goodput)
    if policy is Diversity:
        assert "permits 19; whole batches of the loader give 16" in messages
        last = step_lines(world, folder)[-1]
        assert (last["batch_global"], last["lr"]) == (16, pytest.approx(0.002))


@pytest.mark.ranks(3)
def test_ddps_own_all_reduce_resumes_with_the_same_bits_too(world, folder):
    script = Script({"batch": Fixed(batch_global=24)}, ddp={"bucket_cap_mb": 0.002}, epochs=1)
    script.assert_resumes_exactly(world, folder, stop_at=6)


@pytest.mark.ranks(2)
def test_goodput_grows_the_batch_where_a_step_has_a_fixed_cost(world, folder, monkeypatch):
    step = torch.optim.AdamW.zero_grad
    monkeypatch.setattr(torch.optim.AdamW, "zero_grad", lambda o: (time.sleep(0.02), step(o)))
    Script({"batch": Goodput(batch_global=8, batch_max=64)}, epochs=6).run(world, folder)
    assert max(line["batch_global"] for line in plan_of(world, folder)) > 8


@pytest.mark.ranks(1)
def test_seesaw_follows_the_scripts_schedule_without_a_loader(world, folder):
    model = Net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    policy, due = Seesaw(batch_global=4, batch_max=16, micro_batch=4), []
    with hpctrain.track(model, optimizer, out=folder, batch=policy) as track:
        for step in track.steps(11):
            optimizer.param_groups[0]["lr"] = [0.005, 0.01, 0.005, 0.005, 0.002][min(step, 4)]
            model(torch.ones(4, 12)).sum().backward()
            if track.update_due():
                optimizer.step()
                optimizer.zero_grad()
                due.append(step)
    assert due == [0, 1, 2, 4, 8, 10], "the last step ends an update early"


def create_biased_net():
    net = Net()
    net.head.bias.data += 0.3
    return net


@cache
def compute_exact_diversity(n):
    """Return the diversity of the gradients of `create_biased_net()` on `dataset(n)`."""
    net = create_biased_net()

    def loss(parameters, x, y):
        return (functional_call(net, parameters, x) - y).square().mean()

    parameters = {name: p.detach() for name, p in net.named_parameters()}
    parts = vmap(grad(loss), (None, 0, 0))(parameters, *dataset(n).tensors)
    each = torch.cat([part.flatten(1) for part in parts.values()], 1)
    return float(each.square().sum(1).mean() / each.mean(0).square().sum())


@pytest.mark.ci_ranks(2)
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("entry", ["ddp", "accumulated", "no loader", "fsdp"])
def test_the_measured_diversity_is_the_exact_one(world, folder, entry, monkeypatch):
    """The parameters stand still, so the diversity of the whole data set is the truth."""
    monkeypatch.setattr(noise_history, "COST_LIMIT", 1.0)  # so that time decides nothing
    data, net, exact = dataset(1024), create_biased_net(), compute_exact_diversity(1024)
    if entry == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(net.body)
    model = fully_shard(net) if entry == "fsdp" else DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    loader = DataLoader(data, 8, sampler=DistributedSampler(data))
    given = {} if entry == "no loader" else {"loader": loader}
    with hpctrain.track(model, optimizer, out=folder, diversity=True, **given) as track:
        for index, (x, y) in zip(track.steps(128), cycle(loader), strict=False):
            (model(x) - y).square().mean().backward()
            if entry != "accumulated" or index % 2:
                nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
                optimizer.step()
                optimizer.zero_grad()
    *_, last = lines = step_lines(world, folder)
    measured = median(line["bs_bound"] for line in lines if line["bs_bound"])
    assert exact / 1.3 < measured < 1.3 * exact
    assert "\ndiversity" in format_status(folder)
    if entry == "ddp":
        assert f"about {last['batch_suggested']} would train fastest" in " ".join(
            format_status(folder).split()
        )


def cycle(loader):
    while True:
        yield from loader


@pytest.mark.ranks(2)
def test_measuring_changes_no_bit_and_may_be_added_on_resume(world, folder):
    whole = Script().run(world, folder / "whole")
    assert Script().run(world, folder / "parts", stop_at=5) is None
    assert Script({"diversity": "optimizer"}).run(world, folder / "parts", stop_at=50) is None
    assert step_lines(world, folder / "parts")[-1]["bs_low"] >= 1
    assert torch.equal(vector(Script().run(world, folder / "parts")), vector(whole))


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"batch": Fixed(batch_global=12)}, "no multiple of the 8 samples"),
        ({"batch": Fixed(batch_global=16, micro_batch=8)}, "differs from the loader"),
        ({"batch": Goodput(batch_max=256, batch_min=16)}, "outside batch_min=16"),
        ({"batch": DiveBatch(batch_max=256)}, "use Diversity"),
        ({"batch": 64}, r"Diversity\(batch_max=2048\)"),
        ({"batch": Fixed(), "lr_scaling": "root"}, "'sqrt'"),
        ({"lr_scaling": "sqrt"}, "no effect without batch="),
        ({"diversity": "adam"}, '"euclidean" or "optimizer"'),
        ({"diversity": "optimizer"}, "the optimizer is SGD"),
        ({"batch": Fixed(), "loader": {}}, "micro_batch=N"),
    ],
)
def test_wrong_arguments_are_refused(world, folder, given, message):
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(UsageError, match=message):
        hpctrain.track(model, optimizer, out=folder, **{"loader": DataLoader(dataset(), 4)} | given)
    assert not hpctrain.custom_loop.handles.base_loop_handle.get_training_services(world).handles


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("never asks", "only when an update is due"),
        ("clears", "cleared or changed gradients"),
        ("clears before the batch grows", "after the update and nowhere else"),
        ("no_sync", "remove no_sync"),
    ],
)
def test_mistakes_in_the_loop_are_named(world, folder, mistake, message):
    model = DistributedDataParallel(Net())
    policy = Fixed(batch_global=8 if "grows" in mistake else 16, micro_batch=4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with hpctrain.track(model, optimizer, out=folder, batch=policy) as track:
            for _ in track.steps(2):
                if "clears" in mistake:
                    optimizer.zero_grad()
                with model.no_sync() if mistake == "no_sync" else torch.enable_grad():
                    model(torch.ones(4, 12)).sum().backward()
                if mistake == "never asks" or track.update_due():
                    optimizer.step()

    with pytest.raises(UsageError, match=message):
        train()


class TwoHeads(Net):
    def forward(self, x):
        return super().forward(x), self.rare(self.body(x))


@pytest.mark.ranks(2)
def test_accumulation_leaves_the_rest_of_the_loop_alone(world, folder):
    """An ignored output, `autograd.grad`, a pass without gradients, and an inner scheduler."""
    net = TwoHeads(rare=True)
    model = DistributedDataParallel(net, find_unused_parameters=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    schedule = LambdaLR(optimizer, decay)
    given = {"batch": Fixed(batch_global=32, micro_batch=4), "diversity": True}
    with hpctrain.track(model, optimizer, out=folder, schedule=schedule, **given) as track:
        for step in track.steps(12):
            (of_bias,) = torch.autograd.grad(2 * net.head.bias.sum(), net.head.bias)
            assert of_bias.tolist() == [2.0] * 3
            model(torch.randn(4, 12))[0].sum().backward()
            with torch.no_grad():
                model(torch.ones(4, 12))
            if track.update_due():
                assert schedule.last_epoch == (step if step > 3 else 0)
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
    assert schedule.last_epoch == 12
