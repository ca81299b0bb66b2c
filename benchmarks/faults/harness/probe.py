"""Instrumentation that `ddp_faults` copies next to each training script.

It slows the steps down and reports them. It writes to a folder outside the job's own, so that a
full disk does not affect it, and no training reads what it writes.
"""

import json
import multiprocessing
import os
import socket
import time
from pathlib import Path

import torch
from torch import distributed

SETTINGS = json.loads(Path(__file__).with_name("probe.json").read_text())
FOLDER = Path(SETTINGS["folder"])
CHECKPOINT_S = SETTINGS["checkpoint_s"]
_STARTED = time.time()


def step(scheduler):
    """Report the step that has just been made, as the learning-rate scheduler counts it."""
    report = {
        "step": scheduler.last_epoch,
        "steps": scheduler.T_max,
        "time": time.time(),
        "started": _STARTED,
        "node": socket.gethostname(),
        "pid": os.getpid(),
        "workers": [child.pid for child in multiprocessing.active_children()],
    }
    with (FOLDER / f"rank-{distributed.get_rank()}.jsonl").open("a") as file:
        file.write(json.dumps(report) + "\n")
    time.sleep(SETTINGS["duration_s"] / scheduler.T_max)


def finish(net):
    """Report the final weights."""
    if distributed.get_rank() == 0:
        weights = torch.nn.utils.parameters_to_vector(net.parameters())
        partial = FOLDER / f"weights.{_STARTED}"
        partial.write_text(json.dumps(weights.tolist()))
        partial.replace(FOLDER / "weights.json")
