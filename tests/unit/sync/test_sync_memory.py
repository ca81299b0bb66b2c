"""Sync rules across a resume, their handling of buffers, and agreement between replicas."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from torch import nn

from hpctrain.builders.sync import build_rule
from hpctrain.params.flat import FlatModel
from hpctrain.research.sync.leader_election_score import TrainLossElectionScore
from hpctrain.sync import Average, Downpour, Elastic, FedAware, Gossip, Leader, Qsparse, SlowMo
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.rule_chain import NamedSyncRule, RuleChain
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow


def make_rule(comm, module, config, group_of=None):
    """Return a rule over single-rank replicas, and its payload."""
    flat = FlatModel(module)
    payload = FlatParameterPacker(flat, {}, comm.split_by(range(comm.size)), config.buffers)
    members = ReplicaGroup(comm, range(comm.size), group_of or [0] * comm.size, payload.size)
    return build_rule(config, RuleContext(members, payload, flat.grad_norm)), payload


def restore_from(rule, first, payload):
    """Load the first rule's checkpoint state into the other rule."""
    first.finish_pending()
    saved = RuleChain([NamedSyncRule("0", first, payload)]).state()
    RuleChain([NamedSyncRule("0", rule, payload)]).load_state(saved)


@torch.no_grad()
def step(rule, payload, elapsed, loss=1.0, lr=0.1):
    at = TrainingStepInfo(elapsed, lr, loss, 1)
    rule.observe(at)
    if met := rule.due(at):
        rule.run_sync_round(at, payload.pack())
        payload.unpack()
    return met


def test_a_period_in_seconds_restarts_at_every_launch():
    def body(comm):
        config = Average(every=10, unit="seconds")
        first, payload = make_rule(comm, nn.Linear(1, 1), config)
        assert step(first, payload, ElapsedStepsAndTime(50, 0.0, seconds=500.0))
        again, payload = make_rule(comm, nn.Linear(1, 1), config)
        restore_from(again, first, payload)
        return [
            step(again, payload, ElapsedStepsAndTime(51, 0.0, seconds=s)) for s in (9.0, 11.0, 12.0)
        ]

    assert run_threads(2, body) == [[False, True, False]] * 2


def test_replicas_sync_at_once_when_the_period_changes_from_seconds_to_steps():
    def body(comm):
        first, payload = make_rule(comm, nn.Linear(1, 1), Average(every=60, unit="seconds"))
        assert step(first, payload, ElapsedStepsAndTime(500, 0.0, seconds=7200.0))
        again, payload = make_rule(comm, nn.Linear(1, 1), Average(every=10))
        restore_from(again, first, payload)
        return [
            step(again, payload, ElapsedStepsAndTime(number, 0.0)) for number in (501, 502, 511)
        ]

    assert run_threads(2, body) == [[True, False, True]] * 2


@pytest.mark.parametrize(
    ("before", "after", "fits"),
    [
        (Average(), Leader(), True),
        (Leader(asynchronous=True), Leader(drip=0.5), True),
        (Leader(), Gossip(), True),
        (Gossip(), Average(), True),
        (Average(outer=SlowMo()), Average(), True),
        (Average(), Downpour(), True),
        (Average(), Average(outer=SlowMo()), False),
        (Average(), Elastic(), False),
        (Elastic(asynchronous=True), Elastic(), False),
        (Elastic(), Elastic(asynchronous=True), False),
    ],
    ids=lambda value: value.kind if hasattr(value, "kind") else None,
)
def test_a_changed_rule_resumes_unless_it_needs_missing_state(before, after, fits):
    def body(comm):
        first, again = (make_rule(comm, nn.Linear(2, 1), config) for config in (before, after))
        saved = RuleChain([NamedSyncRule(before.kind, *first)]).state()
        RuleChain([NamedSyncRule(after.kind, *again)]).load_state(saved)
        step(*again, ElapsedStepsAndTime(50, 0.0))

    with nullcontext() if fits else pytest.raises(RankError, match=f'rule "{after.kind}". Res'):
        run_threads(2, body)


def test_leader_with_drip_resumes_from_before_the_first_election():
    def body(comm):
        config = Leader(every=3, drip=0.5)
        first, payload = make_rule(comm, nn.Linear(1, 1), config)
        step(first, payload, ElapsedStepsAndTime(1, 0.0))
        again, payload = make_rule(comm, nn.Linear(1, 1), config)
        restore_from(again, first, payload)
        return [step(again, payload, ElapsedStepsAndTime(n, 0.0)) for n in (2, 3)]

    assert run_threads(2, body) == [[False, True]] * 2


def test_asynchronous_replicas_break_ties_alike():
    def body(comm):
        rule, payload = make_rule(comm, nn.Linear(1, 1), Leader(every=1, unit="total_steps"))
        leaders = []
        for total in range(1, 9):
            assert step(
                rule, payload, ElapsedStepsAndTime(total * (1 + comm.rank), 0.0, total), loss=0.0
            )
            leaders.append(rule.metrics_to_log()["leader"])
        return leaders

    first, *others = run_threads(3, body)
    assert others == [first, first]


def test_replicas_with_unequal_learning_rates_agree_after_a_round():
    """A replica's learning rate scales with its sample count, which can differ between replicas."""

    def body(comm):
        module = nn.Linear(1, 1)
        nn.init.constant_(module.weight, 1.0)
        config = Average(every=2, adapt="diversity", outer=SlowMo(momentum=0.5))
        rule, payload = make_rule(comm, module, config)
        met = []
        for number in range(1, 40):
            module.weight.data -= 0.1 * (1 + comm.rank)
            lr = 0.1 * (1 + comm.rank * (number % 3))
            if step(rule, payload, ElapsedStepsAndTime(number, 0.0), lr=lr):
                met.append((number, float(module.weight.detach())))
        return met

    first, second = run_threads(2, body)
    assert first == second


def positions_after_rounds(config, rates):
    """Return one replica's position after each round, for a constant gradient of 1."""

    def body(comm):
        module = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(module.weight)
        rule, payload = make_rule(comm, module, config)
        met = []
        for number, lr in enumerate(rates, start=1):
            module.weight.data -= lr
            if step(rule, payload, ElapsedStepsAndTime(number, 0.0), lr=lr):
                met.append((number, float(module.weight.detach())))
        return met

    return run_threads(1, body)[0]


def test_slowmo_uses_the_mean_learning_rate_of_the_round():
    """The rates of each round sum to 0.4, so the second round moves by 0.4 * (1 + 0.5)."""
    first, second = positions_after_rounds(
        Average(every=4, outer=SlowMo()), [0.13, 0.13, 0.13, 0.01] + 4 * [0.1]
    )
    assert first[1] == pytest.approx(-0.4)
    assert second[1] == pytest.approx(-0.4 - 0.6)


@pytest.mark.parametrize("rates", [[0.0, 0.0, 0.1, 0.1, 0.0, 0.0], [0.0] * 6])
@pytest.mark.parametrize("keys", [{"outer": SlowMo()}, {"adapt": "diversity"}], ids=str)
def test_rounds_at_zero_learning_rate_change_nothing(keys, rates):
    met = dict(positions_after_rounds(Average(every=2, **keys), rates))
    assert [met[2], met[4], met[6]] == pytest.approx([0.0, -sum(rates), -sum(rates)])


def test_a_warm_up_does_not_shorten_the_rounds_after_it():
    rates = [0.01 * min(number, 10) for number in range(1, 41)]
    rounds = [
        number for number, _ in positions_after_rounds(Average(every=4, adapt="diversity"), rates)
    ]
    assert rounds == list(range(4, 41, 4))


@pytest.mark.parametrize("config", [Elastic(asynchronous=True), Downpour()])
def test_the_centre_restarts_at_the_average_after_regrouping(config):
    """Same world size: each rank had half of its group's centre, and gets a quarter of the new."""

    def body(comm):
        first, payload = make_rule(comm, nn.Linear(2, 4), config, [0, 0, 1, 1])
        module = nn.Linear(2, 4)
        nn.init.constant_(module.weight, comm.rank)
        again, _ = make_rule(comm, module, config)
        restore_from(again, first, payload)
        return float(again.centre.gather_shards()[0])

    assert run_threads(4, body) == [1.5] * 4


@pytest.mark.parametrize(
    "config", [Average(every=2, outer=SlowMo()), FedAware(every=2), Qsparse(every=2, density=1.0)]
)
def test_replicas_agree_in_the_first_round_after_regrouping(config):
    def body(comm):
        module = nn.Linear(2, 1)
        nn.init.constant_(module.weight, 1.0)
        groups = ([0, 0, 1, 1], [0, 1, 0, 1])
        rules = [make_rule(comm, module, config, group_of) for group_of in groups]
        for number in range(1, 9):
            if number == 5:
                restore_from(rules[1][0], *rules[0])
            module.weight.data += 0.1 * (1 + comm.rank)
            step(*rules[number > 4], ElapsedStepsAndTime(number, 0.0))
        return module.weight.tolist()

    result = run_threads(4, body)
    assert result[0] == result[2] != result[1] == result[3]


def test_the_previous_leader_is_forgotten_after_regrouping():
    def body(comm):
        config = Leader(every=4, drip=0.5)
        first, payload = make_rule(comm, nn.Linear(1, 1), config, [0, 0, 1, 1])
        assert step(first, payload, ElapsedStepsAndTime(4, 0.0))
        again, payload = make_rule(comm, nn.Linear(1, 1), config)
        restore_from(again, first, payload)
        before = payload.pack().clone()
        step(again, payload, ElapsedStepsAndTime(5, 0.0))
        return torch.equal(payload.pack(), before)

    assert run_threads(4, body) == [True] * 4


@pytest.mark.parametrize(("group_of", "leaders"), [([0, 0], {1}), ([0, 1], {None})])
def test_only_a_leader_of_all_replicas_is_named_in_evaluations(group_of, leaders):
    def body(comm):
        rule, payload = make_rule(comm, nn.Linear(1, 1), Leader(every=1), group_of)
        step(rule, payload, ElapsedStepsAndTime(1, 0.0), loss=2.0 - comm.rank)
        return RuleChain([NamedSyncRule("0", rule, payload)]).leader_replica

    assert set(run_threads(2, body)) == leaders


def test_a_replica_averages_its_buffers_in_one_allreduce():
    def body(comm):
        module = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(3))
        for buffer in (module[0].running_mean, module[1].running_var):
            buffer.fill_(comm.rank)
        sums, allreduce = [], comm.allreduce
        comm.allreduce = lambda vector, *how: sums.append(allreduce(vector, *how))
        FlatParameterPacker(FlatModel(module), {}, comm).average_buffers()
        return len(sums), module[0].running_mean.tolist(), module[1].running_var.tolist()

    assert run_threads(2, body) == [(1, [0.5] * 2, [0.5] * 3)] * 2


@pytest.mark.parametrize("config", [Leader(every=1), Elastic(every=1), Average(every=1, pull=0.5)])
def test_an_attention_mask_is_not_synchronized(config):
    mask = nn.Transformer.generate_square_subsequent_mask(2)

    def body(comm):
        module = nn.Linear(2, 1)
        module.register_buffer("mask", mask.clone())
        step(*make_rule(comm, module, config), ElapsedStepsAndTime(1, 0.0))
        return torch.equal(module.mask, mask)

    assert run_threads(2, body) == [True, True]


@pytest.mark.parametrize("turns", [1, 4], ids=["equal speeds", "a slow one"])
def test_downpour_does_not_push_batch_norm_variances_below_the_observed_ones(turns):
    def body(comm):
        layer = nn.BatchNorm1d(1)
        rule, payload = make_rule(comm, layer, Downpour(every=10))
        samples = torch.Generator().manual_seed(comm.rank)
        turns_here = 1 if comm.rank else turns
        variances = []
        for number in range(1, 1 + 80 // turns_here):
            layer(0.1 * torch.randn(64, 1, generator=samples))
            step(rule, payload, ElapsedStepsAndTime(number, 0.0))
            variances.append(float(layer.running_var))
            for _ in range(1, turns_here):
                comm.yield_to_other_ranks()
        return min(variances)

    assert min(run_threads(2, body)) > 0.007  # of 0.01


def test_the_election_score_is_restored_bitwise():
    def body(comm):
        first, later = TrainLossElectionScore(comm, 3), TrainLossElectionScore(comm, 3)
        for loss in (1 / 3, 0.1, 2 / 7, 5 / 11):
            first.record_loss(loss, 7)
        later.load_state(first.state())
        return first.compute_score() == later.compute_score()

    assert run_threads(1, body) == [True]


def test_the_leader_is_restored_until_the_next_election():
    def body(comm):
        first, again = (make_rule(comm, nn.Linear(1, 1), Leader(every=4)) for _ in range(2))
        step(*first, ElapsedStepsAndTime(4, 0.0), loss=2.0 - comm.rank)
        restore_from(again[0], *first)
        return first[0].metrics_to_log() == again[0].metrics_to_log(), RuleChain(
            [NamedSyncRule("0", *again)]
        ).leader_replica

    assert run_threads(2, body) == [(True, 1)] * 2


def test_asynchronous_elections_keep_their_steps_after_a_resume():
    def body(comm):
        config = Leader(every=10, asynchronous=True)
        first, payload = make_rule(comm, nn.Linear(1, 1), config)
        rule, _ = make_rule(comm, nn.Linear(1, 1), config)
        restore_from(rule, first, payload)
        elections = []
        rule._elect_leader = lambda at: elections.append(at.step)
        for number in range(23, 45):
            step(rule, payload, ElapsedStepsAndTime(number, 0.0, number))
        return elections

    assert run_threads(2, body) == [[30, 40]] * 2
