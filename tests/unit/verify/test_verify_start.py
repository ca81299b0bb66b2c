"""The timeout with which `hpctrain verify` waits for the processes that it launches."""

import os
import tempfile
from contextlib import ExitStack

from hpctrain.verify import run_verification
from tests.support.nfs import delete_like_nfs


def test_a_launcher_that_hangs_after_its_ranks_finished_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(run_verification, "_EXIT_TIMEOUT_S", 0.2)
    trace = tmp_path / "rank-0"
    command = ["bash", "-c", f"echo done; touch {trace}; exec sleep 60"]
    assert (
        run_verification._run_and_capture_output(command, dict(os.environ), tmp_path, [trace])
        == "done\n"
    )


def test_a_rank_that_outlives_its_launcher_does_not_lose_the_report_on_nfs(tmp_path, monkeypatch):
    def leave_log_open(command, environment, folder, written):
        open_files.enter_context((folder / "output.log").open("w"))
        return ""

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(run_verification, "local_mpirun_command", lambda ranks: ([], {}))
    monkeypatch.setattr(run_verification, "_run_and_capture_output", leave_log_open)
    monkeypatch.setattr(run_verification, "_read_script_profile", lambda folder: {})
    delete_like_nfs(monkeypatch)
    script = tmp_path / "train.py"
    script.touch()
    with ExitStack() as open_files:
        report = run_verification.verify_script([str(script)], ranks=1, steps=4, limit_s=60.0)
    assert report.findings
