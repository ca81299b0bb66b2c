"""`track(..., exchange=, sync=)` in a script that keeps its DDP wrapper."""

from __future__ import annotations

import copy
import io
from dataclasses import replace
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain import torch_compat
from hpctrain.batch import Fixed
from hpctrain.custom_loop.ddp import setup
from hpctrain.custom_loop.ddp.setup import list_nccl_groups
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.errors import HpctrainError, UsageError
from hpctrain.exchange import Auto, Delayed, Dense, NoExchange, PowerSgd, Quantize, Topk
from hpctrain.sync import Average, Leader, Nesterov, OrthoLoCo, Qsparse
from hpctrain.transport.nccl_reducer import NcclReducer
from hpctrain.transport.script_process_groups import ScriptProcessGroups
from hpctrain.transport.tensor_collectives import CollectivesPool
from hpctrain.transport.topology import Topology
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Net, Script, assert_equal_on_ranks, dataset, step_lines, vector
from tests.support.fake_gpu import GPU
from tests.support.fake_gpu_ddp import one_gpu_with_ddp
from tests.support.fake_gpu_nccl import watch_rounds

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = pytest.mark.ranks(4)

INT4 = Dense(wire_dtype="int4", bucket_mib=0.002)
TOPK = Topk(gives="gradient", density=0.1, dense_below=100, hierarchy=False, bucket_mib=0.005)
PAIRS = Dense(scope="size:2", dense_backend="mpi")
SPARSE = Qsparse(every=4, density=0.1, chunk=256, mean_over="senders", residual_decay=0.95)
LEADERS = [Leader(scope="group", every=2, pull=0.3), Leader(every=6, pull=0.3)]
SMALL_BUCKETS = {"bucket_cap_mb": 0.002}


def alone(*rules, **more):
    return {"exchange": NoExchange(), "sync": list(rules), **more}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ddp": {"static_graph": True}},
        {"ddp": {"gradient_as_bucket_view": True} | SMALL_BUCKETS, "passes": 3, "clip": 0.5},
        {"passes": 3, "no_sync": False, "norm": True, "sgd": True},
        {"rare": True, "overflows": (3, 9), "discards": (5,)},
    ],
    ids=str,
)
def test_a_dense_exchange_equals_ddps_own_all_reduce(world, folder, options):
    plain = Script(epochs=1, **options).run(world, folder / "plain")
    methods = {"exchange": Dense(dense_backend="mpi", bucket_mib=0.002)}
    hooked = Script(methods, epochs=1, **options).run(world, folder / "hooked")
    torch.testing.assert_close(vector(hooked), vector(plain), atol=2e-5, rtol=0)


@pytest.mark.ci_cases("topk")
@pytest.mark.parametrize("exchange", [INT4, TOPK], ids=["int4", "topk"])
def test_compression_under_ddp_is_bitwise_identical_to_attach(world, folder, exchange):
    hooked = Script({"exchange": exchange}, SMALL_BUCKETS, epochs=1, discards=(4,))
    net, data = Net(), dataset()
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    with hpctrain.attach(net, optimizer, exchange):
        for step, (x, y) in enumerate(DataLoader(data, 4, sampler=DistributedSampler(data)), 1):
            (net(x) - y).square().mean().backward()
            if step != 4:
                optimizer.step()
            optimizer.zero_grad()
    assert torch.equal(vector(hooked.run(world, folder / "run")), vector(net))


@pytest.mark.ci_cases("slice leaders", "both")
@pytest.mark.parametrize(
    ("methods", "options"),
    [
        ({"exchange": INT4}, {"rare": True, "overflows": (4, 12), "clip": 0.3, "passes": 2}),
        ({"exchange": TOPK}, {"ddp": SMALL_BUCKETS, "discards": (7,), "norm": True}),
        (
            {"exchange": TOPK, "groups": "size:2"},
            {"rare": True, "overflows": (4,), "discards": (7,)},
        ),
        ({"exchange": Topk(gives="gradient", dense_below=100)}, {}),
        ({"exchange": PowerSgd(start_step=2)}, {"ddp": SMALL_BUCKETS}),
        ({"exchange": Quantize(chunk=32)}, {}),
        (alone(SPARSE), {"rare": True, "overflows": (4, 8, 13)}),
        (alone(*LEADERS, groups="size:2"), {"norm": True}),
        ({"exchange": PAIRS, "sync": Average(every=5, outer=Nesterov())}, {"norm": True}),
        (
            {"exchange": Dense(wire_dtype="int4", scope="size:2"), "sync": [Leader(every=3)]},
            {"overflows": (6,), "passes": 2},
        ),
    ],
    ids=[
        "int4",
        "topk",
        "slice leaders",
        "node topk",
        "powersgd",
        "sign",
        "sparse",
        "leaders",
        "pairs",
        "both",
    ],
)
def test_a_stopped_script_resumes_with_the_same_bits(world, folder, methods, options):
    epochs = 4 if "sync" in methods else 2  # under a rule, a stop may take 32 steps
    Script(methods, epochs=epochs, **options).assert_resumes_exactly(world, folder)


def test_the_residual_follows_the_loss_scale(world, folder):
    """Powers of two change no bit, so a scaler that never overflows must change nothing."""
    plain = Script({"exchange": TOPK}, epochs=1).run(world, folder / "plain")
    scaled = Script({"exchange": TOPK}, epochs=1, overflows=(-1,)).run(world, folder / "scaled")
    torch.testing.assert_close(vector(scaled), vector(plain), atol=1e-5, rtol=0)


def test_rules_give_the_parameters_of_a_configured_run(world, folder):
    data = dataset(96)
    rule = {"kind": "average", "every": 3, "outer": {"kind": "nesterov"}}
    tables = {
        "data": {"kind": "tests.ranks.test_ddp_methods:configured_data"},
        "model": {"kind": "tests.ranks.test_ddp_methods:configured_model"},
        "optimiser": {"kind": "sgd", "momentum": 0.0, "weight_decay": 0.0},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 96},
        "train": {"steps": 9},
        "exchange": {"kind": "dense", "scope": "size:2", "dense_backend": "mpi"},
        "sync": [rule],
        "record": {"progress": "none"},
    }
    hpctrain.train(tables, out=folder / "configured")
    world.barrier()
    net = Net()
    model = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    sampler = GlobalBatchSampler(96, 0, world.rank, world.size, None, (0, 1))
    methods = {"exchange": PAIRS, "sync": [Average(every=3, outer=Nesterov())]}
    with hpctrain.track(model, optimizer, out=folder / "script", **methods) as track:
        for _ in track.steps(9):
            x, y = data[torch.as_tensor(sampler.next_batch_indices(96).indices).long()]
            optimizer.zero_grad()
            ((model(x) - y).square().sum(1) / 2).mean().backward()
            optimizer.step()
    expected = load_file(folder / "configured" / "model.safetensors")
    torch.testing.assert_close(net.state_dict(), expected, atol=1e-6, rtol=0)


def configured_data():
    return dataset(96), dataset(96)


def configured_model(spec):
    return Net()


def test_ddp_does_not_wait_for_other_replicas_between_rounds(world, folder):
    """One replica makes its steps before the other starts, with buffers and unused parameters."""
    model = DistributedDataParallel(Net(norm=True, rare=True), find_unused_parameters=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    methods = {"exchange": PAIRS, "sync": [Average(every=100)]}
    with hpctrain.track(model, optimizer, out=folder, **methods) as track:
        for turn in range(2):
            for _ in range(5 * (world.rank // 2 == turn)):
                model(torch.full((4, 12), 1.0 + world.rank).cumsum(0)).square().mean().backward()
                optimizer.step()
            world.barrier()
        own = vector(model)
        with track.average():
            assert_equal_on_ranks(world, model)
        assert torch.equal(vector(model), own)
        assert len(set(world.allgather_bytes(own.numpy().tobytes()))) == 2
    model.zero_grad()
    model(torch.randn(4, 12) + world.rank).sum().backward()  # DDP is whole again
    optimizer.step()
    assert_equal_on_ranks(world, model)


def test_a_model_is_trained_twice_and_saved_whole(world, folder):
    model = DistributedDataParallel(Net())
    for number, methods in enumerate([{"exchange": Auto()}, alone(Average(every=2))]):
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        with hpctrain.track(model, optimizer, out=folder / str(number), **methods) as track:
            for _ in track.steps(3):
                optimizer.zero_grad()
                model(torch.randn(4, 12) + world.rank).square().mean().backward()
                optimizer.step()
        assert_equal_on_ranks(world, model)
        assert step_lines(world, folder / str(number))[-1]["bytes_sent_intra"] > 0
    storages = {p.untyped_storage().data_ptr() for p in model.parameters()}
    assert len(storages) == 6, "libraries save only one of the tensors that share a storage"
    torch.save(copy.deepcopy(model), io.BytesIO())


@pytest.mark.parametrize("training", ["first", "second"])
def test_the_torch_reducer_runs_beside_the_scripts_process_group(world, training):
    scripts_own = dist.new_group([0])  # the ranks now have different numbers of groups
    pair = world.split_by([0, 0, 1, 1])
    ranks = [world.rank // 2 * 2, world.rank // 2 * 2 + 1]
    groups = ScriptProcessGroups(dist.group.WORLD)
    groups.create(list_nccl_groups(INT4, world, pair, ranks))
    reducer = NcclReducer(
        pair, names=["one"], backend="gloo", torch_ranks=ranks, script_groups=groups
    )
    bucket = torch.full((4,), float(world.rank))
    reducer.start_bucket_reduce(0, bucket)
    reducer.wait_for_all_buckets()
    levels = reducer.make_two_level_collectives([(0,), (1,)])
    wait = levels.start_all_to_all(torch.full((2, 1), float(world.rank)), [1, 1], [1, 1])
    assert wait().flatten().tolist() == ranks
    reducer.close()
    groups.destroy()
    dist.destroy_process_group(scripts_own)
    assert bucket.tolist() == [sum(ranks)] * 4
    dist.all_reduce(bucket)
    assert bucket.tolist() == [12.0] * 4


def two_nodes(world):
    comm = world.duplicate()
    comm.topology = Topology.from_node_labels([0, 0, 1, 1])
    return comm


@pytest.mark.parametrize(("methods", "new_groups"), [({}, [2]), ({"exchange": NoExchange()}, [])])
def test_4_bit_rounds_on_gpus_borrow_the_groups_of_ddp(world, folder, methods, new_groups):
    """With a node as a replica, only the group between the nodes is new."""
    script = Script(methods={"sync": OrthoLoCo(every=2), **methods}, epochs=1, batch=24, sgd=True)
    expected = vector(script.run(two_nodes(world), folder / "cpu"))
    with one_gpu_with_ddp(), watch_rounds() as created:
        found = vector(replace(script, device=GPU).run(two_nodes(world), folder / "gpu")).cpu()
    assert [comm.topology.n_nodes for comm in created] == new_groups
    assert (found - expected).norm() < 0.3 * (expected - vector(Net())).norm()  # bfloat16, 4 bits


def test_all_ranks_give_up_a_borrowed_group_that_one_has_destroyed(world):
    group = dist.new_group()
    with one_gpu_with_ddp():
        pool = CollectivesPool(world, GPU, replica_group=group)
        links = pool.connect(world)
        if world.rank == 0:
            dist.destroy_process_group(group)
        total = torch.ones(1, device=GPU)
        links.allreduce(total)
        assert (total.item(), links._group) == (world.size, None)
        pool.close()
    if world.rank > 0:
        dist.destroy_process_group(group)


def test_top_k_on_gpus_sums_within_each_node_as_on_cpus(world, folder):
    exchange = Topk(density=0.1, dense_below=100, algorithm="owner")
    script = Script(methods={"exchange": exchange}, epochs=1, sgd=True)
    expected = script.run(two_nodes(world), folder / "cpu")
    with one_gpu_with_ddp():
        found = vector(replace(script, device=GPU).run(two_nodes(world), folder / "gpu")).cpu()
    assert step_lines(world, folder / "gpu")[-1]["density"] < 0.2
    torch.testing.assert_close(found, vector(expected))


def test_user_objects_named_like_the_method_arguments_of_track_are_still_saved(world, folder):
    names = ("exchange", "sync", "groups", "batch", "lr_scaling", "diversity")
    for expected in (0, 1):
        model, held = DistributedDataParallel(Net()), {name: {"count": 0} for name in names}
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with hpctrain.track(model, optimizer, out=folder, comm=world.duplicate(), **held) as track:
            assert all(entry == {"count": expected} for entry in held.values())
            for _ in track.steps(1):
                for entry in held.values():
                    entry["count"] += 1


def hooked_ddp():
    model = DistributedDataParallel(Net())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return model


def sharded():
    from torch.distributed.fsdp import fully_shard

    return fully_shard(Net())


@pytest.mark.parametrize(
    ("build", "methods", "message"),
    [
        (Net, {"exchange": INT4}, "Give track the wrapper"),
        (sharded, {"exchange": INT4, "sync": [SPARSE]}, "not both"),
        (hooked_ddp, {"exchange": INT4}, "has one already"),
        (
            lambda: DistributedDataParallel(nn.Embedding(4, 4, sparse=True)),
            alone(SPARSE),
            "sparse=",
        ),
        (None, {"exchange": Delayed()}, "hpctrain.attach"),
        (None, {"exchange": Topk(gives="update")}, 'gives = "gradient"'),
        (None, {"exchange": PAIRS}, "would drift apart"),
        (None, {"exchange": Dense}, "got the class Dense"),
        (None, {"exchange": "int4"}, r'Dense\(wire_dtype="int4"\)'),
        (None, {"sync": [INT4]}, r"Average\(every=8\)"),
        (None, {"sync": Average(momentum="mix")}, "does not take momentum"),
        (None, {"sync": Average(), "groups": "size:2"}, "has no effect"),
    ],
)
def test_incompatible_models_and_methods_are_refused(world, folder, build, methods, message):
    model = build() if build else DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # If the call were accepted, an open handle would make all later tests fail as well.
    with (
        pytest.raises(UsageError, match=message),
        hpctrain.track(model, optimizer, out=folder, **methods),
    ):
        pass


def test_rules_on_a_model_that_is_sharded_over_all_ranks_get_a_warning(world, folder, capfd):
    model = sharded()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with hpctrain.track(model, optimizer, out=folder, sync=[SPARSE], comm=world.duplicate()):
        warned = "give fully_shard the mesh of one node" in capfd.readouterr().err
    assert warned == (world.rank == 0)


@pytest.mark.parametrize(
    ("methods", "scales", "message"),
    [
        (alone(Leader(every=2)), False, r"record\(loss=loss\)"),
        (alone(Average()), True, "scaler=scaler"),
        ({"exchange": INT4}, True, "scaler=scaler"),
    ],
)
def test_a_missing_loss_or_scaler_is_named(world, folder, methods, scales, message):
    model, scaler = DistributedDataParallel(Net()), torch.amp.GradScaler("cpu", 2.0, enabled=scales)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def train():
        with hpctrain.track(model, optimizer, out=folder, **methods) as track:
            for _ in track.steps(2):
                scaler.scale(model(torch.ones(4, 12)).sum()).backward()
                scaler.step(optimizer)

    with pytest.raises(UsageError, match=message):
        train()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch warns while it imports the class
def test_rules_refuse_an_optimizer_that_is_sharded_over_all_ranks(world, folder):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(Net())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    with pytest.raises(UsageError, match="would overwrite each other"):
        hpctrain.track(model, optimizer, out=folder, **alone(SPARSE))


def test_sync_rules_on_one_node_warn_that_they_have_no_effect(world, folder, capfd):
    Script({"sync": [SPARSE]}, epochs=1).run(world, folder)
    assert ("exchange=NoExchange()" in capfd.readouterr().err) == (world.rank == 0)


def test_replicas_keep_the_timeout_and_a_refused_track_can_be_repeated(world, folder, capfd):
    model, critic = DistributedDataParallel(Net()), DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(HpctrainError):
        hpctrain.track(model, optimizer, out=__file__, **alone(SPARSE))
    n_groups = len(dist.distributed_c10d._world.pg_map)
    with hpctrain.track(model, optimizer, out=folder, critic=critic, **alone(SPARSE)):
        assert model.process_group.size() == 1
        assert torch_compat.process_group_timeouts(model.process_group) == {timedelta(seconds=60)}
    assert len(dist.distributed_c10d._world.pg_map) == n_groups
    assert ("gradients of critic" in capfd.readouterr().err) == (world.rank == 0)


def test_a_static_graph_may_begin_with_several_buckets(world, folder):
    results = []
    for methods in ({}, {"exchange": Dense(dense_backend="mpi")}):
        model = DistributedDataParallel(Net(), find_unused_parameters=True, **SMALL_BUCKETS)
        with pytest.warns(UserWarning, match="find_unused_parameters"):
            model._set_static_graph()
        assert torch_compat.is_before_first_static_pass(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with hpctrain.track(model, optimizer, out=folder / str(len(methods)), **methods) as track:
            for _ in track.steps(3):
                optimizer.zero_grad()
                model(torch.full((4, 12), 1.0 + world.rank)).square().mean().backward()
                optimizer.step()
        assert not torch_compat.is_before_first_static_pass(model)
        results.append(vector(model))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("methods", [{}, {"exchange": TOPK}], ids=["ddp", "topk"])
def test_gradient_accumulation_gives_the_same_weights_with_a_static_graph(world, folder, methods):
    methods = methods | {"batch": Fixed(batch_global=48)}
    options = {"static_graph": True, "gradient_as_bucket_view": True}
    static = Script(methods, options, epochs=1, sgd=True).run(world, folder / "static")
    plain = Script(methods, epochs=1, sgd=True).run(world, folder / "plain")
    torch.testing.assert_close(vector(static), vector(plain))


def test_each_grad_scaler_update_counts_as_one_step(world, folder):
    """The model is called between two optimizers, and the second overflows on one replica."""
    net = Net()
    model, scaler = DistributedDataParallel(net), torch.amp.GradScaler("cpu", 4.0)
    optimizers = [torch.optim.SGD(part.parameters(), lr=0.1) for part in (net.body, net.head)]
    with hpctrain.track(
        model, optimizers, out=folder, scaler=scaler, **alone(Average(every=2))
    ) as track:
        for step in track.steps(4):
            assert track.model.synchronizer.step == step
            for number, optimizer in enumerate(optimizers):
                model.zero_grad()
                factor = torch.inf if step == number == world.rank == 1 else 1.0
                scaler.scale(model(torch.ones(4, 12)).mean() * factor).backward()
                scaler.step(optimizer)
            scaler.update()


@pytest.mark.parametrize("loads_at", [0, 5])
def test_loaded_weights_stay_although_a_replica_skips_the_next_step(world, folder, loads_at):
    net = Net(norm=True)
    model = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", 64.0)
    x, y = dataset()[world.rank :: 8]
    loaded = 1 - vector(net)
    methods = {"exchange": PAIRS, "sync": [SPARSE], "scaler": scaler, "comm": world.duplicate()}
    with hpctrain.track(model, optimizer, out=folder / "run", **methods) as track:
        for step in track.steps(13):
            if step == loads_at:
                nn.utils.vector_to_parameters(loaded.clone(), net.parameters())
            gain = torch.inf if (step, world.rank) == (loads_at, 3) else float(step < loads_at)
            optimizer.zero_grad()
            scaler.scale(gain * (model(x) - y).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            net.body[1].running_mean.fill_(world.rank)
    assert torch.equal(vector(net), loaded)
    assert net.body[1].running_mean.eq(1.5).all()


def test_join_broadcasts_weights_that_rank_zero_loaded_after_the_loop(world, folder):
    net, best = Net(norm=True), Net(norm=True).state_dict()
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), lr=0.1)
    with hpctrain.track(model, optimizer, out=folder, **alone(Average())) as track:
        for _ in track.steps(2):
            model(dataset(8).tensors[0] + world.rank).mean().backward()
            optimizer.step()
        if world.rank == 0:
            net.load_state_dict(best)
    torch.testing.assert_close(net.state_dict(), best, atol=0, rtol=0)


@pytest.mark.parametrize("exchange", [None, NoExchange()], ids=["node", "rank"])
def test_sync_rules_without_compression_need_no_ddp_hook_or_gradient_buffer(
    world, folder, exchange
):
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    methods = {"exchange": exchange, "sync": Average(every=2), "diversity": True}
    with hpctrain.track(model, optimizer, out=folder, **methods) as track:
        for _ in track.steps(3):
            optimizer.zero_grad()
            model(torch.full((1, 1), float(world.rank))).sum().backward()
            assert model.module.weight.grad.item() == (world.rank if exchange else 1.5)
            optimizer.step()
    assert not torch_compat.ddp_comm_hooks(model)
    assert "grads_P" not in vars(track.model.flat)


def test_sync_rules_without_compression_keep_their_allreduce_on_resume(world, folder, monkeypatch):
    script = Script({"sync": Average(every=5, outer=Nesterov())}, SMALL_BUCKETS, epochs=4)
    by_ddp = script.assert_resumes_exactly(world, folder)
    with monkeypatch.context() as patch:
        patch.setattr(setup, "_needs_comm_hook", lambda *_: True)  # as in 0.3.0
        by_hook = script.run(world, folder / "hook")
        assert script.run(world, folder / "released", stop_at=7) is None
    assert torch.equal(vector(script.run(world, folder / "released")), vector(by_hook))
    torch.testing.assert_close(vector(by_ddp), vector(by_hook), atol=1e-4, rtol=0)


def test_buckets_overlap_although_the_input_layer_was_registered_last(world, folder):
    class Reversed(nn.Sequential):
        def forward(self, x):
            return self[0](self[1](self[2](x)))

    net = Reversed(*(nn.Linear(22, 22, bias=False) for _ in range(3)))
    model = DistributedDataParallel(net, bucket_cap_mb=0.001)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    started = []
    with hpctrain.track(model, optimizer, out=folder, exchange=INT4) as track:
        hooks = track.model._reducer.exchange._bucket_hooks
        net[2].weight.register_hook(lambda _: started.append(hooks.n_started * hooks.armed))
        for _ in track.steps(3):
            optimizer.zero_grad()
            model(torch.randn(4, 22) + world.rank).square().mean().backward()
            optimizer.step()
    assert started[-1] == 2
    assert_equal_on_ranks(world, model)


@pytest.mark.parametrize("exchange", [Dense(), TOPK], ids=["dense", "topk"])
def test_a_nan_reaches_all_ranks_and_the_script_can_skip_its_update(world, folder, exchange):
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    applied = []
    with hpctrain.track(model, optimizer, out=folder, exchange=exchange) as track:
        for step in track.steps(3):
            inputs = torch.full((2, 12), torch.nan if step == world.rank == 1 else 1.0)
            model(inputs).square().mean().backward()
            if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
                optimizer.step()
                applied.append(step)
            optimizer.zero_grad()
    assert applied == [0, 2]
    assert vector(model).isfinite().all()
