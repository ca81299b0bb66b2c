"""A job is written for the MPI that will run it, and outlives ranks behind a wrapped launcher."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import venv
from dataclasses import replace
from pathlib import Path

import pytest

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.errors import BackendError
from hpctrain.host.launcher_env import check_launcher_matches_mpi, detect_launcher_from_env
from hpctrain.launch import job_mpi
from hpctrain.launch.job_mpi import query_mpi_library
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.job_spec import HpctrainExecutable
from hpctrain.launch.site_profile import Site, load_site_profile
from hpctrain.launch.submit import render_job_script
from hpctrain.launch.submit_options import make_submit_request
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import JOB, until

OPEN_MPI = "Open MPI v5.0.11, package: Open MPI"
MPICH = "MPICH Version:\t3.4.3\nMPICH configure:\t--disable-static"
INTEL = "Intel(R) MPI Library 2021.18.1 for Linux* OS"
CRAY = "MPI VERSION    : CRAY MPICH version 8.1.28.2 (ANL base 3.4a2)"
HYDRA = Site(scheduler="slurm", mpi="mpich")
ONCE = replace(JOB, after_stop="exit")
FAST_SLEEP = "#!/bin/bash\nexec /bin/sleep 0.02"


@pytest.fixture
def fakes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("runs/run.job").mkdir(parents=True)
    Path("train.py").touch()
    return FakePrograms(tmp_path / "fakes")


@pytest.fixture
def build(fakes, monkeypatch):
    """Build a job of two nodes on a login node with the given library and launchers."""
    monkeypatch.setenv("PATH", str(fakes.bin))
    monkeypatch.setattr("hpctrain.launch.job_request.find_hpctrain_executable", HpctrainExecutable)

    def run(library, *, mpirun="", plugins="pmi2 pmix", program=("train.py",), **options):
        def query(env, python=None):
            return query_mpi_library(env, python) if python else library

        monkeypatch.setattr(job_mpi, "query_mpi_library", query)
        fakes.add("mpirun", f"#!/bin/sh\necho '{mpirun or library}'")
        fakes.add("srun", f"#!/bin/sh\necho none {plugins}")
        options = {"scheduler": "slurm", "nodes": 2, **options}
        return build_job_from_request(make_submit_request(options, program=program))

    return run


@pytest.mark.parametrize(
    ("library", "options", "expected"),
    [
        (OPEN_MPI, {}, "openmpi srun pmix"),
        (OPEN_MPI, {"plugins": "pmi2"}, "openmpi mpirun"),
        (MPICH, {}, "mpich srun pmi2"),
        (f"{MPICH} --with-pmix=/usr", {}, "mpich srun pmix"),
        (MPICH, {"launcher": "mpirun"}, "mpich mpirun"),
        (MPICH, {"scheduler": "pbs"}, "mpich mpirun"),
        (MPICH, {"site": "generic-slurm"}, "openmpi srun pmix"),
        (INTEL, {}, "mpich mpirun"),
        (INTEL, {"env": ["I_MPI_PMI_LIBRARY=/lib/libpmi2.so"]}, "mpich srun pmi2"),
        (CRAY, {}, "mpich srun"),
    ],
)
def test_the_launcher_fits_the_library_unless_it_is_given(library, options, expected, build):
    site, job = build(library, **options)
    assert f"{site.mpi} {site.launcher} {site.srun_mpi}".strip() == expected
    assert not job.warnings


@pytest.mark.parametrize(("key", "mpi"), [('queue = "a"', "mpich"), ('modules = ["a"]', "openmpi")])
def test_the_detected_mpi_is_used_only_if_the_profile_sets_none(key, mpi, build):
    Path("mine.toml").write_text(f'scheduler = "slurm"\n{key}')
    assert build(MPICH, site="mine.toml")[0].mpi == mpi


def test_pals_is_recognized_by_its_folder(build, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(FakePrograms(tmp_path / "pals").bin))
    monkeypatch.setenv("FAKE", str(tmp_path))
    assert build(CRAY, scheduler="pbs")[0].launcher == "mpiexec"


def test_an_unknown_mpi_keeps_the_generic_profile_and_warns(build):
    site, job = build("")
    assert site == load_site_profile("generic-slurm")
    assert "assumes Open MPI" in job.warnings[0]


@pytest.mark.parametrize("options", [{"launcher": "srun"}, {"spare": 1}, {"mpirun": OPEN_MPI}])
def test_an_unfit_launcher_is_refused_if_the_ranks_need_mpi(options, build):
    with pytest.raises(BackendError, match="cannot start Intel"):
        build(INTEL, **options)
    assert "cannot start Intel" in build(INTEL, ddp=True, **options)[1].warnings[-1]


def test_the_mpi_of_a_container_overrides_the_hosts(build, fakes):
    Path("a.sif").touch()
    fakes.add("apptainer", """#!/bin/bash\necho '{"org.hpctrain.mpi": "mpich"}'""")
    assert build(OPEN_MPI, container="a.sif")[0].srun_mpi == "pmi2"


def test_submit_in_python_detects_the_mpi(build, fakes):
    build(MPICH)
    fakes.add("sbatch", "#!/bin/sh\necho 1")
    fakes.add("squeue", "#!/bin/sh\n")
    job = hpctrain.submit(command=["train.py"], scheduler="slurm")
    assert "srun --mpi=pmi2" in job.script.read_text()


def test_an_image_is_built_for_the_hosts_mpi_family_by_default(build, capfd):
    build(INTEL)
    assert run_command_line(["container", "build", "a.sif", "--dry-run"]) == 0
    assert "hpctrain-mpich.def" in capfd.readouterr().err


def test_an_image_gets_the_librarys_family_if_mpirun_cannot_start(build, fakes, capfd):
    build(MPICH)
    fakes.add("mpirun", "#!/no/such/shell")
    assert run_command_line(["container", "build", "a.sif", "--dry-run"]) == 0
    assert "hpctrain-mpich.def" in capfd.readouterr().err


def test_a_pbs_job_finds_the_modules_of_the_submitting_shell(build, fakes, monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", "/mpi lib")
    monkeypatch.setenv("PYTHONPATH", "/torch")
    lines = [*build(MPICH, scheduler="pbs")[0].setup, 'echo "$PATH,$LD_LIBRARY_PATH,$PYTHONPATH"']
    seen = subprocess.check_output(["/bin/bash", "-c", "\n".join(lines)], env={"PATH": "/bin"})
    assert seen.decode() == f"{fakes.bin}:/bin,/mpi lib,/torch\n"


@pytest.mark.parametrize("name", ["OPAL_PREFIX", "OPAL_LIBDIR", "PMIX_INSTALL_PREFIX"])
def test_a_pbs_job_finds_a_relocated_open_mpi(name, build, monkeypatch):
    monkeypatch.setenv(name, "/hpcx")
    monkeypatch.setenv("PMIX_SERVER_TMPDIR", "/another/job")
    setup = "\n".join(build(OPEN_MPI, scheduler="pbs")[0].setup)
    assert f"export {name}=/hpcx " in setup
    assert "/another/job" not in setup


@pytest.mark.parametrize(
    "command",
    [
        "python3 train.py",
        "fakes/bin/python3 -m train",
        "env A=1 nice -n 5 python3 train.py",
        "profiler --all fakes/bin/python3 train.py",
        "fakes/bin/torchrun train.py",
        "entry-point fit",
    ],
)
def test_the_mpi_is_that_of_the_programs_python(command, build, fakes):
    fakes.add("python3", f"#!/bin/sh\necho '{MPICH}'")
    fakes.add("entry-point", "#!/usr/bin/env python3\n")
    site, job = build(OPEN_MPI, program=tuple(command.split()))
    assert (site.srun_mpi, job.warnings) == ("pmi2", ())


@pytest.mark.parametrize("command", ["/absent/python a.py", "conda run python a.py", "bash a.sh"])
def test_a_python_that_cannot_be_asked_gets_a_warning_if_it_needs_mpi(command, build):
    program = tuple(command.split())
    site, job = build(MPICH, program=program)
    assert site.srun_mpi == "pmi2"
    assert f"the MPI of {program[0]} is unknown" in job.warnings[0]
    assert not build(MPICH, program=program, ddp=True)[1].warnings


@pytest.mark.parametrize("option", ["--with-pmix=/usr", "--with-pmilib=slurm"])
@pytest.mark.parametrize("options", [{"scheduler": "pbs"}, {"plugins": ""}, {"launcher": "mpirun"}])
def test_hydra_is_refused_for_an_mpich_with_an_external_pmi(option, options, build):
    with pytest.raises(BackendError, match="each rank would run alone"):
        build(f"{MPICH} {option}", **options)
    assert not build(f"{MPICH} --with-pmix=no", **options)[1].warnings


def test_the_query_does_not_initialize_mpi(monkeypatch):
    code = f"{job_mpi._PRINT_LIBRARY}\nprint(MPI.Is_initialized())"
    monkeypatch.setattr(job_mpi, "_PRINT_LIBRARY", code)
    text = job_mpi.query_mpi_library({**os.environ, "MPI4PY_RC_INITIALIZE": "1"})
    assert text.endswith("False\n")


def test_the_advice_for_a_mismatch_omits_the_compiler_flags():
    launch = detect_launcher_from_env({"PMI_RANK": "0", "PMI_SIZE": "2"})
    with pytest.raises(BackendError, match=r"3\.4\.3\. What to do"):
        check_launcher_matches_mpi(launch, 1, MPICH)


def test_ranks_under_pals_get_the_world_size_from_the_job_script(fakes, tmp_path):
    Path("nodes").write_text("n1\nn2\n")
    fakes.plan(0)
    script = render_job_script(ONCE, load_site_profile("pals-pbs"))
    fakes.run(script, tmp_path, PBS_JOBID=1, PBS_O_WORKDIR=tmp_path, PBS_NODEFILE="nodes")
    assert detect_launcher_from_env({**fakes.environment(), "PALS_RANKID": "1"}).size == 4


def test_a_wrapper_around_the_launcher_survives_sigterm(fakes, tmp_path):
    fakes.add("mpirun", "#!/bin/sh\nkill $$\nexit 75")
    assert fakes.run(render_job_script(ONCE, HYDRA), tmp_path)[0] == 75


def test_a_signal_reaches_the_launcher_behind_a_wrapper(fakes, tmp_path):
    (fakes.bin / "srun.real").symlink_to(shutil.which("bash"))
    launcher = 'trap "exit 75" USR1; touch up; while ((SECONDS < 20)); do sleep 0.02; done'
    fakes.add("srun", f"#!/bin/sh\nsrun.real -c '{launcher}'\nexit $?")
    job = fakes.start(render_job_script(ONCE, Site(scheduler="slurm", launcher="srun")), tmp_path)
    until(Path("up").exists, "the launcher")
    job.send_signal(signal.SIGUSR1)
    job.communicate(timeout=30)
    assert job.returncode == 75


OWN_HANDLER = """
import os, signal, sys, time
assert os.system("kill -USR1 $$") == 0, "the signal has killed a child program"
warned = []
signal.signal(signal.SIGUSR1, lambda *_: warned.append(True))
read_end, write_end = os.pipe()
if os.fork() == 0:
    os.close(write_end)
    os.read(read_end, 1)
    print("the worker is warned:", bool(warned), flush=True)
    os._exit(0)
open("up", "w").close()
deadline = time.monotonic() + 60
while not warned and time.monotonic() < deadline:
    time.sleep(0.02)
os.close(write_end)
os.wait()
sys.exit(75 if warned else 1)
"""
RUN_COMMAND = '#!/bin/bash\nwhile [[ $1 != bash && $1 != hpctrain ]]; do shift; done\n"$@"'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "container", "wrapper"),
    [("mpirun", "", ()), ("srun", "a.sif", ("sh", "-c", '"$@"; exit $?', "sh"))],
)
def test_only_the_program_gets_the_warning_where_its_launcher_cannot_be_signaled(
    launcher, container, wrapper, fakes, tmp_path
):
    """Its Python lacks hpctrain, whose import would unblock the signal."""
    venv.create("bare", symlinks=True)
    Path("train.py").write_text(OWN_HANDLER)
    Path(JOB.out).mkdir()
    fakes.add("mpirun", RUN_COMMAND)
    fakes.add("srun", RUN_COMMAND)
    fakes.add(
        "hpctrain",
        f'#!/bin/sh\n[ "$1" = run ] || exec "$@"\nexec {sys.executable} -m hpctrain "$@"',
    )
    job = replace(ONCE, user_argv=(*wrapper, "bare/bin/python", "train.py"), container=container)
    site = Site(scheduler="slurm", mpi="mpich", launcher=launcher, preemptible=False)
    process = fakes.start(render_job_script(job, site), tmp_path)
    until(Path("up").exists, "the program")
    process.send_signal(signal.SIGUSR1)
    output, _ = process.communicate(timeout=120)
    assert process.returncode == 75, output
    assert "the worker is warned: False" in output
    assert not Path(JOB.out, "STOP").exists()  # the next job would take it for the user's


def test_hydras_bare_signal_number_means_a_killed_rank(fakes, tmp_path):
    fakes.add("mpirun", "#!/bin/sh\nexit 9")
    assert fakes.run(render_job_script(ONCE, HYDRA), tmp_path)[0] == 137


def test_a_failure_that_hydra_overlooks_ends_the_attempt_with_its_code(fakes, tmp_path):
    fakes.add("mpirun", '#!/bin/bash\n"${@:5}"\nexec /bin/sleep 60')
    fakes.add("sleep", FAST_SLEEP)
    fakes.plan(9)
    script = render_job_script(replace(ONCE, user_argv=("train.py",)), HYDRA)
    assert fakes.run(script, tmp_path)[0] == 9
