"""How a job script determines a run's exit code, and when it requeues the job."""

from __future__ import annotations

import json
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Literal

import pytest

from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.restart.history import History, read_history, write_history
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from hpctrain.runs.lock.lease import FolderLockTimeouts, acquire_folder_lock
from hpctrain.runs.run_folder import RunFolder
from tests.support.ending_job import JOB, SLURM
from tests.support.job_fakes import HPCTRAIN, JOB_SCRIPT, FakePrograms

pytestmark = pytest.mark.slow


class ScriptSandbox(FakePrograms):
    """A folder in which job scripts run against fake programs and prepared status files."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(folder / "fakes")
        (folder / "runs" / "run.job").mkdir(parents=True)
        self.work_dir = folder
        self._monkeypatch = monkeypatch
        for name in ("scontrol", "sbatch"):
            self.add(name)

    def prepare_status(
        self, name: str, state: Literal["stopped", "complete", "failed"], code: int, job: str = "7"
    ) -> None:
        """Store a status.json for the fake hpctrain to write at the plan step `says:NAME:...`."""
        folder = self.folder / f"{name}-run"
        folder.mkdir(exist_ok=True)
        self._monkeypatch.setenv("SLURM_JOB_ID", job)
        RunFolder(folder).write_final_status(state, 10, 320, 1.0, code)
        (folder / "status.json").rename(self.folder / name)

    def run_script(self, job: BatchJob = JOB, **variables: object) -> tuple[int, str]:
        """Run a job's script without its retry delays; return its exit code and output."""
        return self.run(without_sleeps(render_job_script(job, SLURM)), self.work_dir, **variables)


@pytest.fixture
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptSandbox:
    return ScriptSandbox(tmp_path, monkeypatch)


def test_the_last_training_of_a_script_decides_whether_the_job_is_requeued(runs):
    runs.prepare_status("complete", "complete", 0)
    runs.prepare_status("stopped", "stopped", 75)
    runs.plan("later:")
    assert runs.run_script()[0] == 75
    assert runs.recorded_argv("scontrol") == ["requeue", "7"]


def test_a_script_that_dies_between_two_trainings_has_not_succeeded(runs):
    runs.prepare_status("complete", "complete", 0)
    runs.plan("between:")
    assert runs.run_script(replace(JOB, max_attempts=1))[0] == 137


def without_sleeps(script: str) -> str:
    assert script.count("sleep 10\n") == 1
    return script.replace("sleep 10\n", "sleep 0.1\n")


@pytest.mark.ci_cases("139", "1", "0")
@pytest.mark.parametrize("launcher", [137, 139, 143, 1, 0])
def test_exit_code_in_status_file_overrides_the_launcher(launcher, runs):
    """PALS and srun with pmi2 hide the code, and Open MPI's mpirun may crash at the end."""
    runs.prepare_status("stopped", "stopped", 75)
    runs.plan(*[f"says:stopped:{launcher}"] * 4)
    for start in range(4):
        runs.prepare_status("stopped", "stopped", 75)
        checkpoint = runs.work_dir / f"runs/run/checkpoints/step-{100 + start:08d}"
        checkpoint.mkdir(parents=True)
        (checkpoint / "manifest.json").touch()
        code, output = runs.run_script(SLURM_RESTART_COUNT=start)
        assert code == 75, "a good end never counts as a failure"
        assert f"the launcher ended with {launcher}, the run with 75" in output
    assert runs.recorded_argv("scontrol") == ["requeue", "7"] * 4


@pytest.mark.parametrize(("after_s", "waits"), [(0, 30), (3590, 2)])
def test_launcher_that_hangs_after_the_ranks_exit_is_killed(runs, after_s, waits):
    """The kill comes early enough for the job to requeue itself before its time limit."""
    runs.prepare_status("stopped", "stopped", 75)
    runs.add("sleep", '#!/bin/bash\necho "$*" >>"$FAKE/slept"\nexec /bin/sleep 0.05\n')
    write_status = 'mkdir -p runs/run && cp "$FAKE/stopped" runs/run/status.json'
    runs.add("srun", f"#!/bin/bash\n{write_status}\nexec /bin/sleep 60\n")
    script = render_job_script(JOB, SLURM).replace("SECONDS=0 ", f"SECONDS={after_s} ")
    assert runs.run(script, runs.work_dir)[0] == 75
    assert runs.recorded_argv("scontrol") == ["requeue", "7"]
    slept = (runs.folder / "slept").read_text().split()
    assert waits <= slept.count("3") <= waits + 5, "and what it takes to write status.json"


@pytest.mark.parametrize(
    ("state", "code", "launcher", "mpi"),
    [
        ("complete", 0, 137, "pmix"),
        ("failed", 65, 137, "pmix"),
        ("failed", 70, 70, "pmix"),
        ("failed", 70, 137, "pmi2"),  # which returns 137 after every abort
    ],
)
def test_permanent_error_is_not_retried(state, code, launcher, mpi, runs):
    runs.prepare_status("ended", state, code)
    runs.plan(f"says:ended:{launcher}")
    script = render_job_script(JOB, Site(scheduler="slurm", launcher="srun", srun_mpi=mpi))
    assert runs.run(without_sleeps(script), runs.work_dir)[0] == code
    assert runs.recorded_argv("scontrol") == []


@pytest.mark.parametrize(
    ("code", "launcher", "site"),
    [
        (71, 137, {"launcher": "srun"}),
        (71, 71, {"launcher": "srun"}),
        (70, 137, {"launcher": "srun"}),
        (70, 137, {"launcher": "mpirun"}),
        (70, 139, {"launcher": "srun", "srun_mpi": "pmi2"}),
    ],
)
def test_a_run_that_has_lost_a_process_is_tried_again(code, launcher, site, runs):
    """This holds even if a surviving rank reports the loss as an error of its own."""
    runs.prepare_status("ended", "failed", code)
    runs.plan(f"says:ended:{launcher}")
    script = render_job_script(JOB, Site(scheduler="slurm", **site))
    last_code, output = runs.run(without_sleeps(script), runs.work_dir)
    assert f"attempt 1 ended with {71 if code == 71 else launcher}," in output
    assert (last_code, runs.n_launches, runs.recorded_argv("scontrol")) == (0, 2, [])


def test_the_status_of_an_earlier_attempt_or_another_job_is_ignored(runs):
    runs.prepare_status("mine", "stopped", 75)
    runs.prepare_status("other", "complete", 0, job="8")
    runs.plan("says:mine:75", "kill", "says:other:139")
    assert runs.run_script()[0] == 75
    _, output = runs.run_script(SLURM_RESTART_COUNT=1)
    assert "attempt 2 ended with 137" in output
    assert "attempt 3 ended with 139" in output


def test_run_killed_without_an_exit_code_counts_as_failed(runs, monkeypatch):
    """The status still says "running", and the launcher exits with 0."""
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    RunFolder(runs.folder).update_status(10, 320, 1.0)
    runs.plan("says:status.json:0")
    assert "attempt 1 ended with 1," in runs.run_script()[1]
    assert runs.n_launches == 2


@pytest.mark.parametrize(
    ("lives", "job", "again"), [(True, "8", 0), (False, "8", 1), (True, "7", 1)]
)
def test_duplicate_job_is_not_requeued(lives, job, again, runs):
    """Otherwise it would train after the first job ends, even after a manual stop."""
    pace = FolderLockTimeouts(heartbeat_s=0.1 if lives else 1000.0)
    claim = acquire_folder_lock(
        runs.work_dir / "runs" / "run", print, timing=pace, environment={"SLURM_JOB_ID": job}
    )
    # On another node, only its heartbeat shows whether the owner lives.
    owner = claim.run / "claims/00000001/owner.json"
    owner.write_text(json.dumps(json.loads(owner.read_text()) | {"host": "elsewhere"}))
    hurry = "import time; wait = time.sleep; time.sleep = lambda s: wait(s / 10)\nsys.exit("
    runs.add("job-script", JOB_SCRIPT.replace("sys.exit(", hurry))
    runs.plan("kill", 78)
    code, output = runs.run_script()
    claim.release()
    assert (code, runs.n_launches) == ((78, 2) if again else (137, 1))
    assert runs.recorded_argv("scontrol") == []
    assert ("another job is training runs/run" in output) == (not again)


def test_after_a_stop_and_a_new_submit_one_job_is_in_the_queue(runs):
    """The new job waits for the run, and removes the STOP file as soon as the old one has left."""
    run = runs.work_dir / "runs" / "run"
    claim = acquire_folder_lock(
        run, print, timing=FolderLockTimeouts(heartbeat_s=0.1), environment={"SLURM_JOB_ID": "8"}
    )
    runs.plan(75)
    code, output = runs.run_script()
    claim.release()
    assert (code, runs.recorded_argv("scontrol")) == (75, [])
    assert "another job is training runs/run" in output


def test_new_checkpoint_resets_the_failure_count(runs):
    manifest = "$out/checkpoints/step-0000000$n/manifest.json"
    save = f'kill) [[ $n != [24] ]] || install -D /dev/null "{manifest}";'
    runs.add("hpctrain", HPCTRAIN.replace("kill)", save))
    runs.plan(*["kill"] * 7)
    # Counted as 1, 1 2, 1 2 3: the last one ends the run.
    for start, n_launches in enumerate((3, 5, 6)):  # each second loss returns to the queue
        assert (runs.run_script(SLURM_RESTART_COUNT=start)[0], runs.n_launches) == (137, n_launches)
    assert runs.recorded_argv("scontrol") == ["requeue", "7"] * 2


def test_jobs_of_the_same_name_count_failures_separately(runs):
    """For example --out a/run and --out b/run, whose scripts are in the same folder."""
    other = runs.work_dir / "runs/run.job/job-002.8.json"
    write_history(other, History(attempt=2, failures=2))
    runs.plan("kill", 0)
    assert runs.run_script()[0] == 0
    assert read_history(other) == History(attempt=2, failures=2)


def test_a_requeued_job_trains_in_a_different_slurm_step_number(runs):
    """SLURM 22.05: a node that crashed keeps the PMIx socket of step 0, and refuses the next."""
    runs.plan(0)
    runs.run_script(SLURM_RESTART_COUNT=2)
    steps = (runs.folder / "launches").read_text().splitlines()
    assert [step.split()[-1] for step in steps[:-1]] == ["true", "true"]
    assert "hpctrain train" in steps[-1]


BUSY = """#!/bin/bash
echo "${0##*/}" >>"$FAKE/asked"
[ "$(wc -l <"$FAKE/asked")" -ge 3 ] || { echo "Unable to contact slurm controller"; exit 1; }
printf '%s\\0' "$@" >"$FAKE/${0##*/}"
"""


@pytest.mark.parametrize("after_stop", ["requeue", "chain"])
def test_requeue_is_retried_on_a_busy_scheduler(after_stop, runs):
    name = {"requeue": "scontrol", "chain": "sbatch"}[after_stop]
    runs.add(name, BUSY)
    runs.plan(75)
    code, output = runs.run_script(replace(JOB, after_stop=after_stop))
    assert (code, output.count("Unable to contact")) == (75, 2)
    assert runs.recorded_argv(name)[-1] == {"requeue": "7", "chain": JOB.script}[after_stop]
    assert "not requeued" not in output


def test_a_scheduler_that_never_answers_is_reported(runs):
    (runs.folder / "scontrol-code").write_text("1")
    runs.plan(75)
    code, output = runs.run_script()
    assert code == 75
    assert runs.recorded_argv("scontrol") == ["requeue", "7"] * 30
    assert "not requeued, the scheduler has refused: submit the script again to resume" in output


def test_sigterm_ends_the_requeue_retries(runs):
    (runs.folder / "scontrol-code").write_text("1")
    runs.plan(75)
    process = runs.start(without_sleeps(render_job_script(JOB, SLURM)), runs.work_dir)
    end = time.monotonic() + 20
    while not runs.recorded_argv("scontrol"):
        assert time.monotonic() < end, "the scheduler was not asked"
        time.sleep(0.01)
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 75
    assert "not requeued" in output
    assert len(runs.recorded_argv("scontrol")) < 2 * 30


@pytest.mark.parametrize("ending", [71, "fresh:71"])
def test_a_timeout_is_retried_up_to_max_failures_even_without_a_checkpoint(runs, ending):
    runs.plan(*[ending] * 3)
    assert (runs.run_script()[0], runs.n_launches) == (71, 2)
    assert (runs.run_script(SLURM_RESTART_COUNT=1)[0], runs.n_launches) == (71, 3)
    assert runs.recorded_argv("scontrol") == ["requeue", "7"]


def test_the_history_of_an_earlier_release_is_read(tmp_path):
    content = {"format": 1, "attempt": 3, "failures": 1, "checkpoint": "step-00000009"}
    (tmp_path / "job.json").write_text(json.dumps(content))
    assert read_history(tmp_path / "job.json") == History(attempt=3, failures=1)
