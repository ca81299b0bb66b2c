"""`track(..., exchange=)` for models of `fully_shard`, mostly on two replicas of two ranks."""

from __future__ import annotations

import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.batch import Diversity, Replay
from hpctrain.errors import UsageError
from hpctrain.exchange import Delayed, Dense, Topk
from hpctrain.exchange.bucket_pipeline import BucketPipeline
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.checkpoint.restore import load_model_from_checkpoint
from hpctrain.sync import Average
from tests.ranks import ddp_scripts, sharded_scripts
from tests.ranks.sharded_scripts import TOPK, Net, on_nodes, request_stop, shard, weights, whole
from tests.support.fake_gpu import one_gpu

world, folder, meshes = ddp_scripts.world, ddp_scripts.folder, sharded_scripts.meshes
pytestmark = [
    pytest.mark.ranks(4),
    pytest.mark.slow,
    pytest.mark.skipif(torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on"),
]


def compute_loss(model, step, rank=None, dtype=torch.float32):
    """Return the loss of one rank's three samples, or of all twelve."""
    x = torch.randn(12, 12, generator=torch.Generator().manual_seed(step)).to(dtype)
    x = x if rank is None else x[3 * rank : 3 * rank + 3]
    return (model(x) - x[:, :3].sin()).square().mean()


def loss64(model, step, rank):
    return compute_loss(model, step, rank, torch.float64)


# Each of these leaves a step's gradient. Without a rank, it is that of a single process.


def plain(model, step, rank):
    loss64(model, step, rank).backward()


def two_passes(model, step, rank):
    plain(model, step, rank)
    plain(model, step + 10, rank)


def accumulated(model, step, rank):
    """The last layer is used only in the pass that does not communicate."""
    for is_last in (False, True):
        if rank is not None:
            model.set_requires_all_reduce(is_last)
        model.uses_last = not is_last
        plain(model, step + 10 * is_last, rank)


def accumulated_whole(model, step, rank):
    """This is how Accelerate accumulates."""
    for is_last in (False, True):
        if rank is not None:
            model.set_requires_gradient_sync(is_last)
        plain(model, step + 10 * is_last, rank)


def called_twice(model, step, rank):
    (loss64(model, step, rank) + loss64(model, step + 10, rank)).backward()


def recomputed(model, step, rank):
    model.reentrant = bool(step % 2)
    plain(model, step, rank)


def penalized(model, step, rank):
    loss = loss64(model, step, rank)
    (loss + whole(model.layers[1].bias).square().sum()).backward()


def unused_in_one_replica(model, step, rank):
    for own in range(4) if rank is None else [rank]:
        model.uses_last = own // 2 == step % 2
        (loss64(model, step, own) / (4 if rank is None else 1)).backward()


def unused_in_the_second_pass(model, step, rank):
    """The last layer first has no gradient at all, and then keeps that of the first pass."""
    model.uses_last = step > 0
    plain(model, step, rank)
    model.uses_last = False
    plain(model, step + 10, rank)


def kept_gradients(model, step, rank):
    """The script keeps the tensors of one pass across the next, as gradient surgery does."""
    plain(model, step, rank)
    kept = [p.grad for p in model.parameters()]
    model.zero_grad()
    plain(model, step + 10, rank)
    for parameter, gradient in zip(model.parameters(), kept, strict=True):
        parameter.grad -= 3 * gradient


def own_divisor(model, step, rank):
    for unit in (model, *model.layers) if rank is not None else ():
        unit.set_force_sum_reduction_for_comms(True)  # Gloo cannot multiply while it sums
        unit.set_gradient_divide_factor(1.0)
    (loss64(model, step, rank) / (1 if rank is None else 4)).backward()


LOOPS = [
    *(plain, two_passes, accumulated, accumulated_whole, called_twice, recomputed, penalized),
    *(unused_in_one_replica, unused_in_the_second_pass, kept_gradients, own_divisor),
]


@pytest.mark.parametrize("loop", LOOPS)
def test_a_dense_exchange_reaches_the_weights_of_a_single_process(world, folder, meshes, loop):
    def train(model, optimizer, rank):
        for step in range(3):
            optimizer.zero_grad(set_to_none=step < 2)
            loop(model, step, rank)
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()

    alone = Net().double()
    train(alone, torch.optim.SGD(alone.parameters(), 0.1, weight_decay=0.1), None)
    model = shard(Net().double(), meshes())
    if world.rank >= 2:
        with torch.no_grad():  # the first replica's weights take the place of these
            model.head.weight.mul_(2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.1)
    exchange = Dense(bucket_mib=0.05)
    with hpctrain.track(model, optimizer, exchange=exchange, out=folder, comm=on_nodes(world)):
        train(model, optimizer, world.rank)
    torch.testing.assert_close(weights(model), weights(alone), rtol=1e-11, atol=1e-13)


@pytest.mark.parametrize("is_hsdp", [True, False])
def test_top_k_overlaps_and_takes_the_place_of_hsdps_all_reduce(
    world, folder, meshes, monkeypatch, is_hsdp
):
    events = []
    all_reduce, start = dist.all_reduce, BucketPipeline.start
    model = shard(Net(), meshes() if is_hsdp else meshes()["ranks"])
    optimizer = torch.optim.AdamW(model.parameters())
    exchange = Topk(dense_below=64, bucket_mib=0.02)
    monkeypatch.setattr("hpctrain.exchange.topk.topk_exchange.MIN_THREADED_PARAMS", 0)
    with hpctrain.track(model, optimizer, exchange=exchange, out=folder, comm=on_nodes(world)):
        monkeypatch.setattr(
            dist, "all_reduce", lambda *a, **k: events.append("all-reduce") or all_reduce(*a, **k)
        )
        monkeypatch.setattr(
            BucketPipeline, "start", lambda *a, **k: events.append("bucket") or start(*a, **k)
        )
        first = model.layers[0].weight
        first.register_post_accumulate_grad_hook(lambda _: events.append("first layer"))
        compute_loss(model, 0, world.rank).backward()
        assert events[0] == "bucket"
        assert "all-reduce" not in events
        storages = {p.grad.to_local().untyped_storage().data_ptr() for p in model.parameters()}
        assert len(storages) == 1, "FSDP2's buffers are freed"
        optimizer.step()
        gradient = weakref.ref(first.grad)
        optimizer.zero_grad()
        assert gradient() is None, "a gradient that is still in use would have to be copied"
    events.clear()
    compute_loss(model, 1, world.rank).backward()
    assert events.count("all-reduce") == (4 if is_hsdp else 0), "HSDP has its all-reduce back"


def test_unsplit_replicas_with_leaders_get_the_bits_of_ddp(world, folder, meshes):
    def train(name, model):
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        comm = on_nodes(world, 0, 1, 2, 3)
        methods = {"exchange": TOPK, "groups": "nodes:2"}
        with hpctrain.track(model, optimizer, **methods, out=folder / name, comm=comm) as track:
            assert "slice leaders in groups" in track.model.algorithm
            for step in range(4):
                optimizer.zero_grad()
                compute_loss(model, step, world.rank).backward()
                optimizer.step()
        return weights(model)

    def build():  # the root has no parameters, so both have the same order
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(12, 96), nn.Tanh(), nn.Linear(96, 96), nn.Linear(96, 3))

    sharded = build()
    sharded.__dict__["layers"] = [sharded[0], sharded[2], sharded[3]]
    expected = train("ddp", DistributedDataParallel(build()))
    assert torch.equal(train("hsdp", shard(sharded, meshes(4, 1))), expected)


@pytest.mark.parametrize("entry", ["track", "attach"])
def test_top_ks_defaults_go_by_whole_shapes_and_real_layers(world, folder, meshes, entry):
    from torch.distributed.fsdp import fully_shard

    # Each shard of the head is too short for a vocabulary, and each of the other matrix too small.
    model = nn.Sequential(nn.Linear(64, 300), nn.Linear(300, 2000))
    fully_shard(model, mesh=meshes()["ranks"])
    optimizer = torch.optim.AdamW(model.parameters())
    if entry == "track":
        handle = hpctrain.track(model, optimizer, exchange=Topk(), out=folder, comm=on_nodes(world))
    else:
        handle = hpctrain.attach(model, optimizer, Topk(), on_nodes(world))
    with handle:
        rule = handle.model._reducer.exchange.adam_rule
        assert [*rule.matrices.by_position] == [0, 1]
        assert rule._tall == {1}
        assert "low-rank" not in handle.model.algorithm, "a language model on two nodes has none"


def connect(entry, model, optimizer, comm, **arguments):
    if entry == "attach":
        handle = hpctrain.attach(model, optimizer, arguments.pop("exchange", None), comm)
        handle.track(**arguments)
        return handle
    return hpctrain.track(model, optimizer, comm=comm, **arguments)


def make_loader(world, samples):
    data = ddp_scripts.dataset(samples)
    return DataLoader(data, 2, sampler=DistributedSampler(data, 4, world.rank))


@pytest.mark.parametrize("entry", ["exchange", "hsdp", "attach", "sync"])
def test_a_batch_policy_accumulates_and_weighs_short_batches_as_under_ddp(
    world, folder, meshes, entry
):
    def train(name, model, **methods):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = make_loader(world, 28)  # the fourth batch has half the size
        methods |= {"batch": Replay(plan=[[0, 8], [8, 24]]), "lr_scaling": "none"}
        comm = on_nodes(world)
        with connect(
            name, model, optimizer, comm, out=folder / name, loader=loader, **methods
        ) as t:
            for x, y in loader:
                (model(x.double()) - y).square().mean().backward()
                if t.update_due():
                    optimizer.step()
                    optimizer.zero_grad()
        return weights(model)

    methods = {"exchange": {"exchange": Dense()}, "sync": {"sync": Average(every=1)}}.get(entry, {})
    mesh = meshes() if entry in ("exchange", "hsdp") else meshes()["ranks"]
    expected = train("ddp", DistributedDataParallel(Net().double()))
    actual = train(entry, shard(Net().double(), mesh), **methods)
    torch.testing.assert_close(actual, expected, rtol=1e-11, atol=1e-13)


def train_four_methods(world, mesh, out, exchange, stop_at=None, dtype=torch.float32):
    """Train in mixed precision, with clipping and a growing batch."""
    from torch.distributed.fsdp import MixedPrecisionPolicy

    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    model = shard(Net().to(dtype), mesh, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = make_loader(world, 128)
    methods = {"exchange": exchange, "batch": Diversity(batch_max=16)}
    comm = on_nodes(world)
    with hpctrain.track(model, optimizer, **methods, loader=loader, out=out, comm=comm) as track:
        for index, (x, y) in enumerate(loader):
            (model(x).float() - y).square().mean().backward()
            if track.update_due():
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
            if index == stop_at:
                request_stop(track)
        noise = track._context.resume_manager.measurement._monitor.state()
    return weights(model), {name: placed.tensor for name, placed in noise.tensors.items()}


@pytest.mark.ci_cases("topk", "int4-bfloat16-model")
@pytest.mark.parametrize(
    ("exchange", "dtype"),
    [
        pytest.param(TOPK, torch.float32, id="topk"),
        pytest.param(TOPK, torch.bfloat16, id="topk-bfloat16-model"),
        pytest.param(Dense(wire_dtype="bfloat16"), torch.float32, id="16-bits"),
        pytest.param(Dense(wire_dtype="int4"), torch.bfloat16, id="int4-bfloat16-model"),
    ],
)
def test_a_resume_is_bitwise_and_the_model_is_saved_whole(world, folder, meshes, exchange, dtype):
    def train(name, stop_at=None):
        return train_four_methods(world, meshes(), folder / name, exchange, stop_at, dtype)

    expected, noise = train("whole")
    assert len(set(world.allgather_bytes(expected.float().numpy().tobytes()))) == 1
    assert not torch.equal(expected, weights(Net().to(dtype)))
    with pytest.raises(SystemExit):
        train("parts", stop_at=2)
    torch.testing.assert_close(train("parts"), (expected, noise), rtol=0, atol=0, equal_nan=True)
    saved = load_model_from_checkpoint(find_latest_checkpoint(folder / "parts/checkpoints").path)
    assert torch.equal(torch.cat([p.tensor.flatten() for p in saved.tensors.values()]), expected)


def continue_run(entry, mesh, comm, out, steps, **arguments):
    """Resume, and train up to `steps`. Return the exchange's state at the start and at the end."""
    model = shard(Net(), mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    exchange = Topk(dense_below=6100)  # the shards of the second matrix lie on both sides of that

    def copy_state():
        state = handle.model._reducer.exchange.committed_state()
        return {name: placed.tensor.clone() for name, placed in state.tensors.items()}

    with connect(entry, model, optimizer, comm, exchange=exchange, out=out, **arguments) as handle:
        before = copy_state()
        for step in handle.steps(steps):
            optimizer.zero_grad()
            compute_loss(model, step, comm.rank).backward()
            optimizer.step()
        handle.model._reducer.error_feedback_state()  # it settles the last step
        return before, copy_state()


@pytest.mark.parametrize("entry", ["track", "attach"])
def test_a_run_continues_with_uneven_and_with_other_shards(world, folder, meshes, entry, capfd):
    def job(replicas, steps):
        labels = [rank * replicas // 4 for rank in range(4)]
        mesh = meshes(replicas, 4 // replicas)["ranks"]
        return continue_run(entry, mesh, on_nodes(world, *labels), folder, steps)

    _, saved = job(2, 3)
    assert saved["residual"].any()
    restored, _ = job(2, 4)
    torch.testing.assert_close(restored, saved, rtol=0, atol=0)
    assert "start from zero" not in capfd.readouterr().err
    restored, trained = job(4, 6)
    assert (restored["residual"].any(), trained["residual"].any()) == (False, True)
    assert capfd.readouterr().err.count("start from zero") == (world.rank == 0)


@pytest.mark.parametrize("compact", [False, True])
def test_on_fewer_nodes_a_shard_keeps_its_bases_and_running_means(world, folder, meshes, compact):
    mesh = meshes(4, 1)["ranks"]
    _, saved = continue_run("track", mesh, on_nodes(world, 0, 1, 2, 3), folder, 3, compact=compact)
    pair = world.split_by([0, 0, 1, 1])
    if world.rank < 2:
        restored, _ = continue_run("track", mesh, on_nodes(pair, 0, 1), folder, 4)
        for name in ("mean_squares", "low_rank_powers"):
            assert saved[name].any()
            assert torch.equal(restored[name], saved[name])
        assert restored["residual"].any()


def test_an_overflow_in_one_shard_leaves_no_trace_in_any(world, folder, meshes):
    """A fused optimizer steps despite an overflow, and skips the update itself.

    It lacks the gate, whose gradient is therefore never cleared.
    """

    def train(name, overflows):
        model = shard(Net(), meshes())
        trained = [*model.layers.parameters(), *model.head.parameters()]
        optimizer = torch.optim.AdamW(trained, 0.01, fused=True)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0 if overflows else 4.0)
        arguments = {"exchange": TOPK, "scaler": scaler, "out": folder / name}
        with hpctrain.track(model, optimizer, **arguments, comm=on_nodes(world)):
            for step in range(-overflows, 3):
                optimizer.zero_grad()
                loss = compute_loss(model, step + 1, world.rank)
                if step < 0:  # the last row lies in the second shard
                    loss = loss + model.layers[1].weight.full_tensor()[-1, 0] * float("inf")
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
        return weights(model)

    expected = train("plain", False)
    assert not torch.equal(expected, weights(Net()))
    assert torch.equal(train("overflow", True), expected)


def test_compiled_layers_get_the_same_weights(world, folder, meshes):
    def train(name):
        model = Net()
        for layer in model.layers if name == "layers" else ():
            layer.compile(backend="aot_eager")
        shard(model, meshes())
        called = torch.compile(model, backend="aot_eager") if name == "model" else model
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        methods = {"exchange": TOPK, "batch": Replay(plan=[[0, 24]], micro_batch=3)}
        comm = on_nodes(world)
        with hpctrain.track(called, optimizer, **methods, out=folder / name, comm=comm) as track:
            for step in range(4):
                compute_loss(called, step, world.rank).backward()
                if track.update_due():
                    optimizer.step()
                    optimizer.zero_grad()
        return weights(model)

    expected = train("eager")
    for name in ("layers", "model"):
        torch.testing.assert_close(train(name), expected)
    torch.compiler.reset()


@pytest.mark.filterwarnings("ignore:FSDP2.* returned a view")  # as all simulated results are
@pytest.mark.parametrize("exchange", [TOPK, Dense(wire_dtype="int4")], ids=["topk", "int4"])
def test_a_gpu_resumes_and_matches_the_cpu(world, folder, meshes, monkeypatch, exchange):
    from tests.support.fake_gpu_dtensor import Linear, with_dtensors

    def train(device, steps):
        with torch._C.DisableTorchFunction():
            model = shard(Net(Linear if device == "cuda" else nn.Linear), meshes())
        optimizer = torch.optim.AdamW(model.parameters(), 0.001)
        out, comm = folder / device, on_nodes(world)
        with hpctrain.track(model, optimizer, exchange=exchange, out=out, comm=comm) as track:
            for step in track.steps(steps):
                x = torch.randn(3, 12, generator=torch.Generator().manual_seed(step + world.rank))
                optimizer.zero_grad()
                model(x.to(device)).square().mean().backward()
                optimizer.step()
        return weights(model).cpu()

    expected = train("cpu", 3)
    with one_gpu(monkeypatch) as gpu:
        with_dtensors(gpu, monkeypatch)
        train("cuda", 2)
        actual = train("cuda", 3)
    # Rounding may change single selections.
    assert (actual - expected).norm() < 0.05 * (expected - weights(Net())).norm()


def offloaded(meshes):
    from torch.distributed.fsdp import CPUOffloadPolicy

    return shard(Net(), meshes(), offload_policy=CPUOffloadPolicy(pin_memory=False))


def tensor_parallel(meshes):
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    model = Net()
    parallelize_module(model.layers[2], meshes()["ranks"], ColwiseParallel())
    return shard(model, meshes()["nodes"])


@pytest.mark.parametrize(
    ("build", "methods", "message"),
    [
        (offloaded, {}, "CPU offloading"),
        (tensor_parallel, {}, "tensor parallelism, and layers.2.weight"),
        (None, {"sync": Average(every=2)}, "not both"),
        (None, {"exchange": Delayed()}, "hpctrain.attach"),
    ],
)
def test_unsupported_setups_are_refused_by_name(world, folder, meshes, build, methods, message):
    model = build(meshes) if build else shard(Net(), meshes())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(UsageError, match=message):
        hpctrain.track(model, optimizer, **{"exchange": Dense()} | methods, out=folder)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("unfreezes", "layers.0.weight was frozen"),
        ("only accumulates", "have not averaged"),
        ("steps in backward", "have not averaged"),
    ],
)
def test_gradients_that_would_stay_in_one_replica_are_refused(
    world, folder, meshes, mistake, message
):
    model = shard(Net(), meshes())
    model.layers[0].requires_grad_(mistake != "unfreezes")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if mistake == "steps in backward":
        model.layers[2].weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())

    def step():
        model.requires_grad_(True)
        model.set_requires_all_reduce(mistake != "only accumulates")
        compute_loss(model, 0, world.rank).backward()
        optimizer.step()

    with (
        hpctrain.track(model, optimizer, exchange=Dense(), out=folder, comm=on_nodes(world)),
        pytest.raises(UsageError, match=message),
    ):
        step()


def test_a_layer_may_be_frozen_with_the_gradient_of_an_earlier_training(world, folder, meshes):
    model = shard(Net(), meshes())
    compute_loss(model, 0, world.rank).backward()
    model.layers[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
    with hpctrain.track(model, optimizer, exchange=Dense(), out=folder, comm=on_nodes(world)):
        compute_loss(model, 1, world.rank).backward()
        optimizer.step()
    assert len(set(world.allgather_bytes(weights(model).numpy().tobytes()))) == 1


def test_a_single_replica_gets_a_warning(world, folder, meshes, capfd):
    model = shard(Net(), meshes(1, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    with hpctrain.track(model, optimizer, exchange=Topk(), out=folder, comm=on_nodes(world)):
        compute_loss(model, 0, world.rank).backward()
        optimizer.step()
    assert ("which form one replica" in capfd.readouterr().err) == (world.rank == 0)
