"""The manual's example with a best model gives the same results if it is stopped and resumed."""

from __future__ import annotations

from pathlib import Path

import torch

from hpctrain.errors import EXIT_STOPPED

EXAMPLE = Path(__file__).parents[2] / "docs/examples/early_stopping.py"
STOP = """
import itertools, os, signal
from torch.optim.optimizer import register_optimizer_step_post_hook

def stop(*_, updates=itertools.count(1)):
    if next(updates) == int(os.environ["STOP_AT"]):
        signal.raise_signal(signal.SIGUSR1)

register_optimizer_step_post_hook(stop)
os.chdir(os.path.dirname(__file__))
"""
EPOCH_STEPS = 8


def test_a_stop_after_the_best_epoch_changes_no_result(run_ranks, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(STOP + EXAMPLE.read_text())

    def launch(out, stop_at=0):
        command = "-m", "hpctrain", "run", "--ddp", "--out", tmp_path / out, script
        return run_ranks(2, *command, env={"STOP_AT": str(stop_at)})

    whole = launch("whole")
    assert whole.returncode == 0, whole.stderr
    best = torch.load(tmp_path / "best.pt", weights_only=True)
    n_epochs = whole.stdout.count("training")
    assert 3 < n_epochs < 50

    stopped = launch("parts", stop_at=(n_epochs - 2) * EPOCH_STEPS + 1)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    resumed = launch("parts")
    assert (resumed.returncode, resumed.stdout) == (0, whole.stdout), resumed.stderr
    assert "warning" not in stopped.stderr + resumed.stderr
    saved = torch.load(tmp_path / "best.pt", weights_only=True)
    torch.testing.assert_close(saved, best, rtol=0, atol=0)
