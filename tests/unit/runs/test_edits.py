"""After an edit, a person says which run is meant, and an unattended job continues its own."""

from __future__ import annotations

import json
import os
import socket
import time
from pathlib import Path

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch.frozen_code import freeze_code
from hpctrain.runs.account.job_records import record_submission_time
from hpctrain.runs.experiment import source_files
from hpctrain.runs.experiment.edits import must_begin_afresh
from hpctrain.runs.experiment.launch_record import Launch, describe_launch
from hpctrain.runs.frozen.archive import FrozenCode
from hpctrain.runs.lock import open_run
from hpctrain.runs.run_folder import RunFolder

RUN = Path("runs/train-001")
LATER_S = 2_000_000_000
"""The time of an edit, after everything that a test does."""


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("DROPOUT = 0")


def launch(arguments: str = "", began_s: float = LATER_S + 1) -> Launch:
    words = arguments.split()
    files = source_files.read_source_files("train.py", words, began_s=began_s)
    return describe_launch(words, files)


def store(earlier: Launch, path: Path = RUN, state: str = "stopped") -> Launch:
    folder = RunFolder(path)
    folder.write_startup_files(None, {"launch": earlier.model_dump()})
    folder.write_final_status(state, 5, 0, 0.0, 0)
    return earlier


def edit(name: str = "train.py", text: str = "DROPOUT = 0.5") -> None:
    Path(name).write_text(text)
    os.utime(name, (LATER_S, LATER_S))


def is_refused(later: Launch, earlier: Launch) -> bool:
    try:
        return must_begin_afresh(later, earlier, RUN)
    except UsageError:
        return True


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ("", "train.py"),
        ("--config=a.yaml", "a.yaml"),
        ("a.json", "a.json"),
        ("--recipe a.toml", "a.toml"),
        ("small.py --fold 1", "small.py"),
        ("@options.txt", "options.txt"),
    ],
)
def test_the_refusal_names_the_edited_file_and_both_ways(arguments, name):
    Path(name).write_text("lr = 1")
    earlier = store(launch(arguments))
    edit(name, "lr = 1")
    assert not is_refused(launch(arguments), earlier)
    edit(name, "lr = 2")
    with pytest.raises(UsageError, match=f"^{name} changed.*CONTINUE={RUN} .*NEW_AFTER_EDIT=1"):
        must_begin_afresh(launch(arguments), earlier, RUN)


@pytest.mark.parametrize(
    ("arguments", "is_output"),
    [("--history a.yaml", True), ("--save-config a.yaml", True), ("--config a.yaml", False)],
)
def test_a_file_that_changes_during_the_run_counts_only_if_it_holds_settings(arguments, is_output):
    Path("a.yaml").write_text("1")
    earlier = launch(arguments)
    Path("a.yaml").write_text("2")
    store(earlier)
    assert is_refused(launch(arguments), earlier) != is_output


@pytest.mark.parametrize(
    ("arguments", "line", "is_output"),
    [
        ("--config a.yaml", 'yaml.dump(config, open(args.config, "w"))', True),
        ("--config-file=a.yaml", "Path(args.config_file).write_text(text)", True),
        ("--config a.yaml", "OmegaConf.save(config, args.config)", True),
        ("a.yaml", 'with args.settings.open("w") as file:', True),
        ("a.yaml", "open('a.yaml', mode='a')", True),
        ("--config a.yaml", 'open(args.config, "r")', False),
        ("--config a.yaml", 'open(os.path.join(out, "a.yaml"), "w")', False),
        ("--config a.yaml", '(out / "a.yaml").write_text(text)', False),
        ("--config a.yaml", 'open(args.config_copy, "w")', False),
    ],
)
def test_settings_that_the_script_rewrites_count_only_after_its_end(arguments, line, is_output):
    Path("train.py").write_text(line)
    Path("a.yaml").write_text("epoch: 1")
    earlier = launch(arguments)
    Path("a.yaml").write_text("epoch: 2")
    store(earlier)
    assert is_refused(launch(arguments), earlier) != is_output
    edit("a.yaml", "lr: 2")
    assert is_refused(launch(arguments), earlier)


def test_settings_that_the_script_writes_at_its_start_are_no_edit():
    edit("a.yaml", "began: monday")
    earlier = store(launch("--config a.yaml", began_s=LATER_S - 1))
    edit("a.yaml", "began: tuesday")
    assert not is_refused(launch("--config a.yaml"), earlier)


def test_a_renewed_secret_in_a_file_is_no_edit():
    Path("a.toml").write_text('token = "made-up-first"')
    earlier = store(launch("a.toml"))
    edit("a.toml", 'token = "made-up-second"')
    assert not is_refused(launch("a.toml"), earlier)


def test_a_job_is_described_by_the_frozen_script_that_it_runs(monkeypatch):
    submitted = store(launch())
    code = FrozenCode(str(freeze_code(Path("job"), ["train.py"])))
    edit()
    monkeypatch.setattr(source_files, "get_active_code", lambda: code)
    assert not is_refused(launch(), submitted)


def start_job(monkeypatch, answer: str, **variables: str) -> Launch:
    """Describe a launch in a job whose scheduler gives this answer to every question."""
    for scheduler in ("slurm", "pbs"):
        query = f"hpctrain.runs.schedulers.{scheduler}.try_query_scheduler"
        monkeypatch.setattr(query, lambda *_: [answer])
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return launch()


def squeue(queued_s: int, is_batch: int = 1) -> str:
    return f"{is_batch} {time.strftime('%Y-%m-%dT%H:%M:%S', time.localtime(queued_s))}"


def qstat(queued_s: int) -> str:
    return json.dumps({"Jobs": {"8.s": {"ctime": time.ctime(queued_s)}}})


@pytest.mark.parametrize(
    ("variables", "answer", "continues"),
    [
        ({"SLURM_JOB_ID": "8"}, squeue(LATER_S - 5), True),
        ({"SLURM_JOB_ID": "8"}, squeue(LATER_S + 5), False),
        ({"SLURM_JOB_ID": "8"}, squeue(LATER_S - 5, is_batch=0), False),
        ({"SLURM_JOB_ID": "8", "SLURM_RESTART_COUNT": "1"}, squeue(LATER_S + 5), True),
        ({"SLURM_JOB_ID": "8", "HPCTRAIN_SUCCEEDS": "7"}, squeue(LATER_S + 5), True),
        ({"PBS_JOBID": "8.s"}, qstat(LATER_S - 5), True),
        ({"PBS_JOBID": "8.s"}, qstat(LATER_S + 5), False),
        ({"PBS_JOBID": "8.s", "PBS_ENVIRONMENT": "PBS_INTERACTIVE"}, qstat(LATER_S - 5), False),
        ({"PBS_JOBID": "8.s", "attempt": "2"}, qstat(LATER_S + 5), True),
    ],
)
def test_a_job_continues_unless_a_person_has_started_it_after_the_edit(
    variables, answer, continues, monkeypatch
):
    earlier = store(launch())
    edit()
    assert is_refused(start_job(monkeypatch, answer, **variables), earlier) != continues


@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
@pytest.mark.parametrize(
    ("host", "edited_s", "queued_s", "state", "continues"),
    [
        ("node1.cluster", -60, 5, "stopped", True),
        ("node1", -60, -30, "stopped", True),
        ("login1", -60, 5, "stopped", False),
        ("node1", 30, 60, "stopped", False),
        ("node1", -60, 3600, "stopped", False),
        ("node1", -60, 5, "complete", False),
    ],
)
def test_a_job_that_the_last_one_has_submitted_continues(
    scheduler, host, edited_s, queued_s, state, continues, monkeypatch
):
    job_id, submit_host, describe = {
        "slurm": ("SLURM_JOB_ID", "SLURM_SUBMIT_HOST", squeue),
        "pbs": ("PBS_JOBID", "PBS_O_HOST", qstat),
    }[scheduler]
    monkeypatch.setattr(socket, "gethostname", lambda: "node1")
    earlier = store(start_job(monkeypatch, "", **{job_id: "7"}), state=state)
    stopped_s = int(time.time())
    edit()
    os.utime("train.py", (0, stopped_s + edited_s))
    answer = describe(stopped_s + queued_s)
    later = start_job(monkeypatch, answer, **{job_id: "8", submit_host: host})
    assert is_refused(later, earlier) != continues


def test_a_job_of_submit_is_not_checked_again(monkeypatch):
    earlier = store(launch())
    edit()
    record_submission_time(Path(), "8")
    variables = {"SLURM_JOB_ID": "8", "HPCTRAIN_REPORTS": "job-001.8.attempt-1"}
    assert not is_refused(start_job(monkeypatch, squeue(LATER_S + 5), **variables), earlier)


@pytest.mark.parametrize("state", ["stopped", "complete"])
def test_without_an_answer_a_job_continues_only_an_unfinished_run(state, monkeypatch):
    earlier = store(launch(), state=state)
    edit()
    later = start_job(monkeypatch, "", SLURM_JOB_ID="8")
    assert is_refused(later, earlier) == (state == "complete")


def choose_unnamed_run() -> str:
    choice, lease = open_run._select_and_lock_folder(
        "train", None, "auto", RUN.parent, launch(), None
    )
    lease.release()
    return choice.folder.path.name


@pytest.fixture
def stopped_run(monkeypatch):
    """A resumable run whose script has been edited."""
    has_checkpoint = "hpctrain.runs.lock.select_run_folder.has_checkpoint"
    monkeypatch.setattr(has_checkpoint, lambda run: (run / "env.json").exists())
    store(launch())
    edit()


def test_each_text_of_a_script_finds_its_own_unnamed_run(stopped_run, monkeypatch):
    with pytest.raises(UsageError, match=r"train\.py changed"):
        choose_unnamed_run()
    monkeypatch.setenv("HPCTRAIN_NEW_AFTER_EDIT", "yes")
    with pytest.raises(UsageError, match="give 1"):
        choose_unnamed_run()
    monkeypatch.setenv("HPCTRAIN_NEW_AFTER_EDIT", "1")
    assert choose_unnamed_run() == "train-002"
    store(launch(), RUN.with_name("train-002"))
    assert choose_unnamed_run() == "train-002"
    edit(text="DROPOUT = 0")
    assert choose_unnamed_run() == "train-001"


def test_an_edited_script_gets_a_new_run_while_the_old_one_trains(stopped_run):
    lease = open_run.leases.acquire_folder_lock(RUN.absolute(), print)
    try:
        assert choose_unnamed_run() == "train-002"
    finally:
        lease.release()
