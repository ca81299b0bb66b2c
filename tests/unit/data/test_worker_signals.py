"""Workers that ignore the stop signals do not keep their process from ending."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

FORKED_AFTER_THE_IMPORT = """
import multiprocessing, time
from hpctrain.data.loading.worker_signals import shield_workers_from_signals

fork = multiprocessing.get_context("fork")

def train():
    with shield_workers_from_signals():
        fork.Process(target=time.sleep, args=(150,), daemon=True).start()

rank = fork.Process(target=train)
rank.start()
rank.join()
assert rank.exitcode == 0
"""


@pytest.mark.cold
def test_a_forked_rank_kills_its_workers_at_its_exit():
    subprocess.run([sys.executable, "-c", FORKED_AFTER_THE_IMPORT], check=True, timeout=120)
