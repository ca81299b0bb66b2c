"""Tests `hpctrain plan`: its formulas against real methods and machines, and its inputs."""

from __future__ import annotations

import json
import resource
import shlex
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks.speed.plan_accuracy import PIER, pier_errors
from hpctrain.analysis.plan import methods
from hpctrain.analysis.plan.forecast import Workload, forecast, iter_forecasts, recommend
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import (
    Network,
    NetworkLink,
    load_measured_link,
    parse_network_link,
)
from hpctrain.cli.main import app
from hpctrain.config.loader import load_config
from hpctrain.errors import UsageError
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.support.stored_runs import stored_path

pytestmark = pytest.mark.slow

BY_NAME = {method.name: method for method in METHODS}
GIGABIT = Network(NetworkLink(0.0, 1.25e8))
LARGE = "--parameters 7e9 --step-time 2s --gpus-per-node 4 --nodes 4,64,1024"


def plan(arguments: str) -> str:
    return CliRunner().invoke(app, ["plan", *shlex.split(arguments)], catch_exceptions=False).stdout


@pytest.mark.parametrize(
    ("name", "optimizer"), [*((method.name, "sgd") for method in METHODS), ("topk", "adamw")]
)
def test_forecast_traffic_matches_measured_traffic(name, optimizer):
    """The formulas neglect the biases, and OrthoLoCo's matrices that span two slices."""
    method = BY_NAME[name]
    model = f'model={{kind="mlp", widths={[2048] * 2 if name == "topk" else [48] * 24}}}'
    settings = [model, "record.progress=none", "batch.batch_global=8", *method.settings]
    settings += ["exchange.dense_below=0"] * (name == "topk")
    if optimizer == "adamw":  # one of these steps is dense
        settings += ['optimizer={kind="adamw"}', "train={steps=10}"]
    loaded = load_config(None, settings)
    steps = loaded.run.sync[0].for_replicas(4).period(0.0) if loaded.run.sync else 2
    steps = loaded.run.train.steps or steps
    # On four nodes, a run has a quarter of one node's steps.
    steps_on_one_node = 4 * (loaded.run.train.steps or 250)

    def count(comm):
        options = TrainCommandOptions(dry_run=True)
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            before = comm.ledger.bytes_sent_inter
            for _ in range(steps):
                trainer.choose_next_batch_size()
                trainer.step_runner.run_step(trainer.ctx.loader.next_batch(8), 0.01, 0.0)
            return comm.ledger.bytes_sent_inter - before, trainer.ctx.flat.n_params

    sent, sizes = zip(*run_threads(4, count, node_of=[0, 1, 2, 3], only_waits=True), strict=True)
    work = Workload(sizes[0], 1.0, steps_on_one_node, optimizer=optimizer)
    planned = forecast(work, GIGABIT, method, 4, 0).node_bytes
    assert planned == pytest.approx(sum(sent) / 4 / steps, rel=0.15)


@pytest.mark.parametrize(("schedule", "period"), [("constant", 4.0), ("cosine", 7.9)])
def test_the_traffic_of_ortholoco_follows_the_learning_rate(schedule, period):
    settings = f"--set 'lr={{base=0.1, schedule=\"{schedule}\"}}' --set 'train={{steps=100000}}'"
    report = plan(f"{settings} --parameters 1e6 --step-time 1s --nodes 4 --link 1gbit --json")
    sent = {row["method"]: row["node_bytes"] for row in json.loads(report)["forecasts"]}
    assert sent["int4"] / sent["ortholoco"] == pytest.approx(period, rel=0.03)


@pytest.mark.parametrize("machine", PIER)
def test_forecasts_are_within_a_quarter_of_real_step_times_up_to_64_nodes(machine):
    errors = pier_errors(machine)
    assert max(abs(error) for nodes, error in errors.items() if nodes <= 64) < 0.25


def test_gradient_exchange_overlaps_with_compute_but_sync_rounds_do_not():
    work = Workload(10**9, 10.0, 100, has_gpus=True, ranks_per_node=4)
    dense = forecast(work, GIGABIT, BY_NAME["dense"], 2, 0)
    assert (dense.node_bytes, dense.own_s) == (7e9, 10.0)
    assert dense.step_s == pytest.approx(10 + 56 - 5)
    assert (dense.run_s, dense.efficiency) == pytest.approx((50 * 61, 10 / 61))
    assert dense.checkpoint_bytes == 12e9
    leader = forecast(work, GIGABIT, BY_NAME["leader"], 2, 0)
    assert leader.step_s == pytest.approx(10 + 16 / 32, rel=1e-3)


def added_seconds(name, parameters, gpus):
    work = Workload(parameters, 1.0, 100, has_gpus=gpus > 0, ranks_per_node=gpus or 1)
    fc = forecast(work, Network(NetworkLink(0.0, 1e18)), BY_NAME[name], 4, 0)
    return fc.step_s - fc.own_s


@pytest.mark.parametrize("name", ["topk", "int4"])
def test_launches_cost_even_a_tiny_model_time_but_only_on_gpus(name):
    launches = BY_NAME[name].gpu_launches
    assert launches > 100
    assert added_seconds(name, 100, gpus=1) == pytest.approx(launches * 20e-6, rel=1e-3)
    assert added_seconds(name, 100, gpus=0) < 20e-6


@pytest.mark.parametrize(
    ("gpus", "traffic"),
    [(1, methods._TOPK_BYTES_WITH_ONE_GPU), (4, methods._TOPK_BYTES_WITH_FOUR_GPUS)],
)
def test_topk_on_gpus_costs_its_counted_traffic_beside_the_launches(gpus, traffic):
    seconds = added_seconds("topk", 10**9, gpus) - added_seconds("topk", 1, gpus)
    assert seconds == pytest.approx(10**9 * traffic / 1.5e12)


def test_the_uplink_forecast_for_node_groups_matches_the_benchmark():
    """At ece11283, benchmarks.speed.uplink gave 0.54 MB and 0.52 s with groups, else 2.21 MB."""
    network = Network(NetworkLink(0.0, 12.5e6), NetworkLink(0.0, 1.25e6), 4)
    fc = forecast(Workload(10**6, 1e-9, 1), network, BY_NAME["int4"], 8, 0)
    assert fc.step_s == pytest.approx(0.52, rel=0.1)
    assert BY_NAME["topk"].uplink_bytes(8, 8, 4) == 0.01 * 4
    flat = replace(BY_NAME["int4"], uses_groups=False)
    assert flat.uplink_bytes(8, 8, 4) == pytest.approx(2.21, rel=0.1)


def test_a_larger_batch_needs_fewer_steps_and_more_samples():
    work = Workload(1000, 0.1, 230, batch=64, noise=100.0)
    small, large = iter_forecasts(work, None, [1], [64, 256])
    assert (small.step_s, large.step_s) == pytest.approx((0.1, 0.4))
    assert large.run_s / large.step_s == pytest.approx(230 / 4 * 356 / 164)


@pytest.mark.parametrize(
    ("link", "optimizer", "expected"),
    [
        ("800gbit", "adamw", ["dense", "dense"]),
        ("18gbit", "adamw", ["ortholoco", "int4"]),
        ("10gbit", "adamw", ["topk", "int4"]),
        ("10gbit", "muon", ["int4", "int4"]),
        ("10gbit", "sgd", ["topk", "topk"]),
    ],
)
def test_the_recommended_method_depends_on_link_optimizer_and_nodes(link, optimizer, expected):
    work = Workload(10**9, 0.5, 100, ranks_per_node=4, has_gpus=True, optimizer=optimizer)
    results = list(iter_forecasts(work, Network(parse_network_link(link)), [16, 128]))
    assert [fc.method for fc in recommend(results)] == expected


def test_topk_is_advised_for_fine_tuning_with_adamw_within_its_limit():
    text = plan("--parameters 1e9 --step-time 0.5s --gpus-per-node 4 --nodes 4,16,64 --link 15gbit")
    assert "\non 4 nodes: ortholoco" in text
    assert "for fine-tuning on 4 nodes: topk" in text
    assert "exchange=Topk()" in text
    assert "for fine-tuning on 16 nodes: topk" in text
    assert "for fine-tuning on 64" not in text
    assert "topk is not advised on more nodes" in text


@pytest.mark.parametrize(("link", "is_advised"), [("1gbit", True), ("2gbit", False)])
def test_fine_tuning_gets_topk_only_if_steps_wait_longer_than_they_compute(link, is_advised):
    text = plan(f"--parameters 82e6 --step-time 1.5s --nodes 2 --link {link}")
    assert ("for fine-tuning on 2 nodes: topk" in text) == is_advised


def test_a_research_method_is_not_recommended_even_if_it_is_fastest():
    work = Workload(10**8, 0.2, 100, optimizer="sgd")
    results = list(iter_forecasts(work, GIGABIT, [4]))
    times = {fc.method: fc.time_to_loss_s for fc in results}
    assert times["qsparse"] < times["topk"] / 2
    assert [fc.method for fc in recommend(results)] == ["topk"]


def test_the_manual_has_the_same_limits_on_nodes():
    page = (Path(__file__).parents[3] / "docs/methods/choosing.md").read_text()
    topk_nodes = BY_NAME["topk"].max_nodes["adamw"]
    ortholoco_nodes = BY_NAME["ortholoco"].max_nodes["adamw"]
    assert f"| Fine-tuning on up to {topk_nodes} nodes | Top-k |" in page
    assert f"| Pretraining on up to {topk_nodes} nodes | Top-k |" in page
    assert f"OrthoLoCo on at most {ortholoco_nodes}." in page


def test_links_are_parsed_from_text_and_from_doctor_reports(tmp_path):
    assert parse_network_link("25gbit,2us") == NetworkLink(2e-6, 25e9 / 8)
    assert parse_network_link("100 Mbit/s").bytes_per_s == 12.5e6
    for wrong in ("25", "gbit", "25gbit,fast", "0gbit", "25gbit,2ms"):
        with pytest.raises(UsageError, match="give a rate, as in 25gbit"):
            parse_network_link(wrong)
    file = tmp_path / "doctor.json"
    seconds = {"8": 1e-4, str(1 << 20): 0.01, str(4 << 20): 0.04}
    finding = {"check": "allreduce_cross", "values": {"ranks": 2, "seconds": seconds}}
    file.write_text(json.dumps({"nodes": 2, "findings": [finding]}))
    link = load_measured_link(file)
    assert (link.measured_nodes, link.latency_s) == (2, 1e-4)
    assert link.bytes_per_s == pytest.approx((3 << 20) / 0.03)
    assert "(measured)" in plan(f"{LARGE} --network {file}")
    file.write_text("host a is fine")
    with pytest.raises(UsageError, match="not what .* prints"):
        load_measured_link(file)
    file.write_text("[" * 200_000)
    with pytest.raises(UsageError, match="not what .* prints"):
        load_measured_link(file)


@pytest.mark.parametrize(
    ("link", "line"), [("10gbit", "30 us (assumed)"), ("10gbit,5us", "5 us (given)")]
)
def test_the_plan_says_where_its_latency_comes_from(link, line):
    text = plan(f"{LARGE} --link {link}")
    assert "10 Gbit/s (given)" in text
    assert line in text


@pytest.mark.parametrize(
    ("job", "advice", "call"),
    [
        ("1e9 --nodes 4 --link 800gbit", "dense, about 2.78 h, 16 GB per GPU", None),
        ("7e9 --nodes 1", "dense with FSDP2, about 11.1 h, 14 GB", "track(model, optimizer)"),
        ("7e9 --nodes 4 --link 3200gbit", "dense with FSDP2", "track(model, optimizer)"),
        (
            "7e9 --nodes 16 --link 10gbit",
            "topk with FSDP2",
            "track(model, optimizer, exchange=Topk(",
        ),
        ("7e9 --nodes 16 --link 18gbit", "ortholoco with FSDP2", "track(model, optimizer, sync=["),
        (
            "7e9 --nodes 128 --link 10gbit --uplink 32:400gbit",
            "int4 with FSDP2",
            'track(model, optimizer, exchange=Dense(wire_dtype="int4"), groups="nodes:32")',
        ),
        ("7e9 --nodes 4 --link 800gbit --gpu-memory 141GB", "dense, about", None),
        ("70e9 --nodes 64 --link 25gbit", "the model does not fit a node; it needs 140 GB", None),
        ("7e9 --nodes 1 --gpu-memory 16GiB", "the model does not fit a node; it needs 14 GB", None),
    ],
)
def test_the_advice_fits_the_memory_of_a_gpu(job, advice, call):
    """A configuration cannot shard its model, so the advice is then for a script."""
    arguments = f"--step-time 4s --gpus-per-node 8 --parameters {job}"
    text = plan(arguments)
    assert f": {advice}" in text
    assert ("80 GB per GPU, of which 20% stay free" in text) == ("--gpu-memory" not in job)
    assert ("fully_shard(model, mesh=mesh)" in text) == bool(call)
    assert f"  hpctrain.{call}" in text if call else "  hpctrain." not in text
    assert "--set" not in text
    report = json.loads(plan(f"{arguments} --json"))
    chosen = [fc for fc in report["forecasts"] if fc["recommended"]]
    assert len(chosen) == ("not fit" not in advice)
    assert all(fc["held_bytes"] <= 0.8 * report["workload"]["gpu_bytes"] for fc in chosen)


def test_a_method_whose_own_memory_does_not_fit_is_not_recommended():
    work = Workload(3_900_000_000, 0.5, 100, has_gpus=True, gpu_bytes=80 * 10**9)
    (chosen,) = recommend(list(iter_forecasts(work, GIGABIT, [4])))
    assert (chosen.method, chosen.sharded) == ("dense", False)


def test_the_printed_settings_load_and_a_site_gives_the_network(tmp_path):
    site = tmp_path / "site.toml"
    site.write_text('scheduler = "slurm"\nlink = "12gbit"\nuplink = "32:100gbit"\n')
    text = plan(f"{LARGE} --site {site} --gpu-memory 300GB")
    assert "for each 32 nodes (from the site profile)" in text
    assert "10,000 steps on one node (assumed)" in text
    text += plan(f"{LARGE} --nodes 4 --link 25gbit --gpu-memory 300GB")
    lines = [shlex.split(line) for line in text.splitlines() if line.startswith("  --set")]
    int4, topk, *_, rounds = (load_config(None, line[1::2]).run for line in lines)
    assert (int4.exchange.wire_dtype, int4.topology.groups) == ("int4", "nodes:32")
    assert topk.exchange.kind == "topk"
    assert rounds.sync[0].outer.kind == "orthogonal"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 2", "the link between nodes is not known"),
        ("--nodes two", "whole numbers"),
        ("--nodes 1 --parameters 1.3", "as in 1.3e9"),
        ("--nodes 1 --parameters 7B", "step time on one node is not known"),
        ("--nodes 1 --parameters 7B --step-time 0ms", "more than 0"),
        (f"{LARGE} --link 1gbit --noise 100", "need the run's batch size"),
        (f"{LARGE} --link 1gbit --uplink 1gbit", "nodes per group and a rate"),
        (f"{LARGE} --link 1gbit --gpu-memory 80", "as in 40GB"),
        ("--nodes 1 --parameters 7B --step-time 1s --gpu-memory 40GB", "give --gpus-per-node"),
        (f"{LARGE} --site generic-slurm", "has no link"),
    ],
)
def test_invalid_options_raise_a_usage_error(arguments, message):
    with pytest.raises(UsageError, match=message):
        plan(arguments)


@pytest.mark.parametrize(("run", "parameters"), [("full", 760), ("sync-sparseloco", 163)])
def test_a_released_run_supplies_size_and_step_time(run, parameters):
    report = json.loads(plan(f"{stored_path('0.3.0') / run} --link 1gbit --nodes 2 --json"))
    assert report["workload"]["parameters"] == parameters
    assert report["origins"]["step_s"] == "measured in the run"


def test_a_small_configuration_is_timed_and_the_released_keys_remain():
    report = json.loads(plan("--nodes 1,8 --link 200gbit,2us --batch 64 --noise 100 --json"))
    assert report["origins"]["step_s"] == "measured on this machine"
    assert report["workload"]["steps"] == 20 * 23
    keys = "nodes method batch step_s own_s node_bytes held_bytes run_s certainty relative_steps"
    assert report["forecasts"][0].keys() >= {*keys.split(), "limit", "node_hours"}
    assert [fc["method"] for fc in report["forecasts"] if fc["recommended"]] == ["dense", "dense"]


def test_a_huge_model_is_planned_without_being_allocated():
    huge = """--set 'model={kind="mlp", widths=[1000000, 1000000]}' --nodes 1 --json"""
    work = json.loads(plan(huge))["workload"]
    assert work["parameters"] == 65 * 10**6 + (10**6 + 1) * (10**6 + 10)
    assert work["step_s"] == pytest.approx(6 * 64 * 1e12 / 50e9, rel=1e-3)


@pytest.mark.cold
def test_planning_from_numbers_needs_no_torch_and_little_memory():
    argv = ["-m", "hpctrain", "plan", *LARGE.split(), "--link=1gbit"]
    done = subprocess.run(
        [sys.executable, "-X", "importtime", *argv],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30)),
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert "on 1024 nodes: int4" in done.stdout
    assert " torch\n" not in done.stderr


def test_sigterm_ends_plan_while_it_times_the_model(tmp_path):
    (tmp_path / "killer.py").write_text(
        "import os, time, torch\n"
        "class Net(torch.nn.Sequential):\n"
        "    def __init__(self, spec):\n"
        "        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))\n"
        "    def forward(self, x):\n"
        "        os.kill(os.getpid(), 15)\n"
        "        return super().forward(x)\n"
    )
    argv = ["plan", "--nodes", "1", "--set", 'model={kind="killer:Net"}']
    done = subprocess.run([sys.executable, "-m", "hpctrain", *argv], cwd=tmp_path, check=False)
    assert done.returncode == -signal.SIGTERM


def test_every_rank_of_an_exchange_holds_a_flat_gradient():
    work = Workload(1000, 0.5, 100, ranks_per_node=4)
    held = {fc.method: fc.held_bytes for fc in iter_forecasts(work, GIGABIT, [4])}
    assert (held["dense"], held["int4"]) == (16_000, 16_000 + 4000 + 8000 / 4)
