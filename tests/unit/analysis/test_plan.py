"""Tests `hpctrain plan`: the traced rank, the cost model and the simulation of all ranks."""

from __future__ import annotations

import json
import shlex

import numpy as np
import pytest
from typer.testing import CliRunner

from hpctrain.analysis.plan import scaling_planner
from hpctrain.analysis.plan.communication_trace import (
    CommunicationCall,
    CommunicationEvent,
    CommunicationTrace,
    RankGroups,
)
from hpctrain.analysis.plan.fake_communicator import FakeCommunicator
from hpctrain.analysis.plan.forecast_table import format_recommendations
from hpctrain.analysis.plan.network_cost_model import (
    NetworkCostModel,
    NetworkLink,
    load_measured_network,
    parse_network_link,
)
from hpctrain.analysis.plan.scaling_planner import (
    METHODS,
    ScalingForecast,
    fastest_per_node_count,
    max_efficient_nodes,
)
from hpctrain.analysis.plan.step_time_simulation import TracedStep, simulate_training_steps
from hpctrain.cli.main import app
from hpctrain.config.example_configs import list_example_configs
from hpctrain.config.loader import load_config
from hpctrain.errors import UsageError
from hpctrain.exchange.topk.sparse_reduce_scatter import BlockCyclicPartition
from hpctrain.trainer.train_step import BlockingStepRunner
from hpctrain.transport.threads import run_threads

OTHERS = {
    "auto": ('exchange.kind="auto"',),
    "delayed": ('exchange.kind="delayed"',),
    "powersgd": ('exchange.kind="powersgd"',),
    "quantise": ('exchange.kind="quantise"',),
    "sharded": ('exchange.kind="dense"', "optimiser.sharded=true"),
    "average": ('exchange.kind="none"', 'sync=[{kind="average"}]'),
    "elastic": ('exchange.kind="none"', 'sync=[{kind="elastic"}]'),
    "leaders of nodes": (
        'exchange.kind="dense"',
        'exchange.scope="node"',
        'sync=[{kind="leader"}]',
    ),
}
NETWORK = NetworkCostModel(NetworkLink(1e-6, 5e9), NetworkLink(5e-5, 1.25e8), 2)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*METHODS, *OTHERS, "sparseloco"])
def test_simulated_traffic_matches_that_of_real_ranks(name, monkeypatch):
    """The bytes that four ranks count on two nodes are those that one rank foretells alone."""
    counted: dict[int, list[int]] = {}

    def noting(runner, *step):
        counted.setdefault(runner._ctx.comm.rank, []).append(
            runner._ctx.comm.ledger.bytes_sent_inter
        )
        return run_step(runner, *step)

    run_step = BlockingStepRunner.run_step
    monkeypatch.setattr(BlockingStepRunner, "run_step", noting)
    overrides = (METHODS | OTHERS | scaling_planner.ADAMW_METHODS)[name]
    loaded = scaling_planner.make_profiling_config(load_config(None, overrides), 64)
    run_threads(
        4, lambda comm: scaling_planner.profile_training_steps(loaded, comm, CommunicationTrace()),
        node_of=[0, 0, 1, 1], only_waits=True,
    )  # fmt: skip
    # From the first step that counts to the last one.
    steps = len(counted[0]) - 1 - scaling_planner.WARMUP_STEPS
    real = sum(sent[-1] - sent[scaling_planner.WARMUP_STEPS] for sent in counted.values()) / 2

    trace = CommunicationTrace()
    fake = FakeCommunicator.for_simulated_cluster(2, 2, trace)
    traced, held_bytes, _ = scaling_planner.profile_training_steps(loaded, fake, trace)
    assert simulate_training_steps(
        traced[:steps], trace.calls, 4, NETWORK
    ).node_bytes == pytest.approx(real, rel=0.02)
    assert held_bytes > 0


def test_positions_in_its_part_exist_in_every_other():
    """The fake rank's message stands in for every node's, so its indices must fit all parts."""
    fake = FakeCommunicator.for_simulated_cluster(5, 2, CommunicationTrace())
    parts, n = BlockCyclicPartition(1013, 5), 1013
    assert parts.part_length(0) > parts.part_length(4)
    last = np.array([parts.part_length(fake.topology.node_of[fake.rank]) - 1])
    assert all(parts.local_to_global_indices(part, last)[0] < n for part in range(5))


def event(call: int, begins: bool, thread: int, at_s: float) -> CommunicationEvent:
    return CommunicationEvent(call, begins, thread, at_s, at_s)


def test_only_communication_that_outlasts_backward_adds_time():
    everyone = RankGroups(np.zeros(2, np.intp), np.arange(2))
    # A sum of 1.25 MB takes 10 ms at 1 Gbit/s, and two latencies.
    calls = [CommunicationCall("sum", 1_250_000, everyone)] * 2
    step_s = 0.010 + 2 * 5e-5

    def took(*starts_s: float) -> float:
        events = [event(n, True, 7, at_s) for n, at_s in enumerate(starts_s)]
        events += [event(n, False, 1, 0.1) for n in range(len(starts_s))]
        step = TracedStep(events, 1, 0.0, 0.1)
        return simulate_training_steps([step], calls, 2, NETWORK).seconds

    assert took(0.02) == pytest.approx(0.1)
    assert took(0.099) == pytest.approx(0.099 + step_s)
    assert took(0.099, 0.1) == pytest.approx(0.099 + 2 * step_s, rel=1e-3), "one link for both"


def test_many_ranks_wait_for_the_slowest():
    def took(ranks: int) -> float:
        everyone = RankGroups(np.zeros(ranks, np.intp), np.arange(ranks))
        steps = [
            TracedStep(
                [event(n, True, 1, compute_s), event(n, False, 1, compute_s)], 1, 0.0, compute_s
            )
            for n, compute_s in enumerate([0.1, 0.1, 0.11, 0.09] * 5)
        ]
        network = NetworkCostModel(NetworkLink(0.0, 1e12), NetworkLink(0.0, 1e12), 1)
        return simulate_training_steps(
            steps, [CommunicationCall("barrier", 0, everyone)] * 20, ranks, network
        ).seconds

    assert took(1) == pytest.approx(2.0, rel=0.03)
    assert took(10_240) == pytest.approx(2.2, rel=0.01)


def test_groups_are_cut_as_communicators_are():
    trace = CommunicationTrace()
    world = FakeCommunicator.for_simulated_cluster(3, 2, trace)
    node, cross = world.node(), world.cross()
    assert (node.size, cross.size, cross.topology.n_nodes) == (2, 3, 3)
    node.barrier()
    cross.barrier()
    inside, across = (call.groups for call in trace.calls)
    assert (inside.size, inside.nodes, inside.groups_per_node) == (2, 1, 1)
    assert (across.size, across.nodes, across.groups_per_node) == (3, 3, 2)
    clocks = np.array([1.0, 2, 3, 4, 5, 6])
    assert inside.max_within_groups(clocks).tolist() == [2, 2, 4, 4, 6, 6]
    assert across.max_within_groups(clocks).tolist() == [5, 6, 5, 6, 5, 6]


@pytest.mark.parametrize(
    ("length", "noise", "steps"),
    [
        ("train.epochs=10", 100.0, [230, 130]),
        ("train.steps=230", 100.0, [230, 130]),
        ("train.steps=230", None, [230, 230]),
        ("train.samples=64", None, [1, 1]),  # shorter than the trial
    ],
)
def test_steps_of_the_whole_run(length, noise, steps, monkeypatch):
    """An epoch of 1,438 samples has 23 steps of 64 or 6 of 256, its short last one with them.

    Noise requires (B_S + B) / (B_S + first) times the samples, however the length is given.
    """
    monkeypatch.setattr(scaling_planner, "METHODS", {})
    request = scaling_planner.ForecastOptions([1], 1, [64, 256], noise)
    settings = ["model.kind=mlp", "model.widths=[8]", length]
    result = scaling_planner.iter_scaling_forecasts(None, settings, request, NETWORK, print)
    assert [forecast.run_s / forecast.step_s for forecast in result] == pytest.approx(steps)


@pytest.mark.parametrize("kind", ["adabatch", "replay"])
def test_the_requested_batch_size_overrides_the_policy(kind, monkeypatch, tmp_path):
    sizes = []

    def noting(runner, batch, *step):
        sizes.append(batch.batch_global)
        return run_step(runner, batch, *step)

    run_step = BlockingStepRunner.run_step
    monkeypatch.setattr(BlockingStepRunner, "run_step", noting)
    monkeypatch.setattr(scaling_planner, "METHODS", {})
    (tmp_path / "plan").write_text('{"samples": 0, "batch_global": 64}')
    extra = {"adabatch": "batch_max=128", "replay": f'plan="{tmp_path}/plan"'}[kind]
    settings = ["model.kind=mlp", f'batch={{kind="{kind}",batch_global=64,{extra}}}']
    request = scaling_planner.ForecastOptions([1], 1, [512])
    assert (
        len(list(scaling_planner.iter_scaling_forecasts(None, settings, request, NETWORK, print)))
        == 1
    )
    assert set(sizes) == {512, 1438 % 512}


def test_links_are_parsed_from_text_and_from_doctor_reports(tmp_path):
    assert parse_network_link("25gbit,2us").inter == NetworkLink(2e-6, 25e9 / 8)
    assert parse_network_link("100 Mbit").inter.bytes_per_s == 12.5e6
    for wrong in ("25", "gbit", "25gbit,fast", "0gbit", "25gbit,2ms"):
        with pytest.raises(UsageError, match="give a rate, as in 25gbit"):
            parse_network_link(wrong)
    file = tmp_path / "doctor.json"
    seconds = {"8": 1e-4, str(1 << 20): 0.01, str(4 << 20): 0.04}
    finding = {"check": "allreduce_cross", "values": {"ranks": 2, "seconds": seconds}}
    file.write_text(json.dumps({"nodes": 2, "findings": [finding]}))
    result = load_measured_network(file)
    assert (result.nodes, result.inter.latency_s) == (2, 1e-4)
    assert result.inter.bytes_per_s == pytest.approx((3 << 20) / 0.03)
    file.write_text('{"nodes": 1, "findings": []}')
    with pytest.raises(UsageError, match="measured no network"):
        load_measured_network(file)
    file.write_text("host a is fine")
    with pytest.raises(UsageError, match="not what .* prints"):
        load_measured_network(file)


def test_where_more_nodes_waste_the_allocation():
    def on(nodes: int, run_s: float, method: str = "dense") -> ScalingForecast:
        return ScalingForecast(nodes, method, 64, 0.1, 0.1, 0.0, 0, run_s, "measured")

    result = [on(1, 3600), on(2, 2000), on(2, 1900, "topk"), on(4, 1500), on(8, 1400)]
    assert [forecast.method for forecast in fastest_per_node_count(result)] == [
        "dense",
        "topk",
        "dense",
        "dense",
    ]
    assert max_efficient_nodes(result) == 4


def test_the_recommendation_counts_the_steps_to_the_same_loss():
    def on(nodes, method, run_s, steps):
        return ScalingForecast(nodes, method, 64, 0.1, 0.1, 0.0, 0, run_s, "measured", steps)

    results = [on(2, "dense", 105, 1.0), on(2, "sparseloco", 100, 1.1), on(2, "leader", 90, None)]
    results += [on(4, "dense", 80, 1.0), on(4, "sparseloco", 50, 1.1)]
    recommended = scaling_planner.recommended_per_node_count(results)
    assert [(fc.method, round(fc.run_s)) for fc in recommended] == [
        ("dense", 105),
        ("sparseloco", 55),
    ]


@pytest.mark.slow
def test_with_adamw_the_command_recommends_the_settings_of_gpt_sparse():
    argv = ["plan", "--nodes", "4,16", "--link", "1mbit", "--set", 'optimiser={kind="adamw"}']
    done = CliRunner().invoke(app, argv)
    assert "recommended for AdamW on 4 nodes: sparseloco" in done.output
    assert "recommended for AdamW on 16 nodes: int4" in done.output
    printed = shlex.split(done.output.partition("sparseloco is ")[2])
    planned = load_config(None, printed[1::2]).run
    example = load_config(list_example_configs()["gpt-sparse"]).run
    assert (planned.exchange, planned.sync) == (example.exchange, example.sync)


@pytest.mark.parametrize(
    ("nodes", "batch", "pays"),
    [(1, 64, False), (4, 64, True), (8, 16, True), (8, 8, False), (16, 512, False)],
)
def test_the_limits_of_sparse_rounds(nodes, batch, pays):
    run = load_config(list_example_configs()["gpt-sparse"]).run
    assert (not scaling_planner.exceeded_limit("sparseloco", run, nodes, batch)) == pays


@pytest.mark.slow
def test_the_advice_stays_within_the_limits_of_the_scaling_page():
    """On a slow link sparse rounds have the shortest step on 16 nodes, also as configured."""
    settings = ['optimiser={kind="adamw"}', *scaling_planner.ADAMW_METHODS["sparseloco"]]
    request = scaling_planner.ForecastOptions((1, 4, 16, 64, 256), 1, batches=(512,))
    link = parse_network_link("100kbit")
    results = list(
        scaling_planner.iter_scaling_forecasts(None, settings, request, link, pytest.fail)
    )
    recommended = scaling_planner.recommended_per_node_count(results)
    assert [fc.method for fc in recommended[:4]] == ["dense", "sparseloco", "int4", "int4"]
    assert recommended[4].method in ("dense", "int4")
    for fc in fastest_per_node_count(results)[2:]:
        assert fc.method not in ("sparseloco", "qsparse")
    advice = "\n".join(format_recommendations(results))
    assert "not advised on 16, 64, 256 nodes: qsparse, because it ends at a higher loss" in advice

    sent = {(fc.method, fc.nodes): fc.node_bytes for fc in results}
    assert sent["sparseloco", 16] < sent["int4", 16] < sent["dense", 16]
    assert sent["sparseloco", 256] > 15 * sent["sparseloco", 16]


@pytest.mark.slow
def test_the_command():
    def invoke(*argv: str):
        return CliRunner().invoke(app, ["plan", *argv])

    done = invoke("--nodes", "1,2,100", "--link", "1gbit", "--batch", "64", "--noise", "100")
    assert done.exit_code == 0, done.output
    rows = [line.split() for line in done.output.splitlines()]
    assert [row[:3] for row in rows[1:9]] == [[n, m, "64"] for n in "12" for m in METHODS]
    assert "a batch of 64 samples is less than 100 ranks" in done.output
    assert "fastest on 2 nodes: " in done.output

    done = invoke("--nodes", "1", "--json")
    assert [forecast["method"] for forecast in json.loads(done.output)["forecasts"]] == list(
        METHODS
    )

    with pytest.raises(UsageError, match="the link between nodes is not known: give --link"):
        raise invoke("--nodes", "2").exception
    with pytest.raises(UsageError, match="whole numbers"):
        raise invoke("--nodes", "two").exception
