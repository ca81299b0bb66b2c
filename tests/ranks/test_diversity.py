"""`hpctrain diversity` under the launcher."""

from __future__ import annotations

import pytest

from hpctrain.analysis.gradient_diversity import measure_gradient_diversity
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.trainer_builder import ProcessGroupInfo
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads

TREE = {
    "data": {"kind": "synthetic", "n_train": 101, "features": 8, "n_test": 10},
    "model": {"kind": "mlp", "widths": [6]},
    "batch": {"batch_global": 16},
    "lr": {"base": 0.1},
    "train": {"steps": 1, "dtype": "float64"},
}


@pytest.mark.ranks(3)
def test_diversity_equals_that_of_a_single_rank(comm: Communicator) -> None:
    loaded = load_config_from_dict(TREE)
    result = measure_gradient_diversity(loaded, ProcessGroupInfo(comm), rank_samples=40)
    (alone,) = run_threads(
        1,
        lambda entry: measure_gradient_diversity(loaded, ProcessGroupInfo(entry), rank_samples=40),
    )
    assert result.diversity.b_s == pytest.approx(alone.diversity.b_s, rel=1e-10)
    assert result.effective_rank == pytest.approx(alone.effective_rank, rel=1e-6)
    gathered = comm.allgather_bytes(result.to_json().encode())
    assert len(set(gathered)) == 1
