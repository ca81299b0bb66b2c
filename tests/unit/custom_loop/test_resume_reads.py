"""A resume reads its tensors once, and again only if the script has changed the restored state."""

from functools import partial

import pytest
import torch

from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader
from hpctrain.transport.threads import run_threads
from tests.support.configured_resume import configured
from tests.support.resuming import Script, assert_exact, mlp


@pytest.fixture
def read_again(monkeypatch):
    """The keys of the tensors that are read from a file after the verification."""
    keys = []
    read = CheckpointReader.read

    def recording_read(reader, writer, key, *rest):
        kept = list(reader._kept.values())
        tensor = read(reader, writer, key, *rest)
        if not any(tensor.data_ptr() == memory.data_ptr() for memory in kept):
            keys.append(key)
        return tensor

    monkeypatch.setattr(CheckpointReader, "read", recording_read)
    return keys


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_script_reads_each_tensor_once(tmp_path, ranks, read_again):
    class EqualOnAllRanks(Script):
        def loss(self, inputs):
            return super().loss(torch.ones_like(inputs))

    run_threads(ranks, partial(assert_exact, EqualOnAllRanks, folder=tmp_path))
    assert read_again == []


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_configured_run_reads_each_tensor_once(tmp_path, ranks, read_again):
    for steps in (2, 4):
        run_threads(ranks, partial(configured, model="mlp", steps=steps, out=tmp_path))
    assert read_again == []


def halve_moments(script):
    for state in script.optimizer.state.values():
        state["exp_avg"].data.mul_(0.5)


def halve_learning_rate(script):
    script.optimizer.param_groups[0]["lr"] /= 2


CHANGES = {
    "first weight": lambda script: script.model[0].weight.data[0, 0].add_(1),
    "last bias": lambda script: script.model[2].bias.data[-1].neg_(),
    "other module": lambda script: script.given["ema"][0].bias.data.add_(1),
    "moments": halve_moments,
    "learning rate": halve_learning_rate,
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_resume_is_exact_if_one_rank_changes_a_module_at_each_epoch_start(
    tmp_path, change, read_again
):
    def body(comm):
        class Changing(Script):
            def begin_epoch(self, epoch):
                if comm.rank == 1:
                    CHANGES[change](self)

            def result(self):
                return super().result(), self.given["ema"][0].bias.tolist()

        assert_exact(lambda: Changing(given={"ema": mlp()}), comm, tmp_path)

    run_threads(2, body)
    assert ("model.0/param.0.weight" in read_again) == (change != "other module")
