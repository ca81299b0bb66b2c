"""The probe's made-up input never gives a GPU an invalid index."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from hpctrain.data.spec import Spec
from hpctrain.models import output_probe

SPEC = Spec("regression", (3,), "float32", 2)
LOOKUPS = {
    "embedding": lambda table, index: nn.functional.embedding(index, table),
    "keyword": lambda table, index: table.index_select(0, index=index.int()),
    "subscript": lambda table, index: table[index * 13, :],
}


@pytest.mark.parametrize("offset", [0, -1])
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_the_probe_never_indexes_an_embedding_out_of_range(lookup, offset, monkeypatch):
    class Months(nn.Embedding):
        def forward(self, x):
            return LOOKUPS[lookup](self.weight, x[:, 0].long().add_(offset))

    class DeviceAssertion(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            try:
                return func(*args, **kwargs or {})
            except (IndexError, RuntimeError):
                if any(argument is module.weight for argument in args):
                    pytest.fail("a GPU would be unusable now")
                raise

    module = Months(12, 2)
    monkeypatch.setattr(output_probe, "_is_on_cpu", lambda _: False)
    with DeviceAssertion():
        probe = output_probe.record_probe(module, SPEC)
    assert probe is None if offset else probe.measure_deviation(module) < 1e-5


def test_the_index_check_does_not_change_the_models_output(monkeypatch):
    class Shifted(nn.Sequential):
        def forward(self, tokens):
            return super().forward(tokens.add_(torch.arange(tokens.shape[1])))

    layer = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)
    module = Shifted(nn.Embedding(9, 4), layer).eval()
    monkeypatch.setattr(output_probe, "_is_on_cpu", lambda _: False)
    probe = output_probe.record_probe(module, Spec("language", (3,), "int64", 9))
    assert probe.measure_deviation(module) < 1e-4
