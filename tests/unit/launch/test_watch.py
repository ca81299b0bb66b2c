"""`hpctrain watch`, `status` and `stop` on running, pending and finished runs."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import sys
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpctrain.analysis.experiment_trackers import iter_new_metrics
from hpctrain.analysis.report.run_comparison import build_comparison_table
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.cli import console_output
from hpctrain.cli.main import app, run_command_line
from hpctrain.errors import DataError, HpctrainError, UsageError
from hpctrain.launch import job_monitor
from hpctrain.runs.metrics.metrics_file import FIELDS
from hpctrain.runs.schedulers.slurm import SlurmScheduler
from hpctrain.runs.status import RunStatus


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A function that writes a run folder in some state."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))

    def make(**keys):
        fields = {"state": "running", "step": 40, "samples": 400, "epoch": 1.0, "attempt": 1}
        fields |= {"exit_code": None, "pid": os.getpid(), "pid_start": None, "host": "elsewhere"}
        status = RunStatus(**fields | {"job_id": None, "updated_s": time.time()} | keys)
        (tmp_path / "status.json").write_text(status.to_json())
        lines = [{"kind": "step", "step": n, "loss": 4.0 / n} for n in range(1, 41)]
        lines.append({"kind": "note", "step": 40, "text": "batch: now 64"})
        text = "".join(json.dumps(line) + "\n" for line in lines)
        (tmp_path / "metrics.jsonl").write_text(text)
        return tmp_path

    return make


def scheduler(folder, name, response):
    (folder / "bin").mkdir(exist_ok=True)
    (folder / "bin" / name).write_text(f"#!/bin/sh\n{response}\n")
    (folder / "bin" / name).chmod(0o755)


def test_running_run_is_active(run):
    text, goes_on = job_monitor.render_live_status_screen(run(), width=8)
    assert goes_on
    assert "loss  █▃▂▁▁▁▁▁  4 to 0.1" in text
    assert "last message: batch: now 64" in text


def test_stopped_run_with_a_pending_job_is_active(run):
    folder = run(state="stopped", exit_code=75, job_id="77")
    assert job_monitor.render_live_status_screen(folder)[1] is False
    scheduler(folder, "squeue", 'echo "77 77 PENDING, start 2026-12-21T08:00:00, Priority"')
    text, goes_on = job_monitor.render_live_status_screen(folder)
    assert goes_on
    assert "queue: 77 PENDING, start 2026-12-21T08:00:00, Priority" in text
    assert "exit code   75: stopped early with a checkpoint; --resume auto resumes" in text
    done = CliRunner().invoke(app, ["stop", str(folder)])
    expected = "nothing to stop. But a queued job will resume it: `scancel 77` cancels"
    assert expected in str(done.exception)


def test_resume_hint_for_a_user_script_is_its_command(run):
    folder = run(state="stopped", exit_code=75)
    (folder / "env.json").write_text("{}")
    assert (
        "stopped early with a checkpoint; the same command resumes"
        in job_monitor.render_live_status_screen(folder)[0]
    )


def test_watching_an_array_task_ignores_its_sibling_tasks(run):
    folder = run(state="complete", exit_code=0, job_id="5")
    scheduler(folder, "squeue", "echo '6 5_0 RUNNING, start N/A, None'")
    assert job_monitor.render_live_status_screen(folder)[1] is False
    scheduler(folder, "squeue", "echo '5 5_2 RUNNING, start N/A, None'; echo '6 5_0 RUNNING'")
    assert "queue: 5_2 RUNNING, start" in job_monitor.render_live_status_screen(folder)[0]


@pytest.mark.parametrize(
    ("response", "goes_on"),
    [
        ("echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1", False),
        ("echo 'slurm_load_jobs error: Unable to contact slurm controller' >&2; exit 1", True),
        ("", False),
    ],
)
def test_watching_a_killed_run_ends_when_its_job_leaves_the_queue(response, goes_on, run):
    folder = run(job_id="77")
    scheduler(folder, "squeue", response)
    text, result = job_monitor.render_live_status_screen(folder)
    assert (result, "its job is gone" in text) == (goes_on, not goes_on)


def test_scheduler_error_does_not_end_the_watch(run):
    folder = run(state="complete", exit_code=0, job_id="77")
    scheduler(folder, "qstat", "echo 'qstat: 77 Job has finished' >&2; exit 35")
    text, goes_on = job_monitor.render_live_status_screen(folder)
    assert not goes_on
    assert "queue" not in text


def test_a_pending_job_is_found_by_its_name(run, monkeypatch):
    folder = run(state="stopped", exit_code=75, job_id="77")
    monkeypatch.chdir(folder)
    (folder / "runs/fit.job").mkdir(parents=True)
    with pytest.raises(UsageError, match="does not exist"):
        job_monitor.render_live_status_screen(Path("runs/fit"))
    response = (
        'case "$*" in *--jobs=*) ;; *--name=fit*) echo "78 78 PENDING, start N/A, Priority" ;; esac'
    )
    scheduler(folder, "squeue", response)
    for name in ("runs/fit", "runs/fit-seed-2"):
        text, goes_on = job_monitor.render_live_status_screen(Path(name))
        assert goes_on
        assert "its job has not begun yet\nqueue: 78 PENDING" in text
    folder.joinpath("status.json").rename("runs/status.json")
    Path("runs/fit").mkdir()
    Path("runs/status.json").rename("runs/fit/status.json")
    assert "queue: 78 PENDING" in job_monitor.render_live_status_screen(Path("runs/fit"))[0], (
        "a job that continues it"
    )
    (folder / "bin/squeue").unlink()
    scheduler(folder, "qselect", "echo 81.head")
    scheduler(folder, "qstat", '[ "$1" = 81.head ] && echo "81.head fit me 0 Q workq"')
    assert (
        "queue: 81.head fit me 0 Q workq"
        in job_monitor.render_live_status_screen(Path("runs/fit"))[0]
    )


def test_commands_report_the_pending_job_of_a_run_that_has_not_started(run, monkeypatch):
    folder = run()
    monkeypatch.chdir(folder)
    (folder / "runs/fit.job").mkdir(parents=True)
    (folder / "runs/fit.job/job-001.sh").write_text("#!/bin/bash\n#SBATCH --clusters=wide\n")
    flag = "--clusters=wide"
    response = (
        f'case "$*" in *{flag}*) echo "CLUSTER: x"; echo "78 78 PENDING, start N/A, x" ;; esac'
    )
    scheduler(folder, "squeue", response)
    for command in ("status", "logs", "watch --once"):
        done = CliRunner().invoke(app, [*command.split(), "runs/fit"])
        assert done.exit_code == 0
        assert "its job has not begun yet\nqueue: 78 PENDING" in done.output
    with pytest.raises(UsageError, match="not begun yet; `scancel --clusters=wide 78` takes it"):
        job_monitor.stop_run(Path("runs/fit"))
    with pytest.raises(UsageError, match="is not a run folder"):
        job_monitor.describe_run_or_pending_job(
            Path("runs"), lambda: job_monitor.status_text.format_status(Path("runs"))
        )


SQUEUE = """
echo "$*" >>asked
[ -e cancelled ] && exit
case "$*" in *PENDING*) echo "CLUSTER: wide"; echo "78|$PWD|runs/fit.job/job-001.sh" ;; esac"""


@pytest.mark.parametrize("state", [None, "stopped", "running"])
def test_stop_cancels_the_pending_job_of_a_run(state, run, monkeypatch):
    """After its node fails, a run still says "running" while its job is queued again."""
    folder = run(state=state or "x", job_id="78")
    monkeypatch.chdir(folder)
    Path("runs/fit.job").mkdir(parents=True)
    script = Path("runs/fit.job/job-001.sh")
    script.write_text("#!/bin/bash\n#SBATCH --clusters=wide,cm4\nout=runs/fit  # the run folder\n")
    if state:
        Path("runs/fit").mkdir()
        Path("status.json").rename("runs/fit/status.json")
    scheduler(folder, "squeue", SQUEUE)
    scheduler(folder, "scancel", 'echo "$*" >cancelled')
    output = job_monitor.stop_run(Path("runs/fit"))
    assert output == "runs/fit: its job 78 waited in the queue and is canceled"
    assert Path("cancelled").read_text() == "--clusters=wide 78\n"
    assert "--clusters=wide,cm4" in Path("asked").read_text()


def test_stop_leaves_a_job_alone_that_may_train_another_run(run, monkeypatch):
    """Jobs of one name share a folder; those of an array train several runs."""
    monkeypatch.chdir(run())
    Path("runs/fit.job").mkdir(parents=True)
    scheduler(Path(), "squeue", SQUEUE)
    scheduler(Path(), "scancel", "touch cancelled")
    for out in ("other/fit", 'runs/fit-seed-"$seed"', "'"):
        Path("runs/fit.job/job-001.sh").write_text(f"out={out}  # the run folder\n")
        with pytest.raises(UsageError, match="does not exist"):
            job_monitor.stop_run(Path("runs/fit"))
    assert not Path("cancelled").exists()


def test_a_pbs_job_is_found_where_slurm_is_installed_too(run, monkeypatch):
    monkeypatch.chdir(run())
    Path("runs/fit.job").mkdir(parents=True)
    Path("runs/fit.job/job-001.sh").write_text("#!/bin/bash\n#PBS -N fit\n")
    scheduler(Path(), "squeue", "exit 1")
    scheduler(Path(), "qselect", "echo 5.s")
    scheduler(Path(), "qstat", "echo 5.s fit me 0 Q workq")
    assert (
        "queue: 5.s fit me 0 Q workq" in job_monitor.render_live_status_screen(Path("runs/fit"))[0]
    )


def test_stop_cancels_under_pbs_too(run, monkeypatch):
    monkeypatch.chdir(run())
    Path("runs/fit.job").mkdir(parents=True)
    Path("runs/fit.job/job-001.sh").write_text("out=runs/fit  # the run folder\n")
    job = {"Submit_arguments": "-W x runs/fit.job/job-001.sh"}
    job["Variable_List"] = {"PBS_O_WORKDIR": str(Path.cwd())}
    scheduler(Path(), "qselect", "echo 5.s")
    scheduler(Path(), "qstat", f"echo '{json.dumps({'Jobs': {'5.s': job}})}'")
    scheduler(Path(), "qdel", 'echo "$*" >cancelled')
    assert "its job 5.s waited in the queue and is canceled" in job_monitor.stop_run(
        Path("runs/fit")
    )
    assert Path("cancelled").read_text() == "5.s\n"


@pytest.mark.parametrize(
    ("directives", "cluster"),
    [
        ("#SBATCH --clusters=cm4\n#SBATCH --time=1", "cm4"),
        ("--nice=1\n-M inter", "inter"),
        ("#SBATCH -Minter", "inter"),
        ("--nodes=1\n--job-name=x-M", ""),
    ],
)
def test_the_cluster_name_is_parsed_from_sbatch_directives(directives, cluster):
    assert SlurmScheduler().parse_cluster_name(directives) == cluster


def test_exit_code_1_is_attributed_to_the_program(run):
    text, _ = job_monitor.render_live_status_screen(run(state="failed", exit_code=1))
    assert "exit code   1: the program's own; see the log" in text


def test_job_that_can_never_start_is_reported(run):
    folder = run(state="stopped", exit_code=75, job_id="7")
    waits = "7 7 PENDING, start N/A, PartitionConfig"
    response = f'case "$*" in *%D*) echo 9 batch ;; *) echo "{waits}" ;; esac'
    scheduler(folder, "squeue", response)
    scheduler(folder, "sinfo", "echo 2")
    expected = (
        "queue: 7 PENDING, start N/A, waits for ever: it asks for 9 nodes, and the partition has 2"
    )
    assert expected in job_monitor.render_live_status_screen(folder)[0]
    scheduler(folder, "sinfo", "echo 12")
    assert "start N/A, PartitionConfig" in job_monitor.render_live_status_screen(folder)[0]


def test_a_sparkline_scales_values_and_needs_at_least_two():
    assert job_monitor.format_sparkline([1.0], 5) == ""
    assert job_monitor.format_sparkline([2.0, 2.0], 5) == "▁▁"
    assert job_monitor.format_sparkline([0.0, 7.0, 3.0], 5) == "▁█▄"


def test_watch_exits_when_the_run_has_ended(run):
    done = CliRunner().invoke(app, ["watch", str(run(state="failed", exit_code=137))])
    assert done.exit_code == 0, done.output
    assert done.output.count("exit code   137: killed by signal 9") == 1


@pytest.mark.slow
def test_fields_of_the_wrong_type_are_reported_or_skipped(run):
    """People edit these files, and later releases write them."""
    folder = run()
    status, record = folder / "status.json", folder / "metrics.jsonl"
    fields = json.loads(status.read_text())
    good = record.read_text()
    odd = ["x", [1], 10**400]
    for name, value in itertools.product(fields, odd):
        status.write_text(json.dumps(fields | {name: value}))
        with contextlib.suppress(HpctrainError):
            job_monitor.render_live_status_screen(folder)
    status.write_text(json.dumps(fields | {"step": "x"}))
    with pytest.raises(DataError, match=r"is damaged \(step: Input should be a valid integer"):
        job_monitor.render_live_status_screen(folder)
    status.write_text(json.dumps(fields))
    for kind in FIELDS:
        line = dict.fromkeys(FIELDS[kind], 1) | {"kind": kind, "step": 41}
        for name, value in itertools.product(line.keys() - {"format"}, odd):
            record.write_text(f"{good}{json.dumps(line | {name: value})}\n")
            assert "state" in job_monitor.render_live_status_screen(folder)[0]
            assert build_comparison_table([load_run_history(folder)])
            assert list(iter_new_metrics(record, 39))


CLEARS = "\x1b[2J\x1b]0;owned\x07\x9b2J\u202etxt.exe\x7f\r"


def test_run_files_cannot_inject_terminal_escape_sequences(
    run, capsys, monkeypatch, tmp_path_factory
):
    """Another user's run folder could clear the screen, set its title or reverse text."""
    folder = run(state=f"stopped{CLEARS}", host=CLEARS, job_id=f"7{CLEARS}", exit_code=75)
    scheduler(folder, "squeue", "printf '7 7 PENDING, start \\033[2J, x\\n'")
    record = folder / "metrics.jsonl"
    fields = [{"kind": "note", "step": 41, "text": f"{CLEARS} said", "settings": [CLEARS]}]
    fields.append({"kind": "eval", "step": 41, "loss": 1.0, "metrics": {f"f1{CLEARS}": 1.0}})
    record.write_text(record.read_text() + "".join(json.dumps(line) + "\n" for line in fields))
    (folder / "logs").mkdir()
    (folder / "logs/rank-00000.log").write_text(f"{CLEARS} \x1b[31mred\x1b[0m\n\tfine\n")
    (folder / "config.toml").write_text(f'name = "{CLEARS}')
    named = folder.rename(tmp_path_factory.mktemp("renamed") / f"run{CLEARS}")
    for argv in (["status"], ["watch", "--once"], ["logs"], ["report", "--no-page"], ["stop"]):
        monkeypatch.setattr(
            "hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr)
        )
        code = run_command_line([*argv, str(named)])
        shown = "".join(capsys.readouterr())
        assert code == (2 if argv == ["stop"] else 0), shown
        assert "^[[2J" in shown
        assert [char for char in shown if char not in "\n\t" and not char.isprintable()] == []
        if argv == ["logs"]:
            assert shown.endswith(" red\n\tfine\n")


def test_commands_print_only_through_the_function_that_escapes_control_characters():
    files = Path(console_output.__file__).parent.glob("*.py")
    result = {path.name: re.findall(r"^\s*print\((.*)", path.read_text(), re.M) for path in files}
    allowed = {"console_output.py": 1, "watch_run.py": 1}  # the latter clears the screen
    assert {name: len(lines) for name, lines in result.items() if lines} == allowed
