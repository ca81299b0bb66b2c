"""`hpctrain.attach` in typical custom training loops, over MPI and Horovod."""

from __future__ import annotations

import re

import pytest
import torch
from contract.custom_loops import LOOPS, assert_matches_single_process

from benchmarks.correctness.example_scripts import SCRIPTS, relative_weight_distance
from hpctrain import torch_compat
from hpctrain.exchange import Dense
from tests.support.needs import needs_horovod

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Using backward.* with create_graph"),
]

# Each training starts with a garbage collection, which skips what was imported before the tests.
torch_compat.import_dynamo()


def check_all(comm, backend):
    for loop in LOOPS:
        exchange = Dense(dense_backend=backend, bucket_mib=1e-4)
        assert_matches_single_process(comm, loop, exchange=exchange)


@pytest.mark.ranks(3)
def test_ranks_reach_the_weights_of_a_single_process(comm):
    check_all(comm, "mpi")


@needs_horovod
@pytest.mark.ranks(2)
def test_ranks_reach_the_weights_of_a_single_process_with_horovod(comm):
    check_all(comm, "horovod")


@pytest.mark.ci_cases("gan", "image", "language", "physics")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_example_scripts_reach_the_weights_of_a_single_process(
    script, rank_tmp_path, tmp_path, monkeypatch
):
    """Two of the four epochs include a new order of the data, and the unfreezing of a layer."""
    text, n_loops = re.subn(r"\b(epochs|range)\(4\)", r"\1(2)", script.read_text())
    assert n_loops
    shortened = tmp_path / script.name
    shortened.write_text(text)
    monkeypatch.chdir(rank_tmp_path)
    assert relative_weight_distance(shortened, torch.float64) < 1e-9
