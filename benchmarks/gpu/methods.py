"""Check and time hpctrain's methods in a DDP script, beside DDP and its communication hooks.

    mpirun -n 16 python -m benchmarks.gpu.methods FOLDER   # one rank per GPU, also on several nodes

Each method trains the same GPT of 124 million parameters for 64 steps, with AdamW, bfloat16 and
4 x 1,024 tokens per rank. The last 32 steps are timed together, so they include whole periods of
all synchronization rounds. A replica is a node, or a rank if there is only one node.

A method passes if all ranks end with equal parameters, and if the loss has fallen far enough: nine
tenths as far as with DDP for `Dense`, and a tenth for the others, some of which start slowly.
`correctness.py` checks more strictly. Rank 0 prints the table row by row. All ranks need access to
FOLDER, which holds one checkpoint at a time.
"""

from __future__ import annotations

import argparse
import gc
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import hpctrain
from benchmarks.gpu.bench import GpuBenchmark, destroy_process_group
from benchmarks.gpu.comparison import read_algorithm, uses_triton
from benchmarks.gpu.models import VOCABULARY, build_gpt
from hpctrain.control.device_setup import choose_device
from hpctrain.exchange import Dense, NoExchange, Topk
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.sync import DiLoCo, Leader, SparseLoCo
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.nccl_reducer import init_torch_distributed

COLUMNS = ("Method", "Step, ms", "Over DDP", "GPU memory, GB", "Final loss", "Check")
FUSED = ("4-bit gradients", "Top-k")
"""The methods that should use Triton's kernels on GPUs."""
USED_TOKENS = 16
"""Only so many tokens occur, which a model learns within a few steps."""


@dataclass(frozen=True)
class Task:
    """The training that every method does."""

    layers: int = 12
    width: int = 768
    context: int = 1024
    vocabulary: int = VOCABULARY
    lr: float = 3e-4
    timed_steps: int = DiLoCo().every
    """As many steps of warm-up precede them."""


TINY = Task(layers=1, width=32, context=8, vocabulary=512, lr=0.02, timed_steps=4)


@dataclass(frozen=True)
class Result:
    """What one rank has measured for one method."""

    step_ms: float
    peak_bytes: int
    first_loss: float
    last_loss: float
    ranks_are_equal: bool


def bfloat16_hook(group, bucket):
    """Call DDP's hook, which DDP refuses under its own name in the dry run."""
    return default_hooks.bf16_compress_hook(group, bucket)


def list_methods(task: Task, n_nodes: int) -> Iterator[tuple[str, Any, dict[str, Any]]]:
    """Yield each method's name, its DDP hook as (state, function), and its arguments of `track`."""
    yield "DDP", None, {}
    yield "DDP, bfloat16 hook", (None, bfloat16_hook), {}
    yield "DDP, float16 hook", (None, default_hooks.fp16_compress_hook), {}
    yield "Dense", None, {"exchange": Dense()}
    yield "16-bit gradients", None, {"exchange": Dense(wire_dtype="bfloat16")}
    yield "4-bit gradients", None, {"exchange": Dense(wire_dtype="int4")}
    yield "4-bit gradients, torch", None, {"exchange": Dense(wire_dtype="int4", gpu_kernel="torch")}
    yield "Top-k", None, {"exchange": Topk(hierarchy=n_nodes > 1)}
    for rule in (SparseLoCo(), DiLoCo(every=task.timed_steps), Leader(every=4)):
        arguments = {"sync": [rule], "exchange": NoExchange() if n_nodes == 1 else None}
        yield f"{type(rule).__name__}, every {rule.every}", None, arguments
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    yield "DDP, PowerSGD hook", (state, powerSGD_hook.powerSGD_hook), {}


def compute_loss(model: nn.Module, tokens_BT: Tensor) -> Tensor:
    with torch.autocast(tokens_BT.device.type, torch.bfloat16, enabled=tokens_BT.is_cuda):
        return F.cross_entropy(model(tokens_BT[:, :-1]).flatten(0, 1), tokens_BT[:, 1:].flatten())


def read_clock(comm: Communicator, device: torch.device) -> float:
    """Return the time in seconds once all GPUs are idle. Collective."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    comm.barrier()
    return time.perf_counter()


def train(
    task: Task,
    comm: Communicator,
    device: torch.device,
    hook: Any,
    arguments: dict[str, Any],
    out: Path,
) -> Result:
    """Train a new model with one method. Collective."""
    on_gpu = device.type == "cuda"
    if on_gpu:
        gc.collect()  # the previous model
        torch.cuda.reset_peak_memory_stats(device)
    torch.manual_seed(comm.rank)
    with device:
        module = build_gpt(task.layers, task.width, task.context, task.vocabulary)
        held_out, *batches = torch.randint(
            USED_TOKENS, (2 * task.timed_steps + 1, 4, task.context + 1)
        )
    model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), lr=task.lr, fused=True)
    first_loss = compute_loss(module, held_out).item()
    if hook:
        model.register_comm_hook(*hook)
    track = hpctrain.track(model, optimizer, out=out, **arguments) if arguments else None
    with track or nullcontext():
        for step in (track.steps if track else range)(len(batches)):
            if step == task.timed_steps:
                began = read_clock(comm, device)
            optimizer.zero_grad()
            loss = compute_loss(model, batches[step])
            loss.backward()
            if track and "sync" in arguments:
                track.record_training_loss(loss.detach())
            optimizer.step()
            if step == len(batches) - 1:  # before the final average and checkpoint
                step_ms = 1e3 * (read_clock(comm, device) - began) / task.timed_steps
                peak_bytes = torch.cuda.max_memory_allocated(device) if on_gpu else 0
    checksums = comm.allgather_bytes(combined_tensor_checksum(list(module.parameters())))
    last_loss = compute_loss(module, held_out).item()
    return Result(step_ms, peak_bytes, first_loss, last_loss, len(set(checksums)) == 1)


def check(result: Result, ddp: Result, *, is_dense: bool) -> str:
    """Return "ok", or what is wrong with a method's result."""
    if not result.ranks_are_equal:
        return "WRONG: the ranks differ"
    needed = (0.9 if is_dense else 0.1) * (ddp.first_loss - ddp.last_loss)
    has_learned = result.first_loss - result.last_loss > needed
    return "ok" if has_learned else "WRONG: the loss is too high"


def format_row(cells: Sequence[str]) -> str:
    widths = (24, *map(len, COLUMNS[1:]))
    return f"| {' | '.join(map(str.ljust, cells, widths))} |"


def measure_rows(comm: Communicator, folder: Path, *, tiny: bool) -> Iterator[Sequence[str]]:
    """Train with each method, and yield the table's rows on rank 0. Collective."""
    task = TINY if tiny else Task()
    device = choose_device("cpu" if tiny else "cuda", comm)
    _store = init_torch_distributed("gloo" if tiny else "nccl", comm, 600.0)
    if comm.rank == 0:
        folder.mkdir(parents=True, exist_ok=True)
        yield COLUMNS
        yield ["---"] * len(COLUMNS)
    ddp = None
    for name, hook, arguments in list_methods(task, comm.topology.n_nodes):
        out = Path(comm.broadcast_json(None if comm.rank else tempfile.mkdtemp(dir=folder)))
        with redirect_stdout(sys.stderr):
            result = train(task, comm, device, hook, arguments, out)
        ddp = ddp or result
        if comm.rank == 0:
            verdict = check(result, ddp, is_dense=isinstance(arguments.get("exchange"), Dense))
            if name in FUSED and not uses_triton(read_algorithm(out)):
                verdict += ", but without Triton"
            ratio = result.step_ms / ddp.step_ms
            figures = result.step_ms, ratio, 1e-9 * result.peak_bytes, result.last_loss
            yield name, *(f"{figure:.2f}" for figure in figures), verdict
            shutil.rmtree(out, ignore_errors=True)
    destroy_process_group()


def record_table(bench: GpuBenchmark) -> None:
    """Record the table as a part of `python -m benchmarks.gpu`. Collective."""
    for number, row in enumerate(measure_rows(bench.comm, bench.folder, tiny=bench.options.tiny)):
        is_wrong = row[-1].startswith("WRONG")
        bench.record_result(f"row {number}", row, format_row(row), good=not is_wrong)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    args = parser.parse_args()
    for row in measure_rows(mpi.start(), args.folder, tiny=args.tiny):
        print(format_row(row), flush=True)


if __name__ == "__main__":
    main()
