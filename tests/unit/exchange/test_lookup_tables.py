"""The rule for Adam recognizes lookup tables by their gradients, and bounds their rows' weights."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from hpctrain import attach
from hpctrain.compress.topk.matrices import COLUMNS, ROWS
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.exchange import Topk
from hpctrain.exchange.topk.adam_rule import AdamRule
from hpctrain.exchange.topk.topk_exchange import TopkExchange
from hpctrain.params.flat import FlatModel
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow


class Tables(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(50, 8)
        self.bag = nn.EmbeddingBag(50, 8)
        self.indexed = nn.Parameter(torch.randn(50, 8))
        self.late = nn.Embedding(50, 8)
        self.tied = nn.Embedding(50, 8)
        self.one_hot = nn.Linear(50, 8)
        self.penalized = nn.Embedding(50, 8)
        self.layer = nn.Linear(8, 16)

    def forward(self, ids, uses_late):
        features = self.embedding(ids) + self.bag(ids[None]) + self.indexed[ids] + self.tied(ids)
        features = features + self.one_hot(F.one_hot(ids, 50).float()) + self.penalized(ids)
        features = self.layer(features + uses_late * self.late(ids))[:, :8]
        penalty = 1e-3 * self.penalized.weight.square().sum()
        return F.cross_entropy(F.linear(features, self.tied.weight), ids) + penalty


@pytest.mark.parametrize("resumes_without_tables", [False, True])
def test_tables_are_found_and_restored(resumes_without_tables, monkeypatch):
    exchanges = {}
    build = TopkExchange.__init__

    def build_and_keep(self, config, context, *arguments, **keys):
        build(self, config, context, *arguments, **keys)
        exchanges[context.comm.rank] = self, context.flat.names

    def program(comm):
        model = Tables()
        optimizer = torch.optim.AdamW(model.parameters())
        with attach(model, optimizer, Topk(dense_below=0), comm):
            exchange, names = exchanges[comm.rank]
            if resumes_without_tables:  # after the last step in which a run looks for them
                state = exchange.state()
                del state.tensors["is_table"]
                state.counters["step"] = 200
                exchange.load_state(state)
            for step in range(12):
                optimizer.zero_grad()
                ids = torch.arange(4) + step + comm.rank
                loss = model(ids, uses_late=(step > 0 or resumes_without_tables) and comm.rank == 1)
                (loss * (1 + comm.rank)).backward()  # as with unequal shares of the batch
                optimizer.step()
            state = exchange.state()
            exchange.adam_rule.tables = {}
            exchange.load_state(state)
            return {names[position].partition(".")[0] for position in exchange.adam_rule.tables}

    monkeypatch.setattr(TopkExchange, "__init__", build_and_keep)
    expected = {"embedding", "bag", "indexed", "late", "one_hot", "penalized"}
    assert run_threads(3, program, node_of=[0, 0, 1], only_waits=True) == [expected] * 3


@pytest.mark.parametrize(
    ("tables", "density", "rare_weight"),
    [({}, 0.01, 100), ({0: ROWS}, 0.01, 2), ({0: ROWS}, 0.001, 1)],
)
def test_only_the_rare_rows_of_a_table_have_a_bounded_weight(tables, density, rare_weight):
    rule = AdamRule(FlatModel(nn.Embedding(2, 32)), [0], MatrixKernels("numpy"), density)
    rule.tables = tables
    rule.set_squares(torch.tensor([1e-4, 2 - 1e-4] + [1.0] * 32))
    assert rule.weights(0, 64).factors_F[0].item() == pytest.approx(rare_weight)


def test_the_rare_columns_of_a_linear_layer_have_a_bounded_weight():
    rule = AdamRule(FlatModel(nn.Linear(2, 32, bias=False)), [0], MatrixKernels("numpy"), 0.01)
    rule.tables = {0: COLUMNS}
    rule.set_squares(torch.tensor([1.0] * 32 + [1e-4, 2 - 1e-4]))
    assert rule.weights(0, 64).factors_F[32].item() == pytest.approx(2)
