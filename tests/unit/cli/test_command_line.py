"""Suggestions for mistyped commands, tab completion, and startup errors."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import mpi4py
import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config

SUBMIT = "submit a.toml --scheduler slurm"
MISTAKES = [
    ("trian a.toml", "Did you mean 'train'?"),
    ("a.tml", "neither a command nor a configuration"),
    ("train.py", "mpirun -n 4 python train.py"),
    ("train a.yaml", "a configuration is a TOML file"),
    ("train a.toml --epochs 3", "Write --set train.epochs=3"),
    ("check a.toml --lr 0.1", "Write --set lr.base=0.1"),
    ("train a.toml --gpus 4", "mpirun -n 4 hpctrain train"),
    ("train a.toml lr.base=0.1", "Write --set lr.base=0.1"),
    ("train a.toml --set lr.base 0.1", "Write --set lr.base=..., without blanks"),
    ("train --config a.toml", "hpctrain train my.toml"),
    ("train a.toml --output x", "Write --out"),
    ("train a.toml --resume", "auto, never or a run folder"),
    ("--show-completion zsh", "takes no argument, but got 'zsh'"),
    ("stop", "A run folder, e.g. runs/digits-001"),
    (f"{SUBMIT} -n 8", "ranks are counted on each node"),
    (f"{SUBMIT} --job-name x", "Write --name"),
    (f"{SUBMIT} --mail-type END", "Write --directive=--mail-type"),
    (f"{SUBMIT} --nodes two", "must be a whole number"),
    (f"{SUBMIT} python train.py", "hpctrain submit ... -- python train.py"),
]


@pytest.mark.parametrize(("typed", "answer"), MISTAKES)
def test_a_mistyped_command_gets_a_one_line_correction(typed, answer, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hpctrain.cli.startup_output._original_streams", (sys.stdout, sys.stderr))
    assert run_command_line(typed.split()) in (2, 78)
    output = capfd.readouterr().err
    assert answer in output
    assert len(output.splitlines()) == 1


def test_a_tilde_in_a_configuration_path_is_expanded(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "common.toml").write_text('base = "~/rest.toml"\nseed = 3\n')
    (tmp_path / "rest.toml").write_text(
        '[data]\nkind = "digits"\n[model]\nkind = "mlp"\n[lr]\nbase = 1\n[train]\nepochs = 1\n'
    )
    assert load_config("~/common.toml").run.seed == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "offered"),
    [("hpctrain su", ["submit"]), ("hpctrain submit --sp", ["--spare"]), ("hpctrain my", [])],
)
def test_tab_completes_commands_and_options(typed, offered):
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain"],
        env={
            **os.environ,
            "_HPCTRAIN_COMPLETE": "complete_bash",
            "COMP_WORDS": typed,
            "COMP_CWORD": str(typed.count(" ")),
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout.split(), done.stderr) == (offered, "")


@pytest.mark.slow
def test_a_missing_mpi_library_gives_a_one_line_error_with_advice(tmp_path):
    """This happens when a user forgets to load the site's MPI module."""
    if not any(Path(mpi4py.__file__).parent.glob("MPI.openmpi.*")):
        pytest.skip("this mpi4py was compiled for one MPI, and ignores MPI4PY_LIBMPI")
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain", "train", "--out", tmp_path / "run"],
        env={**os.environ, "MPI4PY_LIBMPI": str(tmp_path / "libmpi.so")},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 69, done.stderr
    assert "load the site's MPI module" in done.stderr
    assert len(done.stderr.splitlines()) == 1
