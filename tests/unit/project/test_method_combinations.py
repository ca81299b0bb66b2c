"""The table in docs/reference/support-matrix.md says what a configuration takes."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError

from hpctrain.config.run_config import Run

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/support-matrix.md"

COLUMNS = {
    "`dense`": [{}],
    "4-bit": [{"wire_dtype": "int4"}, {"wire_dtype": "auto"}],
    "`topk` (update)": [{"kind": "topk", "gives": "update"}],
    "`topk` (gradient)": [{"kind": "topk", "gives": "gradient"}],
    "`powersgd`, `quantize`": [{"kind": "powersgd"}, {"kind": "quantise"}],
    "`delayed`": [{"kind": "delayed"}],
    "`none`": [{"kind": "none"}],
}
GROWS = {"batch_max": 512}
ADAMW = {"kind": "adamw"}
ROWS = {
    "Optimizers `sgd` and `adamw`": [{}, {"optimiser": ADAMW}],
    "Other optimizers, Muon, `half_life_batch`": [
        {"optimiser": {"kind": "torch.optim:RMSprop"}},
        {"optimiser": ADAMW | {"group": [{"kind": "muon", "match": ["*"]}]}},
        {"optimiser": ADAMW | {"half_life_batch": 64}},
    ],
    "`optimizer.sharded`, without `[[sync]]`": [{"optimiser": ADAMW | {"sharded": True}}],
    '`[[sync]]` methods, with an `exchange.scope` other than `"world"`': [
        {"sync": [{"kind": "average"}]},
        {"sync": [{"kind": "leader", "asynchronous": True}]},
    ],
    '`batch.kind = "divebatch"`, without `[[sync]]`': [{"batch": {"kind": "divebatch"} | GROWS}],
    "All other batch size policies": [
        {"batch": {"kind": kind} | GROWS} for kind in ("goodput", "adabatch", "normtest", "cosine")
    ],
    "Regularizer `sam`": [{"regulariser": [{"kind": "sam"}]}],
    "Regularizers `spectral`, `wasserstein`, `noise`": [
        {"regulariser": [{"kind": "spectral"}]},
        {"regulariser": [{"kind": "wasserstein"}]},
        {"regulariser": [{"kind": "noise", "variance": 1.0}]},
    ],
    '`train.dtype = "float64"`': [{"train": {"epochs": 1, "dtype": "float64"}}],
}


def cells() -> dict[str, dict[str, str]]:
    """By row and column."""
    lines = [line.strip("| ").split(" | ") for line in PAGE.read_text().splitlines()]
    head = next(i for i, line in enumerate(lines) if line == ["Setting", *COLUMNS])
    table = lines[head + 2 :]
    return {name: dict(zip(COLUMNS, row, strict=True)) for name, *row in table[: len(ROWS) + 1]}


def is_taken(exchange: dict[str, str], settings: dict[str, object]) -> bool:
    tables: dict[str, object] = {
        "data": {"kind": "digits"},
        "model": {"kind": "mlp"},
        "lr": {"base": 0.1, "schedule": "constant"},
        "train": {"epochs": 1},
        **settings,
    }
    if exchange.get("kind") == "none":
        tables.setdefault("sync", [{"kind": "average"}])
    elif "sync" in tables:
        exchange = exchange | {"scope": "node"}
    try:
        Run.model_validate(tables | {"exchange": exchange})
    except ValidationError:
        return False
    return True


@pytest.mark.parametrize("row", ROWS)
def test_a_configuration_accepts_the_combinations_that_the_page_lists(row):
    documented = cells()[row]
    for column, exchanges in COLUMNS.items():
        taken = {is_taken(exchange, settings) for exchange in exchanges for settings in ROWS[row]}
        assert taken == {documented[column] == "yes"}, column
