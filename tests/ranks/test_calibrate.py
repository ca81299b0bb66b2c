"""`hpctrain calibrate` through MPI and Horovod."""

from __future__ import annotations

from hpctrain.analysis.critical_batch_result import FILE, CalibrationRequest
from hpctrain.analysis.critical_batch_search import calibrate
from hpctrain.config.loader import from_mapping, load
from hpctrain.runs.checkpoint.manifest import folder_name
from hpctrain.trainer.builder import Options, World
from hpctrain.trainer.entrypoint import run_on
from tests.golden_run import MLP, step_losses


def test_the_first_calibration_branch_reproduces_the_run(comm, rank_tmp_path):
    folder = rank_tmp_path / "run"
    tree = MLP | {"checkpoint": {"every_steps": 10}, "train": {"steps": 18}, "lr": {"base": 0.05}}
    run_on(World(comm), from_mapping(tree), Options(out=folder))
    comm.barrier()
    loaded = load(folder / "config.toml")
    request = CalibrationRequest(most=4, samples=8 * 50)
    checkpoint = folder / "checkpoints" / folder_name(10)
    result = calibrate(World(comm), loaded, checkpoint, request, print)
    comm.barrier()
    assert result is not None
    assert result.branches[0].losses == step_losses(folder)[10:]
    assert (folder / FILE).read_text() == result.to_json()
    assert (result.noise is None) == (comm.size == 1)
