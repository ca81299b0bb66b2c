"""Typical custom training loops, which must match one process on all data when distributed.

Each loop is written once, and takes a function `distribute` that is either `attach` or a no-op.
`tests/unit/custom_loop/test_custom_loop.py` runs them on threads, and
`tests/ranks/test_custom_loop_mpi.py` under mpirun.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from hpctrain import attach
from hpctrain.transport.communicator import Communicator

N = 12
Attach = Callable[..., object]
Loop = Callable[[slice, Attach], list[nn.Module]]


def net(seed: int = 0, last: int = 1) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, last))


def batch(step: int, rows: slice) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(N, 4, generator=generator, dtype=torch.float64)
    return inputs[rows], 5 * inputs.sin().sum(1, keepdim=True)[rows]


def uneven_rows(rows: slice) -> slice:
    """Shift the borders between the ranks, so that the last one gives two samples to the first."""
    start = 0 if rows.start == 0 else rows.start + 2
    stop = N if rows.stop == N else rows.stop + 2
    return slice(start, stop)


def square(out: Tensor, target: Tensor) -> Tensor:
    return (out - target).square().mean()


def clipping(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    distribute(model, optimizer)
    for step in range(8):
        inputs, targets = batch(step, rows)
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        square(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return [model]


def manual_update(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net().double()
    distribute(model)
    for step in range(5):
        inputs, targets = batch(step, rows)
        model.zero_grad()
        square(model(inputs), targets).backward()
        for parameter in model.parameters():
            parameter.data.add_(parameter.grad, alpha=-0.02)
    return [model]


def several_backward_passes(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net(last=2).double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    distribute(model, optimizer)
    for step in range(6):
        inputs, targets = batch(step, rows)
        out = model(inputs)
        square(out[:, :1], targets).backward(retain_graph=True)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        (out[:, 1:] - targets).abs().mean().backward()
        model[4](model[3](model[2](inputs.new_ones(len(inputs), 8)))).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [model]


def scaler(rows: slice, distribute: Attach, fused: bool = False) -> list[nn.Module]:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, fused=fused)
    distribute(model, optimizer)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=3)
    for step in range(10):
        inputs, targets = batch(step, rows)
        loss = square(model(inputs.float()), targets.float())
        if step == 4 and rows.start == 0:
            loss = loss * torch.inf
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 2048.0
    return [model]


def fused_scaler(rows: slice, distribute: Attach) -> list[nn.Module]:
    """A fused optimizer is stepped even after an overflow, and skips the update itself."""
    return scaler(rows, distribute, fused=True)


def gan_training(rows: slice, distribute: Attach) -> list[nn.Module]:
    """DCGAN's loop, which discards the discriminator's gradient from the generator's pass."""
    generator, discriminator = net(1, last=4).double(), net(2).double()
    generator_optimizer = torch.optim.Adam(generator.parameters(), lr=0.01)
    discriminator_optimizer = torch.optim.Adam(discriminator.parameters(), lr=0.01)
    distribute(generator, generator_optimizer)
    distribute(discriminator, discriminator_optimizer)
    loss_fn = nn.BCEWithLogitsLoss()
    for step in range(6):
        real, _ = batch(step, rows)
        noise, _ = batch(100 + step, rows)
        ones = torch.ones(len(real), 1).double()
        zeros = torch.zeros(len(real), 1).double()
        discriminator.zero_grad()
        loss_fn(discriminator(real + 2), ones).backward()
        fake = generator(noise)
        loss_fn(discriminator(fake.detach()), zeros).backward()
        discriminator_optimizer.step()
        generator.zero_grad()
        loss_fn(discriminator(fake), ones).backward()
        generator_optimizer.step()
    return [generator, discriminator]


def two_optimizers(rows: slice, distribute: Attach) -> list[nn.Module]:
    """One optimizer for the matrices and one for the rest, each with its own schedule."""
    model = net().double()
    sgd = torch.optim.SGD([p for p in model.parameters() if p.dim() == 2], lr=0.1, momentum=0.9)
    adamw = torch.optim.AdamW([p for p in model.parameters() if p.dim() == 1], lr=0.01)
    schedules = [torch.optim.lr_scheduler.StepLR(item, 2, 0.5) for item in (sgd, adamw)]
    distribute(model, [sgd, adamw])
    for step in range(6):
        inputs, targets = batch(step, rows)
        model.zero_grad()
        square(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        sgd.step()
        adamw.step()
        for schedule in schedules:
            schedule.step()
    return [model]


def unfreezing(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net().double()
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model[2:].parameters(), lr=0.05, momentum=0.9)
    distribute(model, optimizer)
    for step in range(10):
        if step == 3:
            model[0].requires_grad_(True)
            optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.01})
        if step == 6:
            model[4].requires_grad_(False)
        if step == 8:
            model[4].requires_grad_(True)
        inputs, targets = batch(step, rows)
        optimizer.zero_grad()
        square(model(inputs), targets).backward()
        optimizer.step()
    return [model]


def alternating_heads(rows: slice, distribute: Attach) -> list[nn.Module]:
    """AdamW must skip a parameter that has no gradient."""
    model = nn.ModuleDict({"body": net(last=3), "a": nn.Linear(3, 1), "b": nn.Linear(3, 1)})
    model = model.double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5)
    distribute(model, optimizer)
    for step in range(9):
        inputs, targets = batch(step, rows)
        optimizer.zero_grad()
        square(model["a" if step % 3 == 0 else "b"](model["body"](inputs)), targets).backward()
        assert (model["a"].weight.grad is None) == (step % 3 > 0)
        optimizer.step()
    return [model]


def mixture_of_experts(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Each sample is routed to one of three layers; some get none on a rank, or on all ranks."""
    model = nn.ModuleList(nn.Linear(4, 1) for _ in range(3)).double()
    for number, parameter in enumerate(model.parameters()):
        nn.init.constant_(parameter, 0.1 * number)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9, weight_decay=0.1)
    distribute(model, optimizer)
    for step in range(12):
        inputs, targets = batch(step, rows)
        optimizer.zero_grad(set_to_none=step < 6)
        place = (inputs[:, 0] > 0.9).long() + (inputs[:, 0] > 1.6).long()
        losses = [
            square(model[item](inputs[place == item]), targets[place == item])
            * (place == item).sum()
            for item in place.unique().tolist()
        ]
        (torch.stack(losses).sum() / len(inputs)).backward()
        optimizer.step()
    return [model]


def gradient_penalty(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    distribute(model, optimizer)
    for step in range(5):
        inputs, targets = batch(step, rows)
        inputs.requires_grad_()
        out = model(inputs)
        (slope,) = torch.autograd.grad(out.sum(), inputs, create_graph=True)
        (square(out, targets) + slope.square().sum(1).mean()).backward(create_graph=step == 2)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return [model]


def checkpoints(rows: slice, distribute: Attach, reentrant: bool = False) -> list[nn.Module]:
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    distribute(model, optimizer)
    for step in range(4):
        inputs, targets = batch(step, rows)
        hidden = checkpoint(model[:2], inputs.requires_grad_(), use_reentrant=reentrant)
        hidden = checkpoint(model[2:4], hidden, use_reentrant=reentrant)
        square(model[4](hidden), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    return [model]


def reentrant_checkpoints(rows: slice, distribute: Attach) -> list[nn.Module]:
    return checkpoints(rows, distribute, reentrant=True)


def line_search(rows: slice, distribute: Attach, reduction: str = "mean") -> list[nn.Module]:
    model = nn.Linear(4, 1).double()
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn="strong_wolfe")
    distribute(model, optimizer)
    inputs, targets = batch(0, rows)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets, reduction=reduction)
        loss.backward()
        return loss

    for _ in range(3):
        optimizer.step(closure)
    return [model]


def weighted_line_search(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Ranks have different numbers of samples: the last one gives two to the first."""
    model = nn.Linear(4, 1).double()
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn="strong_wolfe")
    sync = distribute(model, optimizer)
    inputs, targets = batch(0, slice(None))
    uneven = uneven_rows(rows)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = square(model(inputs[uneven]), targets[uneven])
        if sync:
            sync.backward(loss, samples=len(inputs[uneven]))
        else:
            loss.backward()
        return loss

    for _ in range(3):
        optimizer.step(closure)
    return [model]


def sparse_rows(local_rows: slice, distribute: Attach) -> list[nn.Module]:
    torch.manual_seed(0)
    model = nn.EmbeddingBag(30, 4, sparse=True, mode="sum").double()
    optimizer = torch.optim.SparseAdam(model.parameters(), lr=0.1)
    distribute(model, optimizer)
    for step in range(5):
        rows = torch.randint(0, 30, (N, 3), generator=torch.Generator().manual_seed(step))[
            local_rows
        ]
        optimizer.zero_grad()
        model(rows).square().mean().backward()
        assert model.weight.grad.is_sparse
        optimizer.step()
    return [model]


def adapters(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Layers are added during training, as in LoRA, and the weights are averaged."""
    model = net().double()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    distribute(model, optimizer)
    mean = torch.optim.swa_utils.AveragedModel(model)
    for step in range(8):
        if step == 4:
            torch.manual_seed(9)
            model.append(nn.Linear(1, 1).double())
            optimizer.add_param_group({"params": model[5].parameters()})
            mean = torch.optim.swa_utils.AveragedModel(copy.deepcopy(model))
        inputs, targets = batch(step, rows)
        optimizer.zero_grad()
        square(model(inputs), targets).backward()
        optimizer.step()
        mean.update_parameters(model)
    return [model, mean]


def batch_norm(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Batch normalization over the samples of all ranks, in two shapes."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(4, 6),
        nn.BatchNorm1d(6),
        nn.Unflatten(1, (3, 2)),
        nn.BatchNorm1d(3, momentum=None, affine=False),
        nn.Flatten(),
        nn.Linear(6, 1),
    ).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    distribute(model, optimizer, sync_batchnorm=True)
    for step in range(5):
        inputs, targets = batch(step, rows)
        optimizer.zero_grad()
        square(model(inputs + 3), targets).backward()
        optimizer.step()
    return [model, nn.ParameterList(b for b in model.buffers() if b.is_floating_point())]


def accumulating(rows: slice, distribute: Attach) -> list[nn.Module]:
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    sync = distribute(model, optimizer)
    for step in range(4):
        x1, y1 = batch(step, rows)
        x2, y2 = batch(50 + step, rows)
        if sync is None:
            (square(model(x1), y1) + square(model(x2), y2)).backward()
        else:
            with sync.accumulate():
                square(model(x1), y1).backward()
            square(model(x2), y2).backward()
        optimizer.step()
        optimizer.zero_grad()
    return [model]


def complex_weights(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Complex weights, as in Fourier neural operators; they are unused in every third step."""
    torch.manual_seed(0)
    model = nn.ParameterDict({"spectral": torch.randn(3, 3, dtype=torch.cdouble)})
    model["real"] = torch.randn(4, 1, dtype=torch.float64)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5)
    distribute(model, optimizer)
    for step in range(7):
        inputs, targets = batch(step, rows)
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        if step % 3:
            inputs = torch.fft.irfft(torch.fft.rfft(inputs) @ model["spectral"], 4)
        square(inputs @ model["real"], targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 2.0)
        optimizer.step()
    return [nn.ParameterList([model["real"], torch.view_as_real(model["spectral"].detach())])]


def sum_reduced_loss(rows: slice, distribute: Attach) -> list[nn.Module]:
    """The loss is a sum over the batch, of which the last rank gives two samples to the first."""
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.003)
    distribute(model, optimizer, loss="sum")
    uneven = uneven_rows(rows)
    for step in range(5):
        for part in range(2):
            inputs, targets = batch(2 * step + part, uneven)
            nn.functional.mse_loss(model(inputs), targets, reduction="sum").backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=step % 2 == 0)
    return [model]


def summed_line_search(rows: slice, distribute: Attach) -> list[nn.Module]:
    return line_search(rows, partial(distribute, loss="sum"), "sum")


def second_order(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Steps along the diagonal of the Hessian, as AdaHessian's, and a penalty on the gradient."""
    model = net().double()
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, lr=0.02)
    distribute(model, optimizer)
    for step in range(6):
        inputs, targets = batch(step, rows)
        square(model(inputs), targets).backward(create_graph=True)
        gradients = [p.grad for p in parameters]
        if step % 2:
            (0.01 * sum(g.square().sum() for g in gradients)).backward()
        else:
            generator = torch.Generator().manual_seed(step)
            signs = [torch.randn(p.shape, generator=generator).sign().double() for p in parameters]
            for _ in range(2):
                products = torch.autograd.grad(gradients, parameters, signs, retain_graph=True)
            for p, sign, product in zip(parameters, signs, products, strict=True):
                p.grad = None
                p.data -= 0.001 * sign * product
        optimizer.step()
        optimizer.zero_grad(set_to_none=step < 3)
    return [model]


def contrastive(rows: slice, distribute: Attach) -> list[nn.Module]:
    """Each rank compares its own samples with those of all."""
    model = net(last=3).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    sync = distribute(model, optimizer)
    for step in range(4):
        inputs, _ = batch(step, rows)
        local, other = model(inputs), model(inputs.flip(1))
        others = sync.gather(other) if sync else other
        right = torch.arange(N)[rows]
        optimizer.zero_grad()
        nn.functional.cross_entropy(local @ others.T, right).backward()
        optimizer.step()
    return [model]


def sharpness_aware(rows: slice, distribute: Attach) -> list[nn.Module]:
    """SAM that assigns new storage to the parameters in every step, as most implementations do."""
    model = net().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    distribute(model, optimizer)
    for step in range(6):
        inputs, targets = batch(step, rows)
        square(model(inputs), targets).backward()
        saved = [p.data.clone() for p in model.parameters()]
        for parameter in model.parameters():
            parameter.data = parameter.data + 0.05 * parameter.grad
        optimizer.zero_grad()
        square(model(inputs), targets).backward()
        for parameter, before in zip(model.parameters(), saved, strict=True):
            parameter.data = before
        optimizer.step()
        optimizer.zero_grad()
    return [model]


LOOPS = [
    clipping,
    manual_update,
    several_backward_passes,
    scaler,
    fused_scaler,
    gan_training,
    two_optimizers,
    unfreezing,
    alternating_heads,
    mixture_of_experts,
    gradient_penalty,
    checkpoints,
    reentrant_checkpoints,
    line_search,
    weighted_line_search,
    sparse_rows,
    adapters,
    accumulating,
    batch_norm,
    complex_weights,
    sharpness_aware,
    contrastive,
    second_order,
    sum_reduced_loss,
    summed_line_search,
]


def values(models: list[nn.Module]) -> np.ndarray:
    parts = [p.detach().flatten().double() for model in models for p in model.parameters()]
    return torch.cat(parts).numpy().copy()


def assert_matches_single_process(comm: Communicator, loop: Loop, **options: object) -> None:
    rows = slice(comm.rank * N // comm.size, (comm.rank + 1) * N // comm.size)
    attached = []

    def distribute(model, optimizer=None, **arguments):
        attached.append(attach(model, optimizer, comm=comm, **options, **arguments))
        return attached[-1]

    models = loop(rows, distribute)
    for sync in attached:
        sync.join()
    with torch.random.fork_rng(devices=[]):
        alone = values(loop(slice(0, N), lambda *_, **__: None))
    tolerance = 1e-5 if loop in (scaler, fused_scaler) else 1e-9
    np.testing.assert_allclose(values(models), alone, rtol=tolerance, atol=tolerance)
