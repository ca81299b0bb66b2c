"""Pages on methods: each configuration on them is taken, and the batch policy of one decides."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from hpctrain.batch import Seen
from hpctrain.config.loader import load_config
from hpctrain.noise.noise_scale_estimate import NoiseEstimate

DOCS = Path(__file__).resolve().parents[3] / "docs"
REST = """
[data]
kind = "digits"
[model]
kind = "mlp"
[lr]
base = 0.1
schedule = "constant"
[train]
epochs = 1
"""


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.S | re.M)


TABLES = [
    pytest.param(block, id=f"{page}-{number}")
    for page in ("exchange.md", "sync.md", "batch.md", "regularisers.md")
    for number, block in enumerate(blocks(page, "toml"))
]


@pytest.mark.parametrize("tables", TABLES)
def test_a_configuration_on_a_page_is_taken(tables, tmp_path):
    (tmp_path / "rest.toml").write_text(REST)
    (tmp_path / "my.toml").write_text('base = "rest.toml"\n' + tables)
    load_config(tmp_path / "my.toml")


def test_the_policy_on_the_page_takes_its_share_of_the_noise(tmp_path, monkeypatch):
    (code,) = blocks("batch.md", "python")
    (table,) = [block for block in blocks("batch.md", "toml") if "my_policies" in block]
    (tmp_path / "my_policies.py").write_text(code)
    (tmp_path / "my.toml").write_text(REST + table)
    monkeypatch.syspath_prepend(tmp_path)
    policy = load_config(tmp_path / "my.toml").run.batch.build()
    monkeypatch.delitem(sys.modules, "my_policies")
    noise = NoiseEstimate(b_s=800.0, low=600.0, high=900.0, resolved=True, s2=1.0, mu2=1.0, steps=9)
    assert policy.decide(Seen(0, 0, 0.0, 1000, 2)).batch_global == 32
    assert policy.decide(Seen(9, 288, 0.3, 1000, 2, noise)).batch_global == 400
