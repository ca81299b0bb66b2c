"""Models sharded by torch's `fully_shard` within pairs of ranks, and attached across the pairs."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from hpctrain import attach, reconcile, track
from hpctrain.errors import UsageError
from hpctrain.exchange import Dense, Topk
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.params.module_state import get_module_state
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.checkpoint.restore import load_model_from_checkpoint
from hpctrain.sync import Average, DiLoCo, Leader, OrthoLoCo, Qsparse, SparseLoCo
from hpctrain.transport.nccl_reducer import init_torch_distributed
from tests.contract.rules import Lossless
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_ddp import one_gpu_with_ddp
from tests.support.fake_gpu_nccl import watch_rounds

pytestmark = [
    pytest.mark.ranks(4),
    pytest.mark.skipif(torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on"),
]
SAMPLES = 12


@pytest.fixture(scope="module")
def mesh():
    """Return a mesh in which ranks 0 and 1 shard one replica, and ranks 2 and 3 another."""
    from torch.distributed.device_mesh import init_device_mesh

    from hpctrain.transport import mpi

    store = init_torch_distributed("gloo", mpi.start(), 60.0)
    yield init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "ranks"))["ranks"]
    dist.destroy_process_group()
    del store


def build(mesh=None, dtype=torch.float64, **policy):
    """Build layers of 7, 1 and 3 rows, so that shards are uneven and one of them is empty."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1), nn.Linear(1, 3)).to(dtype)
    if mesh is not None:
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        for layer in model:
            fully_shard(layer, mesh=mesh)
        fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(**policy))
    return model


def batch(step, rows, dtype=torch.float64):
    random = torch.Generator().manual_seed(step)
    inputs = torch.randn(SAMPLES, 5, generator=random, dtype=torch.float64).to(dtype)[rows]
    return inputs, inputs.sin()[:, :3]


def square(model, step, rows):
    inputs, targets = batch(step, rows)
    return (model(inputs) - targets).square().mean()


def clipped(model, optimizer, sync, rows):
    for step in range(5):
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        square(model, step, rows).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()


def two_passes(model, optimizer, sync, rows):
    for step in range(4):
        square(model, step, rows).backward()
        square(model, step + 10, rows).backward()
        optimizer.step()
        optimizer.zero_grad()


def accumulated(model, optimizer, sync, rows):
    for step in range(4):
        if sync is None:
            square(model, step, rows).backward()
        else:
            with sync.accumulate():
                square(model, step, rows).backward()
        square(model, step + 10, rows).backward()
        optimizer.step()
        optimizer.zero_grad()


def weighted(model, optimizer, sync, rows):
    """Ranks 0 to 3 take 1, 2, 6 and 3 samples."""
    cuts = [0, 1, 3, 9, 12]
    for step in range(4):
        if sync is None:
            square(model, step, rows).backward()
        else:
            local = slice(cuts[sync.rank], cuts[sync.rank + 1])
            sync.backward(square(model, step, local), samples=local.stop - local.start)
        optimizer.step()
        optimizer.zero_grad()


def contrastive(model, optimizer, sync, indices):
    """Each rank takes the loss of all ranks' rows."""
    for step in range(4):
        rows = model(batch(step, indices)[0])
        rows = sync.gather(rows) if sync else rows
        rows = rows.div_(2)
        (rows @ rows.T).logsumexp(1).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def summed(model, optimizer, sync, rows):
    """Use a loss that is a sum over the batch."""
    for step in range(4):
        (square(model, step, rows) * (rows.stop - rows.start)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


def in_place(model, optimizer, sync, rows):
    """Use a summed loss, in a loop that divides the model's output by a temperature in place."""

    def tempered(inputs):
        return model(inputs).div_(2)

    tempered.parameters = model.parameters
    summed(tempered, optimizer, sync, rows)


def test_ranks_that_shard_a_model_draw_different_noise(comm, mesh):
    model = build(mesh)
    with attach(model, torch.optim.SGD(model.parameters(), lr=0.1)):
        drawn = comm.allgather_bytes(str(torch.rand(3)).encode())
        orders = comm.allgather_bytes(str(torch.randperm(20)).encode())
    assert (len(set(drawn)), len(set(orders))) == (4, 1)


@pytest.mark.parametrize(
    "loop", [clipped, two_passes, accumulated, weighted, in_place, contrastive, summed]
)
def test_sharded_training_reaches_the_weights_of_a_single_process(loop, comm, mesh):
    alone = build()
    loop(alone, torch.optim.AdamW(alone.parameters(), lr=0.05), None, slice(0, SAMPLES))
    model = build(mesh)
    if comm.rank >= 2:
        with torch.no_grad():  # rank 0's pair is taken over
            for parameter in model.parameters():
                parameter.mul_(2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    with attach(model, optimizer, loss="sum" if loop in (summed, in_place) else "mean") as sync:
        loop(model, optimizer, sync, slice(3 * comm.rank, 3 * comm.rank + 3))
        for rows, theirs in zip(model.parameters(), alone.parameters(), strict=True):
            torch.testing.assert_close(rows.full_tensor(), theirs, rtol=1e-12, atol=1e-14)


def test_gradients_match_a_single_process_when_fsdp_casts_the_outputs(comm, mesh):
    """If torch casts the model's outputs, its end-of-backward callback is queued after ours."""
    alone, model = (
        build(dtype=torch.float32),
        build(mesh, torch.float32, output_dtype=torch.float64),
    )
    with attach(model, torch.optim.SGD(model.parameters(), lr=0.1)):
        for step in range(3):
            for reference, rows in (
                (alone, slice(0, 12)),
                (model, slice(3 * comm.rank, 3 * comm.rank + 3)),
            ):
                inputs, targets = batch(step, rows, torch.float32)
                reference.zero_grad()
                (reference(inputs).double() - targets).square().mean().backward()
            for rows, theirs in zip(model.parameters(), alone.parameters(), strict=True):
                torch.testing.assert_close(rows.grad.full_tensor(), theirs.grad)


def test_topk_keeps_sharded_replicas_identical_and_lowers_the_loss(comm, mesh):
    model = build(mesh, torch.float32)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exchange = Topk(gives="gradient", density=0.2, dense_below=4)
    losses = []
    with attach(model, optimizer, exchange) as sync:
        for step in range(30):
            optimizer.zero_grad()
            inputs, targets = batch(
                step % 3, slice(3 * comm.rank, 3 * comm.rank + 3), torch.float32
            )
            loss = (model(inputs) - targets).square().mean()
            loss.backward()
            optimizer.step()
            losses.append(sync.mean(float(loss.detach())))
        full = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()])
        assert len(set(comm.allgather_bytes(full.numpy().tobytes()))) == 1
    assert losses[-1] < 0.7 * losses[0]


def test_sharded_replicas_that_average_at_every_step_match_one_process(comm, mesh):
    """The mean of SGD's updates is the update by the mean gradient."""
    alone, model = build(), build(mesh)
    two_passes(alone, torch.optim.SGD(alone.parameters(), lr=0.1), None, slice(0, SAMPLES))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reconcile(model, optimizer, Average(every=1)):
        two_passes(model, optimizer, None, slice(3 * comm.rank, 3 * comm.rank + 3))
    for rows, theirs in zip(model.parameters(), alone.parameters(), strict=True):
        torch.testing.assert_close(rows.full_tensor(), theirs, rtol=1e-12, atol=1e-14)


def test_sharded_replicas_are_weighted_by_the_gradient_norm_before_clipping(comm, mesh):
    def one_step(model, rows):
        square(model, 0, rows).backward()
        return nn.utils.clip_grad_norm_(model.parameters(), 0.01)

    pairs = [build(), build()]
    weights = [
        1 / one_step(reference, slice(6 * n, 6 * n + 6)) for n, reference in enumerate(pairs)
    ]
    model = build(mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with reconcile(model, optimizer, Average(every=1, weights="inverse_gradient_norm")):
        one_step(model, slice(3 * comm.rank, 3 * comm.rank + 3))
        optimizer.step()
    for rows, *theirs in zip(
        *(reference.parameters() for reference in (model, *pairs)), strict=True
    ):
        expected = sum(w * (p - p.grad) for w, p in zip(weights, theirs, strict=True)) / sum(
            weights
        )
        torch.testing.assert_close(rows.full_tensor(), expected, rtol=1e-10, atol=1e-12)


def test_rules_take_sharded_layers_of_different_dtypes(mesh):
    model = nn.ModuleList([build(mesh), build(mesh, torch.float32)])
    shards = FsdpShards(model).tensors_in_vector_order()
    assert {shard.dtype for shard in shards} == {torch.float32, torch.float64}


def test_shards_are_accessed_only_at_sync_steps(comm, mesh, monkeypatch):
    """Once to read them and once to write them; the other steps touch nothing."""
    copies = []
    access = FsdpShards.tensors_in_vector_order
    monkeypatch.setattr(
        FsdpShards, access.__name__, lambda shards: copies.append(1) or access(shards)
    )
    model, counts = build(mesh), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sync = reconcile(model, optimizer, Average(every=3))
    for step in range(6):
        copies.clear()
        square(model, step, slice(3 * comm.rank, 3 * comm.rank + 3)).backward()
        optimizer.step()
        counts.append(len(copies))
    sync.join()
    assert counts == [0, 0, 2, 0, 0, 2]


@pytest.mark.ci_cases("sparseloco")
@pytest.mark.parametrize(
    "rule",
    [
        SparseLoCo(every=2, density=1.0, value="float32"),
        DiLoCo(every=2, adapt="diversity"),
        Leader(every=2, window=1, pull=0.5),
    ],
    ids=lambda rule: rule.kind,
)
def test_track_synchronizes_sharded_replicas_as_whole_ones(comm, mesh, rule, tmp_path_factory):
    """Norms and losses count over all shards. The sharded run is stopped and resumed."""
    folder = comm.broadcast_json(str(tmp_path_factory.mktemp("rules")))

    def train(model, rows, connect, stop_at=None):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with connect(model, optimizer) as handle:
            for step in handle.steps(20):
                inputs, targets = batch(step, rows, torch.float32)
                optimizer.zero_grad()
                loss = (model(inputs) - targets).square().mean()
                loss.backward()
                handle.record(loss=loss)
                optimizer.step()
                if step == stop_at:
                    handle._context.resume_manager._run_manager.stop._stop_file_seen = True
        return list(model.parameters())

    def whole(model, optimizer):
        handle = reconcile(model, optimizer, rule, comm=comm.split_by([0, 1, 0, 1]))
        handle.track(out=f"{folder}/{comm.rank % 2}")
        return handle

    def sharded(model, optimizer):
        return track(model, optimizer, sync=rule, out=f"{folder}/shards", comm=comm.duplicate())

    first = comm.rank // 2 * 6
    expected = train(build(None, torch.float32), slice(first, first + 6), whole)
    rows = slice(3 * comm.rank, 3 * comm.rank + 3)
    with pytest.raises(SystemExit):
        train(build(mesh, torch.float32), rows, sharded, stop_at=0)
    actual = [p.full_tensor() for p in train(build(mesh, torch.float32), rows, sharded)]
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)


def test_all_shards_of_a_replica_adopt_the_leaders_weights_in_a_round(comm, mesh):
    model = build(mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sync = reconcile(model, optimizer, Leader(every=4, pull=1.0))
    actual = []
    for step in range(8):
        optimizer.zero_grad()
        loss = square(model, step, slice(3 * comm.rank, 3 * comm.rank + 3))
        loss.backward()
        sync.observe(loss.detach(), samples=3)
        optimizer.step()
        full = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()])
        actual.append(len(set(comm.allgather_bytes(full.numpy().tobytes()))))
    assert actual == [2, 2, 2, 1, 2, 2, 2, 1]
    sync.join()


def test_unsupported_settings_are_refused(comm, mesh):
    model = build(mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with attach(model, optimizer) as sync:
        with pytest.raises(UsageError, match="the loss of any sample"):
            sync.backward(None, samples=0)
        with pytest.raises(UsageError, match="or none"):
            attach(build(), comm=comm)


def fine_tuned(rows, regroups, mesh=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3)).double()
    model[0].requires_grad_(False)
    if mesh is not None:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=mesh)
    module = model[2] if regroups else model
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)
    sync = None if mesh is None else attach(model, optimizer)
    for step in range(6):
        if step == 3:
            model[0].requires_grad_(True)
            if regroups:
                optimizer.add_param_group({"params": model[0].parameters()})
        x = torch.randn(12, 5, generator=torch.Generator().manual_seed(step)).double()[rows]
        optimizer.zero_grad()
        (model(x) - x.sin()[:, :3]).square().mean().backward()
        optimizer.step()
    if sync is not None:
        sync.join()
    return [p.detach() for p in model.parameters()]


@pytest.mark.parametrize("regroups", [False, True])
def test_a_layer_that_is_unfrozen_later_is_trained(comm, mesh, regroups):
    alone = fine_tuned(slice(0, 12), regroups)
    rows = fine_tuned(slice(3 * comm.rank, 3 * comm.rank + 3), regroups, mesh)
    for reference, other in zip(rows, alone, strict=True):
        torch.testing.assert_close(reference.full_tensor(), other, rtol=1e-12, atol=1e-14)


EXCHANGES = {
    "dense": None,
    "int4": Dense(wire_dtype="int4"),
    "topk": Topk(gives="gradient", density=0.2, hierarchy=False),
}


def make_handle(kind, model, optimizer, comm, out):
    if kind == "track":
        return track(model, optimizer, comm=comm, out=out, every=1000)
    if kind == "average":
        handle = reconcile(model, optimizer, Average(every=3), comm=comm)
    elif kind == "ortholoco":
        handle = reconcile(model, optimizer, OrthoLoCo(every=3), comm=comm)
    else:
        handle = attach(model, optimizer, EXCHANGES[kind], comm)
    handle.track(out=out, every=1000)
    return handle


def tracked(kind, mesh, comm, out, stop_at=None):
    model = build(mesh, torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    with make_handle(kind, model, optimizer, comm.duplicate(), out) as sync:
        for step in sync.steps(60 if kind == "average" else 12):
            inputs, targets = batch(step, slice(3 * comm.rank, 3 * comm.rank + 3), torch.float32)
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            if step == stop_at:
                sync._context.resume_manager._run_manager.stop._stop_file_seen = True
    return torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()])


@pytest.mark.ci_cases("topk")
@pytest.mark.parametrize("kind", ["track", "topk", "average"])
def test_a_sharded_model_resumes_bitwise(comm, mesh, kind, tmp_path_factory):
    """Each rank saves its part; with `track` the script's own mesh is all there is."""
    folder = str(tmp_path_factory.mktemp(kind)) if comm.rank == 0 else None
    folder = comm.broadcast_json(folder)
    full = tracked(kind, mesh, comm, f"{folder}/whole")
    with pytest.raises(SystemExit):
        tracked(kind, mesh, comm, f"{folder}/parts", stop_at=5)
    assert torch.equal(tracked(kind, mesh, comm, f"{folder}/parts"), full)
    state = load_model_from_checkpoint(
        find_latest_checkpoint(Path(folder, "parts", "checkpoints")).path
    )
    actual = torch.cat([placed.tensor.flatten() for placed in state.tensors.values()])
    if kind != "track" or comm.rank < 2:  # the pairs know nothing of each other
        torch.testing.assert_close(actual, full, rtol=1e-6, atol=0)


def with_root_parameters(mesh):
    """The last layer belongs to the root, which stays gathered after an evaluation."""
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3)).double()
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    return model, torch.optim.AdamW(model.parameters(), lr=0.05)


@torch.no_grad()
def evaluate(model):
    return float(square(model, 99, slice(0, SAMPLES)))


def evaluating(kind, when, mesh, comm, out, steps):
    """Resume from `out` and train up to `steps`; return the steps taken and the final loss."""
    (model, optimizer), steps_run = with_root_parameters(mesh), []
    if when == "before the entry point":
        evaluate(model)
    with make_handle(kind, model, optimizer, comm.duplicate(), out) as sync:
        if when == "before the loop":
            evaluate(model)
        for step in sync.steps(steps):
            optimizer.zero_grad()
            square(model, step, slice(3 * comm.rank, 3 * comm.rank + 3)).backward()
            optimizer.step()
            steps_run.append(step)
            if when == "after each step":
                evaluate(model)
    return steps_run, evaluate(model)


@pytest.mark.ci_cases(
    "track-before the entry point", "dense-before the loop", "average-after each step"
)
@pytest.mark.parametrize("when", ["before the entry point", "before the loop", "after each step"])
@pytest.mark.parametrize("kind", ["track", "dense", "average"])
def test_an_evaluation_changes_no_checkpoint(comm, mesh, kind, when, tmp_path_factory):
    folder = comm.broadcast_json(str(tmp_path_factory.mktemp(kind)) if comm.rank == 0 else None)
    _, expected = evaluating(kind, "never", mesh, comm, f"{folder}/whole", 5)
    evaluating(kind, when, mesh, comm, f"{folder}/parts", 3)
    assert evaluating(kind, when, mesh, comm, f"{folder}/parts", 5) == ([3, 4], expected)


def test_an_evaluation_sees_the_average_of_replicas_only_inside_its_block(comm, mesh):
    model, optimizer = with_root_parameters(mesh)
    with reconcile(model, optimizer, Average(every=100)) as sync:
        square(model, 0, slice(3 * comm.rank, 3 * comm.rank + 3)).backward()
        optimizer.step()
        local = evaluate(model)
        with sync.average():
            averaged = evaluate(model)
        after = evaluate(model)
    assert len(set(comm.allgather_json(averaged))) == 1
    assert (after, evaluate(model)) == (local, averaged)
    assert local != averaged


def on_device(device, kind, mesh, comm, out, steps):
    """Resume from the run directory; return the steps taken and the final parameters."""
    from torch.distributed.fsdp import fully_shard

    from tests.support.fake_gpu_dtensor import Linear

    torch.manual_seed(0)
    linear = Linear if device == "cuda" else nn.Linear
    with torch._C.DisableTorchFunction():
        model = nn.Sequential(linear(5, 7), nn.Tanh(), linear(7, 3))
        fully_shard(model[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    optimizer, steps_run = torch.optim.AdamW(model.parameters(), lr=0.05), []
    with make_handle(kind, model, optimizer, comm.duplicate(), out) as sync:
        for step in sync.steps(steps):
            rows = slice(3 * comm.rank, 3 * comm.rank + 3)
            inputs, targets = (part.to(device) for part in batch(step, rows, torch.float32))
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            steps_run.append(step)
    full = torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()])
    assert full.device.type == device
    return steps_run, full.cpu()


@pytest.mark.ci_cases("int4", "average")
@pytest.mark.filterwarnings("ignore:FSDP2.* returned a view")  # as all simulated results are
@pytest.mark.parametrize("kind", ["track", "dense", "int4", "topk", "average"])
def test_a_sharded_model_on_a_gpu_resumes_and_matches_the_cpu(
    comm, mesh, kind, tmp_path_factory, monkeypatch
):
    from tests.support.fake_gpu_dtensor import with_dtensors

    folder = comm.broadcast_json(str(tmp_path_factory.mktemp(kind)) if comm.rank == 0 else None)
    _, expected = on_device("cpu", kind, mesh, comm, f"{folder}/cpu", 9)
    with one_gpu(monkeypatch) as gpu:
        with_dtensors(gpu, monkeypatch)
        on_device("cuda", kind, mesh, comm, f"{folder}/gpu", 6)
        steps_run, actual = on_device("cuda", kind, mesh, comm, f"{folder}/gpu", 9)
    assert steps_run == [6, 7, 8]
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.filterwarnings("ignore:FSDP2.* returned a view")
def test_matrices_on_a_gpu_travel_over_the_group_of_fsdp(comm, mesh, tmp_path_factory, monkeypatch):
    from tests.support.fake_gpu_dtensor import with_dtensors

    folder = comm.broadcast_json(str(tmp_path_factory.mktemp("matrices")))
    with one_gpu_with_ddp() as gpu:
        with_dtensors(gpu, monkeypatch)
        with watch_rounds() as created:
            _, actual = on_device("cuda", "ortholoco", mesh, comm, f"{folder}/nccl", 3)
        monkeypatch.setenv("HPCTRAIN_SYNC_BACKEND", "mpi")
        _, expected = on_device("cuda", "ortholoco", mesh, comm, f"{folder}/mpi", 3)
    assert len(created) == 1, "between the replicas"
    torch.testing.assert_close(actual, expected)


def test_tensor_parallelism_below_fully_shard_is_refused(mesh):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    both = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    layer = parallelize_module(nn.Linear(4, 8), both["tensor"], ColwiseParallel())
    fully_shard(layer, mesh=both["data"])
    with pytest.raises(UsageError, match="cut along several dimensions"):
        get_module_state(layer)


def test_sync_rules_keep_sharded_weights_after_an_assignment_or_a_resize(
    comm, mesh, tmp_path_factory
):
    folder = comm.broadcast_json(str(tmp_path_factory.mktemp("resized")))

    def gathered(model):
        return torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()])

    def job(ranks, steps, gain, sets_at=None):
        """Return the weights at the end, and as they were when the job had set them."""
        model = build(mesh, torch.float32)
        model.register_buffer("count", torch.tensor(0))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        assigned = None
        with reconcile(model, optimizer, Qsparse(every=2), comm=ranks.duplicate()) as sync:
            sync.track(out=folder)
            for step in sync.steps(steps):
                if step == sets_at:
                    model.load_state_dict({k: 1 - v for k, v in model.state_dict().items()})
                    assigned = gathered(model)
                optimizer.zero_grad()
                (gain * model(batch(step, slice(3), torch.float32)[0]).square().mean()).backward()
                optimizer.step()
                model.count.fill_(comm.rank)
        assert model.count == 0
        return gathered(model), assigned

    pair = comm.split_by([0, 0, 1, 1])
    assert torch.equal(*job(comm, 4, 0.0, sets_at=0))
    trained = job(pair, 8, 1.0)[0].tolist() if comm.rank < 2 else None
    trained = comm.broadcast_json(trained)
    assert job(comm, 12, 0.0)[0].tolist() == trained
    assert torch.equal(*job(comm, 18, 0.0, sets_at=13))


@pytest.mark.parametrize(("rule", "atol"), [("fixed", 2e-3), ("scheduled", 4e-3)])
def test_an_orthogonal_step_joins_the_rows_of_all_shards(comm, mesh, monkeypatch, rule, atol):
    """The rows travel in bfloat16, and the scheduled rule takes longer steps."""
    monkeypatch.setattr("hpctrain.sync.average.choose_int4_codec", lambda *_, **__: Lossless())

    def train(model, rows, **arguments):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = reconcile(model, optimizer, OrthoLoCo(every=2, rule=rule), **arguments)
        for step in range(4):
            inputs, targets = batch(step, rows, torch.float32)
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
        sync.join()
        return list(model.parameters())

    first, pairs = comm.rank // 2 * 6, comm.split_by([0, 1, 0, 1])
    expected = train(build(None, torch.float32), slice(first, first + 6), comm=pairs)
    sharded = train(build(mesh, torch.float32), slice(3 * comm.rank, 3 * comm.rank + 3))
    torch.testing.assert_close([p.full_tensor() for p in sharded], expected, rtol=0, atol=atol)


def test_stacked_experts_are_orthogonalized_by_the_shard_that_holds_them(comm, mesh, monkeypatch):
    from torch.distributed.fsdp import fully_shard

    monkeypatch.setattr("hpctrain.sync.average.choose_int4_codec", lambda *_, **__: Lossless())

    class Experts(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(3, 4, 6))  # uneven shards

        def forward(self, direction):
            return (self.weight * direction).sum()

    def train(model, **arguments):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = reconcile(model, optimizer, OrthoLoCo(), **arguments)
        generator = torch.Generator().manual_seed(comm.rank // 2)
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.randn(3, 4, 6, generator=generator)).backward()
            optimizer.step()
        sync.join()
        return model.weight

    expected = train(Experts(), comm=comm.split_by([0, 1, 0, 1]))
    sharded = Experts()
    fully_shard(sharded, mesh=mesh)
    error = train(sharded).full_tensor() - expected
    assert error.norm() < 0.02 * expected.norm()  # a split expert travels in bfloat16
