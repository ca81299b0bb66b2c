"""Job scripts restart in their allocation. The scheduler and the launcher are fakes."""

from __future__ import annotations

import os
import subprocess
from dataclasses import replace

import pytest

from hpctrain.errors import BackendError, UsageError
from hpctrain.launch.restart.gpu_probe import probe_gpus
from hpctrain.launch.site_profile import Site
from hpctrain.launch.submit import render_job_script
from hpctrain.runs.account.run_account import read_account
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.status import get_process_start_ticks
from hpctrain.runs.status_text import format_status
from tests.support.ending_job import JOB, SLURM
from tests.support.fake_gpu import one_gpu
from tests.support.job_fakes import (
    HPCTRAIN,
    JOB_SCRIPT,
    LAUNCHER,
    REAL_HPCTRAIN,
    SLEEP,
    FakePrograms,
)

RUNS_PROBES = LAUNCHER.replace("    hpctrain)", '    bash) exec "$@" ;;\n    hpctrain)')
TRAINING = """
import torch, hpctrain
model = torch.nn.Linear(2, 1)
handle = hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
handle.track()
for step in handle.steps(6):
    if step == 3:
        {}
"""


@pytest.fixture
def fakes(tmp_path):
    (tmp_path / "runs/run.job").mkdir(parents=True)
    fakes = FakePrograms(tmp_path / "fakes")
    fakes.add("sbatch")
    return fakes


def run_program(fakes, folder, text):
    """Run a script with the real hpctrain on one rank; return the exit code, attempts and log."""
    fakes.add("hpctrain", REAL_HPCTRAIN)
    (folder / "train.py").write_text(text)
    script = render_job_script(replace(JOB, user_argv=("train.py",)), SLURM)
    process = fakes.start(script, folder, HOME=folder, SLURM_JOB_NODELIST="n1")
    log, _ = process.communicate()
    return process.returncode, log.count(" ended with ") - log.count("launcher ended"), log


def test_a_bug_costs_one_more_attempt_and_status_shows_its_traceback(fakes, tmp_path):
    code, attempts, log = run_program(fakes, tmp_path, TRAINING.format("{}['label']"))
    assert (code, attempts) == (70, 2), log
    status = format_status(tmp_path / "runs/run")
    assert "KeyError in train.py:8 recurred after step 3" in status
    assert 'train.py", line 8, in <module>' in status
    first, second = read_account(tmp_path / "runs/run").attempts
    assert "raised KeyError in train.py:8; restarting" in first.end
    assert first.ended_s == second.began_s
    assert first.seconds["repeated_steps"] > first.seconds["counted_steps"] == 0
    assert os.listdir(tmp_path / "runs/run.job") == []


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        ("import no_such_module", (70, 1)),
        ("def broken(:", (70, 1)),
        ("raise SystemExit(3)", (3, 1)),
        ("raise OSError(5, 'Input/output error')", (71, 3)),
        pytest.param(
            "raise RuntimeError('No CUDA GPUs are available')", (71, 3), marks=pytest.mark.release
        ),
        ("import subprocess, sys; subprocess.run([sys.executable, '-c', '1 / 0'])", (0, 1)),
        pytest.param(TRAINING.format("exit(71)"), (71, 1), id="exit in training"),
        pytest.param(TRAINING.format("pass") + "1 / 0", (70, 2), id="after the last step"),
    ],
)
def test_a_failure_outside_training_is_retried_only_if_it_may_be_transient(
    program, expected, fakes, tmp_path
):
    RunFolder(tmp_path / "runs/run").write_startup_files(None, {})  # it has started, without a step
    code, attempts, log = run_program(fakes, tmp_path, program)
    assert (code, attempts) == expected, log


def test_a_run_that_has_recovered_from_a_nan_says_so(fakes, tmp_path):
    fault = "model.bias.data *= torch.nan if os.environ['HPCTRAIN_REPORTS'][-1] == '1' else 1"
    code, attempts, log = run_program(fakes, tmp_path, "import os" + TRAINING.format(fault))
    assert (code, attempts) == (0, 2), log
    assert "attempt 1 met inf or NaN" in format_status(tmp_path / "runs/run")


def test_a_crash_leaves_its_stack_in_the_log(fakes, tmp_path):
    program = "import os\nif os.environ['HPCTRAIN_REPORTS'][-1] == '1':\n    os.abort()"
    code, attempts, log = run_program(fakes, tmp_path, program)
    assert (code, attempts) == (0, 2), log
    with pytest.raises(UsageError, match=r"see the log in .*run\.job"):
        format_status(tmp_path / "runs/run")
    assert "crashed (Fatal Python error: Aborted); restarting" in log
    assert 'train.py", line 3' in log


@pytest.mark.parametrize(("epochs", "is_open"), [("range(2)", True), ("track.epochs(2)", False)])
def test_a_plain_loop_tells_the_job_that_its_end_is_unknown(epochs, is_open, fakes, tmp_path):
    program = f"""
import os, torch, hpctrain
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.ones(3, 2))
track = hpctrain.track(model, optimizer, loader=loader)
for epoch in {epochs}:
    for batch in loader:
        model(batch).sum().backward()
        optimizer.step()
print("open:", os.path.exists(os.environ["HPCTRAIN_REPORTS"] + "/open-end"))
"""
    assert f"open: {is_open}" in run_program(fakes, tmp_path, program)[2]


def test_an_occupied_gpu_fails_the_probe_only_after_an_out_of_memory_error(monkeypatch):
    with one_gpu(monkeypatch):
        monkeypatch.setattr("torch.cuda.mem_get_info", lambda index: (79 << 30, 80 << 30))
        probe_gpus(1, needs_memory=True)
        monkeypatch.setattr("torch.cuda.mem_get_info", lambda index: (4 << 30, 80 << 30))
        probe_gpus(1)
        with pytest.raises(BackendError, match="other processes hold"):
            probe_gpus(1, needs_memory=True)


@pytest.mark.parametrize("max_probes", [1, 32])
def test_only_the_old_attempts_processes_are_killed(max_probes, fakes, tmp_path):
    leave_child = 'kill) setsid sleep 600 &>/dev/null & echo $! >"$FAKE/child";'
    fakes.add("hpctrain", HPCTRAIN.replace("kill)", leave_child))
    fakes.add("srun", RUNS_PROBES)
    fakes.plan("kill", 0)
    script = render_job_script(JOB, SLURM.model_copy(update={"setup": [f"{max_probes=}"]}))
    other_job = {"HPCTRAIN_REPORTS": f"{tmp_path}/runs/run.job/job-001.7.attempt-10"}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=other_job) as other:
        assert fakes.run(script, tmp_path)[0] == 0
        assert other.poll() is None
    assert get_process_start_ticks(int((fakes.folder / "child").read_text())) is None
    n_probes = (fakes.folder / "launches").read_text().count("--overlap")
    assert n_probes == (1 if max_probes == 1 else 2)


def test_a_node_that_answers_but_fails_the_gpu_probe_is_excluded(fakes, tmp_path):
    fakes.add("srun", RUNS_PROBES.replace("bash) exec", 'bash) FLAGS="${words[*]}" exec'))
    probe = '[ "$1" != probe ] || { [[ $2 = gpus=1 && $FLAGS != *nodelist=n2* ]]; exit; }'
    fakes.add("job-script", JOB_SCRIPT.replace("\n", f"\n{probe}\n", 1))
    fakes.plan("kill")
    _, log = fakes.run(render_job_script(replace(JOB, gpus_per_node=1), SLURM), tmp_path)
    assert fakes.recorded_argv("scontrol")[-1] == "ExcNodeList=n2", log


@pytest.mark.parametrize(
    ("site", "hosts"),
    [
        ({}, "n1 slots=1\nn3 slots=1\n"),
        ({"mpi": "mpich", "hosts": "scheduler"}, "n1:1\nn3:1\n"),
        ({"mpi": "mpich", "launcher": "mpiexec"}, "n1\nn3\n"),
    ],
)
def test_a_spare_replaces_a_failed_gpu_under_pbs(site, hosts, fakes, tmp_path):
    (tmp_path / "nodes").write_text("n1\nn2\nn3\n")
    job = replace(JOB, nodes=2, spare=1, after_stop="chain")
    script = render_job_script(job, Site(scheduler="pbs", **site))
    assert "-l select=3:" in script
    fakes.plan("raises:device:n2:71", 0)
    code, log = fakes.run(script, tmp_path, PBS_O_WORKDIR=".", PBS_NODEFILE="nodes", PBS_JOBID=7)
    assert (code, (fakes.folder / "hosts").read_text()) == (0, hosts), log


@pytest.mark.cross_product
@pytest.mark.parametrize("broken", [2, 127])
@pytest.mark.parametrize(
    ("plan", "requeues"),
    [(["kill"] * 3, 2), ([75] * 4, 3), (["stop:75"], 0), ([78], 0), ([0], 0)],
)
def test_a_job_requeues_within_its_limits_when_the_restart_decision_fails(
    plan, requeues, broken, fakes, tmp_path
):
    fakes.add("job-script", f"#!/bin/bash\nexit {broken}")
    fakes.plan(*plan)
    fakes.add("sleep", "#!/bin/sh\n")
    script = render_job_script(replace(JOB, max_attempts=4), SLURM)
    for restart in range(len(plan)):
        _, log = fakes.run(script, tmp_path, SLURM_RESTART_COUNT=restart)
        assert f"job-script decide has failed with {broken}" in log
    assert fakes.recorded_argv("scontrol") == ["requeue", "7"] * requeues


def test_the_job_keeps_its_allocation_while_its_file_system_is_gone(fakes, tmp_path):
    outage = '[[ $1 = begin || $(grep -csx 1 "$FAKE/slept") -ge 60 ]] || exit 126'
    fakes.add("job-script", JOB_SCRIPT.replace("\n", f"\n{outage}\n", 1))
    fakes.plan(71, 0)
    fakes.add("sleep", SLEEP)
    code, log = fakes.run(render_job_script(JOB, SLURM), tmp_path)
    assert (code, fakes.n_launches, fakes.recorded_argv("scontrol")) == (0, 2, []), log


def test_a_job_that_is_canceled_while_it_decides_is_not_requeued(fakes, tmp_path):
    fakes.add("job-script", JOB_SCRIPT.replace("\n", '\n[ "$1" = begin ] || kill "$SCRIPT"\n', 1))
    fakes.plan(75)
    site = SLURM.model_copy(update={"setup": ["export SCRIPT=$$"]})
    code, log = fakes.run(render_job_script(JOB, site), tmp_path)
    assert (code, fakes.recorded_argv("scontrol")) == (75, []), log


def test_a_job_that_cannot_read_its_frozen_code_starts_no_rank(fakes, tmp_path):
    fakes.add("job-script", "#!/bin/bash\nexit 65")
    assert (fakes.run(render_job_script(JOB, SLURM), tmp_path)[0], fakes.n_launches) == (65, 0)
