"""Generates the golden job scripts: the user's part of `hpctrain submit --dry-run`.

    python tests/support/golden_jobs.py        # from the repository's root: regenerate them

A test renders them again and compares every byte.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "tests/golden/jobs"

COMMANDS = {
    "slurm.sh": "configs/fashion-cnn.toml --scheduler slurm --nodes 4 --ranks-per-node 2 "
    "--cpus-per-rank 8 --time 4h --partition main --account project1",
    "slurm-ddp.sh": "--scheduler slurm --nodes 4 --gpus-per-node 4 --cpus-per-rank 8 --time 1d "
    "--spare 1 --ddp -- train.py --lr 0.1",
    "slurm-spare-node.sh": "configs/fashion-cnn.toml --scheduler slurm --nodes 4 --spare 1 "
    "--ranks-per-node 2 --cpus-per-rank 8 --mem 64G --qos normal --time 2d",
    "slurm-mpirun-gpu.sh": "configs/novels-gpt.toml --scheduler slurm --launcher mpirun --nodes 2 "
    "--gpus-per-node 4 --cpus-per-rank 12 --time 1d --after-stop chain --set lr.base=0.0006 "
    "--env HPCTRAIN_DATA=/scratch/data --constraint a100 --exclusive",
    "slurm-seeds.sh": "configs/a9a-logistic.toml --scheduler slurm --ranks-per-node 4 --time 30m "
    "--seeds 0-4",
    "slurm-slingshot-container.sh": "configs/fashion-cnn.toml --site slingshot-slurm --nodes 8 "
    "--gpus-per-node 4 --cpus-per-rank 16 --time 6h --container hpctrain-mpich.sif "
    "--out runs/fashion-1 --account project1",
    "pbs.sh": "configs/fashion-cnn.toml --scheduler pbs --nodes 4 --ranks-per-node 2 "
    "--cpus-per-rank 8 --time 4h --queue workq --account project1 "
    "--env HPCTRAIN_DATA=/scratch/data",
    "pbs-seeds-container.sh": "configs/a9a-logistic.toml --scheduler pbs --ranks-per-node 4 "
    "--time 30m --seeds 1,2,3 --container hpctrain.sif",
    "pbs-pals.sh": "configs/novels-gpt.toml --site pals-pbs --nodes 16 --gpus-per-node 4 "
    "--cpus-per-rank 8 --time 12h --queue prod --after-stop exit",
}
"""File -> arguments of `hpctrain submit`."""


def rendered(arguments: str) -> str:
    """The script for these arguments, for an hpctrain installed in /home/me/hpctrain."""
    from hpctrain.cli.main import run_command_line
    from hpctrain.launch.job_spec import HpctrainExecutable

    argv = ["submit", "--dry-run", *arguments.split()]
    program = HpctrainExecutable(path="/home/me/hpctrain/bin")
    printed = io.StringIO()
    with (
        mock.patch("hpctrain.launch.job_request.find_hpctrain_executable", return_value=program),
        mock.patch("hpctrain.launch.job_mpi.query_mpi_library", return_value=""),
        mock.patch.object(sys, "argv", ["hpctrain", *argv]),
        mock.patch.dict(os.environ, {"PATH": "/nowhere", "HOME": str(ROOT)}, clear=True),
        mock.patch("hpctrain.launch.container_binds.DEFAULT_BINDS", [str(ROOT)]),
        contextlib.redirect_stdout(printed),
    ):
        cwd = os.getcwd()
        os.chdir(ROOT)
        try:
            code = run_command_line(argv)
        finally:
            os.chdir(cwd)
    assert code == 0, f"hpctrain {' '.join(argv)} ended with {code}"
    return printed.getvalue()


if __name__ == "__main__":
    from hpctrain.launch.job_script.restart_logic import cut_user_part

    for name, arguments in COMMANDS.items():
        (FOLDER / name).write_text(cut_user_part(rendered(arguments)))
