"""Python loads this before a script: its updates leave lines, and CPUs stand in for its GPUs."""

from __future__ import annotations

import hashlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


def note_updates(folder: Path, pause_s: float) -> None:
    """A file for each start of each rank; its lines: hashes of the samples and the parameters."""
    import torch
    from torch.nn.modules.module import register_module_forward_pre_hook
    from torch.optim.optimizer import register_optimizer_step_post_hook

    torch.manual_seed(0)  # scripts that draw data or models would have others at each start
    file, given = folder / f"{time.time_ns()}-{os.environ['RANK']}", hashlib.sha256()

    def add(known: Any, tensor: Any) -> None:
        own = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        known.update(own.detach().contiguous().flatten().view(torch.uint8).numpy())

    def look(module: Any, args: Any) -> None:
        if torch.is_grad_enabled() and not module._modules:
            for one in args:
                if isinstance(one, torch.Tensor) and not one.requires_grad:  # no layer has made it
                    add(given, one)

    def write(optimizer: Any, *_: Any) -> None:
        nonlocal given
        held = hashlib.sha256()
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                add(held, parameter)
        with file.open("a") as lines:
            lines.write(f"{given.hexdigest()} {held.hexdigest()}\n")
        given = hashlib.sha256()
        time.sleep(pause_s)

    register_module_forward_pre_hook(look)
    register_optimizer_step_post_hook(write)


def give_cpus_for_gpus() -> None:
    """To the script alone: packages see that there are none."""
    import torch
    import torch.distributed as dist

    def instead(owner: Any, name: str, answer: Callable[..., Any]) -> None:
        real = getattr(owner, name)

        def called(*args: Any, **named: Any) -> Any:
            by_script = "site-packages" not in sys._getframe(1).f_code.co_filename
            return answer(real, *args, **named) if by_script else real(*args, **named)

        setattr(owner, name, called)

    def to_cpu(real: Callable[..., Any], one: Any, *to: Any, **named: Any) -> Any:
        return real(one, *("cpu" if type(x) is int else x for x in to), **named)

    instead(torch.accelerator, "is_available", lambda _: True)
    instead(torch.accelerator, "device_count", lambda _: 2)
    instead(torch.accelerator, "current_accelerator", lambda _: torch.device("cpu"))
    instead(torch.accelerator, "set_device_index", lambda *_: None)
    instead(torch.cuda, "set_device", lambda *_: None)
    instead(dist, "init_process_group", lambda real, *_, **__: real("gloo"))
    instead(torch, "load", lambda real, file, **more: real(file, **more | {"map_location": "cpu"}))
    instead(torch.Tensor, "to", to_cpu)
    instead(torch.nn.Module, "to", to_cpu)
    instead(
        torch.nn.parallel.DistributedDataParallel, "__init__",
        lambda real, *args, **named: real(*args, **named | {"device_ids": None}),
    )  # fmt: skip


if "RANK" in os.environ and "UPDATES" in os.environ:
    ranks, here = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])
    os.environ["PL_TRAINER_DEVICES"] = str(here)
    os.environ["PL_TRAINER_NUM_NODES"] = str(ranks // here)
    give_cpus_for_gpus()
    note_updates(Path(os.environ["UPDATES"]), float(os.environ["PAUSE_S"]))
