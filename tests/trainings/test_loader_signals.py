"""A run that is asked to stop keeps its DataLoader's workers, and ends with them."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import os, signal, sys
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
    print(seen == list(range(30)), flush=True)
    sys.exit(5)
"""


@pytest.mark.cold
@pytest.mark.parametrize("context", ["fork", "forkserver"])
def test_workers_stay_until_the_rank_ends(context, tmp_path):
    """A worker that outlived the rank would keep the pipes open, and the call would time out."""
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py", context],
        cwd=tmp_path, capture_output=True, text=True, check=False, timeout=170,
    )  # fmt: skip
    assert done.returncode == 5, done.stderr
    assert done.stdout == "True\n"
    assert "Traceback" not in done.stderr
