"""The account of node-hours, from records and loops whose every duration is known."""

import json
import re
import shutil
from dataclasses import asdict
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.analysis.report.html_page import render_html_report
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.cli.run_status import describe_runs
from hpctrain.control import activity_timer, run_manager
from hpctrain.control.activity_timer import ActivityTimer
from hpctrain.errors import NewerFormatError, UsageError
from hpctrain.runs.account import job_records
from hpctrain.runs.account.account_text import format_account
from hpctrain.runs.account.attempt_times import AttemptTimes
from hpctrain.runs.account.run_account import read_account
from hpctrain.runs.node_hours import JobNodeUsage
from hpctrain.transport.threads import run_threads
from tests.support.stored_runs import all_stored_runs

pytestmark = pytest.mark.slow


def write_attempt(run, claim, job, began_s, steps, outcome="", saved=(), **more):
    """Record 20 s of start-up, 1 s for each step, and 5 s of evaluation, on 4 of 5 nodes."""
    first, last = steps
    progress_s = began_s + 25 + last - first
    seconds = {"startup": 20, "steps": last - first, "outside_steps": 5}
    times = AttemptTimes(4, began_s, progress_s, first, last, seconds=seconds, **more)
    times.outcome = outcome
    times.checkpoints = [(step, step - first, began_s + 20 + step - first) for step in saved]
    folder = run / "claims" / f"{claim:08d}"
    folder.mkdir(parents=True)
    content = asdict(JobNodeUsage(job[0], 5, job[1], progress_s)) | {"times": asdict(times)}
    (folder / "node_hours.json").write_text(json.dumps(content))


def write_end(run, claim, job, ended_s, reason="", requeues=False, hit_time_limit=False):
    end = job_records.LaunchEnd(
        JobNodeUsage(job[0], 5, job[1], ended_s), claim, 4, reason, requeues, hit_time_limit
    )
    with (run / "launches.jsonl").open("a") as file:
        print(json.dumps(asdict(end)), file=file)


def total_seconds(account):
    return {
        name: round(hours * 3600 / 4, 6) for name, hours in account.parts.items() if hours > 1e-9
    }


@pytest.fixture
def week(tmp_path):
    """A crash, a failed start and a time limit in one job, and then the requeued job."""
    first, second = ("7", 1000), ("7", 5000)
    write_attempt(tmp_path, 1, first, 1010, (0, 500), saved=[100, 200], submitted_s=400)
    write_end(tmp_path, 1, first, 1565, "n1 raised <a GPU error>")
    write_end(tmp_path, 1, first, 1600, "n1 raised an I/O error")
    write_attempt(tmp_path, 2, first, 1603, (200, 600), "stopped by SIGUSR1", submitted_s=400)
    write_end(tmp_path, 2, first, 2030, requeues=True)
    write_attempt(tmp_path, 3, second, 5010, (600, 700), "complete", submitted_s=400)
    write_end(tmp_path, 3, second, 5136)
    return tmp_path


def test_every_second_of_a_requeued_run_is_counted_once(week):
    account = read_account(week)
    assert total_seconds(account) == {
        "counted_steps": 700,
        "repeated_steps": 300,
        "startup": 30 + 35 + 23 + 30,
        "noticing_failures": 30,
        "outside_steps": 15 + 2 + 1,
        "spare_nodes": (1030 + 136) / 4,
    }
    assert account.trained_share == pytest.approx(4 * 700 / (5 * 1166))
    assert [attempt.queue_s for attempt in account.attempts] == [600, 0, 0, 2970]
    assert "repeated steps (21%): save more often, with checkpoint.every_s" in account.largest_loss


def test_a_longer_time_is_advised_only_after_a_time_limit(tmp_path):
    write_attempt(tmp_path, 1, ("7", 0), 0, (0, 5), "stopped by SIGUSR1")
    assert read_account(tmp_path).largest_loss.endswith("start-up (53%): every attempt pays it.")
    write_end(tmp_path, 1, ("7", 0), 30, requeues=True)  # a preemption
    assert "--time" not in read_account(tmp_path).largest_loss
    write_attempt(tmp_path, 2, ("7", 100), 100, (5, 10), "stopped by SIGUSR1")
    write_end(tmp_path, 2, ("7", 100), 130, requeues=True, hit_time_limit=True)
    assert "a longer --time" in read_account(tmp_path).largest_loss


def test_the_advice_against_spare_nodes_names_the_runs_that_need_them(tmp_path):
    write_attempt(tmp_path, 1, ("7", 0), 0, (0, 1000), "complete")
    advice = read_account(tmp_path).largest_loss
    assert "--min-nodes in place of --spare, unless" in advice
    assert "ZeRO, FSDP1, partitioned data" in advice


@pytest.mark.parametrize("nodes", [1, 4])
def test_only_a_run_on_several_nodes_is_advised_to_compress(nodes, tmp_path):
    step_parts = {"communication": 900, "total": 1000}
    write_attempt(tmp_path, 1, ("7", 0), 0, (0, 1000), "complete", step_parts=step_parts)
    file = tmp_path / "claims/00000001/node_hours.json"
    file.write_text(re.sub(r'"nodes": \d', f'"nodes": {nodes}', file.read_text()))
    assert ("send fewer bits" in read_account(tmp_path).largest_loss) == (nodes > 1)


def test_the_html_report_and_the_exported_rows_have_the_same_node_hours(week):
    step = {"kind": "step", "step": 10, "time_s": 1040, "loss": 1.0, "attempt": 1}
    (week / "metrics.jsonl").write_text(json.dumps(step) + "\n")
    page = render_html_report([load_run_history(week)], [""])
    for text in ("48% of 1.62 node-hours trained", "n1 raised &lt;a GPU error&gt;", "201 to 600"):
        assert text in page
    (row,) = hpctrain.read(week, each="run")
    assert row["repeated_steps_node_hours"] == pytest.approx(4 * 300 / 3600)


def test_a_resume_from_an_older_checkpoint_repeats_steps_of_several_attempts(tmp_path):
    write_attempt(tmp_path, 1, ("", 0), 0, (0, 200), "stopped by SIGTERM", saved=[100, 200])
    write_attempt(tmp_path, 2, ("", 1000), 1000, (200, 250))
    write_attempt(tmp_path, 3, ("", 2000), 2000, (100, 300), "complete")
    account = read_account(tmp_path)
    assert [attempt.seconds["repeated_steps"] for attempt in account.attempts] == [100, 50, 0]
    assert account.queue_s == 0, "a person's pause is no queue"


def test_unrecorded_time_is_reported_as_unmeasured(tmp_path):
    write_attempt(tmp_path, 1, ("7", 0), 0, (0, 300), saved=[100, 200])
    write_attempt(tmp_path, 2, ("7", 900), 900, (150, 400), saved=[350])
    (tmp_path / "checkpoints/step-00000350").mkdir(parents=True)
    (tmp_path / "checkpoints/step-00000350/manifest.json").touch()
    account = read_account(tmp_path)
    seconds = total_seconds(account)
    assert (seconds["repeated_steps"], seconds["unexplained"]) == (100 + 50, 100)
    text = "\n".join(format_account(account))
    assert "queue: not measured before 2 attempt(s)" in text
    assert "last heartbeat of 2 failed attempt(s) was not measured" in text


def test_a_restart_by_a_job_script_of_an_earlier_release_is_measured(tmp_path):
    write_attempt(tmp_path, 1, ("7", 0), 0, (0, 100), saved=[100])
    write_attempt(tmp_path, 2, ("7", 0), 165, (100, 200), "complete")
    seconds = total_seconds(read_account(tmp_path))
    assert (seconds["noticing_failures"], seconds["startup"]) == (40, 40)


def test_damaged_records_are_skipped_and_newer_ones_refused(week):
    expected = read_account(week)
    launches = week / "launches.jsonl"
    launches.write_text('{"claim": "x"}\n[]\n' + launches.read_text() + '{"usage"')
    assert read_account(week) == expected
    launches.write_text('{"format": 2}\n')
    with pytest.raises(NewerFormatError):
        read_account(week)


def test_a_task_of_an_array_finds_the_time_of_its_submission(tmp_path, monkeypatch):
    monkeypatch.setattr(job_records.time, "time", lambda: 123.0)
    job_records.record_submission_time(tmp_path, "12[].server")
    monkeypatch.setenv("HPCTRAIN_REPORTS", str(tmp_path / "job-001.12.attempt-1"))
    for job, expected in (("12[3].server", 123.0), ("13.server", None)):
        monkeypatch.setenv("PBS_JOBID", job)
        assert job_records.find_submission_time_s() == expected


def test_runs_of_earlier_releases_show_only_the_times_that_they_recorded(tmp_path):
    runs = [path.parent for path in all_stored_runs().rglob("config.toml")]
    runs = [run for run in runs if (run / "metrics.jsonl").exists()]
    releases = ("0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0", "0.13.0")
    with_accounts = [run for run in runs if run.parent.name in releases]
    assert with_accounts
    assert all(read_account(run).trained_share > 0 for run in with_accounts)
    runs = [run for run in runs if run not in with_accounts]
    assert len(runs) > 10
    for run in runs:
        account = read_account(run)
        assert account.trained_share is None
        (line,) = format_account(account)
        assert "recorded only" in line
    shutil.copytree(runs[0], tmp_path / "old")
    assert "checkpoint stalls" in describe_runs(tmp_path / "old", as_json=False)
    with pytest.raises(UsageError, match="--each run"):
        describe_runs(tmp_path, as_json=True)


class Clock:
    now_s = 0.0

    def __call__(self):
        return self.now_s


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(run_manager, "ActivityTimer", partial(ActivityTimer, clock=clock))
    return clock


@pytest.mark.parametrize("place", ["top of the step", "after the update", "after the epoch"])
@pytest.mark.parametrize("accumulated", [1, 2])
def test_a_scripts_evaluation_and_input_time_are_separated_from_its_steps(
    tmp_path, clock, capsys, place, accumulated
):
    def collate(samples):
        clock.now_s += 1
        return torch.stack(samples)

    def train(comm):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(torch.ones(4, 2), collate_fn=collate)
        with hpctrain.track(model, optimizer, loader=loader, out=tmp_path, comm=comm) as track:
            for _ in track.epochs(2):
                for index, batch in enumerate(loader, start=1):
                    if place == "top of the step" and index == 3:
                        model.eval()
                        clock.now_s += 1000
                        model.train()
                    clock.now_s += 10
                    model(batch).sum().backward()
                    if index % accumulated == 0:
                        optimizer.step()
                        optimizer.zero_grad()
                    if place == "after the update" and index == 2:
                        clock.now_s += 1000
                if place == "after the epoch":
                    clock.now_s += 1000

    original = torch.nn.Module.train
    run_threads(1, train)
    assert torch.nn.Module.train is original
    assert "node-hours trained, in 1 attempt" in capsys.readouterr().err
    account = json.loads(describe_runs(tmp_path, as_json=True))["account"]
    (attempt,) = account["attempts"]
    # The wait for the first batch is start-up.
    steps, outside = (2087, 0) if place == "top of the step" else (87, 2000)
    seconds = attempt["seconds"]
    assert (seconds["counted_steps"], seconds["outside_steps"]) == (steps, outside)
    assert account["step_shares"] == {"input": 7 / steps, "communication": None, "computing": None}


def test_waiting_for_the_gpu_after_the_update_counts_as_step_time(monkeypatch):
    host, gpu = Clock(), Clock()

    class Event:
        def __init__(self, enable_timing):
            self.at_s = max(host.now_s, gpu.now_s)

        def record(self, stream):
            pass

        def query(self):
            return host.now_s >= self.at_s

        def elapsed_time(self, later):
            assert later.query()
            return 1e3 * (later.at_s - self.at_s)

    monkeypatch.setattr(torch.cuda, "Event", Event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: None)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    timer = ActivityTimer(activity_timer.begin_attempt_times(1, 0), host)
    timer.end_loading(torch.device("cuda"))
    for step in (1, 2):
        gpu.now_s = host.now_s + 10
        host.now_s += 1
        timer.mark("steps", step)
        host.now_s = gpu.now_s + 2  # loss.item(), and then logging
        timer.mark("outside_steps", step)
    seconds = timer.copy_times().seconds
    assert (seconds["steps"], seconds["outside_steps"]) == (20, 4)
