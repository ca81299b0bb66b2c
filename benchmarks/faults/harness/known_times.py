"""Gives the parts of a training script known lengths, and reports when rank 0 is in each."""

import json
import time

import probe
from torch import distributed
from torch.utils.data import default_collate

LENGTHS_S = {"input": 0.3, "compute": 0.5, "evaluation": 3.0, "checkpoint": 1.0, "updated": 0.0}
_STARTED = time.time()


def spend(kind, step=None):
    """Sleep for the length of this part."""
    began = time.time()
    time.sleep(LENGTHS_S[kind])
    span = {"kind": kind, "step": step, "began": began, "ended": time.time(), "started": _STARTED}
    if not distributed.is_initialized() or distributed.get_rank() == 0:
        with (probe.FOLDER / "spans.jsonl").open("a") as file:
            file.write(json.dumps(span) + "\n")


def collate(samples):
    """Make a batch slowly."""
    spend("input")
    return default_collate(samples)


class SlowState:
    """Stalls every checkpoint."""

    def state_dict(self):
        spend("checkpoint")
        return {}

    def load_state_dict(self, state):
        pass
