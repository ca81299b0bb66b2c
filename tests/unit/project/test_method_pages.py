"""The pages in docs/methods: their examples work, and the metrics that they name exist."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hpctrain.batch import BatchTable, PolicyInputs
from hpctrain.builders.batch import build_policy
from hpctrain.config.loader import load_config
from hpctrain.custom_loop.core.method_arguments import DdpMethods
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.runs.metrics.metrics_file import FIELDS

DOCS = Path(__file__).resolve().parents[3] / "docs/methods"
PAGES = sorted(page.name for page in DOCS.glob("*.md"))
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
    for page in PAGES
    for number, block in enumerate(blocks(page, "toml"))
]


@pytest.mark.parametrize("tables", TABLES)
def test_every_configuration_in_the_method_pages_loads(tables, tmp_path):
    (tmp_path / "rest.toml").write_text(REST)
    (tmp_path / "my.toml").write_text('base = "rest.toml"\n' + tables)
    load_config(tmp_path / "my.toml")


SCRIPTS = [
    pytest.param(block, id=f"{page}-{number}")
    for page in PAGES
    for number, block in enumerate(blocks(page, "python"))
    if "hpctrain.track(" in block
]


@pytest.mark.parametrize("code", SCRIPTS)
def test_track_accepts_the_methods_of_a_script_on_a_page(code):
    names = ("hpctrain", "torch", "nn", "model", "optimizer", "loader", "loss", "lr")
    script = {name: MagicMock() for name in names}
    exec(code, script)
    given = script["hpctrain"].track.call_args.kwargs
    methods = {name: given[name] for name in given.keys() & {"exchange", "sync", "groups"}}
    assert DdpMethods.from_arguments(**methods) or isinstance(given["batch"], BatchTable)


@pytest.mark.parametrize(
    "page",
    [
        "ring-allreduce-and-horovod.md",
        "gradient-compression.md",
        "research.md",
        "adaptive-batch-size.md",
    ],
)
def test_metrics_named_in_the_method_pages_exist_in_the_metrics_log(page):
    (text,) = re.findall(r"In\sthe\smetrics\slog,.*?\n\n", (DOCS / page).read_text(), re.S)
    named = set(re.findall(r"`(\w+_\w+)`", text))
    assert named
    assert named <= {*FIELDS["step"], *FIELDS["eval"]}


def test_the_recommended_sparseloco_settings_are_those_of_the_benchmarked_example(tmp_path):
    (expected,) = load_config(DOCS.parents[1] / "configs/research/gpt-sparse.toml").run.sync
    (tables,) = [text for text in blocks("research.md", "toml") if "sparseloco" in text]
    (tmp_path / "my.toml").write_text(REST + tables)
    (shown,) = load_config(tmp_path / "my.toml").run.sync
    assert shown.model_dump(exclude={"kind"}) == expected.model_dump(exclude={"kind"})


def test_the_documented_custom_policy_sets_the_batch_from_the_noise_scale(tmp_path, monkeypatch):
    (table,) = [
        block for block in blocks("adaptive-batch-size.md", "toml") if "my_policies" in block
    ]

    (tmp_path / "my.toml").write_text(REST + table)
    shutil.copy(DOCS.parent / "examples/my_policies.py", tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    policy = build_policy(load_config(tmp_path / "my.toml").run.batch)
    monkeypatch.delitem(sys.modules, "my_policies")
    noise = NoiseEstimate(b_s=800.0, low=600.0, high=900.0, resolved=True, s2=1.0, mu2=1.0, steps=9)
    assert policy.decide(PolicyInputs(0, 0, 0.0, 1000, 2)).batch_global == 32
    assert policy.decide(PolicyInputs(9, 288, 0.3, 1000, 2, noise)).batch_global == 400
    unresolved = NoiseEstimate(9e9, 1000.0, float("inf"), resolved=False, s2=1.0, mu2=0.0, steps=9)
    assert policy.decide(PolicyInputs(19, 4288, 4.3, 1000, 2, unresolved)).batch_global == 500
