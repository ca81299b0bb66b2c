"""Warnings for methods that a job layout makes ineffective, and checks before submission."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import torch

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.config.example_configs import list_example_configs
from hpctrain.config.loader import load_config, validate_config
from hpctrain.config.topology_warnings import job_layout_warnings
from hpctrain.errors import ConfigError
from hpctrain.exchange import Topk
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow

CONFIGS = Path(__file__).resolve().parents[3] / "configs"
FILES = {path.stem: path for path in CONFIGS.parent.glob("benchmarks/configs/*.toml")}
FILES |= list_example_configs()
HOROVOD = "exchange.dense_backend=horovod"
ASYNCHRONOUS = ["exchange.kind=none", 'sync=[{kind="leader", asynchronous=true}]']
FLOAT64 = ["exchange.kind=none", "train.dtype=float64"]


def warnings(name: str, nodes: int, ranks: int, *overrides: str) -> list[str]:
    return job_layout_warnings(load_config(FILES[name], overrides).run, nodes, ranks)


@pytest.mark.parametrize(
    ("name", "nodes", "ranks", "overrides"),
    [
        ("full", 4, 2, []),
        ("full-qsparse", 4, 2, []),
        ("full-qsparse", 2, 2, []),
        ("full-qsparse", 1, 8, ["exchange.scope=size:2", "topology.groups=size:4"]),
        ("flagship", 4, 2, [HOROVOD]),
        ("flagship", 4, 2, ["topology.groups=switch"]),
        ("digits", 1, 1, []),
        ("digits", 4, 1, []),
    ],
)
def test_there_is_no_warning_if_every_method_has_an_effect(name, nodes, ranks, overrides):
    assert warnings(name, nodes, ranks, *overrides) == []


@pytest.mark.parametrize(
    ("name", "nodes", "ranks", "overrides", "idle", "remedy"),
    [
        ("full-qsparse", 1, 4, [], "(leader and qsparse) do nothing", "exchange.scope=size:2"),
        ("full-qsparse", 4, 1, [], "one rank per node: there is no dense", "exchange.scope=size:2"),
        (
            "full-qsparse",
            4,
            2,
            ["topology.groups=node"],
            "leader over group",
            "topology.groups=size:4",
        ),
        ("flagship", 1, 4, [], "one group: the [[sync]] rules", "topology.groups=size:2"),
        ("flagship", 1, 4, [], "top-k does nothing", "exchange.hierarchy=false"),
        ("flagship", 2, 2, [], "one group: the [[sync]] rules", "topology.groups=size:2"),
    ],
)
def test_the_setting_that_a_warning_suggests_removes_the_warning(
    name, nodes, ranks, overrides, idle, remedy
):
    (text,) = [text for text in warnings(name, nodes, ranks, *overrides) if idle in text]
    assert remedy.replace("=", " = ") in text.replace('"', "")
    assert not any(idle in text for text in warnings(name, nodes, ranks, *overrides, remedy))


def test_top_k_with_horovod_is_checked_as_with_nccl_on_gpus():
    settings = HOROVOD, "train.device=cuda"
    assert warnings("fashion-topk", 4, 1, *settings) == []
    (text,) = warnings("fashion-topk", 1, 4, *settings)
    assert "top-k does nothing" in text


def test_top_k_acts_between_the_gpus_of_a_node_only_without_nccl():
    run = load_config(CONFIGS / "fashion-topk.toml").run
    assert len(job_layout_warnings(run, 1, 4)) == 1
    assert len(job_layout_warnings(run, 1, 4, gpus=True)) == 1
    for setting in ("train.share_gpus=true", "exchange.dense_backend=mpi"):
        run = load_config(CONFIGS / "fashion-topk.toml", [setting]).run
        assert job_layout_warnings(run, 1, 4, gpus=True) == []


@pytest.mark.parametrize(
    ("name", "nodes", "ranks", "overrides", "fragment"),
    [
        ("full-qsparse", 1, 1, [], "one rank: the [[sync]] rules do nothing"),
        ("flagship", 4, 1, [HOROVOD], "Horovod has no dense all-reduce"),
        ("full-qsparse", 100, 2, [], "will be refused: batch.batch_global = 128 leaves"),
        ("full-qsparse", 1, 4, ["topology.groups=size:2"], "would cut a replica"),
        ("full-qsparse", 2, 2, ["topology.groups=[[0, 1]]"], "no group has rank(s) 2, 3"),
        ("fashion-gossip", 3, 1, ['sync=[{kind="gossip", matrix=[[1.0]]}]'], "are 3 replicas"),
    ],
)
def test_a_questionable_setting_for_the_layout_gets_exactly_one_warning(
    name, nodes, ranks, overrides, fragment
):
    (text,) = warnings(name, nodes, ranks, *overrides)
    assert fragment in text


@pytest.mark.parametrize(
    ("overrides", "fragment"),
    [
        ([*ASYNCHRONOUS, "lr.kind=adascale", "lr.reference_batch=8"], '"adascale" compares'),
        ([*ASYNCHRONOUS, "batch.measure=on"], 'batch.measure = "on" compares'),
        ([*FLOAT64, 'sync=[{kind="qsparse"}]'], '"qsparse" sends float32'),
        ([*FLOAT64, 'sync=[{kind="average", wire_dtype="int4"}]'], '"int4" sends float32'),
        (["evaluate.keep_best=f1"], "need a function in evaluate.metrics"),
        (["exchange.scope=size:0"], "(allowed: world, switch, group, node, numa, size:N)"),
        (["exchange.scope=nod"], 'did you mean "node"'),
        (["exchange.kind=topk", HOROVOD, "exchange.hierarchy=false"], "no such sum"),
    ],
)
def test_settings_that_can_never_start_are_refused_at_load_time(overrides, fragment):
    with pytest.raises(ConfigError) as raised:
        load_config(CONFIGS / "fashion-cnn.toml", overrides)
    assert fragment in str(raised.value)


@pytest.mark.parametrize(
    ("groups", "fragment"), [("racks", "choose node, numa"), ("[[0, 1], [1]]", "must not overlap")]
)
def test_loading_refuses_groups_that_fit_no_machine(groups, fragment):
    with pytest.raises(ConfigError, match=fragment):
        load_config(CONFIGS / "full.toml", [f"topology.groups={groups}"])


def test_a_saved_run_may_keep_noise_measurement_with_asynchronous_training():
    tree = load_config(CONFIGS / "fashion-cnn.toml", ASYNCHRONOUS).tree
    tree["batch"]["measure"] = "on"
    assert validate_config(tree, "a run", {}, is_saved=True).batch.measure == "on"


def test_the_startup_summary_lists_the_methods_and_warns_of_ineffective_ones(tmp_path, capfd):
    text = FILES["full-qsparse"].read_text().replace('"idx"\nfolder = "fashion-mnist"', '"digits"')
    (tmp_path / "full.toml").write_text(text.replace("epochs = 3", "samples = 128"))
    loaded = load_config(
        tmp_path / "full.toml",
        ["record.progress=plain", "train.precision=bfloat16", "train.device=cpu"],
    )
    run_threads(
        2,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=tmp_path / "run")
        ),
    )
    shown = " ".join(capfd.readouterr().out.split())
    assert "normtest sets it from the measured gradient diversity, up to 512" in shown
    assert "parameters, float32, mixed precision in bfloat16" in shown
    assert "1 replica: leader over group every 4 steps" in shown
    assert "(top-k of 5 % by a sparse all-gather)" in shown
    assert f"caution {warnings('full-qsparse', 1, 2)[0]}" in shown


@pytest.mark.parametrize(("dense_below", "warns"), [(16384, True), (0, False)])
def test_top_k_warns_if_all_parameters_are_too_small(dense_below, warns, tmp_path, capfd):
    overrides = ["exchange.kind=topk", f"exchange.dense_below={dense_below}"]
    loaded = load_config(CONFIGS / "digits.toml", [*overrides, "record.progress=plain"])
    options = TrainCommandOptions(dry_run=True)
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=range(2)
    )
    assert ("top-k compresses nothing: the largest" in capfd.readouterr().out) is warns


@pytest.mark.parametrize(("dense_below", "count"), [(33, 1), (32, 0)])
def test_top_k_warns_once_in_a_custom_loop(dense_below, count, capfd):
    def attach(comm):
        model = torch.nn.Linear(8, 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        exchange = Topk(gives="gradient", dense_below=dense_below)
        hpctrain.attach(model, optimizer, comm=comm, exchange=exchange)

    run_threads(2, attach, node_of=range(2))
    assert capfd.readouterr().err.count("dense_below to at most 32") == count


@pytest.mark.cold
def test_the_warnings_import_neither_numpy_nor_torch_nor_mpi():
    code = (
        "import sys, hpctrain.config.topology_warnings; "
        "sys.exit(bool({'numpy', 'torch', 'mpi4py'} & set(sys.modules)))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_batch_that_leaves_ranks_without_samples_gets_a_warning():
    assert warnings("digits", 16, 4) == []
    (text,) = warnings("digits", 256, 4)
    assert "batch_global = 64 leaves 960 of 1024 ranks without a sample" in text


@pytest.mark.parametrize(
    ("nodes", "rules", "count"),
    [
        (8, '{kind="leader"}', 0),
        (10, '{kind="leader"}', 1),
        (10, '{kind="leader"}, {kind="leader", every=64}', 1),
        (10, '{kind="leader"}, {kind="average", every=64}', 0),
    ],
)
def test_leader_sgd_alone_warns_once_beyond_four_replicas(nodes, rules, count):
    found = warnings("full-leader", nodes, 2, f"sync=[{rules}]")
    assert sum("only Leader SGD joins 5 replicas" in text for text in found) == count


def test_check_warns_of_the_layout(capsys):
    replicas = ["--set=exchange.kind=none", '--set=sync=[{kind="leader"}]']
    assert run_command_line(["check", *replicas, "--ranks=5"]) == 0
    assert capsys.readouterr().err.count("only Leader SGD joins 5 replicas") == 1
