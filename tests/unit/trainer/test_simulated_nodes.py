"""`topology.simulated_nodes` lets the ranks of one machine train as on several nodes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.config.loader import load_config
from hpctrain.config.topology_warnings import job_layout_warnings
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.full_run import few_steps

FULL = Path(__file__).resolve().parents[3] / "configs" / "full.toml"


def list_warnings(nodes, ranks_per_node, simulated):
    run = load_config(FULL, [f"topology.simulated_nodes={simulated}"]).run
    return job_layout_warnings(run, nodes, ranks_per_node)


@pytest.mark.parametrize(("ranks", "simulated"), [(4, 3), (8, 3), (8, 4)])
def test_the_full_example_gets_no_warning_on_simulated_nodes(ranks, simulated):
    assert list_warnings(1, ranks, simulated) == []


@pytest.mark.parametrize(
    ("nodes", "ranks_per_node", "expected"),
    [
        (1, 2, "needs at least 3 ranks, but this job has 2"),
        (1, 3, "Horovod has no dense all-reduce to run here"),
        (2, 2, "is for one machine, but this job has 4 ranks on 2 nodes"),
    ],
)
def test_a_job_that_does_not_suit_the_simulated_nodes_is_told_why(nodes, ranks_per_node, expected):
    (warning,) = list_warnings(nodes, ranks_per_node, 3)
    assert expected in warning


@pytest.mark.slow
def test_simulated_nodes_share_a_gpu_without_nccl(tmp_path, monkeypatch, capfd):
    """This is the README's command on a workstation with one GPU."""
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    overrides = [*few_steps(tmp_path), "topology.simulated_nodes=3", "train.share_gpus=true"]
    loaded = load_config(FULL, overrides)
    options = TrainCommandOptions(out=tmp_path / "run")
    with one_gpu(monkeypatch):
        results = run_threads(4, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    assert results[0].complete
    log = " ".join("".join(capfd.readouterr()).split())
    assert "dense sums on the host" in log
    assert "slice leaders" in log


@pytest.mark.slow
def test_simulated_nodes_train_and_resume_like_real_ones(tmp_path, capfd):
    small = [*few_steps(tmp_path), "lr.schedule=constant"]

    def train(name, config, overrides, node_of=None):
        loaded = load_config(config, overrides)
        options = TrainCommandOptions(out=tmp_path / name, resume="auto")
        return run_threads(
            4, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=node_of
        )[0].results

    train("run", FULL, [*small, "train.epochs=1", "topology.simulated_nodes=3"])
    header = "".join(capfd.readouterr())
    assert "4 ranks on 3 nodes (2+1+1) simulated on one machine" in header
    assert "slice leaders in groups of 2+1 nodes" in header
    assert json.loads((tmp_path / "run" / "env.json").read_text())["nodes"] == 1

    saved = tmp_path / "run" / "config.toml"
    assert train("run", saved, ["train.epochs=3"]) == train("real", FULL, small, [0, 0, 1, 2])

    loaded = load_config(saved)
    on_fewer_ranks = run_threads(
        2, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), saved.parent)
    )
    assert on_fewer_ranks[0].step == 3
