"""The `.sh` files of the restart logic, and the job scripts that a person edits."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from hpctrain import errors
from hpctrain.launch import job_script
from hpctrain.launch.job_script.restart_logic import (
    cut_user_part,
    read_functions,
    read_restart_logic,
)
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from tests.support.golden_jobs import COMMANDS, ROOT, rendered
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import CHAIN, JOB, SLURM
from tests.support.site_launches import JOBS, RECORD, SITES, record_launch

pytestmark = pytest.mark.slow

SCHEDULERS = ("slurm", "pbs")
PBS = {"PBS_O_WORKDIR": ".", "PBS_NODEFILE": "nodes", "PBS_JOBID": "7"}
needs_shellcheck = pytest.mark.skipif(not shutil.which("shellcheck"), reason="needs shellcheck")


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / "nodes").write_text("n1\nn2\n")
    fakes = FakePrograms(tmp_path / "fakes")
    for name in ("sbatch", "qsub", "qstat"):
        fakes.add(name)
    (fakes.folder / "squeue-says").write_text("10:00\n")
    (fakes.folder / "qstat-says").write_text("    Resource_List.walltime = 00:10:00\n")
    return fakes


def read_template(scheduler: str) -> str:
    return (ROOT / f"jobs/{scheduler}.sh").read_text()


def shellcheck(script: str) -> str:
    argv = ["shellcheck", "--format=gcc", "-"]
    return subprocess.run(argv, input=script, capture_output=True, text=True, check=False).stdout


@needs_shellcheck
@pytest.mark.parametrize("name", ["slurm-ddp.sh", "pbs-seeds-container.sh", "pbs-pals.sh"])
def test_a_generated_script_passes_shellcheck_without_exceptions(name):
    script = rendered(COMMANDS[name])
    assert "shellcheck" not in script
    assert shellcheck(script) == ""


@needs_shellcheck
@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_template_passes_shellcheck(scheduler):
    assert shellcheck(read_template(scheduler)) == ""


def test_every_function_has_a_comment_and_the_exit_codes_are_hpctrains():
    for file in Path(job_script.__file__).parent.glob("*.sh"):
        assert not re.findall(r"^(?!#).*\n(\w+)\(\) \{", file.read_text(), re.MULTILINE), file
    codes = dict(re.findall(r"^(EXIT_\w+)=(\d+)", read_functions(), re.MULTILINE))
    assert (codes.pop("EXIT_SIGNAL"), codes.pop("EXIT_TERMINATED")) == ("128", "143")
    assert codes == {name: str(getattr(errors, name)) for name in codes}


def test_what_a_user_edits_has_at_most_50_lines():
    readme = (ROOT / "README.md").read_text().replace("\\\n", "")
    jobs = re.findall(r"^hpctrain submit (configs/.*)", readme, re.MULTILINE)
    assert len(jobs) == 3
    parts = [cut_user_part(rendered(job)) for job in jobs]
    for text in (*parts, *map(read_template, SCHEDULERS)):
        assert len(text.splitlines()) <= 50, text


@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize("site", SITES)
def test_a_sites_directives_environment_and_command_are_the_stored_ones(site, job, tmp_path):
    hint = "if the change is meant: python -m tests.support.site_launches"
    stored = json.loads(RECORD.read_text())[f"{site} {job}"]
    assert record_launch(site, job, tmp_path) == stored, hint


@pytest.mark.parametrize(
    ("scheduler", "answer", "seconds"),
    [
        ("slurm", "1:00", 60),
        ("slurm", "8:09:08", 29348),
        ("slurm", "2-00:30:00", 174600),
        ("slurm", "UNLIMITED", None),
        ("pbs", "Resource_List.walltime = 108:09:00", 389340),
        ("pbs", "resources_used.walltime = 00:00:01", None),
    ],
)
def test_the_time_limit_is_read_from_the_scheduler(scheduler, answer, seconds, fakes, tmp_path):
    for name in ("squeue", "qstat"):
        (fakes.folder / f"{name}-says").write_text(f"{answer}\n")
    result = fakes.call(scheduler, "job=7; read_time_limit && echo $limit_s", tmp_path)
    assert result == ((0, f"{seconds}\n") if seconds else (1, ""))


@pytest.mark.parametrize(
    ("reported", "recorded", "expected"), [(9, "", 137), (75, "", 75), (79, "78\n1\n", 78)]
)
def test_hydras_exit_code_is_corrected(reported, recorded, expected, fakes, tmp_path):
    (tmp_path / "a.codes").write_text(recorded)
    lines = f"reports=a launcher_code={reported}; restore_hydra_code; exit $launcher_code"
    assert fakes.call("pbs", lines, tmp_path)[0] == expected


def test_open_mpi_is_started_by_its_absolute_path(fakes, tmp_path):
    """Otherwise its ssh would not find the daemon on other nodes."""
    lines = 'launcher=(mpirun) launcher_kind=openmpi ranks=2; build_mpirun; echo "${launch[0]}"'
    assert fakes.call("pbs", lines, tmp_path) == (0, f"{fakes.bin}/mpirun\n")


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_an_edited_template_continues_after_a_time_limit(scheduler, fakes, tmp_path):
    script = read_template(scheduler).replace("out=runs/my ", f"out='{tmp_path}/a b' ")
    script = script.replace("train my.toml", "run --ddp").replace("--resume=auto", "-- a.py")
    fakes.plan("saves:75")
    code, log = fakes.run(script, tmp_path, SLURM_NTASKS_PER_NODE=2, **PBS)
    assert code == 75, log
    *options, walltime, _, program = fakes.arguments()
    assert (options, program) == (["run", "--ddp", f"--out={tmp_path}/a b"], "a.py")
    assert 500 < int(walltime.removeprefix("--walltime=")) <= 600
    assert fakes.environment()["HPCTRAIN_REPORTS"] == f"{tmp_path}/a b.job/job.7.attempt-1"
    if scheduler == "slurm":
        assert fakes.recorded_argv("scontrol") == ["requeue", "7"]
    else:
        assert fakes.recorded_argv("qsub")[-1] == str(fakes.folder / "script")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("launcher=(srun", "launcher=(env srun", "the launcher is env: use srun, mpirun"),
        ("launcher=(srun --mpi=pmix", "launcher=(mpirun", "set mpi_family to openmpi"),
        ("hpctrain train my.toml", "hpctrain run train.py", "put -- before your script"),
        ("program=", "command=", "must set the arrays launcher and program"),
        ("out=runs/my", "out=", "out: set it to the run folder"),
        ("$(hpctrain job", "$(hpctrai job", "command not found"),
    ],
)
def test_a_mistake_in_an_edited_template_is_named(old, new, message, fakes, tmp_path):
    script = read_template("slurm").replace(old, new).replace("$out.job/job", "job")
    code, log = fakes.run(script, tmp_path, SLURM_NTASKS_PER_NODE=1)
    assert code != 0
    assert message in log
    assert fakes.n_launches == 0


def test_the_ranks_get_variables_that_have_the_names_of_the_commands_arrays(fakes, tmp_path):
    (tmp_path / JOB.folder).mkdir(parents=True)
    fakes.plan(0)
    given = {"launcher": "a b", "container": "podman", "network": "resnet50"}
    fakes.run(render_job_script(JOB, SLURM), tmp_path, **given)
    assert given.items() <= fakes.environment().items()


@pytest.mark.parametrize("sets_it", [False, True])
def test_an_inherited_variable_is_no_setting_of_the_job(sets_it, fakes, tmp_path):
    script = read_template("slurm").replace("$out.job/job", "job")
    if sets_it:
        script = script.replace("max_failures=", "train_nodes=1\nmax_failures=")
    script = script.replace("train my.toml", 'train "$nodes.toml"')
    fakes.plan(0)
    given = {"train_nodes": "1" if sets_it else "many", "gpus_used": "a and b"}
    code, log = fakes.run(script, tmp_path, SLURM_NTASKS_PER_NODE=1, **given)
    assert code == 0, log
    assert ("1.toml" in fakes.arguments()) == sets_it
    assert given.items() <= fakes.environment().items()


def test_a_signal_during_the_setup_does_not_kill_the_job(fakes, tmp_path):
    (tmp_path / JOB.folder).mkdir(parents=True)
    fakes.plan(0)
    site = SLURM.model_copy(update={"setup": ["kill -USR1 $$"]})
    assert fakes.run(render_job_script(JOB, site), tmp_path)[0] == 0


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_generated_script_needs_no_other_file_of_hpctrain(scheduler):
    script = render_job_script(CHAIN, Site(scheduler=scheduler))
    assert script.endswith(read_restart_logic(scheduler))
    assert not re.search(r"^\s*(source|\.) ", script, re.MULTILINE)
