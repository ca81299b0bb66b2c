"""A few of the loops that `drawn_loops.py` draws, at every entry point."""

import json
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("drawn_loops.py")
SCRIPTS = ("attach", "reconcile", "track")
CALLBACKS = ("lightning", "transformers")


@pytest.mark.parametrize(
    ("entry_points", "seeds"),
    [
        (SCRIPTS, (0, 2)),
        pytest.param(SCRIPTS, (2, 6), marks=pytest.mark.release),
        pytest.param(CALLBACKS, (3, 5), marks=pytest.mark.frameworks(*CALLBACKS)),
    ],
    ids=["scripts", "more scripts", "callbacks"],
)
def test_drawn_loops_train_as_ddp_and_ignore_discarded_gradients(run_ranks, entry_points, seeds):
    options = ["--seeds", *seeds, "--entry-points", *entry_points]
    done = run_ranks(2, "-m", "hpctrain", "run", "--ddp", SCRIPT, *options)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    counts = json.loads(done.stdout.splitlines()[-1])
    assert all(counts[name] >= len(range(*seeds)) for name in entry_points)
    assert counts["resumed"] > 0


WITH_ADAMW = f"""
import sys
sys.path.insert(0, {str(SCRIPT.parent)!r})
from unittest.mock import patch
from drawn_loops import *
from hpctrain.exchange.topk.adam_rule import AdamRule

dist.init_process_group("gloo")
loop = replace(draw_loop(0, "transformers", "exchange"), stop_at=None, master_dtype=None)
world = mpi.start()
for name, fit in LIBRARIES.items():
    for kind in (torch.optim.AdamW, torch.optim.NAdam):
        script = Script(loop, world.duplicate())
        script.optimizers = [kind(script.weights)]
        pay = AdamRule.paying_overdue_momentum
        with patch.object(AdamRule, pay.__name__, autospec=True, side_effect=pay) as spy:
            fit(script, LOSSY["exchange"][0], Path(sys.argv[1], name + kind.__name__))
        assert spy.called == (kind is torch.optim.AdamW), (name, kind)
world.barrier()
dist.destroy_process_group()
"""


@pytest.mark.frameworks(*CALLBACKS)
def test_each_callback_uses_the_rule_for_adam_or_warns_once(run_ranks, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(WITH_ADAMW)
    done = run_ranks(2, "-m", "hpctrain", "run", "--ddp", script, tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stderr.count("top-k cannot reach the momentum") == len(CALLBACKS)
