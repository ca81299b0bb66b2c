"""Count the kernels that a training step would launch, on the CPU, for hpctrain and plain DDP.

    python -m benchmarks.gpu.count_kernels

The model is a GPT of 124 M parameters on short sequences, whose length changes no count, on one
rank with AdamW and gradient clipping. Every torch operation of the forward pass, backward pass and
update is counted, except views. So are the passes over memory of the parameters' size by operations
that touch only parameters, gradients or moments. Taking the difference between a long and a short
training excludes startup and shutdown.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.gpu.models import VOCABULARY
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

SHORT, LONG = 4, 8
"""Steps."""
BATCH, CONTEXT = 2, 13
"""So that no activation has the size of a parameter."""
TREE: dict[str, Any] = {
    "data": {
        "kind": "benchmarks.gpu.models:tokens",
        "args": {"count": 64, "context": CONTEXT, "vocabulary": VOCABULARY},
        "n_outputs": VOCABULARY,
    },
    "model": {"kind": "gpt", "n_layer": 12, "n_head": 12, "d_model": 768},
    "optimiser": {"kind": "adamw", "clip_norm": 1.0},
    "lr": {"base": 1e-4},
    "batch": {"batch_global": BATCH, "measure": "off"},
    "evaluate": {"every_epochs": 0},
    "checkpoint": {"at_end": False},
    "record": {"progress": "none", "every_steps": 100},
}


PASSES = "passes over the parameters"
WIDTH = TREE["model"]["d_model"]
PARAMETERS = {WIDTH, WIDTH * VOCABULARY, WIDTH * CONTEXT, *(n * WIDTH**2 for n in (1, 3, 4))}
TOTAL = WIDTH * (VOCABULARY + CONTEXT + 1) + 12 * (12 * WIDTH**2 + 2 * WIDTH)
PARAMETERS.add(TOTAL)


class OpCounter(TorchDispatchMode):
    """Counts torch operations by name, and under `PASSES` the parameter elements they touch."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run and count one operation."""
        result = func(*args, **(kwargs or {}))
        name = str(func)
        if not func.is_view and "empty" not in name and not name.startswith("profiler"):
            self.counts[name] += 1
            leaves = tree_leaves((args, kwargs, result))
            sizes = {id(x): x.numel() for x in leaves if isinstance(x, Tensor) and x.numel() > 1}
            # The gradient's norm is taken in blocks of another size.
            if "vector_norm" in name or PARAMETERS.issuperset(sizes.values()):
                self.counts[PASSES] += sum(sizes.values())
        return result


def count_hpctrain_ops(steps: int) -> Counter[str]:
    """Count the operations of a configured hpctrain run of `steps` steps."""
    tree = TREE | {"train": {"steps": steps}}
    with TemporaryDirectory() as folder, redirect_stdout(io.StringIO()), OpCounter() as count:
        run_training(
            ProcessGroupInfo(mpi.start()),
            load_config_from_dict(tree),
            TrainCommandOptions(out=Path(folder) / "run"),
        )
    return count.counts


def count_ddp_ops(steps: int) -> Counter[str]:
    """Count the operations of `steps` steps of the same model with DistributedDataParallel."""
    run = load_config_from_dict(TREE | {"train": {"steps": steps}}).run
    data = run.data.load(mpi.start().node(), 0)
    model = torch.nn.parallel.DistributedDataParallel(run.model.build(data.spec))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    inputs, targets = data.train.batch(torch.arange(BATCH).numpy(), epoch=0)
    with OpCounter() as count:
        for _ in range(steps):
            optimizer.zero_grad()
            F.cross_entropy(model(inputs).flatten(0, -2), targets.flatten()).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
    return count.counts


def count_ops_per_step(count_ops: Callable[[int], Counter[str]]) -> Counter[str]:
    """Return the operations per step, from the difference between a long and a short run."""
    short, long = count_ops(SHORT), count_ops(LONG)
    return Counter({name: (long[name] - short[name]) / (LONG - SHORT) for name in long})


def main() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    ours, theirs = count_ops_per_step(count_hpctrain_ops), count_ops_per_step(count_ddp_ops)
    passes = [counts.pop(PASSES) / TOTAL for counts in (ours, theirs)]
    print(f"{'':50} hpctrain    DDP")
    for name in sorted({*ours, *theirs}, key=lambda name: theirs[name] - ours[name]):
        if ours[name] != theirs[name]:
            print(f"{name:50} {ours[name]:8g} {theirs[name]:6g}")
    print(f"{'operations':50} {ours.total():8g} {theirs.total():6g}")
    print(f"{PASSES:50} {passes[0]:8.1f} {passes[1]:6.1f}")


if __name__ == "__main__":
    main()
