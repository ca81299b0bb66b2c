"""PBS: `hpctrain submit` and its scripts against a server that behaves as a real one did."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from pbs_fake import Pbs

from hpctrain.cli.main import run_command_line
from hpctrain.launch.job_spec import HpctrainExecutable
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.schedulers.base import QueuedJob
from hpctrain.runs.schedulers.registry import SCHEDULERS
from tests.support.isolation import system_path
from tests.support.job_fakes import LAUNCHER, FakePrograms

pytestmark = pytest.mark.slow

CONFIG = str(Path(__file__).resolve().parents[3] / "configs" / "digits.toml")


@pytest.fixture
def fakes(tmp_path: Path) -> FakePrograms:
    return FakePrograms(tmp_path / "fakes")


@pytest.fixture
def pbs(tmp_path: Path, fakes: FakePrograms, monkeypatch: pytest.MonkeyPatch) -> Pbs:
    """A server with two nodes, its commands on PATH, and an empty working folder."""
    server = Pbs.create(
        tmp_path / "pbs",
        nodes={"n1": 4, "n2": 4},
        path=f"{fakes.bin}:{system_path()}",
        variables={"FAKE": str(fakes.folder)},
        kill_delay_s=0.5,
    )
    monkeypatch.setenv("PATH", f"{server.root / 'bin'}:{fakes.bin}:{os.environ['PATH']}")
    monkeypatch.delenv("WARM_START", raising=False)  # the commands of PBS need no torch
    monkeypatch.setenv("FAKE", str(tmp_path))  # the login node's calls are not the job's
    monkeypatch.setattr("hpctrain.launch.job_mpi.query_mpi_library", lambda _: "Open MPI")
    monkeypatch.setattr("hpctrain.runs.schedulers.pbs._COMMENT_DELAY_S", 0.0)
    monkeypatch.setattr(
        "hpctrain.launch.job_request.find_hpctrain_executable", lambda: HpctrainExecutable()
    )
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return server


@pytest.fixture
def submit(pbs, monkeypatch, capsys):
    """Run `hpctrain submit CONFIG --scheduler pbs ...`: exit code and stderr."""

    def run(*argv: str) -> tuple[int, str]:
        argv = ("submit", CONFIG, "--scheduler", "pbs", *argv)
        monkeypatch.setattr(sys, "argv", ["hpctrain", *argv])
        monkeypatch.setattr(
            "hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr)
        )
        code = run_command_line(list(argv))
        return code, capsys.readouterr().err

    return run


def command(*argv: str, text: str = "") -> tuple[int, str]:
    """Exit code and all output of one of the server's commands."""
    done = subprocess.run(argv, input=text, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def statuses(pbs: Pbs) -> list[int | None]:
    return [job["Exit_status"] for job in pbs.jobs()]


@pytest.mark.cold  # one real start of `hpctrain job-script` under this scheduler
def test_a_run_is_continued_job_by_job_until_it_is_complete(pbs, fakes, submit):
    fakes.plan("saves:75", "saves:75", 0)
    assert submit("--nodes", "2", "--ranks-per-node", "2", "--cpus-per-rank", "2") == (0, "")
    pbs.drain()
    assert statuses(pbs) == [75, 75, 0]
    assert [job["state"] for job in pbs.jobs()] == ["F"] * 3, "nothing is left over"
    waited = [job["request"]["depend"] for job in pbs.jobs()]
    assert waited == [[], [["afternotok", "0.pbslab"]], [["afternotok", "1.pbslab"]]]
    assert fakes.n_launches == 3
    assert fakes.recorded_argv("launcher")[:2] == ["-n", "4"]
    followed = [fakes.environment(start).get("HPCTRAIN_SUCCEEDS") for start in (1, 2, 3)]
    assert followed == [None, "0.pbslab", "1.pbslab"]
    assert (fakes.folder / "hosts").read_text() == "n1 slots=2\nn2 slots=2\n"
    stored = "runs/digits.job/config-001.toml"
    assert fakes.arguments(3)[:4] == ["train", stored, "--out=runs/digits", "--resume=auto"]
    assert 3590 <= int(fakes.arguments(3)[4].removeprefix("--walltime=")) <= 3600
    assert fakes.environment()["OMP_NUM_THREADS"] == "2"
    assert Path("runs/digits").is_dir(), "not in $HOME, where PBS starts a job"
    logs = sorted(path.name for path in Path("runs/digits.job").glob("*.OU"))
    assert logs == ["0.pbslab.OU", "1.pbslab.OU", "2.pbslab.OU"]
    assert "attempt 3 ended with 0" in Path("runs/digits.job/2.pbslab.OU").read_text()


def test_a_launcher_that_crashes_at_the_end_does_not_break_the_chain(
    pbs, fakes, submit, monkeypatch, tmp_path
):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    for number in range(4):
        (tmp_path / "run").mkdir(exist_ok=True)
        monkeypatch.setenv("PBS_JOBID", f"{number}.pbslab")
        RunFolder(tmp_path / "run").write_final_status("stopped", 10, 320, 1.0, 75)
        (tmp_path / "run" / "status.json").rename(fakes.folder / f"stopped-{number}")
    fakes.plan(*(f"saves:says:stopped-{number}:139" for number in range(4)), 0)
    submit()
    pbs.drain()
    assert statuses(pbs) == [75, 75, 75, 75, 0]


SELECT = "1:ncpus=2:mpiprocs=1:ompthreads=2:mem=100mb+1:ncpus=2:mpiprocs=1:ompthreads=2:mem=200mb"
MANUAL = ("-A", "my project", "-q", "prod", "-l", f"select={SELECT}", "-l", "walltime=02:00:00")


@pytest.fixture
def script(pbs, submit) -> Path:
    """A job script for one node, whose own job has been deleted."""
    submit()
    pbs.delete("0")
    return Path("runs/digits.job/job-001.sh")


def break_command(pbs: Pbs, name: str, condition: str, message: str) -> None:
    """Let one of the server's commands fail within jobs, if a condition of sh holds."""
    program = pbs.root / "bin" / name
    check = f'if [ -n "$PBS_JOBID" ] && {condition}; then echo "{message}" >&2; exit 1; fi'
    program.write_text(program.read_text().replace("\n", f"\n{check}\n", 1))


@pytest.mark.parametrize("value", ["a secret,FAKE=1\nand more", 'a "secret" in C:\\it\'s'])
def test_follow_up_jobs_keep_the_options_of_a_manual_qsub(value, pbs, fakes, script, monkeypatch):
    monkeypatch.delenv("FAKE")  # -V would pass it on
    variables = {"TOKEN": value, "LONG" * 30: "", "options": "mine", "GROWS": "a"}
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    setup = "export GROWS=$GROWS:b OF_SETUP=1\nset_command() {"
    script.write_text(script.read_text().replace("set_command() {", setup, 1))
    fakes.plan("saves:75", "saves:75", 0)
    # OpenPBS itself garbles or refuses quotation marks with -v.
    passing = ["-V"] if '"' in value else ["-v", ",".join(variables)]
    code, reply = command("qsub", *passing, *MANUAL, str(script))
    assert code == 0, reply
    pbs.drain()
    assert statuses(pbs)[1:] == [75, 75, 0]
    first, *later = (job["request"] for job in pbs.jobs()[1:])
    for request in later:
        for key in ("account", "queue", "resources"):
            assert request[key] == first[key]
        assert variables.items() <= request["variables"].items()
        assert not {"OF_SETUP", "FAKE"} & set(request["variables"])
        assert "secret" not in " ".join(request["arguments"])
    assert later[-1]["variables"]["HPCTRAIN_ATTEMPT"] == "3"
    assert int(fakes.arguments(3)[4].removeprefix("--walltime=")) > 3600


def test_a_follow_up_job_follows_the_directives_that_qsub_has_not_overridden(pbs, fakes, script):
    script.write_text(script.read_text().replace("#PBS -j oe", "#PBS -j oe -v MINE=1"))
    command("qsub", str(script))
    script.write_text(script.read_text().replace("#PBS -j oe", "#PBS -j oe -q gpu"))
    fakes.plan("saves:75", 0)
    pbs.drain()
    request = pbs.job("2")["request"]
    assert (request["queue"], request["variables"]["MINE"]) == ("gpu", "1")


@pytest.mark.parametrize(
    ("name", "condition", "queue", "nodes", "lack"),
    [
        ("qstat", "true", "prod", 1, "lacks the size"),
        ("qsub", 'echo "$*" | grep -q "q prod"', "workq", 2, "lacks -q prod, because"),
        ("qsub", 'echo "$*" | grep -qE "q prod|select"', "workq", 1, f"lacks -l select={SELECT} "),
        ("qsub", "mkdir ~/once 2>/dev/null", "prod", 2, ""),
    ],
    ids=["no answer", "one rejected", "two rejected", "a passing fault"],
)
def test_a_follow_up_job_is_submitted_with_what_pbs_allows(
    name, condition, queue, nodes, lack, pbs, fakes, script
):
    break_command(pbs, name, condition, f"{name}: no")
    fakes.plan("saves:75", 0)
    command("qsub", *MANUAL[:6], str(script))
    pbs.drain()
    request, log = pbs.job("2")["request"], Path(pbs.job("1")["output"]).read_text()
    assert (request["account"], request["queue"]) == ("my project", queue)
    assert len(request["chunks"]) == nodes
    assert lack in log if lack else "lacks" not in log


def test_a_users_directive_prefix_does_not_hide_the_directives(pbs, fakes, submit, monkeypatch):
    monkeypatch.setenv("PBS_DPREFIX", "#MINE")
    pbs.settings["variables"]["PBS_DPREFIX"] = "#MINE"
    fakes.plan("saves:75", 0)
    submit()
    pbs.drain()
    assert [job["request"]["name"] for job in pbs.jobs()] == ["digits"] * 2


def test_chain_ends_at_max_attempts(pbs, fakes, submit):
    fakes.plan(75, 75, 75)
    submit("--max-attempts", "2")
    pbs.drain()
    assert statuses(pbs) == [75, 75]
    assert "all 2 attempts used" in Path("runs/digits.job/1.pbslab.OU").read_text()


@pytest.mark.parametrize("step", ["stop:75", "78", "fresh:1"])
def test_no_follow_up_job_after_a_manual_stop_or_permanent_error(step, pbs, fakes, submit):
    fakes.plan(step)
    submit()
    pbs.drain()
    assert len(pbs.jobs()) == 1


def test_killed_ranks_are_tried_again(pbs, fakes, submit):
    fakes.plan("kill", "kill", "kill", 0)
    submit()
    pbs.drain()
    assert (statuses(pbs), fakes.n_launches) == ([137, 137], 3)


def test_qdel_ends_the_chain(pbs, fakes, submit):
    fakes.plan("qdel")
    submit()
    pbs.drain()
    assert statuses(pbs) == [271]


def test_ranks_that_outlive_the_time_limit_do_not_break_the_chain(pbs, fakes, submit):
    fakes.add("mpirun", LAUNCHER.replace("\n", "\ntrap '' TERM\n", 1))
    fakes.plan("file", 0)
    submit()
    pbs.delete("0")
    script = Path("runs/digits.job/job-001.sh")
    script.write_text(script.read_text().replace("limit_s=3600", "limit_s=1"))
    command("qsub", "-l", "walltime=00:00:01", str(script))
    pbs.settings["kill_delay_s"] = 10  # the default of PBS
    pbs.settings["limit_waits_for"] = str(fakes.folder / "training")
    pbs.drain()
    assert statuses(pbs)[1:] == [-29, 0]


def test_each_task_of_an_array_continues_by_itself(pbs, fakes, submit):
    fakes.plan(0, 75, 0, 0)
    submit("--seeds", "3,5,9")
    pbs.drain()
    seeds = [fakes.arguments(start)[2] for start in range(1, 5)]
    assert seeds == ["--set=seed=3", "--set=seed=5", "--set=seed=9", "--set=seed=5"]
    tasks = {job["id"]: job["Exit_status"] for job in pbs.jobs() if "[]" not in job["id"]}
    assert tasks == {"0[0].pbslab": 0, "0[1].pbslab": 75, "0[2].pbslab": 0, "1[1].pbslab": 0}
    assert Path("runs/digits-seed-5").is_dir()


def test_an_array_that_has_begun_is_running_and_its_finished_subjob_is_not_queued(pbs):
    script = 'if [ "$PBS_ARRAY_INDEX" = 1 ]; then touch ~/second; exec sleep 30; fi\n'
    command("qsub", "-N", "seeds", "-J", "0-1", text=script)
    server = threading.Thread(target=pbs.drain)
    server.start()
    try:
        while server.is_alive() and not Path(pbs.settings["home"], "second").exists():
            time.sleep(0.02)
        scheduler = SCHEDULERS["pbs"]
        assert scheduler.get_job_state("seeds", "") == "running"
        assert scheduler.list_user_jobs() == [QueuedJob("0[1].pbslab", "seeds", "running")]
        assert scheduler.describe_job("0[0].pbslab") == ""
    finally:
        pbs.delete("0[1]")
        server.join()


@pytest.mark.parametrize(
    ("variable", "in_file", "expected"),
    [("", "", "ssh"), ("", "oarsh -q", "oarsh -q"), ("rsh", "oarsh", "rsh")],
)
def test_the_remote_shell_of_mpirun_runs_with_sigterm_blocked(
    variable, in_file, expected, pbs, fakes, submit
):
    settings = Path(pbs.settings["home"], ".openmpi/mca-params.conf")
    settings.parent.mkdir()
    settings.write_text(f"# plm_rsh_agent = old\n{in_file and f'plm_rsh_agent = {in_file}'}\n")
    fakes.plan(0)
    submit(*([f"--env=OMPI_MCA_plm_rsh_agent={variable}"] if variable else ()))
    pbs.drain()
    for name in ("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"):
        assert fakes.environment()[name] == f"env --block-signal=TERM {expected}"


def test_a_job_that_cannot_run_yet_stays_queued_with_a_warning(pbs, submit):
    """PBS says "never" also while nodes are down."""
    code, err = submit("--nodes", "3")
    assert code == 0
    assert "Can Never Run" in err
    assert "qdel 0.pbslab" in err
    assert [job["state"] for job in pbs.jobs()] == ["Q"]


def test_qsub_errors_are_passed_on(pbs, submit):
    code, err = submit("--directive=-l nonsense=1")
    assert code == 69
    assert "qsub ended with 187: qsub: Unknown resource: nonsense" in err
    assert pbs.jobs() == []


def test_an_unreadable_qstat_comment_is_ignored(fakes, monkeypatch):
    monkeypatch.setenv("PATH", f"{fakes.bin}:{system_path()}")
    monkeypatch.setenv("FAKE", str(fakes.folder))
    monkeypatch.setattr("hpctrain.runs.schedulers.pbs._COMMENT_DELAY_S", 0.0)
    fakes.add("qstat")
    for text in ('{"Jobs": {"1.s": {"job_state": "Q"}}}', "", "{}", "qstat: no"):
        (fakes.folder / "qstat-says").write_text(text)
        assert SCHEDULERS["pbs"].diagnose_stuck_job("1.s", "") is None


@pytest.mark.parametrize("value", [".5", "inf", "+1", "00", '"\x1b[1m"'])
def test_a_variable_that_qstat_prints_as_invalid_json_hides_no_job(value, fakes, monkeypatch):
    monkeypatch.setenv("PATH", f"{fakes.bin}:{system_path()}")
    monkeypatch.setenv("FAKE", str(fakes.folder))
    monkeypatch.setattr("hpctrain.runs.schedulers.pbs._COMMENT_DELAY_S", 0.0)
    fakes.add("qstat")
    (fakes.folder / "qstat-says").write_text(
        f'{{"Jobs":{{"1.s":{{"Variable_List":{{\n    "MINE":{value},\n    "LAST":{value}\n}},\n'
        '"comment":"Can Never Run","Resource_List":{"walltime":"00:01:00"}}}}'
    )
    assert SCHEDULERS["pbs"].get_time_left_s("1.s") == 60
    assert "Can Never Run" in SCHEDULERS["pbs"].diagnose_stuck_job("1.s", "")


# What the server itself does, as it was measured on a real one.


def test_fake_pbs_kills_the_job_on_sigusr1(pbs):
    script = "trap 'echo asked' USR1\nqsig -s SIGUSR1 $PBS_JOBID\nsleep 20 & wait; sleep 20\n"
    assert command("qsub", "-j", "oe", text=script) == (0, "0.pbslab\n")
    pbs.drain()
    assert statuses(pbs) == [266]


def test_fake_pbs_gives_a_job_a_clean_environment_and_a_node_file(pbs):
    script = (
        "#PBS -l select=2:ncpus=2:mpiprocs=2\n#PBS -l place=scatter\n#PBS -j oe\n#PBS -o out\n"
        "pwd; cat $PBS_NODEFILE; echo $PBS_O_WORKDIR $NCPUS ${SEEN-none}\n"
    )
    os.environ["SEEN"] = "not passed on"
    try:
        command("qsub", text=script)
    finally:
        del os.environ["SEEN"]
    pbs.drain()
    home, cwd = pbs.settings["home"], os.getcwd()
    assert Path("out").read_text() == f"{home}\nn1\nn1\nn2\nn2\n{cwd} 2 none\n"


def test_fake_pbs_runs_afternotok_jobs_after_exit_75_but_not_after_0(pbs):
    command("qsub", text="exit 75\n")
    command("qsub", text="exit 0\n")
    assert command("qsub", "-W", "depend=afternotok:0.pbslab", text="exit 3\n")[0] == 0
    assert command("qsub", "-W", "depend=afternotok:1.pbslab", text="exit 4\n")[0] == 0
    pbs.drain()
    assert statuses(pbs) == [75, 0, 3, None]
    assert pbs.job("3")["state"] == "F"


def test_fake_pbs_enforces_walltime_and_refuses_qrerun(pbs):
    command("qsub", "-l", "walltime=00:00:01", text="sleep 20\n")
    command("qsub", text="qrerun $PBS_JOBID; exit $?\n")
    pbs.drain()
    assert statuses(pbs) == [-29, 159]
    assert command("qstat", "-f", "-F", "json", "0")[0] == 35
    assert '"Exit_status": -29' in command("qstat", "-x", "-f", "-F", "json", "0")[1]


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("-l select=2:ncpus=x", 166),
        ("-l select=2:ncpus", 166),
        ("-l select=0:ncpus=1", 166),
        ("-l select=1:gpus=1", 187),
        ("-l nodes=2", 187),
        ("-l walltime=4h", 166),
        ("-l place=everywhere", 166),
        ("-N 'two words'", 2),
        ("-N 7up", 2),
        ("-k oo", 2),
        ("-j yes", 2),
        ("-r maybe", 2),
        ("-q none", 170),
        ("-J 3-3", 2),
        ("-J 1,2", 2),
        ("-r n\n#PBS -J 0-2", 2),
        ("-W depend=whenever:1", 2),
        ("-W depend=afternotok:1[3].pbslab", 2),
        ("-W depend=afternotok:77.pbslab", 153),
        ("-B", 2),
        ("nothing", 2),
        ("-j oe # a remark", 2),
    ],
)
def test_fake_pbs_refuses_invalid_directives(line, code, pbs):
    exit_code, output = command("qsub", text=f"#!/bin/bash\n#PBS {line}\ntrue\n")
    assert (exit_code, output.startswith("qsub:")) == (code, True)
    assert pbs.jobs() == []


def test_fake_pbs_can_run_the_script_on_another_node(tmp_path):
    agent = tmp_path / "agent"
    agent.write_text(f'#!/bin/sh\necho "$1" >{tmp_path}/node; shift; exec bash -c "$*"\n')
    agent.chmod(0o755)
    nodes = {"n1": 1, "n2": 1}
    server = Pbs.create(tmp_path / "pbs", nodes=nodes, path=system_path(), agent=str(agent))
    done = subprocess.run(
        [server.root / "bin" / "qsub", "-j", "oe", "-o", "out"],
        input='pwd; echo "$PBS_JOBID" "$#"; exit 75\n', cwd=tmp_path, text=True, check=True,
    )  # fmt: skip
    server.drain()
    assert (tmp_path / "node").read_text() == "n1\n"
    assert (tmp_path / "out").read_text() == f"{server.settings['home']}\n0.pbslab 0\n"
    assert (done.returncode, statuses(server)) == (0, [75])


def test_timeouts_do_not_end_the_chain(pbs, fakes, submit):
    fakes.plan("fresh:71", 71, 0)
    assert submit()[0] == 0
    pbs.drain()
    assert (statuses(pbs), fakes.n_launches) == ([71, 0], 3), "the second retry is a new job"


def test_ranks_inherit_the_model_cache_paths_of_the_submitting_shell(
    pbs, fakes, submit, monkeypatch
):
    monkeypatch.setenv("HF_HOME", "/scratch/my models")
    monkeypatch.setenv("TORCH_HOME", "/scratch/torch")
    fakes.plan(0)
    assert submit("--env", "TORCH_HOME=/project/torch")[0] == 0
    pbs.drain()
    assert fakes.environment(1)["HF_HOME"] == "/scratch/my models"
    assert fakes.environment(1)["TORCH_HOME"] == "/project/torch"
    assert "HF_HOME" in fakes.recorded_argv("launcher"), "mpirun forwards it to the other nodes"
