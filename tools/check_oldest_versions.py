"""Tries hpctrain with the oldest Python and dependencies that pyproject.toml allows.

`make test-oldest` runs it. It needs micromamba. The dependencies stay in ~/.cache/hpctrain/oldest
until their versions change, and hpctrain itself is installed anew each time.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from packaging.requirements import Requirement

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[1]
EXIT_CONFIG = 78
EXIT_STOPPED = 75
STOP_STEP = 125
"""Past the middle of the example's 200 steps, so that the same command then completes it."""
WRAPPER = """
import itertools, pathlib, runpy, signal, sys
from torch.optim.optimizer import register_optimizer_step_post_hook

steps = itertools.count(1)

def stop_at_step(*_):
    if next(steps) == int(sys.argv[2]):
        signal.raise_signal(signal.SIGUSR1)

register_optimizer_step_post_hook(stop_at_step)
model = runpy.run_path("ddp.py", run_name="__main__")["model"]
pathlib.Path(sys.argv[1]).write_text(str([p.tolist() for p in model.parameters()]))
"""
"""Runs the README's script. The arguments are a file for the weights, and the step to stop at."""


def read_lower_bounds() -> dict[str, str]:
    """Return the oldest allowed version of Python and of each dependency, by name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    oldest = {}
    for text in ["python" + project["requires-python"], *project["dependencies"]]:
        requirement = Requirement(text)
        bounds = [bound.version for bound in requirement.specifier if bound.operator == ">="]
        if not bounds:
            sys.exit(f"pyproject.toml: give {text!r} a lower bound with >=")
        oldest[requirement.name] = bounds[0]
    return oldest


def run(*command: str, expected: int = 0) -> str:
    """Return a command's standard output, or exit with all its output if it fails or hangs."""
    print(shlex.join(command), flush=True)
    limited = ["timeout", "--foreground", "--kill-after=10", "300", *command]
    done = subprocess.run(limited, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != expected:
        sys.exit(f"{done.stdout}{done.stderr}\nexit code {done.returncode}, expected {expected}")
    return done.stdout


def prepare_environment(prefix: Path) -> None:
    """Create the environment unless it has these versions already, and put it first on PATH."""
    oldest = read_lower_bounds()
    # PyPI has no CPU build of torch, and no wheel of the oldest mpi4py.
    packages = [
        f"python={oldest.pop('python')}",
        f"pytorch=={oldest['torch']}=cpu_generic*",
        f"numpy=={oldest['numpy']}",
        f"mpi4py=={oldest['mpi4py']}",
        "mpich",
        "pip",
    ]
    del oldest["torch"]  # pip must keep the CPU build, whatever suffix its version has
    pins = [f"{name}=={version}" for name, version in oldest.items()]
    pins.append("click<9")  # the oldest typer imports names that click 9 is to remove
    os.environ["PATH"] = f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}"
    stamp = prefix / "versions"
    versions = "\n".join([*packages, *pins])
    if stamp.exists() and stamp.read_text() == versions:
        return
    shutil.rmtree(prefix, ignore_errors=True)
    options = ["--yes", "--no-pyc", "--override-channels", "--channel=conda-forge"]
    run("micromamba", "create", f"--prefix={prefix}", *options, *packages)
    run("python", "-m", "pip", "install", "--no-compile", "pytest", *pins)
    stamp.write_text(versions)


def install_hpctrain() -> None:
    """Install this checkout as a user would, in place of an earlier one."""
    # The build works on a copy, because it leaves files beside its source.
    for name in ("hpctrain", "tools"):
        shutil.copytree(ROOT / name, f"source/{name}", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, "source")
    run("python", "-m", "pip", "install", "--no-compile", "./source")


def check_commands() -> None:
    """Run the commands that depend most on typer, rich and pydantic."""
    run("hpctrain", "--help")
    run("hpctrain", "submit", "--help")
    Path("my.toml").write_text(run("hpctrain", "config"))
    run("hpctrain", "submit", "my.toml", "--scheduler=slurm", "--dry-run")
    run("hpctrain", "submit", "--scheduler=pbs", "--dry-run", "--ddp", "--", "ddp.py")
    Path("wrong.toml").write_text('[[sync]]\nkind = "mistyped"\n')
    run("hpctrain", "config", "wrong.toml", expected=EXIT_CONFIG)


def check_resume() -> None:
    """Stop and resume the README's script, and compare it with an uninterrupted run."""

    def train(name: str, stop_step: int, expected: int = 0) -> None:
        launch = ["mpirun", "-n", "2", "hpctrain", "run", "--ddp", f"--out={name}"]
        run(*launch, "wrapper.py", f"{name}.txt", str(stop_step), expected=expected)

    Path("wrapper.py").write_text(WRAPPER)
    train("uninterrupted", stop_step=0)
    train("resumed", STOP_STEP, expected=EXIT_STOPPED)
    train("resumed", STOP_STEP)  # if it started over, it would stop again
    if Path("resumed.txt").read_text() != Path("uninterrupted.txt").read_text():
        sys.exit("the resumed run ends with other weights than the uninterrupted run")
    run("hpctrain", "status", "resumed")


def main() -> None:
    if not shutil.which("micromamba"):
        sys.exit("make test-oldest needs micromamba for an old Python and torch: put it on PATH")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the folder is removed
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "hpctrain/oldest")
    cache.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="oldest.") as folder, open(cache / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another checkout would install its own hpctrain
        os.chdir(folder)
        os.environ.update(
            MAMBA_ROOT_PREFIX=f"{folder}/mamba",
            CONDA_PKGS_DIRS=f"{folder}/mamba/pkgs",
            XDG_CACHE_HOME=f"{folder}/cache",
            OMP_NUM_THREADS="1",
        )
        prepare_environment(cache / "env")
        install_hpctrain()
        shutil.copy(ROOT / "docs/examples/ddp.py", folder)
        check_commands()
        check_resume()
        # A copy does without the fixtures and plugins of the whole suite.
        shutil.copy(ROOT / "tests/unit/top_level/test_torch_compat.py", folder)
        run("python", "-m", "pytest", "-m", "not slow", "test_torch_compat.py")
    print("make test-oldest: all passed")


if __name__ == "__main__":
    main()
