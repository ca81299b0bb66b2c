"""`hpctrain calibrate` through MPI and Horovod."""

from __future__ import annotations

from hpctrain.analysis.critical_batch_result import RESULT_FILE, CriticalBatchOptions
from hpctrain.analysis.critical_batch_search import find_critical_batch
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.runs.checkpoint.manifest import step_folder_name
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from tests.support.golden_run import MLP, step_losses


def test_the_first_calibration_branch_reproduces_the_run(comm, rank_tmp_path):
    folder = rank_tmp_path / "run"
    tree = MLP | {"checkpoint": {"every_steps": 10}, "train": {"steps": 18}, "lr": {"base": 0.05}}
    run_training(
        ProcessGroupInfo(comm), load_config_from_dict(tree), TrainCommandOptions(out=folder)
    )
    comm.barrier()
    loaded = load_config(folder / "config.toml")
    request = CriticalBatchOptions(max_multiple=4, samples=8 * 50)
    checkpoint = folder / "checkpoints" / step_folder_name(10)
    result = find_critical_batch(ProcessGroupInfo(comm), loaded, checkpoint, request, print)
    comm.barrier()
    assert result is not None
    assert result.branches[0].losses == step_losses(folder)[10:]
    assert (folder / RESULT_FILE).read_text() == result.to_json()
    assert (result.noise is None) == (comm.size == 1)
