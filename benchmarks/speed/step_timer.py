"""A model wrapper that times blocks of training steps and pauses, so that jobs can alternate.

All jobs use the same wrapper, so all are timed at the same point: the start of a forward pass.
After each block, a rank reports to the driver over a named pipe and waits to be released. The
driver freezes the other jobs meanwhile (SIGSTOP), so their background threads use no CPU.
"""

from __future__ import annotations

import json
import os
import time

from torch import Tensor, nn


class BlockTimer(nn.Module):
    """Wraps a model; after every `block` training passes it reports their time and pauses."""

    def __init__(self, inner: nn.Module, block: int, folder: str, job: str) -> None:
        super().__init__()
        self.inner = inner
        self._block = block
        self._passes = 0
        self._began = 0.0
        rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", "0"))
        self._base = os.path.join(folder, f"{job}.{rank}")

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the inner model's output; at the end of a block, first wait for the driver."""
        if self.training:
            if self._passes % self._block == 0:
                self._report_and_wait()
            self._passes += 1
        return self.inner(inputs)

    def _report_and_wait(self) -> None:
        now = time.perf_counter()
        report = {
            "pid": os.getpid(),
            "passes": self._passes,
            "block_s": now - self._began,
        }
        with open(f"{self._base}.out", "w") as out:
            out.write(json.dumps(report) + "\n")
        with open(f"{self._base}.in") as commands:
            if commands.readline().strip() != "go":
                os._exit(0)
        self._began = time.perf_counter()
