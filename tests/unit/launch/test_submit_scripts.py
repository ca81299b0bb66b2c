"""Job scripts: the rendered examples, and SLURM's scripts run by bash against stand-ins."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from hpctrain.errors import UsageError
from hpctrain.launch.job_script.restart_logic import cut_user_part
from hpctrain.launch.job_spec import (
    HpctrainExecutable,
    parse_gpu_type_and_count,
    parse_memory_size,
)
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from tests.support.golden_jobs import COMMANDS, FOLDER, rendered
from tests.support.job_fakes import COMMAND, LAUNCHER, FakePrograms
from tests.support.scripted_job import APPTAINER, CHAIN, JOB, SLURM, SRUN, until

pytestmark = pytest.mark.slow


@pytest.fixture
def fakes(tmp_path: Path) -> FakePrograms:
    (tmp_path / "runs" / "run.job").mkdir(parents=True)
    stubs = FakePrograms(tmp_path / "fakes")
    stubs.add("scontrol")
    stubs.add("sbatch")
    return stubs


@pytest.mark.parametrize("name", COMMANDS)
def test_the_example_scripts_match_the_output_of_submit(name):
    hint = "if the change is meant: python tests/support/golden_jobs.py"
    assert (FOLDER / name).read_text() == cut_user_part(rendered(COMMANDS[name])), hint


def test_every_stored_job_script_is_a_known_example():
    assert {path.name for path in FOLDER.iterdir()} == {*COMMANDS}


def test_a_complete_run_ends_the_chain(fakes, tmp_path):
    fakes.plan(0)
    code, output = fakes.run(render_job_script(JOB, SLURM), tmp_path)
    assert code == 0, output
    assert fakes.recorded_argv("scontrol") == fakes.recorded_argv("sbatch") == []
    assert fakes.arguments() == [
        "train", "my.toml", "--out=runs/run", "--resume=auto", f"--walltime={limit(fakes)}",
    ]  # fmt: skip
    assert fakes.recorded_argv("launcher")[:6] == [
        "--mpi=pmix", "--ntasks=4", "--ntasks-per-node=2", "--cpus-per-task=3",
        "--kill-on-bad-exit=0", "--wait=30",
    ]  # fmt: skip
    actual = fakes.environment()
    assert actual["OMP_NUM_THREADS"] == "3"
    assert actual["HPCTRAIN_JOB_CACHES"] == str(fakes.folder)
    assert actual["SLURM_CPUS_PER_TASK"] == "3"
    assert actual["SLURM_EXPORT_ENV"] == "ALL", "srun inherits --export=NONE of sbatch by it"
    assert "SRUN_CPUS_PER_TASK" not in actual


def limit(fakes: FakePrograms) -> str:
    """The deadline given to hpctrain: the time limit, less the seconds since the script began."""
    value = fakes.arguments()[-1].removeprefix("--walltime=")
    assert 3590 <= int(value) <= 3600
    return value


def test_an_inherited_seconds_variable_does_not_shorten_the_walltime(fakes, tmp_path):
    fakes.plan(0)
    fakes.run(render_job_script(JOB, SLURM), tmp_path, SECONDS=3000)
    assert limit(fakes)


def test_extended_job_restarts_after_its_original_time_limit(fakes, tmp_path):
    """No walltime is passed, since SLURM still signals before the new limit."""
    fakes.plan("kill", 0)
    script = render_job_script(replace(JOB, spare=1), SLURM)
    fakes.run(script.replace("SECONDS=0 ", "SECONDS=3700 "), tmp_path)
    assert fakes.arguments(2)[-1] == "--resume=auto"


def test_no_walltime_is_passed_if_slurm_sets_the_end_time(fakes, tmp_path):
    fakes.plan(0)
    fakes.run(render_job_script(JOB, SLURM), tmp_path, SLURM_JOB_END_TIME="1999999999")
    assert fakes.arguments()[-1] == "--resume=auto"


def test_exit_code_75_requeues_the_job(fakes, tmp_path):
    fakes.plan(75)
    code, output = fakes.run(render_job_script(JOB, SLURM), tmp_path)
    assert code == 75
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"]
    assert "attempt 1 ended with 75" in output


def test_attempts_are_counted_over_requeues_and_chained_jobs(fakes, tmp_path):
    fakes.plan(75, 75)
    code, output = fakes.run(
        render_job_script(JOB, SLURM), tmp_path, SLURM_RESTART_COUNT=2, HPCTRAIN_ATTEMPT=2
    )
    assert (code, fakes.recorded_argv("scontrol")) == (75, ["requeue", "7"])
    assert "attempt 4" in output
    assert "HPCTRAIN_ATTEMPT" not in fakes.environment(), "nor in what the job submits itself"
    code, output = fakes.run(
        render_job_script(JOB, SLURM), tmp_path, SLURM_RESTART_COUNT=2, HPCTRAIN_ATTEMPT=3
    )
    assert (code, fakes.recorded_argv("scontrol")) == (75, ["requeue", "7"]), "not a second time"
    assert "all 5 attempts used" in output


def test_exit_code_75_submits_the_next_job_of_a_chain(fakes, tmp_path):
    fakes.plan(75)
    code, _ = fakes.run(render_job_script(CHAIN, SLURM), tmp_path, SLURM_RESTART_COUNT=1)
    assert code == 75
    following = "--export=ALL,HPCTRAIN_ATTEMPT=3,HPCTRAIN_SUCCEEDS=7"
    size = ["--nodes=2", "--cpus-per-task=3"]
    assert fakes.recorded_argv("sbatch") == [*size, following, JOB.script]
    assert (fakes.folder / "sbatch-saw").read_text() == "unset unset\n"
    assert fakes.recorded_argv("scontrol") == []


@pytest.mark.parametrize("code", [2, 65, 69, 70, 73, 78, 126, 127])
def test_a_permanent_exit_code_is_not_requeued(code, fakes, tmp_path):
    fakes.plan(code)
    assert fakes.run(render_job_script(JOB, SLURM), tmp_path)[0] == code
    assert fakes.recorded_argv("scontrol") == []


def test_a_killed_rank_is_tried_again_twice_in_a_row(fakes, tmp_path):
    script = render_job_script(JOB, SLURM)
    fakes.plan("kill", "kill", "kill")
    assert (fakes.run(script, tmp_path)[0], fakes.n_launches) == (137, 2)
    assert (fakes.run(script, tmp_path, SLURM_RESTART_COUNT=1)[0], fakes.n_launches) == (137, 3)
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"], "only the second retry moves"
    fakes.plan("kill", "saves:75", "kill", "kill", 0)
    assert fakes.run(script, tmp_path)[0] == 75
    assert fakes.run(script, tmp_path, SLURM_RESTART_COUNT=1)[0] == 137
    code, output = fakes.run(script, tmp_path, SLURM_RESTART_COUNT=2)
    assert code == 0, "a clean stop begins the count anew"
    assert "attempt 5 ended with 0" in output


def test_with_spare_nodes_a_killed_run_starts_again_in_its_allocation(fakes, tmp_path):
    script = render_job_script(replace(JOB, nodes=2, spare=1), SLURM)
    assert "#SBATCH --nodes=3\n#SBATCH --no-kill\n" in script
    fakes.plan("kill", 75)
    code, output = fakes.run(
        script, tmp_path, SLURM_JOB_NODELIST="n1,n2,n10", SLURM_RESTART_COUNT=1
    )
    assert (code, fakes.n_launches) == (75, 2), output
    assert "attempt 2 ended with 137" in output
    assert "nodes: n1 n2 n10; responding: n1 n2 n10" in output
    assert "attempt 3 ended with 75" in output
    assert fakes.recorded_argv("scontrol")[-2:] == ["requeue", "7"]
    argv = fakes.recorded_argv("launcher")
    assert "--ntasks=4" in argv
    assert argv[argv.index("--overlap") :][:3] == ["--overlap", "--nodes=2", "--nodelist=n1,n2"]
    environment = fakes.environment(2)
    assert "HPCTRAIN_ATTEMPT" not in environment
    assert environment["HPCTRAIN_SUCCEEDS"] == "7", "rank 0 may be on another node now"


@pytest.mark.parametrize("has_other_nodes", [True, False])
def test_a_requeued_job_avoids_the_failed_node_if_it_can(has_other_nodes, fakes, tmp_path):
    fakes.add("squeue", '#!/bin/bash\n[[ $* != *%x ]] || echo "old[1-2]"')
    (fakes.folder / "sbatch-code").write_text("0" if has_other_nodes else "1")
    script = render_job_script(JOB, SLURM)
    fakes.plan("lost:n1", "lost:n1", 75)
    _, output = fakes.run(script, tmp_path, SLURM_JOB_NODELIST="n1,n10")
    update = ["update", "JobId=7", "ExcNodeList=old[1-2],n1"] if has_other_nodes else []
    assert fakes.recorded_argv("scontrol") == ["requeue", "7", *update], output
    assert ("cannot do without n1" in output) == (not has_other_nodes)
    fakes.run(script, tmp_path, SLURM_RESTART_COUNT=1)
    assert fakes.recorded_argv("scontrol")[2 + len(update) :] == ["requeue", "7"]


@pytest.mark.cold  # one real start of `hpctrain job-script` under this scheduler
def test_a_chain_passes_on_the_excluded_nodes(fakes, tmp_path):
    fakes.add("squeue", "#!/bin/bash\n[[ $* != *%x ]] || echo old")
    fakes.plan("lost:n2", "lost:n2", 75)
    for excluded in ("old,n2", "old"):
        fakes.run(render_job_script(CHAIN, SLURM), tmp_path, SLURM_JOB_NODELIST="n1,n2")
        assert fakes.recorded_argv("sbatch")[-2:] == [f"--exclude={excluded}", JOB.script]


def test_a_spare_node_replaces_a_hung_node_that_still_responds(fakes, tmp_path):
    fakes.plan("lost:n2", 0)
    script = render_job_script(replace(JOB, nodes=2, spare=1), SLURM)
    assert fakes.run(script, tmp_path, SLURM_JOB_NODELIST="n1,n2,n3")[0] == 0
    assert "--nodelist=n1,n3" in fakes.recorded_argv("launcher")


OF_AN_ARRAY = """#!/bin/bash
case "$*" in *"-j 5_2"*) tasks=2 ;; *"-j 5"*) tasks="0 1 2" ;; esac
for task in $tasks; do
    case "$* $task" in *"-s "*) echo "5_$task.0" ;; *2) echo TimeLimit ;; *) echo None ;; esac
done
"""


def test_the_task_whose_id_equals_the_array_id_acts_only_on_itself(fakes, tmp_path):
    fakes.add("squeue", OF_AN_ARRAY)
    fakes.plan("kill", "wait")
    ids = {"SLURM_JOB_ID": 5, "SLURM_ARRAY_JOB_ID": 5, "SLURM_ARRAY_TASK_ID": 2}
    script = render_job_script(replace(JOB, seeds=(1, 2, 3), spare=1), SLURM)
    process = fakes.start(script, tmp_path, SLURM_JOB_NODELIST="n1,n2", **ids)
    wait_until(fakes.folder / "training")
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=30)
    assert fakes.recorded_argv("scancel") == ["--signal=KILL", "5_2.0"], output
    assert fakes.recorded_argv("scontrol")[-2:] == ["requeue", "5_2"], output


def test_another_node_requeues_the_job_if_the_batch_node_is_lost(fakes, tmp_path):
    fakes.add(
        "srun",
        LAUNCHER.replace("    hpctrain)", '    bash) exec timeout 20 "$@" ;;\n    hpctrain)'),
    )
    fakes.add("sleep", "#!/bin/bash\nexec /bin/sleep 0.02\n")
    fakes.add("scontrol", COMMAND.replace("cat ", "kill $PPID\ncat ", 1))
    (fakes.folder / "squeue-says").write_text("n1,n2\n")
    fakes.plan(0)
    assert (
        fakes.run(
            render_job_script(replace(JOB, spare=1), SLURM), tmp_path, SLURM_JOB_NODELIST="n1,n2"
        )[0]
        == 0
    )
    (fakes.folder / "squeue-says").write_text("n2\n")
    until(lambda: "requeue" in fakes.recorded_argv("scontrol"), "a requeue")
    assert fakes.recorded_argv("scontrol")[-3:] == ["requeue", "Incomplete", "7"]
    steps = (fakes.folder / "launches").read_text()
    assert "--nodelist=n2 bash -c" in steps
    # Before SLURM 22.05 the step would keep memory and GPUs of its node from the ranks.
    (guard,) = (line for line in steps.splitlines() if "bash -c" in line)
    assert {"--mem=0", "--gres=none"} <= set(guard.split())


def test_min_nodes_allows_a_restart_on_fewer_nodes(fakes, tmp_path):
    dead = '#!/bin/bash\ncase "$*" in *"--nodelist=n2 bash "*) exit 1 ;; esac\n'
    fakes.add("srun", LAUNCHER.replace("#!/bin/bash\n", dead))
    script = render_job_script(replace(JOB, nodes=3, min_nodes=2), SLURM)
    assert "#SBATCH --nodes=3\n#SBATCH --no-kill\n" in script
    fakes.plan("kill", 75)
    code, output = fakes.run(script, tmp_path, SLURM_JOB_NODELIST="n1,n2,n3")
    assert (code, fakes.n_launches) == (75, 2), output
    assert "nodes: n1 n2 n3; responding: n1 n3" in output
    argv = fakes.recorded_argv("launcher")
    assert "--ntasks=4" in argv
    assert argv[argv.index("--overlap") :][:3] == ["--overlap", "--nodes=2", "--nodelist=n1,n3"]
    with pytest.raises(UsageError, match="must be at most --nodes 3"):
        replace(JOB, nodes=3, min_nodes=4)


def test_a_run_that_needs_all_nodes_returns_to_the_queue_despite_min_nodes(fakes, tmp_path):
    dead = '#!/bin/bash\ncase "$*" in *"--nodelist=n2 bash "*) exit 1 ;; esac\n'
    fakes.add("srun", LAUNCHER.replace("#!/bin/bash\n", dead))
    script = render_job_script(replace(JOB, nodes=3, min_nodes=2), SLURM)
    fakes.plan("all-nodes")
    _, output = fakes.run(script, tmp_path, SLURM_JOB_NODELIST="n1,n2,n3")
    assert fakes.environment()["HPCTRAIN_MIN_NODES"] == "2"
    assert fakes.n_launches == 1
    assert "only 2 of 3 nodes are healthy" in output
    assert "requeue" in fakes.recorded_argv("scontrol")


def test_options_that_the_scheduler_or_launcher_cannot_support_are_refused():
    for site, change in (
        (Site(scheduler="slurm", launcher="mpirun"), {"spare": 1}),
        (SLURM, {"spare": 1, "after_stop": "exit"}),
        (Site(scheduler="pbs"), {"spare": 1, "after_stop": "exit"}),
        (Site(scheduler="pbs"), {"qos": "high"}),
        (Site(scheduler="pbs"), {"constraint": "a100"}),
        (Site(scheduler="pbs"), {"memory": "0"}),
    ):
        with pytest.raises(UsageError, match="--"):
            render_job_script(replace(CHAIN, **change), site)


def test_memory_is_written_as_each_scheduler_reads_it():
    for value, slurm, pbs in (
        ("64G", "64G", "64gb"),
        ("500M", "500M", "500mb"),
        ("64gb", "64G", "64gb"),
        (" 1 TiB", "1T", "1tb"),
    ):
        job = replace(CHAIN, memory=parse_memory_size(value), exclusive=True)
        assert f"#SBATCH --mem={slurm}\n#SBATCH --exclusive\n" in render_job_script(job, SLURM)
        script = render_job_script(job, Site(scheduler="pbs"))
        assert f":mem={pbs}\n#PBS -l place=scatter:excl\n" in script


def test_gpu_type_can_be_requested():
    kind, count = parse_gpu_type_and_count("a100:4")
    job = replace(CHAIN, gpu_kind=kind, gpus_per_node=count)
    assert "#SBATCH --gpus-per-node=a100:4\n" in render_job_script(job, SLURM)
    older = SLURM.model_copy(update={"gpu_request": "gres"})
    assert "#SBATCH --gres=gpu:a100:4\n" in render_job_script(job, older)
    with pytest.raises(UsageError, match="--gpus-per-node a100:4: PBS has no such request"):
        render_job_script(job, Site(scheduler="pbs"))
    for wrong in ("-1", "a100", "4:a100", "a100:", ""):
        with pytest.raises(UsageError, match="such as 4, .* such as a100:4"):
            parse_gpu_type_and_count(wrong)


def test_at_once_throttles_a_job_array():
    """Polaris never starts an array with more than 10 tasks waiting in `prod`."""
    job = replace(CHAIN, seeds=tuple(range(20)), at_once=10)
    assert "#SBATCH --array=0-19%10\n" in render_job_script(job, SLURM)
    assert "#PBS -J 0-19%10\n" in render_job_script(job, Site(scheduler="pbs"))
    assert "#PBS -J 0-19\n" in render_job_script(replace(job, at_once=20), Site(scheduler="pbs"))


def test_max_failures_0_and_a_launch_that_never_trained_end_the_job(fakes, tmp_path):
    fakes.plan("kill", "fresh:1")
    assert fakes.run(render_job_script(replace(JOB, max_failures=0), SLURM), tmp_path)[0] == 137
    shutil.rmtree(tmp_path / "runs" / "run")
    assert fakes.run(render_job_script(JOB, SLURM), tmp_path)[0] == 1
    assert fakes.recorded_argv("scontrol") == []


def test_manual_stop_is_not_requeued(fakes, tmp_path):
    fakes.plan("stop:75", 75)
    code, output = fakes.run(render_job_script(JOB, SLURM), tmp_path)
    assert (code, fakes.recorded_argv("scontrol")) == (75, [])
    assert "ended by hpctrain stop" in output
    fakes.run(render_job_script(JOB, SLURM), tmp_path)
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"], (
        "the next start removes the old request"
    )


def test_after_stop_exit_neither_requeues_nor_resubmits(fakes, tmp_path):
    fakes.plan(75)
    script = render_job_script(replace(JOB, after_stop="exit"), SLURM)
    assert fakes.run(script, tmp_path)[0] == 75
    assert fakes.recorded_argv("scontrol") == fakes.recorded_argv("sbatch") == []
    assert "#SBATCH --no-requeue" in script


@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_usr1_to_the_batch_shell_reaches_the_ranks(launcher, fakes, tmp_path):
    site = Site(scheduler="slurm", launcher=launcher)
    script = render_job_script(JOB, site)
    directive = "--signal=USR1@300" if launcher == "srun" else "--signal=B:USR1@300"
    assert f"#SBATCH {directive}\n" in script
    fakes.plan("wait")
    process = fakes.start(script, tmp_path)
    wait_until(fakes.folder / "training")
    while process.poll() is None:  # also while it saves, and while it ends
        process.send_signal(signal.SIGUSR1)
        time.sleep(0.03)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 75, output
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"]


@pytest.mark.parametrize(
    ("launcher", "mpi", "container"),
    [("srun", "openmpi", "x.sif"), ("mpirun", "openmpi", "x.sif"), ("mpirun", "mpich", "")],
)
def test_stop_file_replaces_usr1_where_the_signal_would_kill_the_run(
    launcher, mpi, container, fakes, tmp_path
):
    """The signal kills Apptainer's wrapper processes and Intel MPI's mpirun."""
    site = Site(scheduler="slurm", launcher=launcher, mpi=mpi)
    script = render_job_script(replace(JOB, container=container), site)
    assert "#SBATCH --signal=B:USR1@300\n" in script
    fakes.plan("file")
    process = fakes.start(script, tmp_path)
    wait_until(fakes.folder / "training")
    process.send_signal(signal.SIGUSR1)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 75, output
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"]


def test_manual_stop_of_a_container_job_is_not_requeued(fakes, tmp_path):
    fakes.plan("stop:75")
    code, output = fakes.run(render_job_script(replace(JOB, container="x.sif"), SLURM), tmp_path)
    assert (code, fakes.recorded_argv("scontrol")) == (75, [])
    assert "ended by hpctrain stop" in output


def test_scancel_saves_and_does_not_requeue(fakes, tmp_path):
    fakes.plan("wait")
    process = fakes.start(render_job_script(JOB, SLURM), tmp_path)
    wait_until(fakes.folder / "training")
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=30)
    assert (process.returncode, fakes.recorded_argv("scontrol")) == (75, [])
    assert "received SIGTERM" in output


@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
def test_job_is_requeued_after_sigterm_at_the_time_limit(scheduler, fakes, tmp_path):
    """SIGTERM can mean either the time limit or a cancellation."""
    fakes.plan("wait")
    (fakes.folder / "squeue-says").write_text("TimeLimit\n")
    fakes.add("qsub")
    (fakes.folder / "nodes").write_text("node1\n")
    job = replace(JOB, after_stop={"slurm": "requeue", "pbs": "chain"}[scheduler])
    site = SLURM if scheduler == "slurm" else Site(scheduler="pbs", launcher="mpirun")
    pbs = {"PBS_O_WORKDIR": tmp_path, "PBS_NODEFILE": fakes.folder / "nodes", "PBS_JOBID": "7"}
    script = render_job_script(job, site).replace(f"limit_s={JOB.limit_s} ", "limit_s=1 ")
    process = fakes.start(script, tmp_path, **pbs)
    wait_until(fakes.folder / "training")
    process.send_signal(signal.SIGTERM)
    if scheduler == "pbs":  # which tells every process of the job
        os.kill(int((fakes.folder / "pid").read_text()), signal.SIGUSR1)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 75, output
    requeue_argv = fakes.recorded_argv("scontrol") or fakes.recorded_argv("qsub")
    assert requeue_argv[:2] in (["requeue", "7"], ["-W", "depend=afternotok:7"]), output


def wait_until(path: Path) -> None:
    until(path.exists, path.name)


def test_cpu_binding_of_a_parent_job_is_not_inherited(fakes, tmp_path):
    fakes.plan(0)
    old = {"SLURM_CPU_BIND": "quiet,mask_cpu:0x1", "SLURM_CPU_BIND_LIST": "0x1"}
    fakes.run(render_job_script(JOB, SLURM), tmp_path, **old)
    assert not set(old) & set(fakes.environment())


def test_each_task_of_an_array_has_its_seed_folder_and_id(fakes, tmp_path):
    job = replace(JOB, seeds=(3, 11, 12))
    fakes.plan(75)
    code, _ = fakes.run(
        render_job_script(job, SLURM), tmp_path, SLURM_ARRAY_JOB_ID=5, SLURM_ARRAY_TASK_ID=1
    )
    assert code == 75
    assert fakes.recorded_argv("scontrol") == ["requeue", "5_1"]
    assert fakes.arguments()[2:4] == ["--set=seed=11", "--out=runs/run-seed-11"]
    chained = replace(job, after_stop="chain")
    fakes.plan(75)
    fakes.run(
        render_job_script(chained, SLURM), tmp_path, SLURM_ARRAY_JOB_ID=5, SLURM_ARRAY_TASK_ID=2
    )
    assert fakes.recorded_argv("sbatch")[3:] == ["--array=2", JOB.script]
    assert "#SBATCH --array=0-2\n" in render_job_script(job, SLURM)


def test_one_seed_needs_no_array(fakes, tmp_path):
    fakes.plan(0)
    script = render_job_script(replace(JOB, seeds=(3,)), SLURM)
    assert "#SBATCH --array" not in script
    fakes.run(script, tmp_path)
    assert fakes.arguments()[2:4] == ["--set=seed=3", "--out=runs/run-seed-3"]


def test_setup_may_use_unset_variables_and_a_missing_program_is_reported(fakes, tmp_path):
    fakes.plan(0)
    site = SLURM.model_copy(update={"setup": ['export SEEN="set-up$NOT_SET_ANYWHERE"']})
    assert fakes.run(render_job_script(JOB, site), tmp_path)[0] == 0
    assert fakes.environment()["SEEN"] == "set-up"
    job = replace(JOB, executable=HpctrainExecutable(("no-such-program",)))
    code, output = fakes.run(render_job_script(job, site), tmp_path)
    assert (code, output) == (69, "job 7: no no-such-program on PATH after the setup\n")


def test_mpirun_places_ranks_and_forwards_the_environment(fakes, tmp_path):
    fakes.plan(0)
    setup = ['export UCX_TLS="rc,$((1 + 1))"']
    site = Site(scheduler="slurm", setup=setup, environment={"FABRIC": "a b"}, agent="ssh")
    script = render_job_script(JOB, site)
    fakes.run(script, tmp_path, HPCTRAIN_DATA="/data")
    argv = fakes.recorded_argv("launcher")
    assert argv[:6] == ["-n", "4", "--map-by", "ppr:2:node", "--bind-to", "none"]
    forwarded = {name for flag, name in zip(argv, argv[1:], strict=False) if flag == "-x"}
    ours = {"PATH", "FABRIC", "HPCTRAIN_DATA", "OMP_NUM_THREADS", "SLURM_JOB_ID"}
    assert ours | {"UCX_TLS"} <= forwarded
    assert "TMPDIR" not in forwarded
    assert "LD_LIBRARY_PATH" not in forwarded, "mpirun warns of variables that are not set"
    actual = fakes.environment()
    assert actual["FABRIC"] == "a b"
    assert actual["OMPI_MCA_plm_rsh_agent"] == actual["PRTE_MCA_plm_ssh_agent"]
    assert actual["PRTE_MCA_plm_ssh_agent"] == "env --block-signal=TERM ssh"


PRTED = """#!/bin/bash
printf '%s\\0' "$@" "$OMPI_MCA_orte_tmpdir_base" "$(stat -c %a "$OMPI_MCA_orte_tmpdir_base")"
exit 3
"""


def left(fakes: FakePrograms, work: Path) -> list[Path]:
    return [*fakes.folder.glob("mpi-own.*"), *work.glob("runs/run.job/daemon.*")]


def test_mpirun_and_its_daemons_get_private_session_directories(fakes, tmp_path):
    fakes.add("prted", PRTED)
    fakes.plan("wait")
    process = fakes.start(render_job_script(JOB, Site(scheduler="slurm")), tmp_path)
    wait_until(fakes.folder / "training")
    actual = fakes.environment()
    first = Path(actual["PRTE_MCA_prte_tmpdir_base"])
    assert actual["OMPI_MCA_orte_tmpdir_base"] == str(first)
    assert (first.parent, first.stat().st_mode & 0o777) == (fakes.folder, 0o700)
    assert len(f"{first}") - len(f"{fakes.folder}") < 20, "sockets may lie below it"

    # srun hands quotation marks on, ssh does not.
    flags = ["--prtemca", "prte_tmpdir_base", f'"{first}"', "--prtemca", "ess", "slurm"]
    argv = [*actual["PRTE_MCA_prte_launch_agent"].split(), *flags]
    daemon = subprocess.run(argv, env=actual, capture_output=True, text=True, check=False)
    *received, session_dir, mode = daemon.stdout.split("\0")[:-1]
    assert (daemon.returncode, received, mode) == (3, [*flags[:2], session_dir, *flags[3:]], "700")
    assert Path(session_dir).parent == fakes.folder, "the TMPDIR of that node"
    assert session_dir != str(first)
    assert not Path(session_dir).exists()

    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=30)
    assert (process.returncode, left(fakes, tmp_path)) == (75, []), output


def test_mpiruns_session_directories_are_removed_after_a_failure(fakes, tmp_path):
    fakes.plan("kill", 78)
    assert fakes.run(render_job_script(JOB, Site(scheduler="slurm")), tmp_path)[0] == 78
    assert left(fakes, tmp_path) == []


@pytest.mark.parametrize("by", ["variable", "flag", "file"])
def test_a_sites_own_mpirun_session_directory_is_kept(by, fakes, tmp_path):
    fakes.plan(0)
    (tmp_path / ".prte").mkdir()
    text = "prte_tmpdir_base = /local\n" if by == "file" else "# prte_tmpdir_base = /local\n"
    (tmp_path / ".prte/mca-params.conf").write_text(text)
    flags = ["--tmpdir", "/local"] if by == "flag" else []
    chosen = {"OMPI_MCA_orte_local_tmpdir_base": "/local"} if by == "variable" else {}
    script = render_job_script(JOB, Site(scheduler="slurm", launcher_flags=flags))
    assert fakes.run(script, tmp_path, HOME=tmp_path, **chosen)[0] == 0
    ours = {name: text for name, text in fakes.environment().items() if name.startswith("PRTE_MCA")}
    assert ours == {"PRTE_MCA_prte_launch_agent": "env --block-signal=TERM prted"}


def test_user_variables_override_the_defaults(fakes, tmp_path):
    fakes.plan(0)
    site = SLURM.model_copy(update={"environment": {"PYTHONUNBUFFERED": "x"}})
    chosen = {"OMP_NUM_THREADS": "1", "TRITON_CACHE_DIR": "/scratch/triton"}
    fakes.run(render_job_script(replace(JOB, environment=chosen), site), tmp_path)
    actual = fakes.environment()
    assert {name: actual[name] for name in chosen} == chosen
    assert actual["PYTHONUNBUFFERED"] == "x"


def test_a_site_may_place_the_ranks_itself(fakes, tmp_path):
    fakes.plan(0)
    site = Site(
        scheduler="slurm",
        launcher="mpirun",
        placement=["--map-by", "ppr:{ranks_per_node}:node:PE={cpus_per_rank}"],
        launcher_flags=["--tag output"],
    )
    fakes.run(render_job_script(JOB, site), tmp_path)
    assert fakes.recorded_argv("launcher")[2:5] == ["--map-by", "ppr:2:node:PE=3", "--tag output"]
    hydra = Site(scheduler="slurm", launcher="mpirun", mpi="mpich")
    fakes.plan(0)
    fakes.run(render_job_script(JOB, hydra), tmp_path)
    assert fakes.recorded_argv("launcher")[:4] == ["-n", "4", "-ppn", "2"]


@pytest.mark.parametrize("container", ["", "x.sif"])
@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
def test_ddp_option_is_passed_to_hpctrain_run(scheduler, container, fakes, tmp_path):
    fakes.plan(0)
    (fakes.folder / "nodes").write_text("node1\n")
    pbs = {"PBS_O_WORKDIR": tmp_path, "PBS_NODEFILE": fakes.folder / "nodes", "PBS_JOBID": "7"}
    site = SLURM if scheduler == "slurm" else Site(scheduler="pbs", launcher="mpirun")
    argv = ("train.py", "--lr", "0.1")
    job = replace(JOB, user_argv=argv, ddp=True, container=container, after_stop="chain")
    code, output = fakes.run(render_job_script(job, site), tmp_path, **pbs)
    assert code == 0, output
    actual = fakes.arguments()
    assert actual[:3] == ["run", "--ddp", "--out=runs/run"]
    assert actual[actual.index("--") + 1 :] == [*argv]


def test_the_launcher_starts_hpctrain_inside_the_container(fakes, tmp_path):
    fakes.plan(0)
    site = SLURM.model_copy(update={"binds": ["/data:/data:ro"], "container_flags": ["--no-home"]})
    job = replace(JOB, container="my image.sif", gpus_per_node=2, binds=("/scratch",))
    script = render_job_script(job, site)
    assert fakes.run(script, tmp_path)[0] == 0
    argv = fakes.recorded_argv("launcher")
    start = argv.index("apptainer")
    gpu = [word for word in argv if word in ("--nv", "--rocm")]
    assert argv[start : argv.index("hpctrain")] == [
        "apptainer", "exec", "--sharens", *gpu, "--bind", "/data:/data:ro", "--bind", "/scratch",
        "--no-home", "my image.sif",
    ]  # fmt: skip
    assert "\ngpus_used=2 " in script
    assert "\ngpus_used=" not in render_job_script(replace(job, gpus_per_node=0), site)
    assert "#SBATCH --gpus-per-node=2\n" in script
    older = SLURM.model_copy(update={"gpu_request": "gres", "sharens": False})
    assert "#SBATCH --gres=gpu:2\n" in render_job_script(job, older)
    fakes.plan(0)
    fakes.run(render_job_script(job, older), tmp_path)
    assert "--sharens" not in fakes.recorded_argv("launcher")
    # Before 1.3 Apptainer does not know the flag; set up with setuid and hidepid it refuses it.
    (fakes.folder / "apptainer-code").write_text("255")
    fakes.plan(0)
    assert fakes.run(script, tmp_path)[0] == 0
    assert "--sharens" not in fakes.recorded_argv("launcher")


@pytest.mark.parametrize(
    ("mode", "setting", "unpack_works", "unpacked"),
    [
        ("REQUEUE", None, True, True),
        ("OFF", None, True, False),
        ("REQUEUE", False, True, False),
        ("OFF", True, True, True),
        ("REQUEUE", None, False, False),
        ("", None, True, False),
    ],
)
def test_a_job_that_may_be_preempted_runs_from_an_unpacked_image(
    mode, setting, unpack_works, unpacked, fakes, tmp_path
):
    fakes.plan(0)
    fakes.add("apptainer", APPTAINER)
    fakes.add("srun", SRUN)
    fakes.add("sinfo", f"#!/bin/bash\necho {mode}")
    (tmp_path / "my image.sif").touch()
    if not unpack_works:
        (fakes.folder / "disk-full").touch()
    left_by_a_killed_job = fakes.folder / "hpctrain-image.old"
    left_by_a_killed_job.mkdir()
    os.utime(left_by_a_killed_job, (0, 0))
    site = SLURM.model_copy(update={"preemptible": setting})
    code, log = fakes.run(render_job_script(replace(JOB, container="my image.sif"), site), tmp_path)
    assert (code, fakes.n_launches) == (0, 1), log
    used = Path((fakes.folder / "image").read_text().strip())
    assert used.name == ("image" if unpacked else "my image.sif")
    assert ("no checkpoint on preemption" in log) == (not unpack_works or not mode)
    tried = unpacked or not unpack_works
    assert ("--sharens" in (fakes.folder / "apptainer-calls").read_text()) == (not tried)
    assert list(fakes.folder.glob("hpctrain-image.*")) == ([] if tried else [left_by_a_killed_job])


def test_the_time_to_unpack_an_image_counts_towards_the_walltime(fakes, tmp_path):
    fakes.plan(0)
    fakes.add("apptainer", APPTAINER.replace("then\n", "then\n    sleep 2\n"))
    fakes.add("srun", SRUN)
    (tmp_path / "x.sif").touch()
    job = replace(JOB, container="x.sif", user_argv=("train.py", "--walltime=100"))
    fakes.run(render_job_script(job, SLURM.model_copy(update={"preemptible": True})), tmp_path)
    ours, scripts = (int(word[11:]) for word in fakes.arguments() if word[:11] == "--walltime=")
    assert job.limit_s - 30 < ours <= job.limit_s - 2
    assert scripts == 100


@pytest.mark.parametrize("old_env", [False, True])
def test_mpirun_runs_with_sigterm_blocked(old_env, fakes, tmp_path):
    fakes.add("mpirun", f"#!{sys.executable}\nimport signal\nprint(signal.pthread_sigmask(0, []))")
    if old_env:
        fakes.add("env", '#!/bin/bash\n[[ $1 != --block* ]] && exec /usr/bin/env "$@"')
    _, log = fakes.run(render_job_script(JOB, Site(scheduler="slurm", agent="ssh")), tmp_path)
    assert "{<Signals.SIGTERM: 15>}" in log
    assert ("over ssh, no checkpoint on preemption" in log) == old_env


@pytest.mark.parametrize(("time", "requeued"), [("2026-01-02T03:04:05", True), ("N/A", False)])
def test_a_job_that_is_preempted_before_its_first_checkpoint_is_requeued(
    time, requeued, fakes, tmp_path
):
    fakes.plan("fresh:143")
    fakes.add("scontrol")
    fakes.add("squeue", f"#!/bin/bash\n[[ $* != *PreemptTime* ]] || echo {time}")
    fakes.run(render_job_script(replace(JOB, after_stop="requeue"), SLURM), tmp_path)
    assert fakes.recorded_argv("scontrol") == (["requeue", "7"] if requeued else [])


@pytest.mark.parametrize(
    ("limit_s", "lead"), [(60, 10), (120, 20), (600, 100), (1800, 300), (86400, 300)]
)
def test_the_default_signal_lead_scales_with_the_time_limit(limit_s, lead):
    assert replace(JOB, limit_s=limit_s).signal_before_limit_s == lead
    assert replace(JOB, limit_s=limit_s, signal_lead_s=7).signal_before_limit_s == 7


def test_time_limits_above_a_day_use_each_schedulers_format():
    job = replace(CHAIN, limit_s=90061)
    assert "#SBATCH --time=1-01:01:01\n" in render_job_script(job, SLURM)
    assert "#PBS -l walltime=25:01:01\n" in render_job_script(job, Site(scheduler="pbs"))
