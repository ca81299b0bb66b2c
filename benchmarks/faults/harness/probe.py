"""Instrumentation that a trial copies next to its training script.

It slows the steps down, reports them, and causes the faults that arise inside a rank. It writes to
a folder outside the job's own, so that a full disk does not affect it.
"""

import errno
import json
import multiprocessing
import os
import signal
import socket
import sys
import time
from pathlib import Path

import torch
from torch import distributed
from torch.utils.data import default_collate

SETTINGS = json.loads(Path(__file__).with_name("probe.json").read_text())
FOLDER = Path(SETTINGS["folder"])
CHECKPOINT_S = SETTINGS["checkpoint_s"]
ROUND_STEPS = 4
ECC_ERROR = "CUDA error: uncorrectable ECC error encountered"
_NODE = socket.gethostname()
_STARTED = time.time()


def start():
    """Report that the script has started on this node, and which hpctrain it has imported."""
    _append("starts", {"node": _NODE, "package": sys.modules["hpctrain"].__file__})


def step(scheduler):
    """Report the step that has just been made, as the learning-rate scheduler counts it."""
    report = {
        "step": scheduler.last_epoch,
        "steps": scheduler.T_max,
        "time": time.time(),
        "started": _STARTED,
        "node": _NODE,
        "pid": os.getpid(),
        "workers": [child.pid for child in multiprocessing.active_children()],
    }
    _append(f"rank-{distributed.get_rank()}", report)
    time.sleep(SETTINGS["duration_s"] / scheduler.T_max)


def finish(net):
    """Report the final weights."""
    if distributed.get_rank() == 0:
        weights = torch.nn.utils.parameters_to_vector(net.parameters())
        partial = FOLDER / f"weights.{_STARTED}"
        partial.write_text(json.dumps(weights.tolist()))
        partial.replace(FOLDER / "weights.json")


def fail(scheduler):
    """Cause the planned faults that are due before the coming optimizer step."""
    coming = scheduler.last_epoch + 1
    for kind, fraction in SETTINGS["faults"]:
        planned = round(fraction * scheduler.T_max)
        if kind == "stall":
            planned += -planned % ROUND_STEPS  # the next step that ends with a round
        marker = FOLDER / f"{kind}-{planned}.node"
        if marker.exists():
            _repeat_fault(kind, coming == planned, marker.read_text())
        elif coming == planned and distributed.get_rank() == 1:
            marker.write_text(_NODE)
            _cause_fault(kind)


def collate(samples):
    """Make a batch in a loader's worker, or raise the I/O error that its rank has ordered."""
    order = FOLDER / f"unreadable-{_NODE}"
    if order.exists():
        order.unlink()
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return default_collate(samples)


def _cause_fault(kind):
    match kind:
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "gpu error" | "broken gpu":
            raise RuntimeError(ECC_ERROR)
        case "io error":
            (FOLDER / f"unreadable-{_NODE}").touch()
        case "stall":
            time.sleep(24 * 3600)
        case "bug":
            raise IndexError("a bug in the training script")


def _repeat_fault(kind, is_same_step, node):
    """A broken GPU fails at every step on its node, and a bug at its step. Others come once."""
    if kind == "broken gpu" and node == _NODE:
        _cause_fault(kind)
    if kind == "bug" and is_same_step and distributed.get_rank() == 1:
        _cause_fault(kind)


def _append(name, report):
    with (FOLDER / f"{name}.jsonl").open("a") as file:
        file.write(json.dumps(report) + "\n")
