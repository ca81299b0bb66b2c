"""The probe's made-up input never gives a GPU an invalid index, and leaves the model as it was."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from hpctrain.data.spec import Spec
from hpctrain.models import module_snapshot, output_probe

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


class Counting(nn.Linear):
    """Counts its passes in a buffer, and at the end of a long chain of objects."""

    def __init__(self, held=None):
        super().__init__(3, 2)
        self.held = held
        self.register_buffer("passes", torch.zeros(()))
        self.chain = SimpleNamespace(passes=0)
        for _ in range(2000):
            self.chain = SimpleNamespace(next=self.chain)

    def find_end(self):
        link = self.chain
        while hasattr(link, "next"):
            link = link.next
        return link

    def forward(self, inputs):
        self.passes += 1
        self.find_end().passes += 1
        return super().forward(inputs)


UNUSUAL_TENSORS = {
    "none": lambda: None,
    "quantized": lambda: torch.quantize_per_tensor(torch.ones(3), 0.1, 0, torch.qint8),
    "nested": lambda: torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]),
    "jagged": lambda: torch.nested.nested_tensor([torch.ones(1)], layout=torch.jagged),
    "sparse": lambda: torch.ones(3).to_sparse(),
}


@pytest.mark.filterwarnings("ignore::UserWarning")  # PyTorch's, about prototypes
@pytest.mark.parametrize("kind", UNUSUAL_TENSORS)
def test_a_model_with_deep_or_unusual_state_is_probed_and_restored(kind):
    module = Counting(UNUSUAL_TENSORS[kind]())
    assert output_probe.record_probe(module, SPEC).measure_deviation(module) < 1e-4
    assert (module.passes, module.find_end().passes) == (0, 0)


def test_a_failed_restore_is_reported_and_restores_the_rest(monkeypatch, capsys):
    monkeypatch.setattr(module_snapshot, "_restore_tensor", lambda *_: 1 / 0)
    module = Counting()
    assert output_probe.record_probe(module, SPEC) is None
    assert "skip its check of this model, because the model's state" in capsys.readouterr().err
    assert module.find_end().passes == 0
