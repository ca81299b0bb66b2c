"""A valid checkpoint survives when a write is killed at any moment or hits a system error."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def run_python(code: str, *arguments: object, **options) -> subprocess.CompletedProcess:
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code), *map(str, arguments)],
        capture_output=True, text=True, timeout=150, env=os.environ | {"PYTHONPATH": str(ROOT)},
        **options,
    )  # fmt: skip


SAVER = """
import os, random, shutil, signal, sys, time
from pathlib import Path
import torch
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.checkpointer import CheckpointConfig, Checkpointer
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.state import Placed, State

torch.set_num_threads(1)

def parts(step):
    tensor = torch.arange(20000, dtype=torch.float64) * step
    own = Placed(tensor[:100], "per_rank", "sum")
    return {"m": State({"w": Placed(tensor), "r": own}, {"step": step})}

def saver(folder, attempt, **options):
    return Checkpointer(folder, CheckpointConfig(**options), rank=0, size=1, attempt=attempt)

def check(folder, attempt):
    found = manifest.find_latest_checkpoint(folder)
    assert found is None or not found.rejected, found.rejected
    manifest.remove_partial_checkpoints(folder)
    for path in manifest.list_checkpoints(folder):
        manifest.verify_checkpoint(path)  # the older ones too: none half deleted
    if found is None:
        return 0
    back = load_checkpoint_states(found.path, 0, 1)["m"]
    assert back.counters["step"] == found.step
    assert torch.equal(back.tensors["w"].tensor, parts(found.step)["m"].tensors["w"].tensor)
    return found.step
"""


def test_the_newest_complete_checkpoint_loads_after_a_kill_at_a_random_moment(disk_path):
    """SIGKILL at random moments of an endless series of saves; nothing good is ever lost."""
    done = run_python(
        SAVER
        + """
folder = Path(sys.argv[1])
random.seed(1)
last = kills = kills_within = attempt = 0
wait_s = 0.02
while kills < 40 or kills_within < 10 or last < 5:
    attempt += 1
    assert attempt < 1000, (kills, kills_within, last)
    child = os.fork()
    if child == 0:
        one = saver(folder, attempt, keep=2)
        for step in range(last + 1, last + 10000):
            one.save(step, parts(step))
            outcome = one.wait_for_save(lambda v: None)
            assert outcome.ok, outcome
        os._exit(0)
    time.sleep(random.uniform(0, wait_s))
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    kills += 1
    kills_within += any(".tmp-" in path.name for path in folder.glob("*"))
    now = check(folder, attempt)
    assert now >= last, (now, last)
    assert [p.name for p in folder.glob("*.*")] == []
    wait_s *= 1.3 if now == last else 0.9  # whatever the speed: some kills early, some late
    last = now
""",
        disk_path,
    )
    assert done.returncode == 0, done.stderr


def test_a_checkpoint_loads_after_a_kill_before_any_file_operation(disk_path):
    """Send SIGKILL at the n-th file operation of a checkpoint write, for every n."""
    done = run_python(
        SAVER
        + """
base = Path(sys.argv[1])
EVENTS = {"open", "os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.chmod", "shutil.rmtree"}
n = kills = 0
for step in (1, 2):
    one = saver(base / "0", 1, keep=2)
    one.save(step, parts(step))
    assert one.wait_for_save(lambda v: None).ok
while True:
    n += 1
    folder = base / str(n)
    shutil.copytree(base / "0", folder)
    child = os.fork()
    if child == 0:
        left = [n]
        def count(event, arguments):
            if event in EVENTS:
                left[0] -= 1
                if left[0] == 0:
                    os.kill(os.getpid(), signal.SIGKILL)
        sys.addaudithook(count)
        one = saver(folder, 2, keep=2)
        # Step 2 again: the path that replaces a checkpoint, and prunes none; then 3, which prunes.
        for step in (2, 3):
            one.save(step, parts(step))
            assert one.wait_for_save(lambda v: None).ok
        os._exit(0)
    status = os.waitpid(child, 0)[1]
    assert check(folder, 3) in (2, 3)
    shutil.rmtree(folder)
    if status == 0:
        break
    assert os.WTERMSIG(status) == signal.SIGKILL
    kills += 1
print(kills)
""",
        disk_path,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 30


@pytest.mark.parametrize("limit", [100, 40_000, 150_000])
def test_a_failed_write_keeps_the_previous_checkpoint(disk_path, limit):
    """A file size limit makes the system itself fail writes half-way, as a full disk does."""
    done = run_python(
        SAVER
        + """
import resource
folder = Path(sys.argv[1])
one = saver(folder, 1)
one.save(1, parts(1))
assert one.wait_for_save(lambda v: None).ok
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[2]), resource.RLIM_INFINITY))
one.save(2, parts(2))
outcome = one.wait_for_save(lambda v: None)
assert not outcome.ok
print(outcome.reason)
assert [p.name for p in folder.iterdir()] == ["step-00000001"]
assert check(folder, 1) == 1
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
one.save(3, parts(3))
assert one.wait_for_save(lambda v: None).ok and check(folder, 1) == 3
""",
        disk_path,
        limit,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == "rank 0: File too large"
