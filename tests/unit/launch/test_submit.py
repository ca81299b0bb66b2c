"""The `hpctrain submit` command: options, site profiles, stored scripts and sbatch's errors."""

from __future__ import annotations

import json
import os
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.data.dataset_registry import DATASETS
from hpctrain.errors import ConfigError
from hpctrain.launch import container_binds
from hpctrain.launch.site_profile import Site, find_site_profile_files, load_site_profile
from tests.support.job_fakes import FakePrograms

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
CONFIG = str(ROOT / "configs" / "digits.toml")
SLURM = ("--scheduler", "slurm")


@pytest.fixture
def fakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakePrograms:
    """Stand-ins on PATH, and an empty working folder."""
    stubs = FakePrograms(tmp_path / "fakes")
    stubs.add("sbatch")
    (stubs.folder / "sbatch-says").write_text("41;wide\n")
    for name, value in stubs.batch_environment(HOME=tmp_path / "home").items():
        monkeypatch.setenv(name, value)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return stubs


@pytest.fixture
def submit(fakes, monkeypatch, capsys):
    """Run `hpctrain submit ...`: exit code, stdout, stderr."""

    def run(*argv: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["hpctrain", "submit", *argv])
        monkeypatch.setattr(
            "hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr)
        )
        code = run_command_line(["submit", *argv])
        return code, *capsys.readouterr()

    return run


def files() -> list[str]:
    return sorted(str(path) for path in Path().rglob("*") if path.is_file())


def test_a_job_gets_its_file_without_the_keys_that_topk_chooses(submit):
    tables = 'data.kind = "digits"\nmodel.kind = "mlp"\nlr.base = 0.01\ntrain.steps = 9\n'
    Path("mine.toml").write_text(tables + 'optimizer.kind = "adamw"\nexchange.kind = "topk"\n')
    assert submit("mine.toml", *SLURM, "--nodes", "4", "--time", "4h")[0] == 0
    copies = [Path(name).read_text() for name in files() if name.endswith((".toml", ".sh"))]
    assert not any("density" in text or "block16" in text for text in copies)


def test_the_job_script_is_saved_and_submitted(submit, fakes):
    code, out, err = submit(CONFIG, *SLURM, "--nodes", "4", "--time", "4h")
    assert (code, err) == (0, "")
    assert fakes.recorded_argv("sbatch") == ["--parsable", "runs/digits.job/job-001.sh"]
    assert "41 (slurm, cluster wide)" in out
    assert "runs/digits:" in out
    text = Path("runs/digits.job/job-001.sh").read_text()
    assert f"hpctrain submit {CONFIG} --scheduler slurm --nodes 4 --time 4h\n" in text
    assert "#SBATCH --time=04:00:00\n" in text


def test_requesting_more_nodes_than_the_partition_has_gives_a_warning(submit, fakes):
    response = 'case "$*" in *%D*) echo 9 all ;; *--jobs=41*) echo "41 41 PENDING, x, {}" ;; esac'
    fakes.add("squeue", "#!/bin/bash\n" + response.format("PartitionConfig"))
    fakes.add("sinfo", "#!/bin/bash\necho 2")
    _, _, err = submit(CONFIG, *SLURM, "--nodes", "9")
    assert "waits for ever: it asks for 9 nodes, and the partition has 2: cancel it, and ask" in err
    fakes.add("squeue", "#!/bin/bash\n" + response.format("Priority"))
    assert submit(CONFIG, *SLURM)[2] == ""


@pytest.mark.parametrize(
    ("argv", "mode"),
    [
        ([CONFIG], 0o644),
        ([CONFIG, "--env", "TOKEN=made-up"], 0o600),
        (["--", "python", "train.py", "--token", "made-up"], 0o600),
    ],
)
def test_script_that_may_hold_a_password_is_owner_only(argv, mode, submit):
    before = os.umask(0o022)
    try:
        for _ in range(2):
            submit(*SLURM, "--no-freeze", "--name", "job", *argv)
            (script,) = Path("runs/job.job").glob("*.sh")
            assert script.stat().st_mode & 0o777 == mode
            script.chmod(0o644)  # as an earlier release left it
    finally:
        os.umask(before)


def test_nested_submission_does_not_inherit_slurm_variables(submit, fakes, monkeypatch):
    """Else srun would take them for options of the new one."""
    fakes.add("sbatch", '#!/bin/bash\nenv | grep ^SLURM_ >"$FAKE/seen"\necho 42\n')
    for name in ("SLURM_MEM_PER_CPU", "SLURM_CPU_BIND", "SLURM_CONF", "SLURM_CLUSTERS"):
        monkeypatch.setenv(name, "1")
    assert submit(CONFIG, *SLURM)[0] == 0
    assert sorted((fakes.folder / "seen").read_text().split()) == [
        "SLURM_CLUSTERS=1",
        "SLURM_CONF=1",
    ]


def test_the_job_runs_the_hpctrain_that_wrote_it(submit, fakes):
    submit(CONFIG, *SLURM)
    text = Path("runs/digits.job/job-001.sh").read_text()
    assert f'export PATH={Path(sys.executable).parent}:"$PATH"' in text


@pytest.mark.parametrize(
    ("time_limit", "written"),
    [
        ("30m", "00:30:00"), ("1.5h", "01:30:00"), ("2d", "2-00:00:00"), ("90:00", "01:30:00"),
        ("4:00:00", "04:00:00"), ("36:0:0", "1-12:00:00"), ("1-12", "1-12:00:00"),
        ("1-12:30", "1-12:30:00"), ("1-12:30:15", "1-12:30:15"), (" 0:90:00 ", "01:30:00"),
    ],
)  # fmt: skip
def test_slurm_and_pbs_time_formats_are_accepted(time_limit, written, submit):
    assert submit(CONFIG, *SLURM, "--time", time_limit)[0] == 0
    assert f"#SBATCH --time={written}\n" in Path("runs/digits.job/job-001.sh").read_text()


def test_an_edited_job_script_is_not_overwritten(submit):
    argv = (CONFIG, *SLURM, "--no-freeze")  # frozen code makes every script a new one
    submit(*argv)
    first = Path("runs/digits.job/job-001.sh")
    submit(*argv)
    stored = "runs/digits.job/config-001.toml"
    records = ["runs/digits.job/launches.json", "runs/digits.job/submissions.jsonl"]
    assert files() == [stored, str(first), *records], "the same script is not written twice"
    first.write_text(edited := first.read_text() + "# mine\n")
    submit(*argv)
    assert files() == [stored, str(first), "runs/digits.job/job-002.sh", *records]
    assert first.read_text() == edited


def test_a_job_trains_the_configuration_as_it_was_at_submission(submit, fakes):
    """The file and its base files may change while the job is queued."""
    Path("my.toml").write_text('base = "common.toml"\n[train]\nsteps = 3\n')
    for lr in (0.1, 0.003):
        Path("common.toml").write_text(f'base = "{CONFIG}"\n[lr]\nbase = {lr}\n')
        assert submit("my.toml", *SLURM)[0] == 0
    for number, lr in ((1, 0.1), (2, 0.003)):
        stored = f"runs/my.job/config-00{number}.toml"
        assert f" train {stored} " in Path(f"runs/my.job/job-00{number}.sh").read_text()
        run = load_config(stored).run
        assert (run.name, run.train.steps, run.lr.base) == ("my", 3, lr)


def test_sbatch_short_options_are_accepted(submit):
    letters = "-N 2 -t 4h -p gpu -A proj -J nam -c 4"
    code, script, _ = submit(CONFIG, *SLURM, *letters.split(), "--dry-run")
    assert code == 0
    for line in ("nodes=2", "time=04:00:00", "partition=gpu", "account=proj", "job-name=nam"):
        assert f"#SBATCH --{line}\n" in script
    assert "#SBATCH --cpus-per-task=4\n" in script


def test_a_run_that_is_continued_keeps_its_configuration(submit):
    Path("runs/big").mkdir(parents=True)
    Path("runs/big/config.toml").write_text(f'base = "{CONFIG}"\n[model]\nkind = "mlp"\n')
    assert submit(*SLURM, "--out", "runs/big", "--set", "model.widths=[4]")[0] == 0
    script = Path("runs/big.job/job-001.sh").read_text()
    assert "# Trains runs/big on 1 x 1 ranks" in script
    assert " train --set='model.widths=[4]' " in script


def test_the_run_folder_names_the_job(submit):
    submit(CONFIG, *SLURM, "--no-freeze", "--out", "elsewhere/trial-7")
    assert files() == [
        "runs/trial-7.job/config-001.toml",
        "runs/trial-7.job/job-001.sh",
        "runs/trial-7.job/launches.json",
        "runs/trial-7.job/submissions.jsonl",
    ]
    code, _, err = submit(CONFIG, *SLURM, "--out", "elsewhere/my trial")
    assert (code, err) == (0, "")
    assert Path("runs/digits.job/job-001.sh").exists(), "no name for a job: the configuration's"


@pytest.mark.parametrize(
    ("argv", "name"),
    [
        (("01.toml",), "run-01"),
        (("--", "python", "-m", "pkg.train", "-m", "x"), "pkg.train"),
        (("--", "python", "-u", "src/fit.py", "-m", "x"), "fit"),
    ],
)
def test_the_job_is_named_after_its_config_module_or_script(argv, name, submit):
    Path("01.toml").write_text(f'base = "{CONFIG}"')
    assert submit(*SLURM, *argv)[0] == 0
    assert Path(f"runs/{name}.job/job-001.sh").exists()


def test_single_core_per_gpu_gives_a_warning(submit):
    for argv, remarked in [("", True), ("--cpus-per-rank 8", False)]:
        code, _, err = submit(CONFIG, *SLURM, "--gpus-per-node", "4", *argv.split(), "--dry-run")
        assert (code, "--cpus-per-rank 8 asks for more" in err) == (0, remarked)


@pytest.mark.parametrize(
    ("options", "resources"),
    [
        ("", "1 node for 01:00:00, each with 1 rank, 1 core and no GPU (see --gpus-per-node)"),
        (
            "--nodes 4 --spare 1 --gpus-per-node a100:4 --cpus-per-rank 8 --mem 64G",
            "5 nodes (1 spare) for 01:00:00, each with 4 ranks, 32 cores, 64G of memory and "
            "4 a100 GPUs",
        ),
        (
            "--seeds 1-3 --gpus-per-node 1 --mem 0",
            "3 times 1 node for 01:00:00, each with 1 rank, 1 core, all its memory and 1 GPU",
        ),
        (
            "--directive=--gpus=1",
            "1 node for 01:00:00, each with 1 rank, 1 core and no GPU unless --gpus=1 grants one",
        ),
    ],
)
def test_the_requested_resources_are_printed(options, resources, submit):
    argv = (CONFIG, *SLURM, "--time", "1h", *options.split())
    _, script, err = submit(*argv, "--dry-run")
    assert f"hpctrain: the job would request {resources}\n" in err
    assert resources not in script
    _, out, _ = submit(*argv)
    assert out.startswith(f"requested   {resources}\n")


def test_a_dry_run_prints_the_script_and_writes_nothing(submit, fakes):
    (fakes.folder / "sbatch-says").write_text("sbatch: Job 7 to start at noon\n")
    code, out, err = submit(CONFIG, *SLURM, "--dry-run")
    assert code == 0
    assert out.startswith("#!/bin/bash\n")
    assert "--dry-run" not in out
    assert "family, started by " in err.splitlines()[1]
    assert err.splitlines()[2:] == ["hpctrain: sbatch: Job 7 to start at noon"]
    assert fakes.recorded_argv("sbatch") == ["--test-only"]
    (fakes.folder / "sbatch-code").write_text("1")
    code, out, err = submit(CONFIG, *SLURM, "--dry-run")
    assert code == 69
    assert out.startswith("#!/bin/bash\n")
    assert "sbatch --test-only ended with 1: sbatch: Job 7" in err
    (fakes.bin / "sbatch").unlink()
    assert submit(CONFIG, *SLURM, "--dry-run")[0] == 0
    assert files() == []


@pytest.mark.parametrize(
    "behaviour",
    [
        "echo 'sbatch: fatal: Could not establish a configuration source' >&2; exit 1",
        "echo 'allocation failure: Unable to contact slurm controller (connect failure)'; exit 1",
        "exec sleep 60",
    ],
)
def test_a_dry_run_succeeds_with_a_warning_where_slurm_does_not_answer(
    submit, fakes, monkeypatch, behaviour
):
    monkeypatch.setattr("hpctrain.runs.schedulers.slurm._TEST_TIMEOUT_S", 1.0)
    fakes.add("sbatch", f"#!/bin/bash\n{behaviour}\n")
    code, out, err = submit(CONFIG, *SLURM, "--dry-run")
    assert code == 0
    assert out.startswith("#!/bin/bash\n")
    assert "warning: SLURM did not answer, so it has not checked this script" in err


@pytest.mark.parametrize("dry_run", [[], ["--dry-run"]])
def test_settings_that_do_not_match_the_resources_are_reported_before_queueing(
    submit, monkeypatch, dry_run
):
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    full = (str(ROOT / "configs" / "full.toml"), *SLURM, *dry_run)
    code, _, err = submit(*full, "--nodes=4", "--ranks-per-node=2", "--seeds=1-3")
    assert (code, err.count("warning"), err.count("hpctrain data fashion-mnist")) == (0, 1, 1)
    Path("elsewhere/fashion-mnist").mkdir(parents=True)
    for file in DATASETS["fashion-mnist"].files:
        Path("elsewhere", file.path).touch()
    full += ("--env=HPCTRAIN_DATA=elsewhere",)
    assert "warning" not in submit(*full, "--nodes=4", "--ranks-per-node=2")[2]
    assert "warning: one rank per node" in submit(*full, "--nodes=4")[2]
    assert submit(*full, "--nodes=999999", "--ranks-per-node=999999")[0] == 0
    on_cpu = ("--nodes=4", "--gpus-per-node=2", "--set=train.device=cpu")
    assert 'warning: the job asks for GPUs, but train.device = "cpu"' in submit(*full, *on_cpu)[2]


def test_sbatch_errors_are_passed_on(submit, fakes):
    (fakes.folder / "sbatch-code").write_text("1")
    (fakes.folder / "sbatch-says").write_text("sbatch: error: invalid partition\n")
    code, _, err = submit(CONFIG, *SLURM, "--partition", "gpu")
    assert code == 69
    assert "invalid partition" in err
    assert "runs/digits.job/job-001.sh" in err


def test_an_sbatch_timeout_warns_that_the_job_may_be_queued(submit, fakes, monkeypatch):
    limit_s = "hpctrain.runs.schedulers.commands._SUBMIT_TIMEOUT_S"
    assert pkgutil.resolve_name(limit_s) > 120, "sbatch itself tries again for so long"
    monkeypatch.setattr(limit_s, 0.2)
    fakes.add("sbatch", "#!/bin/bash\nexec sleep 60\n")
    code, _, err = submit(CONFIG, *SLURM)
    assert code == 69
    assert "Look into the queue before you try again" in err


def test_a_missing_qsub_is_reported(submit, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path / "nothing"))
    code, _, err = submit(CONFIG, "--scheduler", "pbs")
    assert code == 69
    assert "qsub is not on PATH: submit on a login node" in err


@pytest.mark.parametrize(
    ("argv", "code", "message"),
    [
        ((), 2, "--scheduler slurm or pbs"),
        (("--scheduler", "lsf"), 2, "slurm or pbs"),
        (("--scheduler", "pbs", "--site", "generic-slurm"), 2, "generic-slurm uses slurm"),
        ((*SLURM, "--launcher", "mpiexec"), 2, 'belongs to scheduler = "pbs"'),
        ((*SLURM, "--launcher", "prun"), 2, "--launcher prun"),
        ((*SLURM, "--site", "generic-slrum"), 78, 'did you mean "generic-slurm"'),
        ((*SLURM, "--time", "soon"), 2, "--time soon"),
        ((*SLURM, "--time", "120"), 2, "write 120m or 120s"),
        ((*SLURM, "--time", "9" * 400 + "h"), 2, "not a valid time limit"),
        ((*SLURM, "--time", "9" * 5000 + ":00"), 2, "not a valid time limit"),
        ((*SLURM, "--time", "9" * 9 + "h"), 2, "between 1 minute and 366 days"),
        ((*SLURM, "--signal-lead", "9" * 400), 2, "is not a duration"),
        ((*SLURM, "--mem", "64"), 2, "--mem 64: the unit is missing; write 64G or 64M"),
        ((*SLURM, "--seeds", "1,x"), 2, "--seeds 1,x"),
        ((*SLURM, "--seeds", "1,2", "--grid", "seed=3,4"), 2, "give one of the two"),
        ((*SLURM, "--"), 2, "give the program after --"),
        ((*SLURM, "--ddp"), 2, "give it after --"),
        ((*SLURM, "--seeds", "0-4000000000"), 2, "at most 1000"),
        ((*SLURM, "--env", "X"), 2, "NAME=VALUE"),
        ((*SLURM, "--name", "a b"), 2, "--name 'a b'"),
        ((*SLURM, "--directive", "x"), 2, "starts with '-'"),
        (("--scheduler", "pbs", "--after-stop", "requeue"), 2, "give one of chain, exit"),
        ((*SLURM, "--set", "lr.bsae=1"), 78, "lr.bsae"),
        ((*SLURM, "--set", "lr.bsae=1", "--name", "x"), 78, "lr.bsae"),
        ((*SLURM, "--set", "lr.bsae=1", "--out", "runs/x"), 78, "lr.bsae"),
        ((*SLURM, "--nodes", "0"), 2, "--nodes"),
    ],
)
def test_an_invalid_option_gives_an_error_and_submits_nothing(argv, code, message, submit, fakes):
    exit_code, _, err = submit(CONFIG, *argv)
    assert (exit_code, message in err) == (code, True), err
    assert files() == []
    assert fakes.recorded_argv("sbatch") == []


def test_an_image_of_another_mpi_is_refused(submit, fakes):
    Path("x.sif").touch()
    fakes.add("apptainer")
    (fakes.folder / "apptainer-says").write_text(
        '{"data": {"attributes": {"labels": {"org.hpctrain.mpi": "mpich"}}}}'
    )
    code, _, err = submit(CONFIG, "--site", "generic-slurm", "--container", "x.sif")
    assert (code, fakes.recorded_argv("sbatch")) == (69, [])
    assert "mpich" in err
    code, _, err = submit(CONFIG, *SLURM, "--container", "not-here.sif")
    assert code == 0
    assert "not-here.sif is not checked: no such file here" in err


def test_container_binds_the_paths_of_profile_and_grid(submit, tmp_path, monkeypatch):
    monkeypatch.setattr(container_binds, "DEFAULT_BINDS", ())
    a, b, c = folders = [tmp_path / name for name in "abc"]
    for folder in folders:
        folder.mkdir()
    Path("mine.toml").write_text(f'scheduler = "slurm"\nenvironment = {{HPCTRAIN_DATA = "{a}"}}\n')
    data = '[data]\nkind = "images"\ntrain = "x"\nstage = "$TMPDIR"\n'
    Path("my.toml").write_text(f'base = "{CONFIG}"\n{data}')
    argv = ("--site", "mine.toml", "--container", "x.sif", "--grid", f"data.root={b},{c}")
    _, out, _ = submit("my.toml", *argv, "--dry-run")
    assert {'"${TMPDIR:-/tmp}"', str(a), str(b), str(c)} <= set(re.findall(r"--bind ([^ )]+)", out))


def test_a_profiles_setup_replaces_the_default_path_export(submit, tmp_path, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_SITES", str(tmp_path / "sites"))
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites" / "mine.toml").write_text(
        'scheduler = "slurm"\nlauncher = "srun"\nmodules = ["gcc 12", "mpi"]\n'
        'setup = [". /opt/train/bin/activate"]\ndirectives = ["--constraint=x"]\n'
        '[environment]\nFI_PROVIDER = "$HOME is not expanded"\n'
    )
    _, out, _ = submit(CONFIG, "--site", "mine", "--dry-run", "--directive=--mem=0")
    assert "export PATH=" not in out
    assert "module load 'gcc 12' mpi\n. /opt/train/bin/activate\n" in out
    assert "export FI_PROVIDER='$HOME is not expanded'\n" in out
    assert "#SBATCH --constraint=x\n#SBATCH --mem=0\n\n" in out


def test_profiles_are_looked_for_in_three_places(tmp_path):
    sites_dir, home = tmp_path / "own", tmp_path / "home"
    folder = home / ".config" / "hpctrain" / "sites"
    for place in (sites_dir, folder):
        place.mkdir(parents=True)
        (place / "both.toml").write_text(f'scheduler = "pbs"\ntitle = "{place.name}"\n')
    (folder / "generic-pbs.toml").write_text('scheduler = "pbs"\ntitle = "mine"\n')
    environment = {"HPCTRAIN_SITES": str(sites_dir), "HOME": str(home)}
    assert load_site_profile("both", environment).title == "own"
    assert load_site_profile("both", {"HOME": str(home)}).title == "sites"
    assert load_site_profile("generic-pbs", environment).title == "mine"
    assert load_site_profile(str(sites_dir / "both.toml"), {}).title == "own"
    assert {"generic-slurm", "generic-pbs", "slingshot-slurm", "pals-pbs"} <= set(
        find_site_profile_files({})
    )


@pytest.mark.parametrize("name", sorted(find_site_profile_files({})))
def test_the_shipped_profiles_load_and_cite_their_source(name):
    assert isinstance(load_site_profile(name, {}), Site)
    notes = re.findall(r"^# (.+)", find_site_profile_files({})[name].read_text(), re.MULTILINE)
    (source,) = re.findall(r"Source: .+?20\d\d-\d\d-\d\d", " ".join(notes))
    assert len(source) < 250
    assert len([note for note in notes if note.startswith("Not tried: ")]) == 1


def test_gpu_profiles_load_the_rccl_network_plugin():
    """RCCL goes over TCP unless it finds a plugin."""
    assert "rccl-net-plugin" in load_site_profile("frontier", {}).modules
    lumi = load_site_profile("lumi-g", {})
    assert "aws-ofi-rccl" in lumi.modules
    assert "$EBROOTAWSMINOFIMINRCCL/lib:" in lumi.container_setup[-1]


def test_the_juelich_profile_uses_pspmix_and_gres(submit):
    _, out, _ = submit(CONFIG, "--site", "juelich", "--gpus-per-node", "4", "--dry-run")
    assert "launcher=(srun --mpi=pspmix)" in out
    assert "#SBATCH --gres=gpu:4\n" in out


def test_arrays_at_polaris_are_throttled_to_ten_tasks(submit):
    _, out, _ = submit(CONFIG, "--site", "polaris", "--seeds", "1-20", "--dry-run")
    assert "#PBS -J 0-19%10\n" in out


CRAYS = ("archer2", "frontier", "lumi-g", "pals-pbs", "polaris", "slingshot-slurm")


@pytest.mark.parametrize("name", CRAYS)
def test_a_container_on_a_cray_gets_the_mpi_of_the_host(name, submit):
    """Cray's launchers start no other MPICH, so each rank would otherwise run alone."""
    _, without, _ = submit(CONFIG, "--site", name, "--dry-run")
    _, inside, _ = submit(CONFIG, "--site", name, "--container", "/x.sif", "--dry-run")
    setup = load_site_profile(name, {}).container_setup
    assert setup[0] not in without
    assert "\n".join(setup) in inside[: inside.index("|| set -u")]
    assert "LD_LIBRARY_PATH=" in setup[-1] or setup[-1].startswith("module load")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "scheduler is missing"),
        ('scheduler = "slurm"\nluancher = "srun"', 'did you mean "launcher"'),
        ('scheduler = "slurm"\nlauncher = "mpiexec"', 'belongs to scheduler = "pbs"'),
        ('scheduler = "pbs"\nlauncher = "mpiexec"', "(Cray PALS)"),
        ('scheduler = "pbs"\n[environment]\n"A;B" = "x"', "A;B"),
        ('scheduler = "pbs"\ndirectives = ["-l x\\ny"]', "one line"),
        ('scheduler = "pbs"\nchunk = ["a b"]', "chunk"),
        ('title = "a b"\nscheduler = "pbs"', "one line"),
        ("scheduler = ", "not valid TOML"),
    ],
)
def test_a_mistake_in_a_profile_names_file_and_key(text, message, tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_site_profile(str(path))
    assert str(caught.value).startswith(str(path))
    assert message in str(caught.value)
    with pytest.raises(ConfigError, match="no such file"):
        load_site_profile(str(tmp_path / "none.toml"))


def test_a_profile_may_have_a_bom_and_crlf_but_no_no_break_space_in_its_syntax(tmp_path):
    title = "Universität X, any cluster 👩‍🔬"
    path = tmp_path / "MINE.TOML"
    path.write_text(f'title = "{title}"\r\nscheduler = "slurm"\r\n', "utf-8-sig")
    assert load_site_profile(str(path)).title == title
    path.write_text('scheduler = "slurm"\n', "utf-8")
    with pytest.raises(ConfigError, match="Line 1 has a no-break space"):
        load_site_profile(str(path))


def test_every_key_of_a_profile_is_documented():
    text = (ROOT / "docs/guides/site-profiles.md").read_text()
    assert [key for key in Site.model_fields if f"`{key}`" not in text] == []


@pytest.mark.cold
def test_help_is_printed_without_loading_torch_or_mpi():
    code = (
        "import sys\nfrom hpctrain.cli.main import run_command_line\n"
        "try:\n    run_command_line(['submit', '--help'])\nexcept SystemExit:\n    pass\n"
        "assert not {'torch', 'mpi4py', 'horovod', 'numpy'} & set(sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "--gpus-per-node" in done.stdout


def test_remaining_budget_is_printed(submit):
    fields = {"job": "7", "nodes": 5, "began_s": 0.0, "seen_s": 7200.0, "format": 1}
    claim = Path("runs/digits/claims/00000001")
    claim.mkdir(parents=True)
    (claim / "node_hours.json").write_text(json.dumps(fields))
    argv = (CONFIG, *SLURM, "--nodes", "4", "--spare", "1", "--set", "lr.schedule=wsd", "--set")
    _, script, err = submit("--dry-run", *argv, "train.budget=200 node-hours")
    assert "10 node-hours are used and 190 node-hours left, 38 h on 5 nodes" in err
    assert 'export HPCTRAIN_ALLOCATION="$job_id ${#allocated[@]} $((' in script
    assert submit(*argv, "train.steps=3")[2] == ""


@pytest.mark.parametrize(
    ("site", "argv"),
    [
        ('environment.SERVICE_KEY = "made-up-key"', [CONFIG]),
        ('environment.https_proxy = "http://me:made-up@proxy:80"', [CONFIG]),
        ('setup = ["export WANDB_API_KEY=made-up"]', [CONFIG]),
        ("", ["gated.toml"]),
        ("", ["gated.toml", "--set", 'model.args.password="it\'s made-up"']),
        ("", ["gated.toml", "--grid", "model.args.token=made-up-a,made-up-b"]),
        ("", ["--env", "HF_TOKEN=made-up", "--", "python", "a.py", "--password", "it's made-up"]),
    ],
)
def test_a_secret_is_only_in_private_files_and_in_no_output(site, argv, submit, monkeypatch):
    monkeypatch.setattr("hpctrain.redaction._remembered", set())
    Path("site.toml").write_text(f'scheduler = "slurm"\n{site}\n')
    model = 'model.kind = "mine:net"\nmodel.args.token = "made-up"\n'
    Path("gated.toml").write_text(f'base = "{CONFIG}"\n{model}')
    before = os.umask(0o022)
    try:
        results = [submit("--site", "./site.toml", *more, *argv) for more in (["--dry-run"], [])]
    finally:
        os.umask(before)
    assert [code for code, _, _ in results] == [0, 0]
    assert "made-up" not in str(results)
    written = [path for path in Path("runs").rglob("*") if path.is_file()]
    holders = [path for path in written if b"made-up" in path.read_bytes()]
    assert {path.stat().st_mode & 0o777 for path in holders} == {0o600}
    _, printed, _ = results[0]
    assert ("submit without --dry-run' >&2; exit 78" in printed) == (argv != ["gated.toml"])
