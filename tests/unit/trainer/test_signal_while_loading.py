"""A SIGUSR1 that arrives while a script is still importing is kept until the script can stop."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

LAUNCHED = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"}
SEND_SIGUSR1 = "import os, signal; os.kill(os.getpid(), signal.SIGUSR1)\n"
PRINT_REASON = """from hpctrain.control.stop_request import StopRequestWatcher, describe_stop_reason
print(describe_stop_reason(StopRequestWatcher().poll_stop_reason(0)))"""
SET_HANDLER = "import signal; signal.signal(signal.SIGUSR1, lambda *_: print('mine'))\n"


@pytest.mark.cold
@pytest.mark.parametrize(
    ("program", "launched", "expected"),
    [
        ("import hpctrain\n" + SEND_SIGUSR1 + PRINT_REASON, True, "SIGUSR1"),
        (
            SET_HANDLER + "import hpctrain\n" + SEND_SIGUSR1 + PRINT_REASON,
            True,
            "mine\nnot stopped",
        ),
        (
            "import hpctrain\n" + SET_HANDLER + SEND_SIGUSR1 + PRINT_REASON,
            True,
            "mine\nnot stopped",
        ),
        ("import hpctrain\n" + SEND_SIGUSR1 + PRINT_REASON, False, None),
    ],
    ids=["under a launcher", "handler before", "handler after", "alone"],
)
def test_importing_hpctrain_catches_an_early_sigusr1_only_under_a_launcher(
    program, launched, expected
):
    env = {name: value for name, value in os.environ.items() if "JOB" not in name}
    process = subprocess.run(
        [sys.executable, "-c", program],
        env=env | (LAUNCHED if launched else {}),
        capture_output=True,
        text=True,
    )
    if expected is None:  # nobody but its user starts it: the signal does what it does anywhere
        assert process.returncode == -signal.SIGUSR1
    else:
        assert process.stdout.strip() == expected


@pytest.mark.cold
def test_hpctrain_run_catches_sigusr1_before_the_script_imports_anything():
    argv = ["-m", "hpctrain", "run", "--", sys.executable, "-c", SEND_SIGUSR1 + PRINT_REASON]
    process = subprocess.run([sys.executable, *argv], capture_output=True, text=True)
    assert process.stdout.strip() == "SIGUSR1"
