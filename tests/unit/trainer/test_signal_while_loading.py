"""SIGUSR1 while a script of one's own still loads: it is remembered until the script can stop."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

LAUNCHED = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"}
ASKED = "import os, signal; os.kill(os.getpid(), signal.SIGUSR1)\n"
TELL = """from hpctrain.trainer.stop_request import StopRequest, describe_stop_reason
print(describe_stop_reason(StopRequest().poll(0)))"""
OWN = "import signal; signal.signal(signal.SIGUSR1, lambda *_: print('mine'))\n"


@pytest.mark.parametrize(
    ("program", "launched", "said"),
    [
        ("import hpctrain\n" + ASKED + TELL, True, "SIGUSR1"),
        (OWN + "import hpctrain\n" + ASKED + TELL, True, "mine\nnot stopped"),
        ("import hpctrain\n" + OWN + ASKED + TELL, True, "mine\nnot stopped"),
        ("import hpctrain\n" + ASKED + TELL, False, None),
    ],
    ids=["under a launcher", "handler before", "handler after", "alone"],
)
def test_a_script_that_imports_hpctrain(program, launched, said):
    env = {name: value for name, value in os.environ.items() if "JOB" not in name}
    found = subprocess.run(
        [sys.executable, "-c", program],
        env=env | (LAUNCHED if launched else {}),
        capture_output=True,
        text=True,
    )
    if said is None:  # nobody but its user starts it: the signal does what it does anywhere
        assert found.returncode == -signal.SIGUSR1
    else:
        assert found.stdout.strip() == said


def test_a_script_of_hpctrain_run_that_has_imported_nothing_yet():
    words = ["-m", "hpctrain", "run", "--", sys.executable, "-c", ASKED + TELL]
    found = subprocess.run([sys.executable, *words], capture_output=True, text=True)
    assert found.stdout.strip() == "SIGUSR1"
