"""Draws training loops from seeds, and runs each through hpctrain's entry points on two ranks.

    mpirun -n 2 hpctrain run --ddp tests/trainings/drawn_loops.py --seeds 0 1000 --minutes 15

Without compression, a loop must end with the weights of plain DDP. With compression, it must end
with the same bits when the gradients that it discards are changed, and when it is stopped and
resumed. Each parameter has a bucket of its own here: in a shared one, a discarded gradient delays
the elements of the others.

A loop may fetch batches ahead, keep master weights in its optimizer, and resume with its parameters
in another order. If that resume is refused, one in the earlier order must be right.
"""

import argparse
import json
import logging
import random
import sys
import tempfile
import time
import warnings
from collections import Counter, deque
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED, ConfigError, UsageError
from hpctrain.exchange import Dense, NoExchange, PowerSgd, Quantize, Topk
from hpctrain.sync import Average, Gossip, Nesterov, Qsparse, SlowMo
from hpctrain.transport import mpi

WIDTH, LAYERS = 16, 4
BUCKET_MIB = WIDTH * WIDTH * 4 / 2**20
TOPK = {"gives": "gradient", "dense_below": 1, "hierarchy": False, "bucket_mib": BUCKET_MIB}
LOSSLESS = {
    "exchange": [Dense(dense_backend="mpi"), Topk(density=1.0, kernel="numpy", **TOPK)],
    "sync": [Average(every=1)],
}
LOSSY = {
    "exchange": [
        *(Topk(density=0.1, kernel="numpy", algorithm=a, **TOPK) for a in ("gather", "owner")),
        Dense(wire_dtype="int4", bucket_mib=BUCKET_MIB),
        PowerSgd(start_step=1, matrix_rank=1),
        Quantize(chunk=32),
    ],
    "sync": [
        Qsparse(every=3, density=0.1),
        Average(every=4, outer=Nesterov()),
        Average(every=3, outer=SlowMo()),
        Gossip(),
    ],
}
ENTRY_POINTS = {
    "attach": ["exchange"],
    "reconcile": ["sync"],
    "track": ["exchange", "sync"],
    "lightning": ["exchange", "sync"],
    "transformers": ["exchange", "sync"],
}


@dataclass(frozen=True)
class Phase:
    """Backward passes, followed by the steps of some optimizers."""

    steps: tuple[int, ...]
    wasted_passes: int
    passes: int
    frozen_layer: int | None
    dropped_layer: int | None
    overflows: bool
    uses_closure: bool


@dataclass(frozen=True)
class Loop:
    seed: int
    n_optimizers: int
    gives_all_optimizers: bool
    has_scaler: bool
    clears_all: bool
    set_to_none: bool
    no_sync: bool
    load_at: int | None
    stop_at: int | None
    batches: tuple[tuple[Phase, ...], ...]
    fetches_ahead: int
    master_dtype: torch.dtype | None
    reorders: str | None
    """Where a resumed script has its parameters in reverse: in the "optimizer" or the "model"."""
    is_resumed: bool = False
    discarded_factor: float = 1.0
    overflows_everywhere: bool = False


def draw_loop(seed, entry_point, kind):
    """The Trainer steps its only optimizer itself, once for each batch."""
    rng = random.Random(f"{seed} {entry_point} {kind}")
    is_free = entry_point != "transformers"
    n_optimizers = rng.choice([1, 2, 2]) if is_free else 1
    has_scaler = is_free and rng.random() < 0.3
    timing = [(0, 1), (rng.choice([0, 0, 5]), rng.choice([1, 1, 2, 3]))][:n_optimizers]
    rng.shuffle(timing)
    order = rng.sample(range(n_optimizers), n_optimizers)
    takes_turns = rng.random() < 0.6
    stop_at = rng.choice([None, rng.randrange(1, 8)])

    def sometimes(value):
        return value if rng.random() < 0.2 else None

    def draw_phase(steps):
        return Phase(
            steps=() if is_free and rng.random() < 0.05 else steps,
            wasted_passes=sometimes(rng.choice([1, 2])) or 0,
            passes=sometimes(2) or 1,
            frozen_layer=sometimes(rng.randrange(LAYERS)),
            dropped_layer=sometimes(rng.randrange(LAYERS)) if not has_scaler else None,
            overflows=has_scaler and rng.random() < 0.15,
            uses_closure=is_free and not has_scaler and rng.random() < 0.3,
        )

    batches = []
    for batch in range(40 if stop_at and kind == "sync" else 14):  # replicas take long to stop
        due = tuple(n for n in order if batch >= timing[n][0] and batch % timing[n][1] == 0)
        batches.append(tuple(map(draw_phase, [(n,) for n in due] if takes_turns else [due])))
    return Loop(
        seed=seed,
        n_optimizers=n_optimizers,
        gives_all_optimizers=rng.random() < 0.6,
        has_scaler=has_scaler,
        clears_all=rng.random() < 0.5,
        set_to_none=rng.random() < 0.6,
        no_sync=rng.random() < 0.5,
        load_at=rng.choice([None, 0, rng.randrange(12)]),
        stop_at=stop_at,
        batches=tuple(batches),
        fetches_ahead=rng.choice([0, 0, 1, 2]),
        master_dtype=rng.choice([None, None, torch.float32, torch.float64]),
        reorders=rng.choice([None, "optimizer", "model"]),
    )


class Net(nn.Module):
    def __init__(self, seed, is_reversed=False):
        super().__init__()
        torch.manual_seed(seed)
        self.in_order = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)]
        for number in sorted(range(LAYERS), reverse=is_reversed):
            self.add_module(f"layer{number}", self.in_order[number])

    def forward(self, x):
        for layer in self.in_order:
            x = layer(x).tanh()
        return x


class MasterSgd(torch.optim.Optimizer):
    """SGD that updates a copy of each weight, and overwrites the weight with it."""

    def __init__(self, weights, lr, momentum, dtype):
        super().__init__(weights, {"lr": lr, "momentum": momentum})
        self.dtype = dtype

    def step(self, closure=None):
        loss = closure() if closure else None
        (group,) = self.param_groups
        for weight in (weight for weight in group["params"] if weight.grad is not None):
            state = self.state[weight]
            if not state:
                state["master"] = weight.detach().to(self.dtype, copy=True)
                state["velocity"] = torch.zeros_like(weight)
            state["velocity"].mul_(group["momentum"]).add_(weight.grad.detach())
            state["master"].sub_(state["velocity"], alpha=group["lr"])
            weight.detach().copy_(state["master"])
        return loss


class Prefetcher:
    """Wraps a loader, and stays some batches ahead of the loop."""

    def __init__(self, loader, depth):
        self.loader, self.depth = loader, depth

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        waiting = deque()
        for batch in self.loader:
            waiting.append(batch)
            if len(waiting) > self.depth:
                yield waiting.popleft()
        yield from waiting


class Script:
    """One launch of a drawn loop."""

    def __init__(self, loop, comm):
        self.loop, self.comm = loop, comm
        reversed_in = loop.reorders if loop.is_resumed else None
        self.model = self.net = Net(0, is_reversed=reversed_in == "model")
        self.weights = [layer.weight for layer in self.net.in_order]
        size = LAYERS // loop.n_optimizers
        self.owners = [layer // size for layer in range(LAYERS)]
        momentum = 0.5 if loop.set_to_none else 0.0  # a resume turns zero gradients into None
        kind = partial(MasterSgd, dtype=loop.master_dtype) if loop.master_dtype else torch.optim.SGD
        shares = [self.weights[first : first + size] for first in range(0, LAYERS, size)]
        self.optimizers = [
            kind(share[::-1] if reversed_in else share, lr=0.5, momentum=momentum)
            for share in shares
        ]
        self.scaler = torch.amp.GradScaler("cpu", 256.0, growth_interval=4, enabled=loop.has_scaler)
        self.no_sync, self.backward = nullcontext, torch.Tensor.backward

    def begin_batch(self, batch):
        self.random = torch.Generator().manual_seed(2 * batch + self.comm.rank)
        if batch == self.loop.load_at:
            self.net.load_state_dict(Net(1).state_dict())
            for optimizer in self.optimizers if self.loop.master_dtype else ():
                for weight, state in optimizer.state.items():
                    state["master"].copy_(weight.detach())
        if batch == self.loop.stop_at:
            get_training_services(self.comm).resume_manager._run_manager.stop._stop_file_seen = True

    def train_batch(self, batch):
        self.begin_batch(batch)
        for phase in self.loop.batches[batch]:
            optimizers = [self.optimizers[number] for number in phase.steps]
            if phase.uses_closure and optimizers:
                optimizers.pop(0).step(lambda phase=phase: self.compute_gradients(phase).item())
            else:
                self.compute_gradients(phase)
            for optimizer in optimizers:
                self.scaler.step(optimizer)
            if phase.steps:
                self.scaler.update()

    def compute_gradients(self, phase):
        applied = {layer for layer in range(LAYERS) if self.owners[layer] in phase.steps}
        for layer, weight in enumerate(self.weights):
            weight.requires_grad_(layer != phase.frozen_layer)
        self.clear(phase)
        for number in range(phase.wasted_passes):
            self.run_pass(set(), is_last=number == 0)
        self.clear(phase)
        for number in range(phase.passes):
            overflows = phase.overflows and number == self.loop.seed % phase.passes
            is_last = number + 1 == phase.passes
            loss = self.run_pass(applied - {phase.dropped_layer}, is_last, overflows)
        if phase.dropped_layer is not None:
            self.weights[phase.dropped_layer].grad = None
        self.net.requires_grad_(True)
        return loss

    def clear(self, phase):
        for number, optimizer in enumerate(self.optimizers):
            if self.loop.clears_all or number in phase.steps:
                optimizer.zero_grad(set_to_none=self.loop.set_to_none)

    def run_pass(self, applied, is_last, overflows=False):
        hooks = [
            weight.register_hook(lambda gradient: gradient * self.loop.discarded_factor)
            for layer, weight in enumerate(self.weights)
            if layer not in applied and weight.requires_grad
        ]
        x = torch.randn(4, WIDTH, generator=self.random)
        with self.no_sync() if self.loop.no_sync and not is_last else nullcontext():
            loss = (self.model(x) - x.flip(1)).square().mean()
            is_inf = overflows and (self.comm.rank == 1 or self.loop.overflows_everywhere)
            self.backward(self.scaler.scale(loss * (torch.inf if is_inf else 1.0)))
        for hook in hooks:
            hook.remove()
        return loss.detach()

    def wrap_in_ddp(self):
        self.model = DistributedDataParallel(self.net, find_unused_parameters=True)
        self.no_sync = self.model.no_sync

    def train_with_handle(self, entry_point, method, out):
        given = self.optimizers if self.loop.gives_all_optimizers else self.optimizers[:1]
        options = {"out": out, "scaler": self.scaler, "last": self.optimizers[-1]}
        if self.loop.fetches_ahead:
            loader = DataLoader(range(len(self.loop.batches)))
            options["loader"] = Prefetcher(loader, self.loop.fetches_ahead)
        if entry_point == "track":
            self.wrap_in_ddp()
            handle = hpctrain.track(self.model, given, comm=self.comm, **as_ddp(method), **options)
        elif entry_point == "attach":
            handle = hpctrain.attach(self.net, given, method, self.comm, scaler=self.scaler)
            self.no_sync = handle.accumulate
        else:
            handle = hpctrain.reconcile(self.net, given, method, comm=self.comm)
        with handle:
            if entry_point != "track":
                handle.track(**options)
            if self.loop.fetches_ahead:
                for _ in handle.epochs(1):
                    for batch in options["loader"]:
                        self.train_batch(int(batch))
            else:
                for batch in handle.steps(len(self.loop.batches)):
                    self.train_batch(batch)


def as_ddp(method):
    is_rule = hasattr(method, "every")
    return {"exchange": NoExchange(), "sync": [method]} if is_rule else {"exchange": method}


def train_with_lightning(script, method, out):
    import lightning.pytorch as pl

    from hpctrain.callbacks.lightning import Track

    class ScaledPrecision(pl.plugins.Precision):
        scaler = script.scaler
        state_dict, load_state_dict = scaler.state_dict, scaler.load_state_dict

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = script.net, False

        def training_step(self, batch, _):
            script.backward = self.manual_backward
            script.train_batch(int(batch))

        def configure_optimizers(self):
            return script.optimizers

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    pl.Trainer(
        max_epochs=1, accelerator="cpu", devices=2, strategy="ddp_find_unused_parameters_true",
        callbacks=[Track(out=out, comm=script.comm, **as_ddp(method))], plugins=[ScaledPrecision()],
        logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, use_distributed_sampler=False,
    ).fit(Module(), DataLoader(range(len(script.loop.batches))))  # fmt: skip


def train_with_transformers(script, method, out):
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Trainer(hf.Trainer):
        def training_step(self, model, *_):
            script.model, script.no_sync = model, model.no_sync
            script.begin_batch(self.state.global_step)
            return script.compute_gradients(script.loop.batches[self.state.global_step][0])

    args = hf.TrainingArguments(
        f"{out}-saved", num_train_epochs=1, per_device_train_batch_size=1, max_grad_norm=0,
        lr_scheduler_type="constant", use_cpu=True, report_to=[], disable_tqdm=True,
        save_strategy="no", ddp_find_unused_parameters=True,
    )  # fmt: skip
    rows = [{"input": torch.zeros(1)}] * (2 * len(script.loop.batches))
    trainer = Trainer(script.net, args, train_dataset=rows, optimizers=(script.optimizers[0], None))
    trainer.remove_callback(hf.PrinterCallback)
    resume = track(trainer, out=out, comm=script.comm, **as_ddp(method))
    trainer.train(resume_from_checkpoint=resume)
    assert "training_step" not in vars(trainer)


LIBRARIES = {"lightning": train_with_lightning, "transformers": train_with_transformers}


def train(world, loop, entry_point, method, out, counts):
    """Return the final weights, after resuming if the loop stops."""
    script = Script(loop, world.duplicate())
    try:
        if entry_point in LIBRARIES:
            LIBRARIES[entry_point](script, method, out)
        else:
            script.train_with_handle(entry_point, method, out)
    except SystemExit as stop:
        if stop.code != EXIT_STOPPED:
            raise
        counts["resumed"] += 1
        loop = replace(loop, stop_at=None, is_resumed=True)
    except ConfigError as error:
        if not (loop.is_resumed and loop.reorders == "model" and "by position" in str(error)):
            raise
        counts["order refused"] += 1
        loop = replace(loop, reorders=None)
    else:
        counts["ended before the stop"] += loop.stop_at is not None
        return torch.stack(script.weights).detach()
    for handle in list(get_training_services(script.comm).handles):
        handle.abandon()
    return train(world, loop, entry_point, method, out, counts)


def check_draw(world, seed, entry_point, kind, folder, counts):
    """Return what is wrong with one drawn loop, or None."""
    loop = draw_loop(seed, entry_point, kind)
    rng = random.Random(seed)
    lossless, lossy = rng.choice(LOSSLESS[kind]), rng.choice(LOSSY[kind])
    exact = replace(loop, overflows_everywhere=kind == "sync")  # replicas skip on their own
    plain = Script(replace(exact, stop_at=None), world)
    plain.wrap_in_ddp()
    for batch in range(len(loop.batches)):
        plain.train_batch(batch)
    try:
        weights = train(world, exact, entry_point, lossless, folder / "lossless", counts)
    except UsageError as error:
        if not (entry_point == "reconcile" and loop.has_scaler and "GradScaler" in str(error)):
            raise
        counts["refused"] += 1
        return None
    if not (error := (weights - torch.stack(plain.weights)).abs().max().item()) < 1e-5:
        return f"{lossless.kind} differs from DDP by {error:.2g}"
    whole = train(world, replace(loop, stop_at=None), entry_point, lossy, folder / "whole", counts)
    changed = replace(loop, discarded_factor=-30.0)
    weights = train(world, changed, entry_point, lossy, folder / "changed", counts)
    if not torch.equal(weights, whole):
        return f"{lossy.kind}: discarded gradients or the stop at {loop.stop_at} changed a weight"
    if len(set(world.allgather_bytes(weights.numpy().tobytes()))) > 1:
        return f"{lossy.kind}: the ranks end with different weights"
    return None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs=2, default=(0, 3), metavar=("FIRST", "END"))
    parser.add_argument("--minutes", type=float, default=float("inf"))
    parser.add_argument("--entry-points", nargs="+", default=ENTRY_POINTS, choices=ENTRY_POINTS)
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    world, counts = mpi.start(), Counter(wrong=0)
    end_s = time.monotonic() + 60 * args.minutes
    cases = [(name, kind) for name in args.entry_points for kind in ENTRY_POINTS[name]]
    for seed in range(*args.seeds):
        if world.broadcast_json(time.monotonic() > end_s):
            break
        for entry_point, kind in cases:
            with tempfile.TemporaryDirectory() as name:
                folder = Path(world.broadcast_json(name))
                problem = check_draw(world, seed, entry_point, kind, folder, counts)
                world.barrier()
            counts.update({entry_point: 1, "wrong": bool(problem)})
            if problem and world.rank == 0:
                print(f"seed {seed}, {entry_point}: {problem}", flush=True)
    if world.rank == 0:
        print(json.dumps(counts), flush=True)
    world.barrier()
    dist.destroy_process_group()
    sys.exit(bool(counts["wrong"]))


if __name__ == "__main__":
    main()
