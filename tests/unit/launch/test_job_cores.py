"""The cores and threads that a job script gives its ranks."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from hpctrain.launch.submit_options import make_submit_request
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import JOB

SRUN = Site(scheduler="slurm", launcher="srun")
HYDRA = Site(scheduler="slurm", mpi="mpich")


@pytest.fixture
def fakes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(JOB.folder).mkdir(parents=True)
    programs = FakePrograms(tmp_path / "fakes")
    programs.plan(0)
    return programs


@pytest.mark.parametrize(
    ("options", "shares"),
    [
        ({}, True),
        ({"directive": ["--comment=a"], "seeds": "1,2"}, True),
        ({"exclusive": False}, False),
        ({"scheduler": "pbs"}, False),
        ({"site": "generic-slurm"}, False),
        ({"program": ("train.py",)}, False),
        ({"gpus_per_node": "1"}, False),
        ({"directive": ["--gres=gpu:1"]}, False),
        ({"directive": ["--cpus-per-task=2"]}, False),
        ({"cpus_per_rank": 1}, False),
        ({"env": ["OMP_NUM_THREADS=1"]}, False),
        ({"set": ["train.threads=1"]}, False),
    ],
)
def test_only_a_cpu_run_without_other_settings_shares_all_cores(options, shares, monkeypatch):
    monkeypatch.setattr("hpctrain.launch.job_mpi.query_mpi_library", lambda _: "")
    request = make_submit_request({"scheduler": "slurm", "exclusive": True, **options})
    assert build_job_from_request(request)[1].shares_all_cores == shares


def run_on_whole_nodes(fakes, allocated, sinfo, per_task=""):
    """Run two ranks per node; return the threads and CPUs of each, and the log."""
    fakes.add("sinfo", f"#!/bin/sh\nprintf '{sinfo}'")
    script = render_job_script(replace(JOB, exclusive=True, shares_all_cores=True), SRUN)
    variables = {"SLURM_JOB_CPUS_PER_NODE": allocated, "SLURM_CPUS_PER_TASK": per_task}
    code, log = fakes.run(script, Path.cwd(), **variables)
    assert code == 0, log
    flags = dict(word.split("=", 1) for word in fakes.recorded_argv("launcher") if "=" in word)
    return int(fakes.environment()["OMP_NUM_THREADS"]), int(flags["--cpus-per-task"]), log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("allocated", "sinfo", "per_task", "expected"),
    [
        pytest.param("128(x2)", "128 2 32", "", (32, 64), id="hardware threads"),
        pytest.param("112(x2)", "128 2 32", "", (28, 56), id="reserved cores"),
        pytest.param("128,9", "128 2 64\n9 1 9", "", (4, 4), id="unequal nodes"),
        pytest.param("2(x2)", "2 1 1", "", (1, 1), id="more ranks than cores"),
        pytest.param("64(x2)", "64 2 32", "3", (3, 3), id="sbatch -c 3"),
        pytest.param("64(x2)", "64 2 32", "1", (32, 32), id="submitted inside a job"),
        pytest.param("64(x2)", "", "", (32, 32), id="no answer"),
    ],
)
def test_ranks_share_the_physical_cores(allocated, sinfo, per_task, expected, fakes):
    threads, cpus, log = run_on_whole_nodes(fakes, allocated, sinfo, per_task)
    assert (threads, cpus) == expected
    assert ("sinfo does not describe" in log) == (not sinfo)


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "expected"), [(None, 1), ("1", 1), ("8", 8), ("48", 32)])
def test_a_begun_run_keeps_its_threads_if_they_fit(earlier, expected, fakes):
    Path(JOB.out, "checkpoints/step-00000001").mkdir(parents=True)
    Path(JOB.out, "env.json").write_text(json.dumps({"settings": {"OMP_NUM_THREADS": earlier}}))
    threads, cpus, log = run_on_whole_nodes(fakes, "64(x2)", "64 2 32")
    assert threads == cpus == expected
    assert ("rounding may differ" in log) == (earlier == "48")


@pytest.mark.parametrize(("site", "given"), [(HYDRA, ""), (HYDRA, "sockets"), (SRUN, "sockets")])
def test_hydras_proxies_are_unbound_and_a_users_binding_stays(site, given, fakes):
    job = replace(JOB, environment={"SLURM_CPU_BIND": given} if given else {})
    fakes.run(render_job_script(job, site), Path.cwd(), SLURM_CPU_BIND="mask_cpu:0x1")
    assert fakes.environment()["SLURM_CPU_BIND"] == (given or "none")
