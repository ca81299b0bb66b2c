"""Scripts that use features of real GPUs, such as CUDA graphs and cuDNN, stopped and resumed.

Each situation comes from a public bug report of another project. A dry run on the CPU has no graphs
and no cuDNN, and only shows that the scripts are sound.
"""

from __future__ import annotations

import gc
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import hpctrain
from benchmarks.gpu.bench import GpuBenchmark, Tree
from hpctrain.control import control_plane, stop_request
from hpctrain.errors import EXIT_STOPPED

EPOCHS = 3
BATCH = 16
STOP_AT_STEP = 11
WIDE = 4096
"""Six layers of this width need much more memory than the libraries' workspaces."""
PEAK_TOLERANCE = 1.03

Weights = dict[str, Tensor]
Step = Callable[[Tensor, Tensor], object]


@dataclass(frozen=True)
class Script:
    """A variant of the script."""

    tolerance: float = 0.0
    """The largest allowed difference of a weight."""
    like_plain: bool = False
    """If True, the reference is the script without hpctrain."""
    attaches: bool = False
    compiles: bool = False
    captures: bool = False
    float16: bool = False
    workers: int = 0
    dropout: float = 0.0
    recurrent: bool = False
    deterministic: bool = False
    widths: tuple[int, ...] = (64,)
    lr: float = 0.01


SCRIPTS = {
    # pytorch/pytorch 169545: the next run of a compiled graph overwrites its outputs.
    "case-reduce-overhead": Script(2e-3, like_plain=True, attaches=True, compiles=True),
    # pytorch/pytorch 77862: a graph keeps the addresses of the optimizer's tensors.
    "case-captured-step": Script(1e-4, like_plain=True, captures=True),
    # pytorch/pytorch 80809: a tensor as the learning rate, and steps that overflow.
    "case-fused-float16": Script(1e-6, attaches=True, float16=True, dropout=0.2),
    # pytorch/pytorch 40403: workers that are forked after CUDA has started.
    "case-workers-script": Script(1e-6, workers=2, dropout=0.2),
    # pytorch/pytorch 24828: flatten_parameters moves an LSTM's weights.
    "case-flatten-script": Script(2e-3, like_plain=True, attaches=True, recurrent=True),
    # pytorch/pytorch 74177: cuDNN keeps the random state of an LSTM's dropout by itself.
    "case-rnn-dropout-script": Script(recurrent=True, dropout=0.3, deterministic=True),
}


class Samples(Dataset[tuple[Tensor, Tensor]]):
    """Vectors of 32 features in four classes, which are augmented with this much noise."""

    def __init__(self, noise: float = 0.0) -> None:
        self.inputs = torch.randn(128, 32, generator=torch.Generator().manual_seed(1))
        self.targets = self.inputs[:, :4].argmax(1)
        self._noise = noise

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        noise = self._noise * torch.randn(32) if self._noise else 0.0
        return self.inputs[index] + noise, self.targets[index]


class Recurrent(nn.Module):
    """Reads a sample as a sequence, with an LSTM that flattens its weights in every pass."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first = nn.Linear(4, 7)  # the weights behind it are not aligned in a flat vector
        self.lstm = nn.LSTM(7, 16, num_layers=2, batch_first=True, dropout=dropout)
        self.head = nn.Linear(16, 4)

    def forward(self, inputs: Tensor) -> Tensor:
        self.lstm.flatten_parameters()
        states, _ = self.lstm(self.first(inputs.view(-1, 8, 4)))
        logits: Tensor = self.head(states.mean(1))
        return logits


def build_model(widths: tuple[int, ...], dropout: float, *, recurrent: bool) -> nn.Module:
    """Build a classifier of `Samples`."""
    if recurrent:
        return Recurrent(dropout)
    layers: list[nn.Module] = []
    for inputs, outputs in zip((32, *widths), widths, strict=False):
        layers += [nn.Linear(inputs, outputs), nn.Tanh(), nn.Dropout(dropout)]
    return nn.Sequential(*layers, nn.Linear(widths[-1], 4))


def capture(step: Step, optimizer: torch.optim.Optimizer, batch: list[Tensor]) -> Step:
    """Warm a step up on a batch, and return one that replays it as a CUDA graph."""
    side = torch.cuda.Stream()  # type: ignore[no-untyped-call]
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(3):
            step(*batch)
    torch.cuda.current_stream().wait_stream(side)
    graph = torch.cuda.CUDAGraph()
    optimizer.zero_grad()
    with torch.cuda.graph(graph):
        step(*batch)

    def replay(inputs: Tensor, targets: Tensor) -> None:
        batch[0].copy_(inputs)
        batch[1].copy_(targets)
        graph.replay()

    return replay


def build_step(script: Script, model: nn.Module, device: torch.device) -> tuple[Step, Any, Tree]:
    """Return the script's step, its optimizer, and the further objects to track."""
    on_gpu = device.type == "cuda"
    options: Tree = {"lr": script.lr, "capturable": on_gpu and script.captures}
    if script.float16:
        options = {"lr": torch.tensor(script.lr, device=device), "fused": True}
        options["capturable"] = on_gpu
    optimizer = torch.optim.AdamW(model.parameters(), **options)
    tracked: Tree = {}
    if script.float16:  # the first steps overflow
        tracked["scaler"] = torch.amp.GradScaler(device.type, 2.0**24, growth_interval=5)
        tracked["scheduler"] = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 24)

    def compute_loss(inputs: Tensor, targets: Tensor) -> Any:
        with torch.autocast(device.type, torch.float16) if script.float16 else nullcontext():
            return F.cross_entropy(model(inputs), targets)

    loss_of: Callable[[Tensor, Tensor], Any] = compute_loss
    if script.compiles:
        torch.compiler.reset()  # as in a new process
        how: Tree = {"mode": "reduce-overhead"} if on_gpu else {"backend": "aot_eager"}
        loss_of = torch.compile(compute_loss, **how)

    def step(inputs: Tensor, targets: Tensor) -> Tensor:
        optimizer.zero_grad()
        loss: Tensor = loss_of(inputs, targets)
        if script.float16:
            tracked["scaler"].scale(loss).backward()
            tracked["scaler"].step(optimizer)
            tracked["scaler"].update()
            tracked["scheduler"].step()
        else:
            torch.autograd.backward(loss)
            optimizer.step()
        return loss.detach()

    if script.captures and on_gpu:
        samples = Samples()
        batch = [tensor[:BATCH].to(device) for tensor in (samples.inputs, samples.targets)]
        return capture(step, optimizer, batch), optimizer, tracked
    return step, optimizer, tracked


def train(script: Script, kind: str, out: Path | None, *, stops: bool = False) -> Weights:
    """Start or resume the script, and return its weights. Without `out` it uses no hpctrain."""
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    torch.manual_seed(0)
    model = build_model(script.widths, script.dropout, recurrent=script.recurrent).to(device)
    step, optimizer, tracked = build_step(script, model, device)
    has_workers = script.workers > 0
    loader = DataLoader(
        Samples(noise=0.1 if has_workers else 0.0),
        BATCH,
        shuffle=has_workers,
        num_workers=script.workers,
        pin_memory=has_workers and kind == "cuda",
    )
    if out is None:
        for _ in range(EPOCHS):
            for inputs, targets in loader:
                step(inputs.to(device), targets.to(device))
        return copy_weights(model)

    if script.attaches:
        hpctrain.attach(model, optimizer)
    n_steps = 0
    try:
        with hpctrain.track(model, optimizer, loader=loader, out=out, **tracked) as track:
            for _ in track.epochs(EPOCHS):
                for inputs, targets in loader:
                    if (loss := step(inputs.to(device), targets.to(device))) is not None:
                        track.record(loss=loss)
                    n_steps += 1
                    if stops and n_steps == STOP_AT_STEP:
                        signal.raise_signal(signal.SIGUSR1)
    except SystemExit as stop:
        if not stops or stop.code != EXIT_STOPPED:
            raise
    else:
        assert not stops, "the signal has not stopped the training"
    return copy_weights(model)


def copy_weights(model: nn.Module) -> Weights:
    """Return a model's parameters on the CPU."""
    return {name: p.detach().to("cpu", copy=True) for name, p in model.named_parameters()}


def stop(script: Script, bench: GpuBenchmark) -> Path:
    """Stop the script by a signal, and return the folder in which it can resume."""
    with (
        # A signal would also stop all later trainings of this process.
        patch.object(stop_request, "_early_signal", stop_request.NONE),
        # This training is shorter than the time between two looks for a signal.
        patch.object(control_plane, "POLL_INTERVAL_S", 0.0),
    ):
        train(script, bench.options.device, bench.folder / "stopped", stops=True)
    # A process uses each folder only once.
    return (bench.folder / "stopped").rename(bench.folder / "resumed")


@contextmanager
def exact_arithmetic(*, deterministic: bool) -> Iterator[None]:
    """Turn cuDNN's TF32 off in a `with` block, and deterministic algorithms on if asked."""
    allowed_tf32 = torch.backends.cudnn.allow_tf32
    torch.backends.cudnn.allow_tf32 = False
    torch.use_deterministic_algorithms(deterministic)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(False)
        torch.backends.cudnn.allow_tf32 = allowed_tf32


def record_difference(bench: GpuBenchmark, one: Weights, other: Weights, tolerance: float) -> None:
    """Record whether two trainings have ended with the same weights."""
    gap = torch.stack([(one[name] - other[name]).abs().max() for name in one]).max().item()
    good = gap <= tolerance  # False for NaN
    text = f"{'ok' if good else 'WRONG'}: the weights differ by {gap:.2g}, of {tolerance:g} allowed"
    bench.record_result("", gap, text, good=good)


def record_peaks(
    bench: GpuBenchmark, first: Callable[[], object], resume: Callable[[], object]
) -> None:
    """Run a job and its resume, and record whether the resume needs no more GPU memory."""
    peaks_mib = []
    for job in (first, resume):
        if bench.options.tiny:
            job()
            peaks_mib.append(0.0)
            continue
        gc.collect()
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        job()
        peaks_mib.append((torch.cuda.max_memory_allocated() - before) / 2**20)
    at_first, resumed = peaks_mib
    good = resumed <= PEAK_TOLERANCE * at_first
    text = f"{'ok' if good else 'WRONG'}: a peak of {at_first:.0f} MiB, resumed {resumed:.0f} MiB"
    bench.record_result("", peaks_mib, text, good=good)


def check_resume(script: Script, bench: GpuBenchmark) -> None:
    """Compare a script that is stopped and resumed with one that trains straight through."""
    device = bench.options.device
    with exact_arithmetic(deterministic=script.deterministic):
        if script.like_plain:
            whole = train(replace(script, compiles=False), device, None)
        else:
            whole = train(script, device, bench.folder / "whole")
        resumed = train(script, device, stop(script, bench))
    record_difference(bench, whole, resumed, script.tolerance)


def check_peak_at_resume(bench: GpuBenchmark) -> None:
    """Check that a script which fits at first also fits at a resume (karpathy/nanoGPT 236)."""
    script = Script(widths=(64 if bench.options.tiny else WIDE,) * 7, lr=1e-5)
    resumed = bench.folder / "resumed"
    device = bench.options.device
    record_peaks(bench, lambda: stop(script, bench), lambda: train(script, device, resumed))
