"""However it is launched, another experiment does not continue an earlier run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from pbs_fake import Pbs

from hpctrain.errors import EXIT_STOPPED, EXIT_USAGE
from hpctrain.runs.status import read_status
from tests.support.isolation import system_path
from tests.support.job_fakes import FakePrograms

JOBS = Path(__file__).resolve().parents[2] / "jobs"
RUN = ("-m", "hpctrain", "run")
TRACKED = """
import argparse, os, signal, torch, hpctrain
parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=4)
args, _ = parser.parse_known_args()
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
track = hpctrain.attach(model, optimizer)
track.track()
for step in track.steps(args.steps):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if track.rank == 0:
        print(step, end="", flush=True)
    if step == 1:
        os.kill(os.getpid(), signal.SIGUSR1)
"""
CONFIGURED = """
import sys, hpctrain
hpctrain.train(set=[f"train.steps={sys.argv[1]}"], out="run", resume="auto")
"""


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRACKED)


def python(*argv: str, **variables: str) -> tuple[int, str, str]:
    command = [sys.executable, *argv]
    env = os.environ | variables
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
    return done.returncode, done.stdout, done.stderr


def test_each_experiment_gets_its_own_run_and_the_option_extends_one():
    assert python("train.py", "--fold", "0")[:2] == (EXIT_STOPPED, "01")
    code, steps, errors = python("train.py", "--fold", "1")
    assert (code, steps) == (EXIT_STOPPED, "01")
    assert "HPCTRAIN_CONTINUE=runs/train-001" in errors
    assert python(*RUN, "train.py", "--fold=0")[:2] == (0, "23")
    longer = ("train.py", "--fold", "0", "--steps", "6")
    assert python(*longer, HPCTRAIN_CONTINUE="runs/train-001")[:2] == (0, "45")
    assert read_status(Path("runs/train-002")).state == "stopped"


def test_after_an_edit_a_person_chooses_and_a_requeued_job_continues():
    command = (*RUN, "--out=run", "train.py")
    assert python(*command, SLURM_JOB_ID="7")[:2] == (EXIT_STOPPED, "01")
    Path("train.py").write_text(TRACKED.replace("lr=0.1", "lr=0.2"))
    assert python(*command, SLURM_JOB_ID="7", SLURM_RESTART_COUNT="1")[:2] == (0, "23")
    code, steps, errors = python(*command)
    assert (code, steps) == (EXIT_USAGE, "")
    assert "train.py changed after the launch of run." in errors
    assert python(*command, HPCTRAIN_NEW_AFTER_EDIT="1")[:2] == (EXIT_STOPPED, "01")
    assert read_status(Path("run.before-edit-1")).state == "complete"
    Path("train.py").write_text(TRACKED.replace("default=4", "default=5"))
    assert python(*command, HPCTRAIN_CONTINUE="run")[:2] == (0, "234")
    assert python(*command)[:2] == (0, "")


def test_all_ranks_refuse_a_named_run_and_leave_it_as_it_was(run_ranks):
    assert python(*RUN, "--out=run", "train.py", "--fold", "0")[0] == EXIT_STOPPED
    before = read_status(Path("run"))
    refused = run_ranks(2, *RUN, "--out=run", "train.py", "--fold", "1")
    assert refused.returncode == EXIT_USAGE
    assert refused.stderr.count("HPCTRAIN_CONTINUE=run ") == 1, refused.stderr
    assert read_status(Path("run")) == before


def test_a_script_that_calls_train_passes_off_no_other_run():
    Path("train.py").write_text(CONFIGURED)
    assert python("train.py", "2")[0] == 0
    code, _, errors = python("train.py", "3")
    assert code != 0
    assert "HPCTRAIN_CONTINUE=run " in errors
    assert python("train.py", "3", HPCTRAIN_CONTINUE="run")[0] == 0
    assert read_status(Path("run")).step == 3


def test_a_program_with_its_own_checkpoints_resumes_no_other_experiment():
    Path("own.py").write_text("open('1.pt', 'w').write('weights')")

    def launch(out, fold, **variables):
        return python(*RUN, f"--out={out}", "--checkpoints=*.pt", "own.py", fold, **variables)[0]

    assert launch("runs/a", "0") == 0
    assert launch("runs/a", "1") == EXIT_USAGE
    assert launch("runs/b", "1") == EXIT_USAGE
    assert launch("runs/a", "0") == 0
    assert launch("runs/a", "1", HPCTRAIN_CONTINUE="runs/a") == 0


@pytest.fixture
def fakes(tmp_path):
    """Fake launchers that run the script with the words that the file `arguments` prints."""
    Path(".venv/bin").mkdir(parents=True)
    Path(".venv/bin/activate").touch()
    fakes = FakePrograms(tmp_path / "fakes")
    program = f'{sys.executable} -m hpctrain run --out=runs/my train.py $(bash "$PWD/arguments")'
    # With SLURM's other variables, Open MPI would look for a real srun.
    hide = "unset $(compgen -e SLURM_ | grep -vxE 'SLURM_(JOB_ID|RESTART_COUNT)')"
    for launcher in ("srun", "mpirun"):
        fakes.add(launcher, f"#!/bin/bash\n{hide}\nexec {program}\n")
    return fakes


def test_the_minimal_slurm_script_continues_after_a_requeue(fakes, tmp_path):
    Path("arguments").write_text('echo --scratch "/local/$RANDOM$RANDOM"')
    fakes.add("scontrol")
    script = (JOBS / "minimal-slurm.sh").read_text()
    for restarts, expected in enumerate((EXIT_STOPPED, 0)):
        code, output = fakes.run(script, tmp_path, HOME=tmp_path, SLURM_RESTART_COUNT=restarts)
        assert code == expected, output


@pytest.mark.parametrize("follow_up", ["as shipped", "only counted", "manual"])
def test_a_later_pbs_job_continues_with_its_own_number_and_scratch(follow_up, fakes, tmp_path):
    is_manual = follow_up == "manual"
    time = "" if is_manual else "--time $(date +%s.%N)"
    Path("arguments").write_text(f'echo --job "$PBS_JOBID" --scratch "$TMPDIR/data" {time}')
    path = f"{fakes.bin}:{system_path()}"
    pbs = Pbs.create(tmp_path / "pbs", nodes={"n1": 4, "n2": 4}, path=path)
    script = (JOBS / "minimal-pbs.sh").read_text()
    if follow_up == "only counted":  # as in the copies that users have made of earlier versions
        script = script.replace(",HPCTRAIN_SUCCEEDS=$PBS_JOBID", "")
        script = script.replace("HPCTRAIN_ATTEMPT", "attempt")
    Path("job.sh").write_text(script.replace("    qsub ", "    true ") if is_manual else script)
    for _ in range(1 + is_manual):
        subprocess.run(["qsub", "job.sh"], env=os.environ | pbs.environment(), check=True)
        pbs.drain()
    status = read_status(Path("runs/my"))
    assert (status.state, status.attempt, status.job_id) == ("complete", 2, "1.pbslab")
