"""The timeout with which `hpctrain verify` waits for the processes that it launches."""

import os

from hpctrain.verify import run_verification


def test_a_launcher_that_hangs_after_its_ranks_finished_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(run_verification, "_EXIT_TIMEOUT_S", 0.2)
    trace = tmp_path / "rank-0"
    command = ["bash", "-c", f"echo done; touch {trace}; exec sleep 60"]
    assert (
        run_verification._run_and_capture_output(command, dict(os.environ), tmp_path, [trace])
        == "done\n"
    )
