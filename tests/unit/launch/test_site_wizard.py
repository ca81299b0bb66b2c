"""`hpctrain site new`: drafting a site profile from the output of fake scheduler commands."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.errors import BackendError
from hpctrain.launch.site_profile import load_site_profile
from hpctrain.launch.site_wizard import autodetect_site_profile
from tests.support.job_fakes import FakePrograms

COMMAND_OUTPUTS = {
    "sinfo": "cpu*|1-00:00:00|40|128|515000|(null)\ngpu|infinite|8|64+|1030000+|gpu:a100:4\n",
    "srun": "MPI plugin types are...\n\tnone\n\tpmix\n\tpmi2\nspecific: pmix_v4\n",
    "scontrol": "DefMemPerCPU            = 2000\nDefMemPerNode           = UNLIMITED\n",
    "sacctmgr": "proj1|normal,long\nproj2|normal\n",
    "mpirun": "mpirun (Open MPI) 4.1.6\n",
}


@pytest.fixture
def login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakePrograms:
    """Only what is put there is on PATH."""
    fakes = FakePrograms(tmp_path / "fakes")
    for tool in fakes.bin.iterdir():
        tool.unlink()
    for name, value in fakes.batch_environment(HOME=tmp_path / "home").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", f"{fakes.bin}:/bin")
    monkeypatch.delenv("WARM_START", raising=False)  # no process here needs torch
    monkeypatch.setattr(
        "shutil.which", lambda name, path=None: name if (fakes.bin / name).exists() else None
    )
    return fakes


def fake_commands(login: FakePrograms, responses: dict[str, str]) -> None:
    for name, text in responses.items():
        login.add(name)
        (login.folder / f"{name}-says").write_text(text)


def test_site_new_writes_a_profile_for_slurm_with_open_mpi(login, capsys, monkeypatch):
    fake_commands(login, COMMAND_OUTPUTS)
    monkeypatch.setenv("LOADEDMODULES", "gcc/12:openmpi/4.1")
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    assert run_command_line(["site", "new", "mine"]) == 0
    text = capsys.readouterr().out
    site = load_site_profile("mine")
    assert (site.scheduler, site.launcher, site.mpi, site.srun_mpi) == (
        "slurm", "srun", "openmpi", "pmix",
    )  # fmt: skip
    assert site.modules == ["gcc/12", "openmpi/4.1"]
    for line in (
        "#   cpu*: 1-00:00:00, 40 nodes of 128 cores, 503 GB\n",
        "#   gpu: infinite, 8 nodes of 64+ cores, 1006 GB, gpu:a100:4\n",
        "# A job without --mem gets 2000 MB (DefMemPerCPU).\n",
        "# Accounts (--account): proj1, proj2\n",
        "# Qualities of service (--qos): long, normal\n",
        "next: hpctrain submit my.toml --site mine",
    ):
        assert line in text
    assert run_command_line(["site", "new", "mine"]) == 2
    assert "is there already" in capsys.readouterr().err
    assert run_command_line(["site", "list"]) == 0
    assert "mine" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("mpirun", "plugins", "expected"),
    [
        ("HYDRA build details", "pmi2", ("srun", "mpich", "pmi2")),
        ("HYDRA build details", "cray_shasta pmi2", ("srun", "mpich", "pmi2")),
        ("mpirun (Open MPI) 5.0", "pmi2", ("mpirun", "openmpi", None)),
        ("Intel(R) MPI Library, Version 2021.15", "pmi2", ("mpirun", "mpich", None)),
        ("something else", "pmix", ("srun", "openmpi", "pmix")),
    ],
)
def test_the_chosen_launcher_matches_the_mpi_library(mpirun, plugins, expected, login):
    fake_commands(login, COMMAND_OUTPUTS | {"mpirun": mpirun, "srun": plugins})
    text = autodetect_site_profile("mine", {})
    result = {
        key: value.strip('"') for key, _, value in (r.partition(" = ") for r in text.split("\n"))
    }
    assert (result["launcher"], result["mpi"], result.get("srun_mpi")) == expected
    assert ("its MPI family is unknown" in text) == (mpirun == "something else")
    assert "MPI4PY_MPIABI" not in text  # it would hide an Intel MPI that pip has installed
    (login.folder / "mine.toml").write_text(text)
    assert load_site_profile(str(login.folder / "mine.toml")).scheduler == "slurm"


@pytest.mark.parametrize(
    "environment", [{"CRAY_MPICH_VERSION": "8.1"}, {"LOADEDMODULES": "gcc/12:cray-mpich/8.1"}]
)
def test_a_cray_without_mpirun_gets_srun(environment, login):
    fake_commands(login, COMMAND_OUTPUTS | {"srun": "cray_shasta none pmi2 pmix"})
    (login.bin / "mpirun").unlink()
    text = autodetect_site_profile("mine", environment)
    assert 'launcher = "srun"\nmpi = "mpich"\nsrun_mpi = ""\n' in text
    assert "load the MPI module" not in text


def test_unparsed_scheduler_output_is_kept_as_comments(login):
    rows = "cpu|1:00|4|128|N/A|(null)\ncpu|1:00|4|128|5\n\x1b[31mred\n"
    fake_commands(
        login, COMMAND_OUTPUTS | {"sinfo": rows, "sacctmgr": "proj1\n", "scontrol": "none"}
    )
    text = autodetect_site_profile("mine", {})
    assert "#   cpu: 1:00, 4 nodes of 128 cores, memory N/A\n#   cpu|1:00|4|128|5\n" in text
    assert "\x1b" not in text
    assert "# Accounts (--account): proj1\n" in text
    (login.folder / "mine.toml").write_text(text)
    assert load_site_profile(str(login.folder / "mine.toml")).scheduler == "slurm"


def test_pbs_is_detected_and_a_missing_scheduler_is_an_error(login):
    with pytest.raises(BackendError, match="login node"):
        autodetect_site_profile("mine", {})
    fake_commands(login, {"qstat": "Queue  Memory\nworkq  --\n", "mpiexec": "PALS version 1.2\n"})
    text = autodetect_site_profile("mine", {})
    assert 'scheduler = "pbs"\nlauncher = "mpiexec"\nmpi = "mpich"\n' in text
    assert "#   workq  --\n" in text


SRUN = r"""#!/bin/bash
[ "$1" != --mpi=list ] || exec cat "$FAKE/srun-says"
way=default
for word in "$@"; do
    case "$word" in
    --mpi=*) way=${word#*=} ;;
    --ntasks=*) ranks=${word#*=} ;;
    --cpus-per-task=*) cores=${word#*=} ;;
    esac
done
[ "$way" = "$(cat "$FAKE/way")" ] || ranks="1 each, alone, of $ranks"
echo "ranks: $ranks, cores: $cores"
"""
SBATCH = r"""#!/bin/bash
grep -q "${NEEDS:+clusters=$NEEDS}" "$2" || { echo "sbatch: error: no cluster" >&2; exit 1; }
export SLURM_JOB_ID=41 SLURM_JOB_NODELIST=n1,n2
export SLURM_CPUS_PER_TASK=$(sed -n 's/^#SBATCH --cpus-per-task=//p' "$2")
bash "$2" &>"${2%/*}/slurm-41.log"
echo "41${NEEDS:+;$NEEDS}"
"""
SITES = {
    "Cray": ({"LOADEDMODULES": "cray-mpich/8.1"}, None, "cray_shasta none pmi2 pmix", "default"),
    "MPICH": ({}, "HYDRA build details", "cray_shasta none pmi2 pmix", "pmi2"),
    "Juelich": ({}, "mpirun (Open MPI) 5.0", "none pmi2 pmix pspmix", "pspmix"),
    "ParaStation MPI": ({"LOADEDMODULES": "psmpi/5"}, "?", "none pmi2 pmix pspmix", "default"),
    "clusters": ({"SLURM_CLUSTERS": "wice"}, "mpirun (Open MPI) 4.1", "pmix", "pmix"),
}


@pytest.mark.slow
@pytest.mark.parametrize("where", SITES)
def test_trial_job_requests_the_given_resources(where, login, tmp_path, monkeypatch, capsys):
    environment, mpirun, plugins, way = SITES[where]
    fake_commands(login, COMMAND_OUTPUTS | {"srun": plugins, "squeue": "", "mpirun": mpirun or ""})
    if mpirun is None:
        (login.bin / "mpirun").unlink()
    for name, text in {"srun": SRUN, "sbatch": SBATCH}.items():
        login.add(name, text)
    (login.folder / "way").write_text(way)
    for name in ("CRAY_MPICH_VERSION", "LOADEDMODULES", "SLURM_CLUSTERS"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("NEEDS", environment.get("SLURM_CLUSTERS", ""))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    code = run_command_line(["site", "new", "mine", "--try"])
    out, err = capsys.readouterr()
    assert (code, err) == (0, "")
    assert "\nranks: 4, cores: 1\n" in out
    if where == "clusters":
        assert "--clusters=wice" in login.recorded_argv("squeue")
    Path("train.py").touch()
    options = "--site mine --time 1h --nodes 2 --ranks-per-node 3 --cpus-per-rank 8"
    assert run_command_line(["submit", *options.split(), "--out", "wide", "--", "train.py"]) == 0
    assert "ranks: 6, cores: 8\n" in Path("runs/wide.job/slurm-41.log").read_text()


@pytest.mark.slow
def test_a_failed_trial_job_asks_to_correct_the_profile(login, tmp_path, monkeypatch, capsys):
    fake_commands(login, COMMAND_OUTPUTS | {"squeue": ""})
    login.add("sbatch", SBATCH)
    login.add("srun", SRUN.replace('echo "ranks', 'exit 69\necho "ranks'))
    (login.folder / "way").write_text("pmix")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    for _ in range(2):
        assert run_command_line(["site", "new", "mine", "--try", "--gpus-per-node", "4"]) == 69
        out, err = capsys.readouterr()
        assert "attempt 1 ended with 69" in out
        assert "the test job ended with exit code 69: correct" in err
    assert "written:" not in out
    assert "#SBATCH --gpus-per-node=a100:4\n" in Path("runs/try-mine.job/job-001.sh").read_text()


def test_profile_sets_the_gpu_type_if_the_cluster_has_only_one(login):
    fake_commands(login, COMMAND_OUTPUTS | {"scontrol": "MaxArraySize            = 101\n"})
    text = autodetect_site_profile("mine", {})
    assert 'gpu_kind = "a100"\n' in text
    assert "# An array has less than 101 runs (--seeds, --grid).\n" in text
    rows = COMMAND_OUTPUTS["sinfo"] + "old|1:00|4|64|5000|gpu:v100:2(S:0-1),nvme:1\n"
    fake_commands(login, {"sinfo": rows})
    text = autodetect_site_profile("mine", {})
    assert "gpu_kind" not in text
    assert "# GPUs by their kinds: --gpus-per-node a100:4 or v100:2\n" in text


def test_several_clusters_without_a_default_require_a_choice(login):
    fake_commands(login, COMMAND_OUTPUTS | {"sacctmgr": "cm4\ninter\n"})
    (login.folder / "sinfo-code").write_text("1")
    with pytest.raises(BackendError, match="SLURM_CLUSTERS=cm4 hpctrain site new cm4"):
        autodetect_site_profile("mine", {})


def test_array_is_throttled_to_the_limit_of_a_pbs_routing_queue(login):
    queues = {
        "prod": {"queue_type": "Route", "route_destinations": "small,large"},
        "small": {"queue_type": "Execution", "max_queued": "[u:PBS_GENERIC=10]"},
        "large": {"max_queued": "[u:PBS_GENERIC=20],[o:PBS_ALL=5]"},
        "debug": {"max_queued": "[u:PBS_GENERIC=1]"},
    }
    fake_commands(login, {"qstat": json.dumps({"Queue": queues})})
    assert "\nat_once = 10\n" in autodetect_site_profile("mine", {})
