"""A run that is asked to stop keeps its DataLoader's workers, and ends with them."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest

SCRIPT = """
import os, signal, sys, time
from multiprocessing import active_children
import torch
from torch.utils.data import DataLoader, TensorDataset
import hpctrain

if __name__ == "__main__":
    data = TensorDataset(torch.arange(40.0))
    loader = DataLoader(data, 1, num_workers=1, multiprocessing_context=sys.argv[1])
    seen = []
    for (x,) in hpctrain.share(loader):
        seen.append(int(x))
        if len(seen) == 3:
            for worker in active_children():
                for asked in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
                    os.kill(worker.pid, asked)
        if len(seen) == 30:
            break
    print(seen == list(range(30)), time.monotonic(), flush=True)
    sys.exit(5)
"""


@pytest.mark.parametrize("context", ["fork", "forkserver"])
def test_workers_stay_until_the_rank_ends(context, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py", context],
        cwd=tmp_path, capture_output=True, text=True, check=False, timeout=170,
    )  # fmt: skip
    ended_s = time.monotonic()
    assert done.returncode == 5, done.stderr
    right, leaves_s = done.stdout.split()
    assert right == "True"
    assert "Traceback" not in done.stderr
    assert ended_s - float(leaves_s) < 60
