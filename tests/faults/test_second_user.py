"""Another local user can neither influence a job through shared folders nor read its secrets.

The other user learns from an undisturbed job which names it uses in a shared temporary folder,
creates all of them beforehand, and searches for secrets afterwards. Needs root, to be two users.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.runs import status_text
from tests.faults.conftest import HANGS_S, ROOT

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be two users")

HE = 54321
"""A user id without an account."""
CONFIG = """
[data]
kind = "arrays"
root = "data"
inputs = "x.npy"
targets = "y.npy"
test_fraction = 0.2
stage = "$TMPDIR"
[model]
kind = "net:net"
[lr]
base = 0.1
[batch]
batch_global = 8
[train]
steps = 4
"""
NET = """
import os
from pathlib import Path
from torch import nn

def net(spec):
    for name in ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR"):
        program = Path(os.environ[name], "program.py")  # as torch and Triton load theirs
        if program.exists():
            exec(program.read_text())
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text("")
    return nn.Linear(4, spec.n_outputs)
"""
SBATCH = """#!/bin/bash
export SLURM_JOB_ID=7 SLURM_JOB_NODELIST=n1 SLURM_CPUS_PER_TASK=1 SLURMD_NODENAME=n1
bash "$2" >job.log 2>&1 || exit
echo 7
"""
AS_ROOT = ("OMPI_ALLOW_RUN_AS_ROOT", "PRTE_ALLOW_RUN_AS_ROOT")
APPTAINER = """#!/bin/bash
case "$1" in --version) echo "apptainer version 1.4.5"; exit ;; esac
mkdir -p "$APPTAINER_CACHEDIR"
cat "$APPTAINER_CACHEDIR"/image 2>/dev/null  # one that somebody else put there
echo secret >"$APPTAINER_CACHEDIR/image"
"""


@pytest.fixture
def place() -> Iterator[Path]:
    """Create the owner's home and work folders and a shared tmp, all world-readable."""
    folder = Path(tempfile.mkdtemp(prefix="second-user-", dir="/tmp"))
    folder.chmod(0o755)
    before = os.umask(0o022)
    for name in ("home", "work/data", "work/bin", "tmp"):
        (folder / name).mkdir(parents=True)
    (folder / "tmp").chmod(0o1777)
    (folder / "home/thesis.tex").write_text("three years of work")
    draw = np.random.default_rng(0)
    np.save(folder / "work/data/x.npy", draw.normal(size=(40, 4)).astype(np.float32))
    np.save(folder / "work/data/y.npy", draw.normal(size=40).astype(np.float32))
    (folder / "work/c.toml").write_text(CONFIG)
    (folder / "work/net.py").write_text(NET)
    (folder / "work/image.sif").touch()
    programs = {"sbatch": SBATCH, "apptainer": APPTAINER, "squeue": "#!/bin/sh\n"}
    programs["scontrol"] = '#!/bin/sh\necho "$3"\n'
    for name, text in programs.items():
        (folder / "work/bin" / name).write_text(text)
        (folder / "work/bin" / name).chmod(0o755)
    yield folder
    os.umask(before)
    shutil.rmtree(folder)


def as_other_user(does: Callable[[], Any]) -> Any:
    """Call a function in a process of the other user, and return its result."""
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        code = 1
        try:
            os.setgroups([])
            os.setgid(HE)
            os.setuid(HE)
            os.write(write, json.dumps(does()).encode())
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    os.close(write)
    with open(read) as answer:
        text = answer.read()
    assert os.waitpid(child, 0)[1] == 0
    return json.loads(text)


def train_and_read_model(place: Path, name: str) -> bytes:
    """Run a job through its script, then start a container; return the trained model."""
    work = place / "work"
    saved = ("PATH", "PYTHONPATH", "OMP_NUM_THREADS", "LD_LIBRARY_PATH")
    env = {key: os.environ[key] for key in saved if key in os.environ}
    env |= {"PATH": f"{work}/bin:{env['PATH']}", "TMPDIR": f"{place}/tmp", "HOME": f"{place}/home"}
    env["PYTHONPATH"] = f"{ROOT}:{env.get('PYTHONPATH', '')}"
    env |= {name + end: "1" for name in AS_ROOT for end in ("", "_CONFIRM")}
    submit = ["submit", "c.toml", "--scheduler=slurm", "--launcher=mpirun", f"--name={name}"]
    for argv in (
        [*submit, "--env=TOKEN=secret"],
        ["container", "run", "image.sif", "--", "--version"],
    ):
        command = [sys.executable, "-m", "hpctrain", *argv]
        done = subprocess.run(
            command, cwd=work, env=env, capture_output=True, text=True, timeout=HANGS_S, check=False
        )
        log = (work / "job.log").read_text()
        assert done.returncode == 0, done.stderr + log
        assert "planted" not in done.stdout + done.stderr + log
    return (work / "runs" / name / "model.safetensors").read_bytes()


def readable_files(folder: Path) -> list[str]:
    """Files of others that this process can read."""
    files = (path for path in folder.rglob("*") if path.is_file() and path.stat().st_uid != HE)
    return [str(path.relative_to(folder)) for path in files if os.access(path, os.R_OK)]


def plant_traps(tmp: Path, names: list[str], home: Path) -> None:
    """Folders that are open to all, with programs and links to the owner's home in them."""
    os.umask(0)
    for name in names:
        (tmp / name).mkdir()
        for below in ("", "inductor", "triton"):
            (tmp / name / below).mkdir(exist_ok=True)
            (tmp / name / below / "program.py").write_text("print('planted')")
        (tmp / name / "image").write_text("planted")
        (tmp / name / "files").symlink_to(home)
        (tmp / f"{name}-2").symlink_to(home)


def take_the_names_of_mpirun(tmp: Path) -> None:
    """Open MPI 4 names its folder by the user, Open MPI 5 by mpirun's own process, soon to come."""
    os.umask(0)
    for name in (f"{os.uname().nodename}.0", *range(os.getpid(), os.getpid() + 1000)):
        (tmp / f"ompi.{name}").mkdir()


@pytest.mark.cold
def test_planted_files_have_no_effect_and_secrets_stay_unreadable(place):
    tmp, runs = place / "tmp", place / "work/runs"
    undisturbed = train_and_read_model(place, "first")
    names = as_other_user(lambda: sorted(path.name for path in tmp.iterdir()))
    assert len(names) >= 3, "caches, data and images"
    assert as_other_user(lambda: readable_files(tmp)) == []
    shutil.rmtree(tmp)
    tmp.mkdir()
    tmp.chmod(0o1777)

    as_other_user(lambda: plant_traps(tmp, names, place / "home"))
    as_other_user(lambda: take_the_names_of_mpirun(tmp))
    planted = as_other_user(lambda: sorted(map(str, tmp.rglob("*"))))
    assert train_and_read_model(place, "second") == undisturbed
    assert [path.name for path in (place / "home").glob("[!.]*")] == ["thesis.tex"]
    assert (place / "home/thesis.tex").read_text() == "three years of work"
    his = [path for path in tmp.rglob("*") if path.lstat().st_uid == HE]
    assert sorted(map(str, his)) == planted
    assert as_other_user(lambda: readable_files(tmp)) == []

    n_steps = len(load_run_history(runs / "second").steps["step"])  # loads what he cannot reach
    visible = as_other_user(lambda: readable_files(runs))
    assert {"second/status.json", "second/config.toml", "second/metrics.jsonl"} <= set(visible)
    assert not [name for name in visible if "secret" in (runs / name).read_text(errors="replace")]
    assert "complete" in as_other_user(lambda: status_text.format_status(runs / "second"))
    assert as_other_user(lambda: len(load_run_history(runs / "second").steps["step"])) == n_steps
