"""Presets and defaults that spare the user keys, in configurations and in scripts."""

from __future__ import annotations

import pytest
import torch

from hpctrain.batch import Fixed, Goodput
from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import EXAMPLES_DIR
from hpctrain.config.loader import load_config
from hpctrain.config.toml_read import tomllib
from hpctrain.config.toml_write import config_to_toml
from hpctrain.config.topology_warnings import job_layout_warnings
from hpctrain.custom_loop.batch_size.arguments import fit_policy_to_loader
from hpctrain.custom_loop.core.method_arguments import check_rules
from hpctrain.custom_loop.model.loop_exchange import choose_exchange_config
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import Topk
from hpctrain.sync import Average, DiLoCo, Nesterov, SparseLoCo

SPARSELOCO = (
    'sync=[{kind="qsparse", every=4, density=0.015625, chunk=4096, mean_over="senders", '
    "residual_decay=0.95, clip_to_median=true}]"
)


@pytest.mark.parametrize("preset", [SparseLoCo, DiLoCo])
def test_a_preset_equals_the_spelled_out_rule_and_needs_no_other_key(preset):
    expected = load_config(None, [SPARSELOCO, "exchange.scope=node"]).run.sync
    if preset is DiLoCo:
        expected = [Average(every=32, outer=Nesterov(lr=0.7, momentum=0.9))]
    run = load_config(None, [f'sync=[{{kind="{preset().kind}"}}]']).run
    assert run.sync == list(check_rules(preset())) == expected
    assert run.exchange.scope == "node"
    assert job_layout_warnings(run, nodes=4, ranks_per_node=1) == []


@pytest.mark.parametrize(("exchange", "scope"), [("kind=none", "rank"), ("scope=numa", "numa")])
def test_given_keys_override_a_preset_and_survive_saving(exchange, scope, tmp_path):
    rule = 'sync=[{kind="sparseloco", density=0.5, schedule=[[0, 2]]}]'
    run = load_config(None, [rule, f"exchange.{exchange}"]).run
    assert (run.exchange.scope, run.sync[0].density, run.sync[0].period(0)) == (scope, 0.5, 2)
    (tmp_path / "saved.toml").write_text(config_to_toml(run))
    assert load_config(tmp_path / "saved.toml").run == run


def test_the_bounds_of_a_policy_are_checked_against_the_real_initial_batch():
    small = Goodput(batch_max=64, micro_batch=8)
    large = Goodput(batch_min=512, batch_max=1024, micro_batch=256)
    for policy in (small, large, Fixed(micro_batch=256)):
        assert fit_policy_to_loader(policy, None, 2)[0].batch_global == 2 * policy.micro_batch
    with pytest.raises(UsageError, match=r"has 72 samples .* batch_max=64"):
        fit_policy_to_loader(small, None, 9)
    with pytest.raises(ConfigError, match=r"\[batch\] batch_max = 64 is below .* = 128"):
        load_config(EXAMPLES_DIR / "full.toml", ["batch.kind=goodput", "batch.batch_max=64"])


def test_top_k_in_a_script_returns_gradients_and_refuses_to_return_updates():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    assert choose_exchange_config(model, optimizer, Topk()) == Topk(gives="gradient")
    with pytest.raises(UsageError, match="leave gives out"):
        choose_exchange_config(model, optimizer, Topk(gives="update"))


@pytest.mark.parametrize(("argv", "device"), [([], "auto"), (["--set=train.device=cpu"], "cpu")])
def test_the_printed_configuration_uses_gpus_unless_told_otherwise(argv, device, capsys):
    assert run_command_line(["config", *argv]) == 0
    assert tomllib.loads(capsys.readouterr().out)["train"]["device"] == device
