"""The methods of `track` in a DDP script on the simulated GPU, and with bfloat16 parameters."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.batch import NormTest
from hpctrain.custom_loop.model import loop_exchange
from hpctrain.exchange import (
    Auto,
    Dense,
    NoExchange,
    PowerSgd,
    Quantize,
    Topk,
    bucket_pipeline,
    residual_clipping,
)
from hpctrain.sync import DiLoCo, Leader, SparseLoCo
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Net, Script, step_lines, vector
from tests.support.fake_gpu import GPU
from tests.support.fake_gpu_ddp import one_gpu_with_ddp

world = ddp_scripts.world
folder = ddp_scripts.folder
pytestmark = [pytest.mark.slow, pytest.mark.ranks(2)]

EXCHANGES = {
    "dense": Dense(bucket_mib=0.005),
    "mpi": Dense(dense_backend="mpi", wire_dtype="bfloat16", bucket_mib=0.005),
    "int4": Dense(wire_dtype="int4", bucket_mib=0.005),
    "int4 by mpi": Dense(wire_dtype="int4", dense_backend="mpi", bucket_mib=0.005),
    "topk": Topk(density=0.1, dense_below=100, hierarchy=False, bucket_mib=0.005),
    "powersgd": PowerSgd(start_step=2),
    "sign": Quantize(chunk=32),
}
METHODS = {name: {"exchange": exchange} for name, exchange in EXCHANGES.items()} | {
    "sparseloco": {"exchange": NoExchange(), "sync": SparseLoCo(every=3, chunk=256)},
    "leader": {"exchange": NoExchange(), "sync": Leader(every=3)},
    "diloco": {"sync": DiLoCo(every=3), "diversity": True},
    "batch": {"batch": NormTest(batch_max=64, eta=0.1, measure="on", check_every=4)},
}
SCRIPT = Script(ddp={"bucket_cap_mb": 0.002}, epochs=1, batch=16, clip=1.0, sgd=True)


def create_script(name):
    """Return the method's script. An epoch has 6 steps, and under a rule a stop may take 32."""
    return replace(SCRIPT, methods=METHODS[name], epochs=1 if name in EXCHANGES else 6)


def relative_error(model, expected):
    """Return a model's distance from these parameters, as a fraction of what training changed."""
    start = vector(Net())
    return float((vector(model).cpu() - expected).norm() / (expected - start).norm())


@contextmanager
def threaded_pipelines(world):
    """Make top-k use its thread where MPI allows it, although the model is small."""
    create = bucket_pipeline.BucketPipeline.__init__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            bucket_pipeline.BucketPipeline,
            "__init__",
            lambda self, **options: create(self, **options | {"threaded": world.any_thread}),
        )
        yield


@pytest.fixture(scope="module")
def train_on_cpu(world, tmp_path_factory):
    """Return a function that gives a method's final parameters and last metrics in float32."""

    @cache
    def train(name):
        out = Path(world.broadcast_json(str(tmp_path_factory.mktemp("cpu"))))
        with threaded_pipelines(world):
            model = create_script(name).run(world, out)
        return vector(model), step_lines(world, out)[-1]

    return train


@pytest.mark.ci_cases("dense", "mpi", "int4", "topk", "powersgd", "sparseloco", "batch")
@pytest.mark.parametrize("name", METHODS)
def test_a_method_resumes_on_a_gpu_and_ends_as_on_the_cpu(world, folder, name, train_on_cpu):
    """The script never selects its GPU, and creates DDP on a side stream, as Lightning does."""
    expected, on_cpu = train_on_cpu(name)
    with threaded_pipelines(world), one_gpu_with_ddp(), torch.cuda.device(1):
        script = replace(create_script(name), device=GPU)
        assert script.run(world, folder / "gpu", stop_at=2) is None
        model = script.run(world, folder / "gpu")
        assert vector(model).is_cuda
        # NCCL's slices for 4 bits differ from MPI's, and so does the rounding.
        assert relative_error(model, expected) < (0.05 if name == "int4" else 1e-3)
    if name == "batch":
        on_gpu = step_lines(world, folder / "gpu")[-1]
        assert on_gpu["batch_global"] == on_cpu["batch_global"] > 32
        assert on_gpu["noise_s2"] == pytest.approx(on_cpu["noise_s2"], rel=1e-3)


@pytest.mark.ci_cases("dense", "int4", "topk")
@pytest.mark.parametrize("name", EXCHANGES)
def test_bfloat16_parameters_train_as_float32_ones_and_resume(world, folder, name, train_on_cpu):
    expected, _ = train_on_cpu(name)
    model = replace(create_script(name), bfloat16=True).assert_resumes_exactly(
        world, folder, stop_at=2
    )
    assert {p.dtype for p in model.parameters()} == {torch.bfloat16, torch.float32}
    assert relative_error(model, expected) < 0.2


@pytest.mark.parametrize(
    ("metric", "exchange"), [("euclidean", EXCHANGES["topk"]), ("optimizer", Auto())]
)
def test_gradient_noise_of_a_bfloat16_model_on_a_gpu_is_close_to_the_cpu_value(
    world, folder, metric, exchange
):
    batch = NormTest(batch_max=16, measure="on", metric=metric)  # is not throttled
    methods = {"exchange": exchange, "diversity": metric, "batch": batch}
    epochs = 2 if metric == "optimizer" else 1  # that metric needs a warm-up
    script = replace(SCRIPT, methods=methods, epochs=epochs, batch=8, sgd=False)
    script.run(world, folder / "cpu")
    with one_gpu_with_ddp():
        replace(script, device=GPU, bfloat16=True).run(world, folder / "gpu")
    on_cpu, on_gpu = (step_lines(world, folder / device)[-1] for device in ("cpu", "gpu"))
    assert on_gpu["noise_s2"] == pytest.approx(on_cpu["noise_s2"], rel=0.2)


def tracked_batches(world, out, model, optimizer, n_batches):
    """Yield the number, from 1, and the inputs of each batch of a run with 4-bit gradients."""
    data = ddp_scripts.dataset(n_batches * world.size)
    loader = DataLoader(data, sampler=DistributedSampler(data))
    options = {"loader": loader, "comm": world.duplicate(), "exchange": Dense(wire_dtype="int4")}
    with hpctrain.track(model, optimizer, out=out, **options) as track:
        for _ in track.epochs(1):
            for number, (x, _) in enumerate(loader, 1):
                yield number, x.to(GPU, non_blocking=True)


@pytest.mark.parametrize("passes", [1, 3])
def test_4_bit_gradients_do_not_wait_for_the_gpu(world, folder, passes):
    waits = []
    with one_gpu_with_ddp() as gpu:
        model = Script(device=GPU).wrap(Net())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        for number, x in tracked_batches(world, folder, model, optimizer, 6 * passes):
            with model.no_sync() if number % passes else nullcontext():
                model(x).square().mean().backward()
            if number % passes == 0:
                optimizer.step()
                optimizer.zero_grad()
                waits.append(gpu.waits)
    assert waits[-1] == waits[2]


def test_a_gpu_treats_overflows_and_outliers_as_the_host_would(world, folder, monkeypatch):
    """Step 2 clips an outlier. Of three overflows, the loop clears all, a part, and only NaN."""

    def train(out):
        net = Net()
        model = Script(device=GPU).wrap(net)
        body, head = (torch.optim.SGD(part.parameters(), lr=0.05) for part in (net.body, net.head))
        gradients = []
        for step, x in tracked_batches(world, out, model, [body, head], 9):
            loss = model(x).square().mean()
            if step in (4, 6, 8) and world.rank:
                loss = loss + net.head.bias[0] * torch.inf
            loss.backward()
            gradients.append(torch.cat([p.grad.flatten() for p in net.parameters()]).cpu())
            for parameter in net.parameters():
                parameter.grad.mul_(0.01 if step == 2 else 0.9)
                if step == 8:
                    parameter.grad.nan_to_num_()
            for optimizer in {4: [], 6: [], 7: [body]}.get(step, [body, head]):
                optimizer.step()
            (body if step == 6 else net).zero_grad()
        assert vector(net).isfinite().all()
        return torch.stack(gradients)

    with one_gpu_with_ddp():
        on_gpu = train(folder / "gpu")
        for module in (loop_exchange, residual_clipping):
            monkeypatch.setattr(module, "has_gpu_residual", lambda _: False)
        on_host = train(folder / "host")
    torch.testing.assert_close(on_gpu, on_host, rtol=0, atol=0, equal_nan=True)
