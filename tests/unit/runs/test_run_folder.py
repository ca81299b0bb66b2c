"""The run folder: its selection, status.json, and the output of status, stop and logs."""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from hpctrain.errors import NewerFormatError, UsageError, WriteError
from hpctrain.runs import run_folder, status_text
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.lock.lease import acquire_folder_lock
from hpctrain.runs.lock.select_run_folder import select_run_folder
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.run_folder import RunFolder, rank_log_file
from hpctrain.runs.status import is_running, read_status
from tests.support.run_folders import make_run

needs_permissions = pytest.mark.skipif(os.geteuid() == 0, reason="root may write anywhere")


@pytest.fixture
def base(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return Path("runs")


def as_of(run: RunFolder, **changes) -> None:
    path = run.path / "status.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def dead_pid() -> int:
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    return child.pid


def test_a_new_run_folder_gets_the_next_free_number(base):
    assert select_run_folder("digits", None, "never").folder.path == base / "digits-001"
    (base / "digits-041").mkdir()
    (base / "digits-041b").mkdir()
    (base / "other-100").mkdir()
    choice = select_run_folder("digits", None, "never")
    assert choice.folder.path == base / "digits-042"
    assert not choice.resumes
    assert choice.folder.attempt == 1


def test_simultaneous_starts_get_different_folders(base):
    folders = []
    threads = [
        threading.Thread(
            target=lambda: folders.append(select_run_folder("x", None, "never").folder.path)
        )
        for _ in range(16)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(folders)) == 16


def test_out_accepts_a_new_folder_and_refuses_unrelated_content(base, tmp_path):
    assert select_run_folder("x", tmp_path / "a" / "b", "never").folder.path == tmp_path / "a" / "b"
    assert select_run_folder("x", tmp_path / "a" / "b", "never").note.startswith("new run"), (
        "still empty"
    )
    make_run(tmp_path / "a" / "b")
    with pytest.raises(UsageError, match=r"already holds a run; continue it with --resume auto"):
        select_run_folder("x", tmp_path / "a" / "b", "never")
    for other in (tmp_path / "notes", tmp_path / "notes" / "file"):
        other.mkdir(exist_ok=True) if other.name == "notes" else other.touch()
    for resume in ("never", "auto"):
        for other in (tmp_path / "notes", tmp_path / "notes" / "file"):
            with pytest.raises(UsageError, match="is not a run folder"):
                select_run_folder("x", other, resume)


def test_a_run_that_failed_before_its_first_step_can_reuse_its_folder(tmp_path):
    run = RunFolder(tmp_path / "a")
    run.write_startup_files("seed = 0\n", {})
    with pytest.raises(UsageError, match="already holds a run|still running"):
        select_run_folder("x", run.path, "never")
    run.write_final_status("failed", 0, 0, 0.0, 78)
    again = select_run_folder("x", run.path, "never")
    assert (again.resumes, again.folder.attempt) == (False, 2)
    run.write_final_status("failed", 5, 160, 0.1, 70)
    with pytest.raises(UsageError, match="already holds a run"):
        select_run_folder("x", run.path, "never")


def test_resume_auto_with_out_resumes_only_if_there_is_a_checkpoint(base, tmp_path):
    fresh = select_run_folder("x", tmp_path / "a", "auto")
    assert (fresh.resumes, fresh.folder.attempt) == (False, 1)
    make_run(tmp_path / "a", "failed", checkpoint=False)
    second = select_run_folder("x", tmp_path / "a", "auto")
    assert (second.resumes, second.folder.attempt) == (False, 2)
    make_run(tmp_path / "a", attempt=2)
    third = select_run_folder("x", tmp_path / "a", "auto")
    assert (third.resumes, third.folder.attempt) == (True, 3)
    assert "continues" in third.note
    assert "attempt 3" in third.note


def test_a_folder_with_only_a_log_does_not_block_the_next_launch(tmp_path):
    run = RunFolder(tmp_path / "a")
    run.rank_log_path(0).parent.mkdir(parents=True)
    run.rank_log_path(0).touch()
    assert not select_run_folder("x", run.path, "auto").resumes


def test_a_folder_with_only_checkpoints_can_be_resumed(tmp_path):
    """Only checkpoints remain of a backup, or of a folder removed during the last write."""
    run = make_run(tmp_path / "a")
    for path in run.path.iterdir():
        if path.is_file():
            path.unlink()
        elif path != run.checkpoints:
            shutil.rmtree(path)
    choice = select_run_folder("x", run.path, "auto")
    assert (choice.resumes, choice.folder.attempt) == (True, 1)
    with pytest.raises(UsageError, match="already holds a run"):
        select_run_folder("x", run.path, "never")


@pytest.mark.parametrize("state", ["complete", "stopped"])
def test_a_run_whose_checkpoints_are_gone_is_not_restarted_over_its_metrics(tmp_path, state):
    run = make_run(tmp_path / "a", state, checkpoint=False)
    with pytest.raises(UsageError, match="the checkpoints of this run are gone"):
        select_run_folder("x", run.path, "auto")
    run.metrics.write_text('{"kind": "checkpoint", "ok": false}\n')
    assert not select_run_folder("x", run.path, "auto").resumes, "it never had any"
    run.metrics.write_text('{"kind": "checkpoint", "ok": true}\n{"kind": "step"}\n')
    with pytest.raises(UsageError, match="the checkpoints of this run are gone"):
        select_run_folder("x", run.path, "auto")


def test_a_folder_with_only_a_lease_and_logs_starts_a_new_run(tmp_path):
    (tmp_path / "a" / "claims" / "00000001").mkdir(parents=True)
    (tmp_path / "a" / "logs").mkdir()
    assert select_run_folder("x", tmp_path / "a", "auto").note.startswith("new run")
    (tmp_path / "b" / "logs").mkdir(parents=True)
    with pytest.raises(UsageError, match="is not a run folder"):
        select_run_folder("x", tmp_path / "b", "auto")


def test_resume_auto_picks_the_newest_unfinished_run(base):
    make_run(base / "x-001")
    make_run(base / "x-002", "failed")
    make_run(base / "x-003", "stopped", checkpoint=False)
    make_run(base / "x-004", "complete")
    make_run(base / "y-005")
    assert select_run_folder("x", None, "auto").folder.path == base / "x-002"
    as_of(RunFolder(base / "x-002"), state="complete")
    assert select_run_folder("x", None, "auto").folder.path == base / "x-001"
    as_of(RunFolder(base / "x-001"), state="complete")
    new = select_run_folder("x", None, "auto")
    assert new.folder.path == base / "x-005"
    assert "nothing unfinished" in new.note


def test_a_killed_run_is_resumed_even_if_its_status_states_no_format(base):
    run = make_run(base / "x-001", "running")
    as_of(run, pid=dead_pid(), format=None)
    assert select_run_folder("x", None, "auto").folder.path == run.path


def test_resuming_a_named_folder_needs_a_checkpoint_and_no_other_out(base, tmp_path):
    run = make_run(tmp_path / "a")
    assert select_run_folder("x", None, str(run.path)).resumes
    assert select_run_folder("x", run.path, str(run.path)).resumes
    with pytest.raises(UsageError, match="omit --out"):
        select_run_folder("x", tmp_path / "b", str(run.path))
    with pytest.raises(UsageError, match="not a run folder with a checkpoint"):
        select_run_folder("x", None, str(tmp_path / "absent"))


def test_an_unwritable_output_path_is_named_in_the_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(WriteError, match=r"file/a: Not a directory.*--out") as caught:
        select_run_folder("x", tmp_path / "file" / "a", "never")
    assert caught.value.exit_code == 73
    with pytest.raises(UsageError, match="is not a folder"):
        select_run_folder("x", None, "never", base=tmp_path / "file")
    with pytest.raises(WriteError, match="cannot write /proc/"):
        select_run_folder("x", Path("/proc/hpctrain"), "never")


@needs_permissions
def test_a_folder_without_write_permission_raises_a_write_error(tmp_path):
    tmp_path.chmod(0o500)
    with pytest.raises(WriteError, match="Permission denied"):
        select_run_folder("x", None, "never", base=tmp_path / "runs")
    tmp_path.chmod(0o700)


def test_a_new_attempt_backs_up_files_that_differ(tmp_path):
    run = RunFolder(tmp_path / "a")
    run.write_startup_files("seed = 1\n", {"ranks": 2})
    again = RunFolder(tmp_path / "a", 2)
    again.write_startup_files("seed = 1\n", {"ranks": 4})
    assert run.config.read_text() == "seed = 1\n"
    assert json.loads(run.env_json_path.read_text())["ranks"] == 4
    assert json.loads((run.path / "env.attempt-1.json").read_text())["ranks"] == 2
    assert not (run.path / "config.attempt-1.toml").exists()
    # The command line that env.json keeps may hold a password.
    modes = {path.name: path.stat().st_mode & 0o777 for path in run.path.glob("*.*")}
    private = [name for name, mode in modes.items() if mode == 0o600]
    assert sorted(private) == ["env.attempt-1.json", "env.json"]
    assert run.rank_log_path(12).name == "rank-00012.log"


def test_status_is_replaced_atomically_and_holds_the_final_state(tmp_path, monkeypatch):
    monkeypatch.setenv("PBS_JOBID", "12.pbs")
    run = RunFolder(tmp_path / "a")
    run.write_startup_files("", {})
    status = read_status(run.path)
    assert (status.state, status.pid, status.job_id, status.exit_code) == (
        "running", os.getpid(), "12.pbs", None,
    )  # fmt: skip
    run.update_status(5, 640, 0.1)
    assert read_status(run.path).step == 0, "at most every 5 s"
    run.write_final_status("stopped", 7, 896, 0.2, 75)
    status = read_status(run.path)
    assert (status.state, status.step, status.samples, status.exit_code) == ("stopped", 7, 896, 75)
    assert is_running(status) is False
    RunFolder(tmp_path / "a", 2).write_startup_files("", {})
    assert read_status(run.path).step == 7, "until the next attempt knows better"
    assert not list(run.path.glob("*.tmp*"))


def test_a_disk_that_fails_does_not_end_the_run_but_is_logged(tmp_path, monkeypatch, caplog):
    run = make_run(tmp_path / "a", "running")
    before = (run.path / "status.json").read_text()

    def broken(path, data, *_):
        raise OSError(5, os.strerror(5))

    monkeypatch.setattr(run_folder, "write_atomic", broken)
    run.write_final_status("complete", 1, 2, 3.0, 0)
    assert "Input/output error" in caplog.text
    assert (run.path / "status.json").read_text() == before
    with pytest.raises(WriteError, match="Input/output error"):
        RunFolder(tmp_path / "a", 2).write_startup_files("another = 1\n", {})
    assert run.config.read_text() == "x = 1\n", "the next start finds the run's configuration"


def test_a_status_file_of_a_newer_release_is_refused(tmp_path):
    run = make_run(tmp_path / "a")
    assert json.loads((run.path / "status.json").read_text())["format"] == 1
    as_of(run, format=2, state={"renamed": "and restructured"})
    before = sorted(path.name for path in run.path.rglob("*"))
    for start in (
        lambda: select_run_folder("x", run.path, "auto"),
        lambda: status_text.format_status(run.path),
    ):
        with pytest.raises(NewerFormatError, match=r"a/status.json: written by a newer hpctrain"):
            start()
    assert sorted(path.name for path in run.path.rglob("*")) == before


def test_a_folder_with_nothing_but_a_lease_is_new(tmp_path):
    """A launch that is killed right after locking the folder leaves no run."""
    (tmp_path / "a" / "claims" / "00000001").mkdir(parents=True)
    assert not select_run_folder("x", tmp_path / "a", "never").resumes


def test_write_atomic_replaces_the_content_and_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "x"
    write_atomic(path, b"old")
    path.chmod(0o644)
    with pytest.raises(FileNotFoundError):
        write_atomic(tmp_path / "absent" / "x", b"new")
    write_atomic(path, b"new")
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


def test_status_shows_progress_metrics_checkpoint_and_exit_code(tmp_path):
    run = make_run(tmp_path / "a")
    with MetricsWriter(run.metrics) as recorder:
        recorder.write("step", 90, loss=0.5, samples_per_s=5321.0)
        recorder.write("step", 100, loss=0.25)
        recorder.write("eval", 100, loss=0.3, accuracy=0.975)
    text = status_text.format_status(run.path)
    assert "state       stopped (attempt 1)" in text
    assert "100, epoch 2.50, 12,800 samples" in text
    assert "training    loss 0.25 (step 100)" in text
    assert "evaluation  loss 0.3, accuracy 97.50 % (step 100)" in text
    assert "checkpoint  step-00000100 (" in text
    assert "exit code   75: stopped early with a checkpoint" in text


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("2026-12-23 05:29:15,129 INFO    stopped by the deadline", "stopped by the deadline"),
        ("hpctrain.errors.NonFinite: a gradient is inf", "NonFinite: a gradient is inf"),
    ],
)
def test_status_explains_why_a_run_ended(line, expected, tmp_path):
    run = make_run(tmp_path / "a")
    rank_log_file(run.path, 0).parent.mkdir(exist_ok=True)
    rank_log_file(run.path, 0).write_text(f"Traceback\n{line}\n")
    assert f"\nlog         {expected}" in status_text.format_status(run.path)


def test_status_of_a_custom_loop_shows_its_metrics(tmp_path):
    """This also holds for a script that was killed right after logging them."""
    run = RunFolder(tmp_path / "a", 1)
    run.write_startup_files(None, {"script": "train"})
    as_of(run, pid=dead_pid(), step=3, samples=0)
    custom = {"metrics": {"f1": 0.5, "auc": math.nan}, "samples": 400, "epoch": 1.5}
    sent = {"bytes_sent_intra": 1e6, "bytes_sent_inter": 5e4, "bytes_source": "formula"}
    with MetricsWriter(run.metrics) as recorder:
        recorder.write(
            "step", 30, loss=math.nan, step_s=0.02, samples_per_s=2000.4, **custom, **sent
        )
    text = status_text.format_status(run.path)
    assert "step         30, epoch 1.50, 400 samples (0 s ago)" in text
    assert "loss nan, f1 0.5, auc nan, 20 ms a step, 2,000 samples/s (step 30)" in text
    assert "1 MB inside nodes, 50 kB between nodes (formula)" in text
    assert "start it again with the same command" in text
    as_of(run, step=40)
    assert "step         40 (" in status_text.format_status(run.path), (
        "a loop without a loader has no samples"
    )


def test_status_distinguishes_a_killed_run_from_one_on_another_host(tmp_path):
    run = make_run(tmp_path / "a", "running")
    as_of(run, pid=dead_pid(), step=101)  # beyond its checkpoint
    text = status_text.format_status(run.path)
    assert "killed without notice" in text
    assert f"--out {run.path} --resume auto" in text
    as_of(run, host="another-host")
    assert "running at its last update" in status_text.format_status(run.path)


def test_a_starting_run_is_shown_and_can_be_stopped_before_its_first_step(tmp_path):
    """Minutes can pass until all data are loaded."""
    run = make_run(tmp_path / "a", attempt=1)
    as_of(run, pid=dead_pid())
    claim = acquire_folder_lock(run.path, print)
    text = status_text.format_status(run.path)
    assert f"state  starting, its first step is still to come (process {os.getpid()} on" in text
    assert "exits with 75" in status_text.request_stop(run.path)
    claim.release()
    assert "state       stopped (attempt 1)" in status_text.format_status(run.path)
    with pytest.raises(UsageError, match="nothing to stop"):
        status_text.request_stop(run.path)


def test_stop_writes_the_file_only_for_a_running_run(tmp_path):
    run = make_run(tmp_path / "a", "running")
    as_of(run, host="another-host")
    assert "exits with 75" in status_text.request_stop(run.path)
    assert run.stop_request_file.exists()
    run.stop_request_file.unlink()
    as_of(run, state="complete")
    with pytest.raises(UsageError, match=r"is not running \(complete"):
        status_text.request_stop(run.path)
    as_of(run, state="running", host=os.uname().nodename, pid=dead_pid())
    with pytest.raises(UsageError, match="nothing to stop; interrupted, saved at step 100"):
        status_text.request_stop(run.path)
    assert not run.stop_request_file.exists()


def test_an_unknown_run_gets_a_list_of_nearby_runs(tmp_path):
    make_run(tmp_path / "runs" / "x-001")
    make_run(tmp_path / "runs" / "x-002")
    for action in (status_text.format_status, status_text.request_stop, status_text.tail_log):
        with pytest.raises(UsageError, match=r"x-01: does not exist; runs nearby: .*x-00"):
            action(tmp_path / "runs" / "x-01")
    with pytest.raises(UsageError, match=r"is not a run folder.*x-002"):
        status_text.format_status(tmp_path / "runs")


def test_logs_shows_the_last_lines_of_a_rank_or_lists_the_available_ranks(tmp_path):
    run = make_run(tmp_path / "a")
    run.rank_log_path(0).write_text("".join(f"line {n}\n" for n in range(100)))
    run.rank_log_path(3).write_text("three\n")
    assert status_text.tail_log(run.path, 0, 2) == "line 98\nline 99"
    assert status_text.tail_log(run.path, 3) == "three"
    with pytest.raises(UsageError, match="no log of rank 1; there are logs of rank 0, 3"):
        status_text.tail_log(run.path, 1)


def test_write_atomic_does_not_follow_a_link_at_its_temporary_path(tmp_path):
    thesis = tmp_path / "thesis.tex"
    thesis.write_text("three years of work")
    way = tmp_path / f"status.json.tmp-{os.getpid()}"
    for plant in (way.symlink_to, way.hardlink_to):
        plant(thesis)
        write_atomic(tmp_path / "status.json", b"{}")
        assert (tmp_path / "status.json").read_text() == "{}"
        assert not (tmp_path / "status.json").is_symlink()
    assert thesis.read_text() == "three years of work"


@pytest.mark.parametrize(("name", "text"), [("config.toml", "seed = 1"), ("status.json", "{}")])
def test_a_users_file_with_the_name_of_a_runs_makes_no_run_folder(name, text, tmp_path):
    (tmp_path / name).write_text(text)
    with pytest.raises(UsageError, match="is not a run folder"):
        select_run_folder("x", tmp_path, "auto")
