"""A job script keeps the settings of Open MPI and UCX, with each kind of container image."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from tests.support.job_fakes import FakePrograms
from tests.support.scripted_job import APPTAINER, JOB, SLURM, SRUN

pytestmark = pytest.mark.slow


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / JOB.folder).mkdir(parents=True)
    return FakePrograms(tmp_path / "fakes")


@pytest.mark.parametrize(
    ("file", "variables"),
    [
        ("etc/openmpi-x86_64/openmpi-mca-params.conf", {}),
        ("etc/prte/prte-mca-params.conf", {}),
        ("site/openmpi-mca-params.conf", {"OPAL_SYSCONFDIR": "site"}),
        ("site/a.conf", {"OMPI_MCA_mca_base_param_files": "absent.conf,site/a.conf"}),
        ("site/a.conf", {"PRTE_MCA_mca_base_param_files": "site/a.conf"}),
    ],
)
def test_mpirun_keeps_the_agents_in_a_parameter_file(file, variables, fakes, tmp_path):
    mpirun = tmp_path / "usr/lib64/openmpi/bin/mpirun"
    for path in (mpirun, tmp_path / file):
        path.parent.mkdir(parents=True)
    mpirun.touch(0o755)
    (tmp_path / file).write_text("orte_launch_agent = mine\nplm_rsh_agent = absent : true -q : ssh")
    lines = (
        f'launcher=({mpirun}); prepare_open_mpi yes; echo "${{mpi_env[*]}}|$PRTE_MCA_plm_ssh_agent"'
    )
    _, output = fakes.call("pbs", lines, tmp_path, **variables)
    assert output == "env|env --block-signal=TERM true -q\n"


def test_a_sites_list_of_variables_for_mpirun_becomes_flags(fakes, tmp_path):
    fakes.plan(0)
    script = render_job_script(JOB, Site(scheduler="slurm"))
    code, log = fakes.run(script, tmp_path, OMPI_MCA_mca_base_env_list="A=1 2;HOME")
    assert code == 0, log
    assert "-x|A=1 2|-x|HOME" in "|".join(fakes.recorded_argv("launcher"))
    assert "OMPI_MCA_mca_base_env_list" not in fakes.environment()


@pytest.mark.parametrize(
    ("image", "can_unpack", "used"),
    [
        ("a.sif", True, "/image"),
        ("sandbox", True, " sandbox"),
        ("oras://example/a", True, "/image"),
        ("oras://example/a", False, " oras://example/a"),
    ],
)
def test_a_preemptible_job_avoids_cma_unless_the_user_has_chosen(
    image, can_unpack, used, fakes, tmp_path
):
    fakes.plan(0)
    fakes.add("apptainer", APPTAINER)
    fakes.add("srun", SRUN)
    if not can_unpack:
        (fakes.folder / "disk-full").touch()
    (tmp_path / "a.sif").touch()
    (tmp_path / "sandbox").mkdir()
    (tmp_path / "ucx.conf").write_text("UCX_TLS=rc,sysv\n")
    site = SLURM.model_copy(update={"preemptible": True})
    script = render_job_script(replace(JOB, container=image), site)
    code, log = fakes.run(script, tmp_path, MPIR_CVAR_CH4_CMA_ENABLE="1")
    assert code == 0, log
    assert f"{used} hpctrain train" in (fakes.folder / "apptainer-calls").read_text()
    actual = fakes.environment()
    assert (actual["FI_SHM_DISABLE_CMA"], actual["MPIR_CVAR_CH4_CMA_ENABLE"]) == ("1", "1")
    assert "UCX_TLS" not in actual
