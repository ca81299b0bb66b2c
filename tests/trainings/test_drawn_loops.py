"""A few of the loops that `drawn_loops.py` draws, at every entry point."""

import json
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("drawn_loops.py")
CALLBACKS = ("lightning", "transformers")


@pytest.mark.parametrize(
    ("entry_points", "seeds"),
    [
        (("attach", "reconcile", "track"), (0, 6)),
        pytest.param(CALLBACKS, (3, 5), marks=pytest.mark.frameworks(*CALLBACKS)),
    ],
    ids=["scripts", "callbacks"],
)
def test_drawn_loops_train_as_ddp_and_ignore_discarded_gradients(run_ranks, entry_points, seeds):
    options = ["--seeds", *seeds, "--entry-points", *entry_points]
    done = run_ranks(2, "-m", "hpctrain", "run", "--ddp", SCRIPT, *options)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    counts = json.loads(done.stdout.splitlines()[-1])
    assert all(counts[name] >= len(range(*seeds)) for name in entry_points)
    assert counts["resumed"] > 0
