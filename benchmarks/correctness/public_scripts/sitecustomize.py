"""Start-up hook for the public scripts: logs each optimizer update and maps GPUs to the CPU."""

from __future__ import annotations

import hashlib
import os
import signal
import sys
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any


def log_updates(folder: Path, pause_s: float) -> None:
    """Log hashes of the inputs and parameters at each update, to one file per launch and rank."""
    import torch
    from torch.nn.modules.module import register_module_forward_pre_hook
    from torch.optim.optimizer import register_optimizer_step_post_hook

    if "UNSEEDED" not in os.environ:
        torch.manual_seed(0)  # two runs of a script that draws data or models would differ
    file, inputs = folder / f"{time.time_ns()}-{os.environ['RANK']}", hashlib.sha256()

    def add(digest: Any, tensor: Any) -> None:
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        digest.update(local.detach().contiguous().flatten().view(torch.uint8).numpy())

    def hash_inputs(module: Any, args: Any) -> None:
        if torch.is_grad_enabled() and not module._modules:
            for arg in args:
                if isinstance(arg, torch.Tensor) and not arg.requires_grad:  # no layer has made it
                    add(inputs, arg)

    def write(optimizer: Any, *_: Any) -> None:
        nonlocal inputs
        weights = hashlib.sha256()
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                add(weights, parameter)
        with file.open("a") as lines:
            lines.write(f"{inputs.hexdigest()} {weights.hexdigest()}\n")
        inputs = hashlib.sha256()
        time.sleep(pause_s)

    register_module_forward_pre_hook(hash_inputs)
    register_optimizer_step_post_hook(write)


def redirect_gpus_to_cpu() -> None:
    """Patch torch so that the script's GPU calls use the CPU; libraries still see no GPU."""
    import torch
    import torch.distributed as dist

    def patch(owner: Any, name: str, replacement: Callable[..., Any]) -> None:
        real = getattr(owner, name)

        def called(*args: Any, **named: Any) -> Any:
            by_script = "site-packages" not in sys._getframe(1).f_code.co_filename
            return replacement(real, *args, **named) if by_script else real(*args, **named)

        setattr(owner, name, called)

    def to_cpu(real: Callable[..., Any], obj: Any, *to: Any, **named: Any) -> Any:
        return real(obj, *("cpu" if type(x) is int else x for x in to), **named)

    patch(torch.accelerator, "is_available", lambda _: True)
    patch(torch.accelerator, "device_count", lambda _: 2)
    patch(torch.accelerator, "current_accelerator", lambda _: torch.device("cpu"))
    patch(torch.accelerator, "set_device_index", lambda *_: None)
    patch(torch.cuda, "set_device", lambda *_: None)
    patch(dist, "init_process_group", lambda real, *_, **__: real("gloo"))
    patch(torch, "load", lambda real, file, **kw: real(file, **kw | {"map_location": "cpu"}))
    patch(torch.Tensor, "to", to_cpu)
    patch(torch.nn.Module, "to", to_cpu)
    patch(
        torch.nn.parallel.DistributedDataParallel, "__init__",
        lambda real, *args, **named: real(*args, **named | {"device_ids": None}),
    )  # fmt: skip


def log_link(file: Path, interface: str) -> None:
    """Log the bytes that an interface has received, and the trained parameters, at each update."""
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def write(optimizer: Any, *_: Any) -> None:
        counters = Path("/proc/net/dev").read_text().partition(f"{interface}:")[2]
        trained = (p for g in optimizer.param_groups for p in g["params"] if p.requires_grad)
        with file.open("a") as lines:
            lines.write(f"{counters.split()[0]} {sum(p.numel() for p in trained)}\n")

    register_optimizer_step_post_hook(write)


def signal_at_update(number: int) -> None:
    """Send SIGUSR1 to this process after the update with this number, counted from 1."""
    from torch.optim.optimizer import register_optimizer_step_post_hook

    updates = count(1)

    def send(*_: Any) -> None:
        if next(updates) == number:
            os.kill(os.getpid(), signal.SIGUSR1)

    register_optimizer_step_post_hook(send)


def instrument_rank() -> None:
    """Install the hooks that the environment asks for."""
    ranks, per_node = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])
    os.environ["PL_TRAINER_DEVICES"] = str(per_node)
    os.environ["PL_TRAINER_NUM_NODES"] = str(ranks // per_node)
    redirect_gpus_to_cpu()
    folder = Path(os.environ["UPDATES"])
    if interface := os.environ.get("LINK"):
        log_link(folder / f"{os.environ['RANK']}.link", interface)
    log_updates(folder, float(os.environ["PAUSE_S"]))
    signal_at_update(int(os.environ.get("STOP_AT", "0")))


if "RANK" in os.environ and "UPDATES" in os.environ:
    instrument_rank()
