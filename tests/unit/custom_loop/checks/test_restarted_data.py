"""A resumed job warns if its first inputs are those with which an earlier job began."""

import pickle

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from hpctrain.custom_loop.checks import restarted_data
from tests.support.untracked_streams import (
    CONTINUING,
    EPOCH_STEPS,
    RESTARTING,
    has_warned_of_restart,
    train_on_stream,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", RESTARTING | CONTINUING)
def test_only_restarted_data_gets_a_warning(name, tmp_path):
    train_on_stream(tmp_path, name, EPOCH_STEPS)
    assert not has_warned_of_restart(tmp_path)
    train_on_stream(tmp_path, name, None)
    assert has_warned_of_restart(tmp_path) == (name in RESTARTING)


def test_data_is_found_beside_noise_and_after_a_validation(tmp_path):
    class Denoiser(nn.Sequential):
        def forward(self, noise, batch):
            return super().forward(batch["x"] + noise)

    def wrap(model):
        def forward(x):
            pickle.dumps(model)  # a hook on the model would prevent this
            with torch.no_grad():
                model(torch.ones(1, 4))
            return Denoiser(model)(torch.randn(4), batch={"x": x})

        return forward

    for _ in range(2):
        train_on_stream(tmp_path, "zipped order", 4, wrap=wrap)
    assert has_warned_of_restart(tmp_path)


def test_selective_checkpointing_sees_no_operation_of_the_check(tmp_path):
    seen = set()

    def policy(context, operation, *args, **kwargs):
        seen.add(operation)
        return False

    def wrap(model):
        def contexts():
            return create_selective_checkpoint_contexts(policy)

        return lambda x: checkpoint(model, x, use_reentrant=False, context_fn=contexts)

    train_on_stream(tmp_path, "zipped order", 4, wrap=wrap)
    assert torch.ops.aten.addmm.default in seen
    assert torch.ops.aten.clone.default not in seen


def test_an_expanded_input_is_not_copied_whole():
    petabytes = torch.arange(8.0).expand(2**24, 2**24, 8)
    sample = restarted_data._copy_some_values(petabytes).wait_and_get_tensor()
    assert 1 < len(sample.unique()) <= len(sample) <= 4096


def test_only_the_first_steps_are_observed(tmp_path, monkeypatch):
    monkeypatch.setattr(restarted_data, "_OBSERVED_STEPS", 4)
    original = nn.Module.__call__
    seen = []

    def wrap(model):
        def forward(x):
            seen.append((nn.Module.__call__ is original, has_warned_of_restart(tmp_path)))
            return model(x)

        return forward

    train_on_stream(tmp_path, "zipped order", 6)
    train_on_stream(tmp_path, "zipped order", 6, wrap=wrap)
    assert seen[:6] == [(False, False)] * 4 + [(True, True)] * 2


@pytest.mark.parametrize("compiles_step", [False, True])
def test_observing_causes_no_second_compilation(compiles_step, tmp_path, monkeypatch):
    monkeypatch.setattr(restarted_data, "_OBSERVED_STEPS", 4)
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    def wrap(model):
        target = (lambda x: 2 * model(x)) if compiles_step else model
        return torch.compile(target, backend=backend, fullgraph=True)

    train_on_stream(tmp_path, "zipped order", 6)
    torch.compiler.reset()
    train_on_stream(tmp_path, "zipped order", 6, wrap=wrap)
    assert len(graphs) == 1
    assert compiles_step or has_warned_of_restart(tmp_path)


def test_the_tensors_of_a_function_transform_are_left_alone(tmp_path, caplog):
    train_on_stream(
        tmp_path, "zipped order", 4, wrap=lambda model: torch.vmap(model, randomness="same")
    )
    assert "a check failed" not in caplog.text
